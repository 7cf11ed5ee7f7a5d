//! Joins a running cluster: finds out which of its members this one is, and checks that the flags
//! match the cluster.

use std::future::ready;
use std::time::Duration;

use anyhow::{anyhow, bail};
use etch_config::{Config, Url, urls};
use etch_net::{InitialCluster, Lookup, UrlResolver, same_texts};
use etch_os::log_warn;
use etch_os::logging::Logger;
use etch_state::members::Member;
use futures_util::stream::{FuturesUnordered, Stream, StreamExt as _};

use super::Origin;
use super::addresses::{NameResolver, resolver};
use super::ask::{self, Peers, RunningCluster};

/// The timeout of a request for the member list.
const MEMBER_LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// Adopts the ids of the running cluster that `initial` describes. etcd uses the first member list
/// that arrives, and fails if that list does not contain this member yet. This function tries the
/// next list instead.
pub(super) async fn join(
    config: &Config,
    initial: &InitialCluster,
    peers: &impl Peers,
    names: &impl NameResolver,
    log: &Logger,
) -> anyhow::Result<Origin> {
    let resolver = resolver(names, log);
    let mut refusal = None;
    // Concurrently, so that a member that is down does not delay the others.
    let ask = |(_, urls)| async move {
        let urls = urls::strings(urls);
        (ask::members(peers, &urls, MEMBER_LIST_TIMEOUT).await, urls.join(","))
    };
    let others = initial.iter().filter(|(name, _)| *name != config.name);
    let mut asked: FuturesUnordered<_> = others.map(ask).collect();
    while let Some((answer, url)) = asked.next().await {
        let running = match answer {
            Ok(running) => running,
            Err((message, why)) => {
                log_warn!(log, message, "address" => format!("{url}/members"), "error" => why);
                continue;
            }
        };
        let found = find_us(&config.name, initial, &running, &resolver).await;
        match found {
            Ok(us) => {
                let rest = asked.filter_map(|(answer, _)| ready(answer.ok()));
                return accept(config, running, us, rest, peers, log).await;
            }
            Err(why) => {
                refusal.get_or_insert(why);
            }
        }
    }
    Err(refusal.unwrap_or_else(|| {
        anyhow!(
            "cannot fetch cluster info from peer urls: could not retrieve cluster information from \
             the given URLs"
        )
    }))
}

/// Runs the remaining checks for joining, once this member has been found in a member list of the cluster.
/// `rest` are the member lists that the other members have returned.
async fn accept(
    config: &Config,
    running: RunningCluster,
    us: Member,
    rest: impl Stream<Item = RunningCluster>,
    peers: &impl Peers,
    log: &Logger,
) -> anyhow::Result<Origin> {
    check_never_voted(config, us.id, &running)?;
    let learners = running.members.iter().filter(|member| member.is_learner).count();
    let others: Vec<Member> =
        running.members.into_iter().filter(|member| member.id != us.id).collect();
    let timeout = Duration::from_millis(5_000 + 2 * config.election_timeout);
    let rest = rest.take_until(tokio::time::sleep(timeout)).collect::<Vec<_>>();
    let (rest, versions) = tokio::join!(rest, ask::check_versions(peers, &others, timeout, log));
    // The first list may be from before this member's first start, or before its promotion.
    rest.iter().try_for_each(|list| check_never_voted(config, us.id, list))?;
    versions?;
    if i64::try_from(learners).unwrap_or(i64::MAX) > config.max_learners {
        bail!(
            "membership: too many learner members in cluster: it has {learners}, and --max-learners is {}",
            config.max_learners
        );
    }
    if us.has_run() {
        log_warn!(
            log,
            "this learner has lost its data, and copies it again. A leader that runs etcd sends nothing if it \
             remembers the lost entries; then change the leader",
            "local-member-id" => format!("{:x}", us.id),
        );
    }
    let us = Member { name: config.name.clone(), ..us };
    Ok(Origin::Joined { cluster: running.cluster, us, others })
}

/// Fails if the cluster lists this member as a voter that has run before. A voter that has lost its
/// data could vote twice in a term, or for a candidate that lacks acknowledged writes. Learners,
/// and voters that have never run, have cast no votes.
fn check_never_voted(config: &Config, us: u64, running: &RunningCluster) -> anyhow::Result<()> {
    if !running.members.iter().any(|m| m.id == us && m.has_run() && !m.is_learner) {
        return Ok(());
    }
    Err(anyhow!(
        "member {us:x} has already been bootstrapped, and its data is not in {}: it has lost the log that it voted \
         on. Remove it from the cluster, add it again, and start it with the new entry",
        config.data_dir
    ))
}

/// Pairs the cluster's members with those of the flags by their peer URLs, and returns this member. Names are not
/// compared: a member that has never started has none.
async fn find_us(
    name: &str,
    initial: &InitialCluster,
    running: &RunningCluster,
    resolver: &UrlResolver<impl Lookup>,
) -> anyhow::Result<Member> {
    if running.members.is_empty() {
        bail!(
            "cannot fetch cluster info from peer urls: failed to get raft cluster member(s) from the \
             given URLs: {} knows none",
            running.source_url
        );
    }
    let refused = |why: String| anyhow!("error validating peerURLs {}: {why}", shown(running));
    let mut ours: Vec<(&str, &[Url])> = initial.iter().collect();
    if ours.len() != running.members.len() {
        return Err(refused(unequal(initial, running)));
    }
    let mut us = None;
    let mut left = Vec::new();
    for member in &running.members {
        let urls =
            member.peer_urls.iter().map(|url| Url::parse(url)).collect::<Result<Vec<_>, _>>();
        let urls = urls.map_err(|why| refused(no_match(member, &why)))?;
        match ours.iter().position(|(_, known)| same_texts(known, &urls)) {
            Some(at) if ours.swap_remove(at).0 == name => us = Some(member),
            Some(_) => {}
            None => left.push((member, urls)),
        }
    }
    // Resolve only the URLs that did not match as strings: a name that does not resolve may be that
    // of a member which is down.
    while !left.is_empty() {
        let mut unresolved = None;
        let mut known = Vec::new();
        for (name, urls) in &ours {
            match resolver.addresses(urls).await {
                Ok(addresses) => known.push((*name, addresses)),
                Err(why) => unresolved = Some(why),
            }
        }
        let mut still = Vec::new();
        for (member, urls) in left {
            let addresses = resolver.addresses(&urls).await;
            let addresses = addresses.map_err(|why| unresolved = Some(why)).ok();
            match known.iter().find(|(_, known)| Some(known) == addresses.as_ref()) {
                Some((found, _)) => {
                    ours.retain(|(name, _)| name != found);
                    us = if *found == name { Some(member) } else { us };
                }
                None => still.push((member, urls)),
            }
        }
        left = still;
        let Some((member, _)) = left.first() else { break };
        let unpaired: Vec<&str> = ours.iter().map(|(name, _)| *name).collect();
        match unresolved {
            None => {
                let why = format!("--initial-cluster has other URLs for {}", unpaired.join(", "));
                return Err(refused(no_match(member, &why)));
            }
            Some(why) if !resolver.wait().await => return Err(refused(no_match(member, &why))),
            Some(_) => {}
        }
    }
    us.cloned().ok_or_else(|| refused(format!("no member is {name:?}")))
}

fn no_match(member: &Member, why: &dyn std::fmt::Display) -> String {
    format!(
        "PeerURLs: no match found for existing member ({:x}, [{}]), last resolver error ({why})",
        member.id,
        member.peer_urls.join(" ")
    )
}

fn unequal(initial: &InitialCluster, running: &RunningCluster) -> String {
    let mut why = format!(
        "member count is unequal: the cluster has {}, --initial-cluster={initial} names {}",
        running.members.len(),
        initial.iter().count()
    );
    // A list in which two members have one name looks complete.
    for (name, urls) in initial.iter().filter(|(_, urls)| urls.len() > 1) {
        why.push_str(&format!("; {name:?} is one member with {} URLs", urls.len()));
    }
    why
}

/// The cluster as etcd's messages show it.
fn shown(running: &RunningCluster) -> String {
    let member = |m: &Member| {
        format!(
            "&{{ID:{:x} RaftAttributes:{{PeerURLs:[{}] IsLearner:{}}} Attributes:{{Name:{} ClientURLs:[{}]}}}}",
            m.id,
            m.peer_urls.join(" "),
            m.is_learner,
            m.name,
            m.client_urls.join(" ")
        )
    };
    let members: Vec<String> = running.members.iter().map(member).collect();
    let cluster = running.cluster;
    let members = members.join(" ");
    format!("{{ClusterID:{cluster:x} Members:[{members}] RemovedMemberIDs:[]}}")
}
