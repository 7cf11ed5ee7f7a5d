//! The tasks of an observer: it compares its member list with the voters', and warns if it is
//! promoted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use etch_config::Config;
use etch_os::{log_error, log_info, log_warn};
use etch_raft_node::comparison::Verdict;
use etch_raft_node::corruption::{DataMatch, observer_members};
use etch_state::members::Member as MemberRow;
use tokio::time::sleep;

use super::corruption::{get, linearize_peer};
use super::routes::MEMBERS;
use crate::Member;
use crate::lifecycle::Fatal;

/// The time between two comparisons of the observer with the voters, if `--corrupt-check-time` is not set.
/// Each comparison makes a voter that runs etcd read its whole database.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
const PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the time between two comparisons of the observer with the voters.
pub(super) fn interval(config: &Config) -> Duration {
    if config.corrupt_check_time.is_zero() { CHECK_INTERVAL } else { config.corrupt_check_time }
}

/// Runs until the member is promoted, or differs from the voters.
pub async fn monitor(member: Arc<Member>, interval: Duration) {
    if member.view.is_observer() {
        log_warn!(
            member.log,
            "this observer is a learner, and a cluster has only one by default: remove it before you add another \
             learner, or raise --max-learners on every member, this one included. Also remove it before you upgrade \
             the cluster beyond its version",
        );
    }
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
        if finding == DataMatch::Different {
            // Replacing the data costs the leader a snapshot, so a single race must not cause it.
            let again = compare(member).await;
            finding = if again == finding { finding } else { DataMatch::Unknown };
        }
        let verdict = member.comparison.judge().verdict();
        match finding {
            DataMatch::Equal if verdict == Verdict::Confirmed => {
                log_info!(member.log, "compared this observer with a voter; they are equal")
            }
            // The `compare` module has already reported the data difference, or integrity checks
            // are off.
            DataMatch::Equal if verdict != Verdict::Unknown || !member.integrity().is_on => {}
            DataMatch::Equal | DataMatch::Unknown => {
                log_warn!(member.log, "failed to compare this observer with the voters")
            }
            // The observer was promoted meanwhile. The data of a voter is replaced only on stronger
            // evidence.
            _ if !member.view.is_observer() => {}
            DataMatch::Different => {
                return "its member list differs from that of the voters; --max-learners must be the same on all members";
            }
        }
    }
}

/// Compares this observer's member list with that of one voter after another, until the result is conclusive.
async fn compare(member: &Member) -> DataMatch {
    if member.linearize().await.is_err() {
        return DataMatch::Unknown;
    }
    let members = member_ids(member);
    let voters: Vec<_> = member.members().iter().filter(|m| !m.is_learner).cloned().collect();
    let mut answers = Vec::new();
    for voter in &voters {
        answers.extend(fetch(member, &voter.peer_urls).await);
        let finding = observer_members(&members, &answers, voters.len());
        if finding != DataMatch::Unknown {
            // The members may have changed since this one has read its list.
            let is_valid = finding != DataMatch::Different
                || member.linearize().await.is_ok() && member_ids(member) == members;
            return if is_valid { finding } else { DataMatch::Unknown };
        }
    }
    DataMatch::Unknown
}

fn member_ids(member: &Member) -> BTreeSet<u64> {
    member.members().iter().map(|row| row.id).collect()
}

async fn fetch(member: &Member, urls: &[String]) -> Option<BTreeSet<u64>> {
    linearize_peer(member, urls).await?;
    let rows: Vec<MemberRow> = serde_json::from_slice(&get(member, urls, MEMBERS).await?).ok()?;
    Some(rows.iter().map(|row| row.id).collect())
}
