//! The tasks of an observer: it compares its data with the voters', since it keeps out of their corruption checks, and
//! warns if it is promoted. Not here: what it serves and proposes (`etch_node`), and how it joins.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use etch_host::{log_error, log_info, log_warn};
use etch_node::corruption::{Finding, VoterData, observer_finding};
use etch_state::members::Member as MemberRow;
use tokio::time::sleep;

use super::corruption::{HASH_TIMEOUT, HashClient, get, hash, hash_client, linearize_peer};
use super::routes::MEMBERS;
use crate::Member;
use crate::lifecycle::Fatal;

/// The time between two comparisons without `--corrupt-check-time`. Each makes a voter read its whole database.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
const PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs until the member is promoted, or differs from the voters. `check_time` is `--corrupt-check-time`.
pub async fn monitor(member: Arc<Member>, check_time: Duration) {
    if member.view.is_observer() {
        log_warn!(
            member.log,
            "this observer is a learner, and a cluster has only one by default: remove it before you add another \
             learner, or raise --max-learners on every member, this one included. Also remove it before you upgrade \
             the cluster beyond its version",
        );
    }
    let interval = if check_time.is_zero() { CHECK_INTERVAL } else { check_time };
    tokio::select! {
        biased;
        () = promotion(&member) => log_warn!(
            member.log,
            "this observer was promoted, and works as a voter: the quorum depends on it, and it can raise alarms. \
             Remove it from the cluster, or restart it without --observer",
        ),
        why = difference(&member, interval) => {
            log_error!(member.log, "this observer differs from the voters and cannot go on", "error" => why);
            member.lifecycle.fail(Fatal::LogLost(why.to_owned()));
        }
    }
}

async fn promotion(member: &Member) {
    while member.view.is_observer() {
        sleep(PROMOTION_POLL_INTERVAL).await;
    }
}

/// Compares at this interval until there is a difference, and returns its description.
async fn difference(member: &Member, interval: Duration) -> &'static str {
    loop {
        sleep(interval).await;
        let mut finding = compare(member).await;
        if matches!(finding, Finding::OtherKeys | Finding::OtherMembers) {
            // Replacing the data costs the leader a snapshot, so a single race must not cause it.
            let again = compare(member).await;
            finding = if again == finding { finding } else { Finding::Unknown };
        }
        match finding {
            Finding::Equal => {
                log_info!(member.log, "compared this observer with a voter; they are equal")
            }
            Finding::Unknown => {
                log_warn!(member.log, "failed to compare this observer with the voters")
            }
            // The data of a voter is replaced only on stronger evidence.
            _ if !member.view.is_observer() => {}
            Finding::OtherKeys => return "the hash of its keys differs from that of the voters",
            Finding::OtherMembers => {
                return "its member list differs from that of the voters; --max-learners must be the same on all members";
            }
        }
    }
}

/// Asks one voter after another until the result is clear. etcd delays writes while it hashes, so the leader is last.
async fn compare(member: &Member) -> Finding {
    if member.linearize().await.is_err() {
        return Finding::Unknown;
    }
    let members = member_ids(member);
    let Some(ours) = hash(&member.store, 0).await else { return Finding::Unknown };
    let mut voters: Vec<_> = member.members().iter().filter(|m| !m.is_learner).cloned().collect();
    voters.sort_by_key(|voter| voter.id == member.view.leader());
    let mut answers = Vec::new();
    for voter in &voters {
        answers.extend(fetch(member, &voter.peer_urls, ours.hash_revision).await);
        let finding = observer_finding(&ours, &members, &answers, voters.len());
        if finding != Finding::Unknown {
            // The members may have changed since this one has read its list.
            let is_valid = finding != Finding::OtherMembers
                || member.linearize().await.is_ok() && member_ids(member) == members;
            return if is_valid { finding } else { Finding::Unknown };
        }
    }
    Finding::Unknown
}

fn member_ids(member: &Member) -> BTreeSet<u64> {
    member.members().iter().map(|row| row.id).collect()
}

async fn fetch(member: &Member, urls: &[String], revision: i64) -> Option<VoterData> {
    linearize_peer(member, urls).await?;
    let rows: Vec<MemberRow> = serde_json::from_slice(&get(member, urls, MEMBERS).await?).ok()?;
    let client = HashClient { time: HASH_TIMEOUT, ..hash_client(member) };
    let hash = client.fetch(urls, revision).await.ok()?;
    Some(VoterData { hash, members: rows.iter().map(|row| row.id).collect() })
}
