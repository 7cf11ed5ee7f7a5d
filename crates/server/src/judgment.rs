//! Cluster health monitoring in a running member: polls the status of all members (a survey) for the
//! health metric and the console. `etch_cluster::health` evaluates the results.

use std::time::Duration;

use etch_cluster::{Evidence, Mode, ProbeResult, Survey, judge};
use etch_config::Config;
use etch_member::auto_join::probe;
use etch_member::clock::unix_ms;
use tokio::time::sleep;

use crate::shared::Shared;
use crate::status::status;
use crate::vitals::READ_INTERVAL;

/// The interval for polling the status of all members while the cluster is not healthy, or its
/// members change.
const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
/// A healthy cluster with unchanged members is polled once per this many [`SURVEY_INTERVAL`]s.
const PAUSES_AT_REST: u32 = 5;
/// A healthy result expires after this time, and the cluster is then reported as unhealthy.
const JUDGMENT_AGE_MAX_MS: u64 = 30_000;

/// Fetches the status of all members. This member's status is read locally, since it may be unable
/// to reach its own peer URL.
pub async fn survey(shared: &Shared, config: &Config) -> Survey {
    let member = &shared.member;
    let ours = status(&shared.role, Some(shared));
    let own: Vec<String> = match member.members().get(member.identity.member) {
        None if ours.mode == Mode::Replica => Vec::new(),
        Some(row) if ours.mode != Mode::AutoJoin => row.peer_urls.clone(),
        _ => etch_config::urls::strings(&config.initial_advertise_peer_urls),
    };
    // A firewall that closes a port usually lets the open connections pass.
    let client = member.peers.client.without_connections();
    let ask = async |urls: &[String]| {
        let others: Vec<String> = urls.iter().filter(|url| !own.contains(url)).cloned().collect();
        let mut answers = probe(&client, &others, config).await.into_iter();
        let answer = |url| match own.contains(url) {
            true => Some(ProbeResult::Etch(Box::new(ours.clone()))),
            false => answers.next(),
        };
        urls.iter().filter_map(answer).collect::<Vec<_>>()
    };
    let mut urls: Vec<String> = member.other_members().flat_map(|(_, urls)| urls).collect();
    urls.extend_from_slice(&own);
    let mut survey = Survey::take(ours.list.clone(), &urls, &ask).await;
    survey.add_observers(&ask).await;
    survey
}

/// The value of `etch_cluster_healthy`.
pub fn is_healthy(shared: &Shared) -> bool {
    let member = &shared.member;
    let judged_ms = shared.monitored().healthy_ms;
    let is_recent = judged_ms.is_some_and(|at| member.clock.now_ms() <= at + JUDGMENT_AGE_MAX_MS);
    member.view.leader() != 0 && (is_recent || member.mode == Mode::Replica)
}

/// Periodically runs a linearizable read and evaluates the cluster's health. Never returns.
pub async fn monitor(shared: &Shared, config: &Config) {
    shared.member.lifecycle.until(|progress| progress.is_published).await;
    // Publishing the member's attributes went through raft, so it counts as the first linearizable
    // read.
    shared.monitored().read_ms = shared.member.clock.now_ms();
    tokio::join!(keep_reading(shared), keep_judging(shared, config));
}

/// Runs periodic linearizable reads to show that the member makes progress. Having a leader is no
/// proof: a member whose node or disk hangs still reports its last leader.
async fn keep_reading(shared: &Shared) {
    let member = &shared.member;
    let mut pause = READ_INTERVAL;
    loop {
        sleep(pause).await;
        pause = READ_INTERVAL / 20;
        if member.view.leader() != 0 && member.linearize().await.is_ok() {
            (shared.monitored().read_ms, pause) = (member.clock.now_ms(), READ_INTERVAL);
        }
    }
}

async fn keep_judging(shared: &Shared, config: &Config) {
    let member = &shared.member;
    let ids = || member.members().voters_and_learners();
    loop {
        let began_ms = member.clock.now_ms();
        let surveyed = ids();
        let survey = survey(shared, config).await;
        let evidence = Evidence { now_ms: unix_ms(), ..Evidence::default() };
        let is_healthy = judge(&survey, &evidence).is_healthy();
        let observes = |url: &&String| survey.status(url).is_some_and(|s| s.mode == Mode::Observer);
        shared.monitored().observers = survey.answers.keys().filter(observes).cloned().collect();
        shared.monitored().healthy_ms = is_healthy.then_some(began_ms);
        for _ in 0..PAUSES_AT_REST {
            sleep(SURVEY_INTERVAL).await;
            if !is_healthy || ids() != surveyed {
                break;
            }
        }
    }
}
