//! Every way to join a cluster, with fake peers and a fake DNS resolver.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use anyhow::anyhow;
use bytes::Bytes;
use serde_json::json;
use tokio::time::Instant;

use super::addresses::tests::Table;
use super::ask::Page;
use super::*;
use crate::cluster::outsider::Caller;

/// What each peer port answers, by URL and path; all others are silent.
#[derive(Default)]
struct FakePeers(BTreeMap<String, (Option<String>, Vec<u8>)>);

impl FakePeers {
    /// A member at `url` that knows these members.
    fn with(mut self, url: &str, cluster: u64, members: &[Member]) -> Self {
        let list = serde_json::to_vec(members).expect("plain data");
        self.0.insert(format!("{url}/members"), (Some(format!("{cluster:x}")), list));
        self.with_version(url, "3.7.0", "false")
    }

    fn with_version(mut self, url: &str, version: &str, downgrading: &str) -> Self {
        let versions = json!({"etcdserver": "3.7.1", "etcdcluster": version});
        self.0.insert(format!("{url}/version"), (None, versions.to_string().into_bytes()));
        let is = downgrading.as_bytes().to_vec();
        self.0.insert(format!("{url}/downgrade/enabled"), (None, is));
        self
    }
}

impl Peers for FakePeers {
    async fn get(&self, urls: &[String], path: &str, _: Duration) -> anyhow::Result<Page> {
        let (cluster, body) = urls
            .iter()
            .find_map(|url| self.0.get(&format!("{url}{path}")))
            .ok_or_else(|| anyhow!("connect: connection refused"))?;
        Ok(Page { cluster: cluster.clone(), body: Bytes::from(body.clone()) })
    }
}

const THREE: &str = "a=http://a:1,b=http://b:1,c=http://c:1";

fn config(name: &str, cluster: &str) -> Config {
    Config {
        name: name.into(),
        data_dir: "data".into(),
        initial_cluster: cluster.into(),
        initial_advertise_peer_urls: urls::parse_list(&format!("http://{name}:1")).expect("a URL"),
        ..Config::default()
    }
}

fn existing(name: &str, cluster: &str) -> Config {
    Config { initial_cluster_state: "existing".into(), ..config(name, cluster) }
}

/// Runs a task on a clock that skips all waits.
fn run<T>(task: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime");
    runtime.block_on(task)
}

/// Answers that change two seconds after the first request.
struct ChangingPeers(FakePeers, FakePeers, OnceCell<Instant>);

impl Peers for ChangingPeers {
    async fn get(&self, urls: &[String], path: &str, timeout: Duration) -> anyhow::Result<Page> {
        let is_early = self.2.get_or_init(Instant::now).elapsed() < Duration::from_secs(2);
        (if is_early { &self.0 } else { &self.1 }).get(urls, path, timeout).await
    }
}

fn search_among(config: &Config, peers: &impl Peers, names: &Table) -> Result<Origin, String> {
    run(find(config, peers, names, &Logger::bootstrap())).map_err(|why| why.to_string())
}

fn search(config: &Config, peers: &impl Peers) -> Result<Origin, String> {
    search_among(config, peers, &Table::default())
}

/// Builds an entry of a running cluster's member list.
fn row(id: u64, name: &str, url: &str) -> Member {
    let client_urls = if name.is_empty() { vec![] } else { vec!["http://client".to_owned()] };
    Member { id, name: name.into(), peer_urls: vec![url.into()], client_urls, is_learner: false }
}

/// A list of three members, of which `c` has just been added.
fn grown() -> Vec<Member> {
    vec![row(1, "a", "http://a:1"), row(2, "b", "http://b:1"), row(3, "", "http://c:1")]
}

#[test]
fn founders_agree_on_all_ids() {
    let mut seen = Vec::new();
    for name in ["a", "b", "c"] {
        let found = search(&config(name, THREE), &FakePeers::default()).expect("a new cluster");
        let Origin::Founded { us, mut others } = found else { panic!("{found:?}") };
        assert_eq!((us.name.as_str(), others.len()), (name, 2));
        others.push(us);
        others.sort_by_key(|member| member.id);
        seen.push(others);
    }
    assert!(seen.windows(2).all(|pair| pair[0] == pair[1]), "{seen:?}");
    // As in etcd, a member id is derived from the SHA-1 of the peer URL and the cluster token.
    let ids: Vec<String> = seen[0].iter().map(|member| format!("{:x}", member.id)).collect();
    assert_eq!(ids, ["1a6f1dac6322dba0", "ced88b0a1d6e7611", "e52007ba15bf795c"]);
    assert_eq!(format!("{:x}", cluster_id(&seen[0])), "45d78f0b8d7636e8");
}

#[test]
fn an_invalid_list_is_refused_with_etcds_text() {
    for (config, error) in [
        (config("d", THREE), "couldn't find local name \"d\" in the initial cluster configuration"),
        (config("d", ""), "couldn't find local name \"d\" in the initial cluster configuration"),
        (
            config("a", "a"),
            "error setting up initial cluster: URL scheme must be http, https, unix",
        ),
        (
            config("a", "a=http://10.0.0.1:1"),
            "--initial-cluster has a=http://10.0.0.1:1 but missing from \
             --initial-advertise-peer-urls=http://a:1 (failed to resolve \"http://a:1\" (lookup a: ",
        ),
        (
            config("10.0.0.2", "10.0.0.2=http://10.0.0.1:1"),
            "--initial-cluster has 10.0.0.2=http://10.0.0.1:1 but missing from \
             --initial-advertise-peer-urls=http://10.0.0.2:1 (resolved urls: \
             \"http://10.0.0.2:1\" != \"http://10.0.0.1:1\")",
        ),
        (
            config("a", "a=http://a:1,b=http://a:1"),
            "initial cluster a=http://a:1,b=http://a:1 has duplicate url",
        ),
        (existing("d", THREE), "couldn't find local name \"d\" in the initial cluster"),
        (
            existing("a", THREE),
            "cannot fetch cluster info from peer urls: could not retrieve cluster information from \
             the given URLs",
        ),
    ] {
        let why = search(&config, &FakePeers::default()).expect_err(error);
        assert!(why.starts_with(error), "{why}\nwanted {error}");
    }
    let mut more = config("a", "a=http://a:1");
    more.initial_advertise_peer_urls = urls::parse_list("http://a:1,http://a:2").expect("URLs");
    assert_eq!(
        search(&more, &FakePeers::default()),
        Err("--initial-advertise-peer-urls has http://a:2 but missing from \
             --initial-cluster=a=http://a:1"
            .to_owned())
    );
}

#[test]
fn i13509_a_member_that_has_lost_its_data_does_not_vote_again() {
    let found = search(&config("a", THREE), &FakePeers::default()).expect("a new cluster");
    let Origin::Founded { us, others } = found else { panic!("{found:?}") };
    let mut members = others;
    members.push(Member { client_urls: vec!["http://client".into()], ..us.clone() });
    let why = search(&config("a", THREE), &FakePeers::default().with("http://c:1", 7, &members));
    let start = format!("member {:x} has already been bootstrapped", us.id);
    assert!(why.clone().expect_err("known").starts_with(&start), "{why:?}");
    // Listed but never started: the others have only started sooner.
    members.last_mut().expect("ours").client_urls.clear();
    let quick = FakePeers::default().with("http://c:1", 7, &members);
    assert!(search(&config("a", THREE), &quick).is_ok());
    // The member is also refused with `--initial-cluster-state=existing`, where etcd would rejoin.
    let rows = [row(1, "a", "http://a:1"), row(2, "b", "http://b:1"), row(3, "c", "http://c:1")];
    let why = search(&existing("c", THREE), &FakePeers::default().with("http://a:1", 7, &rows));
    let why = why.expect_err("it has run");
    assert!(why.starts_with("member 3 has already been bootstrapped"), "{why}");
}

#[test]
fn a_founder_that_has_never_run_and_a_learner_may_join_without_data() {
    let has_run = row(3, "c", "http://c:1");
    let with = |us: &Member| [&grown()[..2], std::slice::from_ref(us)].concat();
    for us in [
        Member { client_urls: Vec::new(), ..has_run.clone() },
        Member { is_learner: true, ..has_run.clone() },
    ] {
        let peers = FakePeers::default().with("http://a:1", 7, &with(&us));
        assert!(search(&existing("c", THREE), &peers).is_ok(), "{us:?}");
        // The first answer is stale.
        let peers = peers.with("http://b:1", 7, &with(&has_run));
        let why = search(&existing("c", THREE), &peers).expect_err("it has voted");
        assert!(why.starts_with("member 3 has already been bootstrapped"), "{why}");
    }
}

#[test]
fn a_removed_founder_does_not_found_its_cluster_again() {
    let found = search(&config("c", THREE), &FakePeers::default()).expect("a new cluster");
    let Origin::Founded { us, others: mut members } = found else { panic!("{found:?}") };
    let cluster = cluster_id(&[&members[..], &[us]].concat());
    let among = |members: &[Member]| {
        search(&config("c", THREE), &FakePeers::default().with("http://a:1", cluster, members))
    };
    assert!(among(&members).is_ok(), "the other has not applied all first entries yet");
    members[0].client_urls.push("http://client".into());
    let why = among(&members).expect_err("removed");
    assert!(why.starts_with("the member has been permanently removed from the cluster"), "{why}");
    members.push(row(9, "", "http://c:1"));
    let why = among(&members).expect_err("added again");
    assert!(why.starts_with("--initial-cluster-state=existing is missing"), "{why}");
}

#[test]
fn a_join_waits_for_the_first_cluster_version() {
    let decided = || FakePeers::default().with("http://a:1", 7, &grown());
    let undecided = decided().with_version("http://a:1", "not_decided", "false");
    let found =
        search(&existing("c", THREE), &ChangingPeers(undecided, decided(), OnceCell::new()));
    assert!(found.is_ok(), "{found:?}");
}

/// Returns the members with these one-letter names. A capital letter is a learner.
fn rows(names: &str) -> Vec<Member> {
    let member = |letter: char| {
        let name = letter.to_ascii_lowercase();
        let id = u64::from(name) - u64::from('a') + 1;
        let voter = row(id, &name.to_string(), &format!("http://{name}:1"));
        Member { is_learner: letter != name, ..voter }
    };
    names.chars().map(member).collect()
}

/// Returns peers among which the members `running` answer for a cluster with these members.
fn answering(running: &str, cluster: u64, members: &[Member]) -> FakePeers {
    let add = |peers: FakePeers, name| peers.with(&format!("http://{name}:1"), cluster, members);
    running.chars().fold(FakePeers::default(), add)
}

/// Calls `check` in the process `name`, for the removal of `b` and `c` by member `a` of cluster 7.
fn with_removal<T>(
    name: &str,
    peers: &FakePeers,
    check: impl FnOnce(&force::Inquiry<'_, FakePeers, Table>) -> T,
) -> T {
    let removal = &Removal {
        identity: Identity { member: 1, cluster: 7 },
        own_urls: &["http://a:1".into()],
        urls: &["http://b:1".into(), "http://c:1".into()],
        is_stored: false,
    };
    let names =
        &Table { hosts: vec![("a", [10, 0, 0, 1]), ("alias", [127, 0, 1, 1])], ..Table::default() };
    check(&force::Inquiry { config: &config(name, ""), peers, names, removal })
}

/// The members `a`, `b` and `c`, after the peer URL of `a` was updated to `host`.
fn after_a_move(host: &str) -> Vec<Member> {
    let mut updated = rows("abc");
    updated[0].peer_urls = vec![format!("http://{host}:1")];
    updated
}

#[test]
fn a_recovery_is_refused_only_beside_a_quorum() {
    let check = |name, peers: &FakePeers| {
        with_removal(name, peers, |it| run(it.check_no_quorum(&Logger::discard())))
    };
    let is_refused = |name, peers: &FakePeers| check(name, peers).is_err();
    for (members, running, wanted) in [
        ("abc", "", false),
        ("abc", "b", true),
        ("aBC", "bc", false),
        ("abC", "c", false),
        // This member has missed changes of the membership.
        ("abcde", "b", false),
        ("abcde", "be", true),
        ("bcd", "b", false),
        ("bcd", "bd", true),
        ("Abc", "b", false),
    ] {
        let peers = answering(running, 7, &rows(members));
        assert_eq!(is_refused("a", &peers), wanted, "{members} {running}");
    }
    assert!(!is_refused("a", &answering("bc", 8, &rows("abc"))), "another cluster");
    assert!(!is_refused("copy", &answering("bc", 7, &rows("abc"))), "a copy");
    assert!(is_refused("moved", &answering("bc", 7, &after_a_move("moved"))));
    for (members, cause) in [("abc", "They would stop"), ("bc", "has removed member 1.")] {
        let why = check("a", &answering("bc", 7, &rows(members))).expect_err(members).to_string();
        assert!(why.contains(cause), "{why}");
    }
}

#[test]
fn a_repeated_force_is_obeyed_beside_a_silent_partner_and_on_a_copy() {
    let is_obeyed = |name, partner: &str, peers: FakePeers| {
        with_removal(name, &peers, |it| run(it.may_force_again(rows(partner).first())))
    };
    assert!(is_obeyed("a", "b", FakePeers::default()));
    assert!(is_obeyed("a", "b", answering("b", 8, &rows("b"))), "the partner has lost its data");
    assert!(!is_obeyed("a", "b", answering("b", 7, &rows("ab"))));
    assert!(!is_obeyed("a", "b", answering("b", 7, &rows("b"))), "the partner has recovered");
    assert!(!is_obeyed("a", "", FakePeers::default()), "the others may have newer writes");
    assert!(is_obeyed("copy", "", answering("bc", 7, &rows("abc"))));
    assert!(
        !is_obeyed("moved", "", answering("c", 7, &after_a_move("moved"))),
        "the others know the new URL"
    );
    assert!(is_obeyed("10.0.0.9", "", answering("bc", 7, &rows("abc"))), "a copy");
    assert!(!is_obeyed("10.0.0.1", "", FakePeers::default()), "the address of `a`");
    for host in ["alias", "unknown"] {
        assert!(!is_obeyed("10.0.0.9", "", answering("bc", 7, &after_a_move(host))), "{host}");
    }
}

#[test]
fn a_sole_founder_is_refused_only_at_a_peer_url_of_a_cluster_with_a_leader() {
    fn is_refused(list: &str, called: Option<&str>, peers: &impl Peers) -> bool {
        let call = |target| {
            let headers = [
                ("x-server-from", "2"),
                ("x-peerurls", "http://b:1"),
                ("x-etcd-cluster-id", "7"),
                ("x-raft-to", target),
            ];
            let parse = |(name, text): (&str, &str)| {
                (name.parse().expect("a name"), text.parse().expect("a value"))
            };
            Caller::of(&headers.into_iter().map(parse).collect(), 9)
        };
        let callers = Vec::from_iter(called.and_then(call));
        let (config, names, log) = (config("a", list), Table::default(), Logger::discard());
        run(founder::check_url_is_free(&config, false, &callers, peers, &names, &log)).is_err()
    }
    let led = |members| answering("b", 7, &rows(members));
    let leaderless = || {
        let mut peers = led("abc");
        peers.0.remove("http://b:1/downgrade/enabled");
        peers
    };
    let alone = "a=http://other-spelling:1";
    assert!(is_refused(THREE, None, &led("abc")));
    assert!(is_refused(alone, Some("1"), &led("abc")));
    assert!(is_refused(THREE, None, &ChangingPeers(leaderless(), led("abc"), OnceCell::new())));
    assert!(!is_refused(THREE, Some("1"), &leaderless()));
    assert!(!is_refused(THREE, Some("1"), &led("bc")), "the cluster has removed the member");
    assert!(!is_refused(THREE, Some("1"), &FakePeers::default()), "silence is no evidence");
}

#[test]
fn a_founder_exits_only_beside_a_listed_member_that_has_served_alone() {
    let beside = |members: &[Member]| search(&config("c", THREE), &answering("a", 7, members));
    let why = beside(&rows("a")).expect_err("it serves alone");
    assert!(why.contains("http://a:1 already runs as the only member of cluster 7"), "{why}");
    assert!(beside(&[Member { client_urls: vec![], ..rows("a").remove(0) }]).is_ok());
    assert!(beside(&rows("ad")).is_ok());
}

#[test]
fn a_sole_voter_is_refused_only_beside_a_cluster_in_which_it_has_never_run() {
    let is_refused = |stored, members: &[Member]| {
        let (config, peers) = (config("a", THREE), answering("b", 7, members));
        let (stored, names, log) = (rows(stored), Table::default(), Logger::discard());
        run(listed::check(&config, (&stored, None), (&peers, "/members"), &names, &log)).is_err()
    };
    let mut waiting = rows("abc");
    waiting[0].client_urls.clear();
    assert!(is_refused("a", &waiting));
    assert!(is_refused("a", &rows("b")));
    assert!(is_refused("a", &[row(1, "b", "http://a:1")]), "both have stored the same URL");
    assert!(!is_refused("a", &rows("abc")));
    let founders: Vec<_> =
        rows("abc").into_iter().map(|row| Member { client_urls: vec![], ..row }).collect();
    assert!(!is_refused("a", &founders), "a lone founder has no quorum");
    let (config, names, log) = (config("a", THREE), Table::default(), Logger::discard());
    for (stored, running) in [(&rows("a")[..], "bc"), (&founders[..1], "b")] {
        let peers = answering(running, 7, &founders);
        let check =
            |only| run(listed::check(&config, (stored, only), (&peers, "/members"), &names, &log));
        assert!(check(None).is_err());
        assert!(check(Some(7)).is_err(), "another survivor of a recovery");
        assert!(check(Some(8)).is_ok(), "an unrelated cluster at the address of a lost member");
    }
    assert!(!is_refused("a", &rows("a")), "the other member has applied its own removal");
    assert!(!is_refused("aB", &[]), "its learner has no data yet");
}

#[test]
fn ids_are_taken_over_from_a_running_cluster() {
    let peers = FakePeers::default().with("http://b:1", 0xabc, &grown());
    let found = search(&existing("c", THREE), &peers).expect("a cluster");
    let Origin::Joined { cluster, us, others } = found else { panic!("{found:?}") };
    assert_eq!((cluster, us.id, us.name.as_str()), (0xabc, 3, "c"));
    assert_eq!(others, grown()[..2]);
}

#[test]
fn i16687_a_stale_member_list_does_not_fail_the_join() {
    let peers =
        FakePeers::default().with("http://a:1", 7, &grown()[..2]).with("http://b:1", 7, &grown());
    assert!(search(&existing("c", THREE), &peers).is_ok());
}

#[test]
fn a_cluster_that_is_not_ours_is_refused() {
    let refused = |members: &[Member], cluster: &str| {
        let peers = FakePeers::default().with("http://a:1", 7, members);
        search(&existing("c", cluster), &peers).expect_err("another cluster")
    };
    let why = refused(&grown()[..2], THREE);
    assert!(why.starts_with("error validating peerURLs {ClusterID:7 Members:[&{ID:1 "), "{why}");
    assert!(why.contains("member count is unequal: the cluster has 2"), "{why}");
    let why = refused(&grown(), "a=http://a:1,a=http://b:1,c=http://c:1");
    assert!(why.ends_with("; \"a\" is one member with 2 URLs"), "{why}");
    let mut other = grown();
    other[1].peer_urls = vec!["http://10.0.0.1:1".into()];
    let why = refused(&other, "a=http://a:1,b=http://10.0.0.2:1,c=http://c:1");
    assert!(
        why.contains("PeerURLs: no match found for existing member (2, [http://10.0.0.1:1]), last"),
        "{why}"
    );
    let why = refused(&[], THREE);
    assert!(why.contains("failed to get raft cluster member(s) from the given URLs"), "{why}");
}

#[test]
fn i7798_only_names_whose_texts_differ_are_resolved() {
    let names = Table { hosts: vec![("b", [10, 0, 0, 2])], ..Table::default() };
    let mut rows = grown();
    rows[1].peer_urls = vec!["http://10.0.0.2:1".into()];
    let peers = FakePeers::default().with("http://a:1", 7, &rows);
    let found = search_among(&existing("c", THREE), &peers, &names);
    assert!(found.is_ok(), "{found:?}");
    assert_eq!(names.asked.get(), 1, "neither a nor c is asked for, which have no address");
}

#[test]
fn versions_and_learners_have_limits() {
    let with = |version: &str, downgrading: &str| {
        let peers = FakePeers::default().with("http://a:1", 7, &grown());
        search(&existing("c", THREE), &peers.with_version("http://a:1", version, downgrading))
    };
    assert!(with("3.5.0", "false").is_ok());
    for (version, downgrading) in
        [("3.8.0", "false"), ("2.3.0", "false"), ("not_decided", "false"), ("3.7.0", "true")]
    {
        let why = with(version, downgrading).expect_err(version);
        assert!(why.starts_with("incompatible with current running cluster"), "{why}");
    }
    let mut rows = grown();
    rows[1].is_learner = true;
    rows[2].is_learner = true;
    let peers = FakePeers::default().with("http://a:1", 7, &rows);
    let why = search(&existing("c", THREE), &peers).expect_err("one learner is the limit");
    assert!(why.starts_with("membership: too many learner members in cluster"), "{why}");
    let more = Config { max_learners: 2, ..existing("c", THREE) };
    let found = search(&more, &peers).expect("two are allowed");
    assert!(matches!(found, Origin::Joined { us: Member { is_learner: true, .. }, .. }));
}

#[test]
fn dns_names_the_members() {
    let names = || Table {
        hosts: vec![
            ("a.test.", [10, 0, 0, 1]),
            ("a.test", [10, 0, 0, 1]),
            ("b.test.", [10, 0, 0, 2]),
        ],
        records: vec![
            ("_etcd-server._tcp.test", "a.test.", 1),
            ("_etcd-server._tcp.test", "b.test.", 1),
            ("_etcd-server._tcp.test", "gone.test.", 1),
            ("_etcd-server-ssl-blue._tcp.test", "a.test.", 1),
        ],
        ..Table::default()
    };
    let mut config = config("a", "");
    config.discovery.srv = "test".into();
    let own = |url: &str| urls::parse_list(url).expect("a URL");
    config.initial_advertise_peer_urls = own("http://10.0.0.1:1");
    let found = search_among(&config, &FakePeers::default(), &names()).expect("two members");
    let Origin::Founded { us, others } = found else { panic!("{found:?}") };
    assert_eq!((us.name.as_str(), &us.peer_urls[0][..]), ("a", "http://a.test:1"));
    assert_eq!((others.len(), &others[0].peer_urls[0][..]), (1, "http://b.test:1"));
    for (url, name, domain, error) in [
        (
            "http://10.0.0.9:1",
            "",
            "test",
            "error setting up initial cluster: cannot find local etcd member \"a\" in SRV records",
        ),
        (
            "http://10.0.0.1:1",
            "blue",
            "test",
            "error setting up initial cluster: error querying DNS SRV records for \
             _etcd-server-ssl-blue bootstrap at https://a.test:1 from DNS for etcd-server-ssl-blue has \
             scheme mismatch with expected peer http://10.0.0.1:1",
        ),
        (
            "http://10.0.0.1:1",
            "",
            "other",
            "error setting up initial cluster: error querying DNS SRV records for _etcd-server-ssl \
             lookup _etcd-server-ssl._tcp.other: no such host\nerror querying",
        ),
    ] {
        config.initial_advertise_peer_urls = own(url);
        config.discovery.srv_name = name.into();
        config.discovery.srv = domain.into();
        let why = search_among(&config, &FakePeers::default(), &names()).expect_err(error);
        assert!(why.starts_with(error), "{why}\nwanted {error}");
    }
}
