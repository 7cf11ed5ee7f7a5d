//! Tests of the checks that need no `Machine`. The simulator tests the membership loop.

use crate::identity::Objection;
use crate::{
    CreateError, Entry, Integrity, List, MemberStatus, Mode, ProbeResult, Roster, Row, State,
    Status, Survey, check_may_create, plan_recovery, substitute,
};

const NAMES: [&str; 3] = ["a", "b", "c"];

fn url(name: &str) -> String {
    format!("http://{name}:2380")
}

fn list(names: &[&str]) -> Result<List, etch_auto_join_types::InvalidList> {
    List::new(names.iter().map(|name| Entry { name: (*name).into(), url: url(name) }).collect())
}

fn id(name: &str) -> u64 {
    name.as_bytes()[0].into()
}

fn rows() -> Vec<Row> {
    let row = |name: &str| Row {
        id: id(name),
        name: name.into(),
        peer_urls: vec![url(name)],
        ..Row::default()
    };
    NAMES.map(row).into()
}

fn empty(name: &str) -> Status {
    let instance = id(name);
    let name = name.into();
    let list = list(&NAMES).unwrap();
    Status { name, instance, list, mode: Mode::AutoJoin, state: State::Empty, ..Status::default() }
}

fn voter(name: &str, last_term: u64, last_index: u64) -> Status {
    let id = id(name);
    let members = rows();
    let member =
        MemberStatus { cluster: 7, id, last_term, last_index, members, ..MemberStatus::default() };
    Status { state: State::Voter, member: Some(member), ..empty(name) }
}

fn with(mut status: Status, change: impl FnOnce(&mut MemberStatus)) -> Status {
    change(status.member.as_mut().unwrap());
    status
}

fn etch(status: Status) -> ProbeResult {
    ProbeResult::Etch(Box::new(status))
}

fn silent() -> ProbeResult {
    ProbeResult::Silent("timeout".into())
}

fn etcd() -> ProbeResult {
    ProbeResult::Etcd(Roster { cluster: 7, members: rows() })
}

fn survey(answers: [ProbeResult; 3]) -> Survey {
    Survey {
        list: list(&NAMES).unwrap(),
        answers: NAMES.map(url).into_iter().zip(answers).collect(),
    }
}

#[test]
fn a_list_has_no_order_and_no_duplicates() {
    assert_eq!(list(&["b", "a"]), list(&["a", "b"]));
    assert_eq!(
        list(&["a", "b", "a"]).unwrap_err().to_string(),
        "the list of members has the name \"a\" twice"
    );
    let same_url = ["a", "b"].map(|name| Entry { name: name.into(), url: url("a") });
    assert!(
        List::new(same_url.into())
            .unwrap_err()
            .to_string()
            .ends_with("the URL http://a:2380 twice")
    );
    assert!(list(&[]).is_err());
}

#[test]
fn one_member_that_is_not_known_to_be_empty_prevents_creating_a_cluster() {
    let check = |c| check_may_create(&survey([etch(empty("a")), etch(empty("b")), c]));
    assert_eq!(check(etch(empty("c"))), Ok(NAMES.map(id).into()));
    assert_eq!(check(etcd()), Err(CreateError::Exists(7)));
    assert_eq!(check(etch(voter("c", 1, 1))), Err(CreateError::Exists(7)));
    assert_eq!(check(silent()), Err(CreateError::NotYet("c does not answer: timeout".into())));
    for state in State::ALL.into_iter().filter(|state| *state != State::Empty) {
        assert!(check(etch(Status { state, ..empty("c") })).is_err(), "{state:?}");
    }
    for (c, cause) in [
        (Status { list: list(&["c"]).unwrap(), ..empty("c") }, "the lists differ"),
        (Status { mode: Mode::Manual, ..empty("c") }, "without --auto-join"),
        (empty("a"), "is listed as c"),
    ] {
        assert!(
            matches!(check(etch(c)), Err(CreateError::Refused(why)) if why.contains(cause)),
            "{cause}"
        );
    }
}

#[test]
fn a_cluster_is_lost_only_if_every_listed_member_answers_without_it() {
    let learner = || etch(with(voter("c", 0, 0), |member| member.members.clear()));
    let is_lost = |a| survey([a, etch(empty("b")), learner()]).has_lost(7);
    assert!(is_lost(etch(empty("a"))));
    assert!(!is_lost(silent()));
    for state in [State::Starting, State::Held] {
        assert!(!is_lost(etch(Status { state, ..empty("a") })), "{state:?}");
    }
    let publish = |member: &mut MemberStatus| member.members[0].client_urls.push(url("a"));
    assert!(!is_lost(etch(with(voter("a", 2, 5), publish))));
}

#[test]
fn recovery_prefers_the_newer_term_to_the_longer_log() {
    let grown = |member: &mut MemberStatus| {
        member.members.extend([1, 2].map(|id| Row {
            id,
            name: format!("x{}", 3 - id),
            ..Row::default()
        }));
    };
    let plan = |a_index| {
        let a = with(voter("a", 3, a_index), grown);
        let b = with(voter("b", 4, 10), grown);
        plan_recovery(&survey([etch(a), etch(b), etch(empty("c"))])).unwrap()
    };
    assert_eq!((plan(20).url, plan(20).last), (url("b"), (4, 10)));
    let a = with(voter("a", 4, 11), grown);
    let b = with(voter("b", 4, 10), grown);
    assert_eq!(plan_recovery(&survey([etch(a), etch(b), silent()])).unwrap().url, url("a"));
    assert_eq!(plan(20).lost, ["c", "x1", "x2"]);
    assert_ne!(plan(20).code, plan(21).code);
}

#[test]
fn recovery_is_refused_unless_the_quorum_is_lost_and_all_survivors_compare() {
    let a = || voter("a", 2, 5);
    for (a, b, cause) in [
        (with(a(), |member| member.leader = id("b")), silent(), "has a leader"),
        (a(), etch(voter("b", 2, 4)), "are a majority"),
        (a(), etcd(), "b runs etcd"),
        (a(), etch(Status { state: State::Starting, ..empty("b") }), "is still reading its data"),
        (a(), etch(with(voter("b", 2, 4), |member| member.cluster = 8)), "different clusters"),
        (Status { mode: Mode::Observer, ..a() }, silent(), "restart it with --auto-join"),
        (empty("a"), silent(), "no member that answers has data"),
        (empty("a"), silent(), "`cluster init --from-archive`"),
    ] {
        let why = plan_recovery(&survey([etch(a), b, silent()])).unwrap_err().to_string();
        assert!(why.contains(cause), "{why}");
    }
}

#[test]
fn a_cluster_without_auto_join_is_sent_to_the_offline_tool() {
    let a = || etch(Status { mode: Mode::Manual, list: List::default(), ..voter("a", 2, 5) });
    let why = |answers| {
        plan_recovery(&Survey { list: List::default(), ..survey(answers) }).unwrap_err().to_string()
    };
    for b in [silent(), etcd()] {
        let why = why([a(), b, silent()]);
        assert!(why.contains("`etchutl recover`") && !why.contains("give up"), "{why}");
    }
    assert!(why([a(), etch(voter("b", 2, 4)), silent()]).contains("are a majority"));
}

#[test]
fn the_status_of_a_later_release_is_never_taken_for_empty() {
    let status: Status = serde_json::from_str(r#"{"state":"new","mode":"new","more":1}"#).unwrap();
    assert_eq!((status.state, status.mode), (State::Starting, Mode::Manual));
    for state in State::ALL {
        assert_eq!(serde_json::to_value(state).unwrap(), state.name());
    }
}

fn damaged(status: Status) -> Status {
    let integrity = Integrity { damage: Some("db page 4".into()), ..Integrity::default() };
    with(status, |member| member.integrity = Some(integrity))
}

#[test]
fn only_an_intact_voter_with_a_leader_replaces_a_damaged_member() {
    let led = |name| with(voter(name, 2, 5), |member| member.leader = id("a"));
    let us = with(damaged(led("a")), |member| member.applied = 5);
    for (b, expected) in [
        (etch(led("b")), Some(id("b"))),
        (etcd(), Some(id("b"))),
        (etch(damaged(led("b"))), None),
        (etch(voter("b", 2, 5)), None),
        (etch(with(led("b"), |member| member.last_index = 4)), None),
        (etch(with(led("b"), |member| member.members[1].is_learner = true)), None),
        (etch(with(led("b"), |member| member.cluster = 8)), None),
    ] {
        let survey = survey([etch(us.clone()), b, silent()]);
        assert_eq!(substitute(us.member.as_ref().unwrap(), &survey).map(|row| row.id), expected);
    }
}

#[test]
fn recovery_passes_over_a_damaged_survivor() {
    let of_four =
        |name, index| with(voter(name, 2, index), |member| member.members.push(Row::default()));
    let plan = |a, b| plan_recovery(&survey([etch(a), etch(b), silent()]));
    let chosen = plan(damaged(of_four("a", 20)), of_four("b", 10)).unwrap();
    assert_eq!((chosen.id, chosen.passed_over), (id("b"), vec![("a".into(), 20)]));
    assert_ne!(chosen.code, plan(of_four("a", 20), of_four("b", 10)).unwrap().code);
    let why = plan(damaged(of_four("a", 20)), damaged(of_four("b", 10))).unwrap_err().to_string();
    assert!(why.contains("all survivors are damaged"), "{why}");
}

#[test]
fn recovery_does_not_choose_between_different_data() {
    let differs = |name, index, is_outvoted| {
        let difference = Some("keys".into());
        let integrity = Integrity {
            difference,
            is_in_doubt: true,
            is_withheld: is_outvoted,
            is_outvoted,
            ..Integrity::default()
        };
        etch(with(voter(name, 2, index), |member| {
            member.members.push(Row::default());
            member.integrity = Some(integrity);
        }))
    };
    let plan =
        |is_outvoted, b| plan_recovery(&survey([differs("a", 20, is_outvoted), b, silent()]));
    assert_eq!(plan(true, differs("b", 10, false)).unwrap().id, id("b"));
    assert!(
        plan(false, differs("b", 10, false)).unwrap_err().to_string().contains("different data")
    );
    assert!(plan(true, silent()).unwrap_err().to_string().contains("other data than a"));
}

/// The data of a member: its revision and its recoveries.
type Data = (i64, u64);

const BILLION: i64 = 1_000_000_000;

fn having(status: Status, (revision, recoveries): Data) -> Status {
    with(status, |member| {
        member.revision = revision;
        member.recoveries = recoveries;
    })
}

/// Checks whether `a` may start as a sole voter that has removed `b` and `c`.
fn start_alone(data: Data, b: ProbeResult) -> Result<(), Objection> {
    let mut member = having(voter("a", 2, 9), data).member.unwrap();
    member.members.truncate(1);
    let stored = crate::Stored { member, removed: [id("b"), id("c")].into() };
    let own = crate::Settings { name: "a".into(), url: url("a"), is_observer: false };
    let survey = survey([etch(empty("a")), b, silent()]);
    let check = crate::identity::IdentityCheck { own: &own, instance: id("a"), survey: &survey };
    check.start(&stored).map(drop)
}

#[test]
fn only_a_recovered_sole_voter_starts_beside_silent_peers() {
    assert_eq!(start_alone((9, 1), silent()), Ok(()));
    let why = start_alone((5 * BILLION, 0), silent()).unwrap_err().why;
    assert!(why.contains("waits to hear"), "{why}");
}

#[test]
fn a_sole_voter_yields_to_a_later_recovery_but_not_to_a_billion_writes() {
    for (ours, theirs, may_start) in
        [((BILLION - 1, 0), (BILLION + 1, 0), true), ((5, 1), (6, 2), false)]
    {
        let started = start_alone(ours, etch(having(voter("b", 2, 5), theirs)));
        assert_eq!(started.is_ok(), may_start, "{ours:?} {theirs:?}: {started:?}");
    }
}

#[test]
fn a_sole_voter_continues_beside_another_leader_only_after_a_later_recovery() {
    let leader = with(voter("b", 2, 5), |member| {
        member.leader = id("b");
        member.members.remove(0);
    });
    for (ours, theirs, may_start) in [
        ((BILLION + 1, 0), (BILLION - 1, 0), false),
        ((9, 1), (5, 0), true),
        // Each side was recovered once, independently of the other.
        ((9 * BILLION, 1), (5 * BILLION, 1), false),
    ] {
        let started = start_alone(ours, etch(having(leader.clone(), theirs)));
        assert_eq!(started.is_ok(), may_start, "{ours:?} {theirs:?}: {started:?}");
    }
}

#[test]
fn recovery_ignores_removed_data_only_if_it_predates_a_recovery() {
    let chosen = |running: Data, removed: Data| {
        let stored = having(voter("b", 2, 20), removed).member;
        let b = Status { state: State::Removed, stored, ..empty("b") };
        let a = having(voter("a", 2, 10), running);
        plan_recovery(&survey([etch(a), etch(b), silent()])).unwrap().id
    };
    // The revision of stored data does not include the entries that are only in its log.
    assert_eq!(chosen((BILLION + 1, 0), (BILLION - 1, 0)), id("b"));
    assert_eq!(chosen((9, 1), (5, 0)), id("a"));
}
