//! Writes the node's events to the log, with the texts that people and scripts search for.

use std::time::Duration;

use etch_api::Error;
use etch_api::pb::raftpb::ConfChangeType;
use etch_os::logging::Logger;
use etch_os::{log_error, log_info, log_warn};
use etch_raft_node::{Identity, MemberChange, Node, Note, Role};
use etch_state::configuration::Difference;
use etch_state::members::Member;
use etch_state::version::Version;

use crate::inbox::Caller;

/// Why an observer stops at [`Note::ObserverOutOfSpace`].
pub const OBSERVER_OUT_OF_SPACE: &str = "the database exceeds the quota of this observer, which stops instead of \
    raising an alarm; raise --quota-backend-bytes to at least that of the voters";

/// Logs one event of the node.
pub fn log(log: &Logger, identity: Identity, node: &Node<Caller>, note: &Note) {
    match note {
        Note::Leader { before, leader, term } => {
            leader_changed(log, node.id(), *before, *leader, *term);
        }
        Note::Election(term) => {
            let text = format!("{:x} is starting a new election at term {term}", node.id());
            log_info!(log.named("raft"), &text);
        }
        Note::LeadershipAvoided(to) => {
            log_info!(
                log,
                "handing over the leadership because of --avoid-leadership",
                "transferee-member-id" => format!("{to:x}"),
            );
        }
        Note::UnreachableLeader(to) => {
            let members = node.state().members();
            let urls = members.get(node.id()).map(|us| us.peer_urls.join(",")).unwrap_or_default();
            log_warn!(
                log,
                "handing over the leadership because no other voter can connect to this member",
                "stored-peer-urls" => urls,
                "transferee-member-id" => format!("{to:x}"),
            );
        }
        Note::Role(role, term) => became(log, node.id(), *role, *term),
        Note::ClusterVersion { version, before } => {
            version_set(log, identity, *version, *before);
            if node.view().leader() == node.id() {
                log_info!(log, "cluster version is updated", "cluster-version" => minor(*version));
            }
        }
        Note::Member(change, member) => member_changed(log, identity, *change, member),
        Note::ConfChange(kind, member, refused) => conf_change(log, node, *kind, *member, *refused),
        Note::MemberCorrected(member, why) => member_corrected(log, *member, *why),
        Note::Removed => log_warn!(log, "this member was removed from the cluster"),
        Note::SnapshotInstalled(index) => {
            log_info!(log, "applied snapshot", "applied-index" => *index);
        }
        Note::StorageFailed(error) => {
            log_error!(log, "failed to install the snapshot", "error" => error);
        }
        Note::QuotaExceeded => log_warn!(log, "message exceeded backend quota; raising alarm"),
        Note::ObserverOutOfSpace => {
            log_error!(log, OBSERVER_OUT_OF_SPACE, "quota-size-bytes" => node.state().quota().limit());
        }
        Note::ReadsWait(retry_ms) => {
            let retry = Duration::from_millis(*retry_ms);
            log_warn!(log, "waiting for ReadIndex response took too long, retrying", "retry-timeout" => retry);
        }
        Note::ReadsTimedOut(timeout_ms) => {
            let timeout = Duration::from_millis(*timeout_ms);
            log_warn!(
                log,
                "timed out waiting for read index response (local node might have slow network)",
                "timeout" => timeout,
            );
        }
        Note::ReplicaProposalsDropped(why, count) => {
            log_warn!(log, "dropped proposals of replicas", "count" => *count, "reason" => why.text());
        }
        Note::SnapshotSaved(index) => {
            log_info!(log, "noted snapshot in WAL", "snapshot-index" => *index);
        }
        Note::CompactionHashLost(error) => {
            log_warn!(log, "a compaction goes on without its hash", "error" => error);
        }
        // `JobMetrics` times a compaction, and logs its end.
        Note::CompactionStep(_) | Note::Compacted(_) => {}
    }
}

/// Logs a leader change with etcd's raft messages, from which monitoring tools parse the leader and
/// the term.
fn leader_changed(log: &Logger, us: u64, before: u64, leader: u64, term: u64) {
    let log = log.named("raft");
    let change = match (before, leader) {
        (_, 0) => format!("lost leader {before:x}"),
        (0, _) => format!("elected leader {leader:x}"),
        _ => format!("changed leader from {before:x} to {leader:x}"),
    };
    let text = format!("raft.node: {us:x} {change} at term {term}");
    if leader == 0 {
        log_warn!(log, &text, "term" => term);
        return;
    }
    log_info!(log, &text, "leader" => format!("{leader:x}"), "term" => term);
}

fn became(log: &Logger, us: u64, role: Role, term: u64) {
    let role = match role {
        Role::Follower => "follower",
        Role::PreCandidate => "pre-candidate",
        Role::Candidate => "candidate",
        Role::Leader => "leader",
    };
    log_info!(log.named("raft"), &format!("{us:x} became {role} at term {term}"));
}

/// A cluster version as etcd logs it: `3.7`.
pub fn minor(version: Version) -> String {
    format!("{}.{}", version.major, version.minor)
}

/// Logs a line that begins with the ids of the cluster and of this member, as etcd's lines about membership do.
macro_rules! log_membership {
    ($log:expr, $identity:expr, $message:expr, $($key:expr => $value:expr),+ $(,)?) => {
        log_info!(
            $log,
            $message,
            "cluster-id" => format!("{:x}", $identity.cluster),
            "local-member-id" => format!("{:x}", $identity.member),
            $($key => $value),+
        )
    };
}
pub(crate) use log_membership;

fn version_set(log: &Logger, identity: Identity, version: Version, before: Option<Version>) {
    let to = minor(version);
    match before.map(minor) {
        Some(from) => {
            log_membership!(log, identity, "updated cluster version", "from" => from, "to" => to);
        }
        None => {
            log_membership!(log, identity, "set initial cluster version", "cluster-version" => to);
        }
    }
    if before != Some(version) {
        log_info!(log, "enabled capabilities for version", "cluster-version" => to);
    }
    log_info!(log, "set cluster version", "cluster-version" => version.to_string());
}

fn member_changed(log: &Logger, identity: Identity, change: MemberChange, member: &Member) {
    let id = format!("{:x}", member.id);
    let (message, [id_key, urls_key, learner_key]) = match change {
        MemberChange::Promoted => {
            return log_membership!(log, identity, "promote member", "promoted-member-id" => id);
        }
        MemberChange::Added => {
            ("added member", ["added-peer-id", "added-peer-peer-urls", "added-peer-is-learner"])
        }
        MemberChange::Updated => (
            "updated member",
            [
                "updated-remote-peer-id",
                "updated-remote-peer-urls",
                "updated-remote-peer-is-learner",
            ],
        ),
        MemberChange::Removed => (
            "removed member",
            [
                "removed-remote-peer-id",
                "removed-remote-peer-urls",
                "removed-remote-peer-is-learner",
            ],
        ),
    };
    log_membership!(
        log,
        identity,
        message,
        id_key => id,
        urls_key => member.peer_urls,
        learner_key => member.is_learner,
    );
}

/// Logs that a member's record in the database was corrected to match raft's configuration.
pub fn member_corrected(log: &Logger, member: u64, why: Difference) {
    let id = format!("{member:x}");
    let why = why.to_string();
    log_warn!(log, "corrected a member in the database", "member-id" => id, "reason" => why);
}

fn conf_change(
    log: &Logger,
    node: &Node<Caller>,
    kind: ConfChangeType,
    member: u64,
    refused: Option<Error>,
) {
    let name = kind.as_str_name();
    let id = format!("{member:x}");
    if let Some(why) = refused {
        log_warn!(
            log,
            "refused a configuration change",
            "raft-conf-change" => name,
            "raft-conf-change-node-id" => id,
            "error" => why.message(),
        );
        return;
    }
    log_info!(
        log,
        "applied a configuration change through raft",
        "local-member-id" => format!("{:x}", node.id()),
        "raft-conf-change" => name,
        "raft-conf-change-node-id" => id.as_str(),
    );
    let voters = node.state().members().voters_and_learners().0;
    // A promoted learner is already running, so the cluster does not wait for it.
    let is_missing = node.state().members().get(member).is_some_and(|added| !added.has_run());
    // The founders of a cluster are added before any member has run.
    let has_served = node.state().members().iter().any(|other| other.has_run());
    if kind == ConfChangeType::ConfChangeAddNode
        && has_served
        && voters.len() == 2
        && voters.contains(&member)
        && is_missing
    {
        log_warn!(
            log,
            "the cluster has two voting members now and needs both: writes and linearizable reads wait until the added \
             member has started; if it cannot, start this one with --force-new-cluster, which makes it the only member, \
             with the data it has",
            "added-peer-id" => id,
        );
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use etch_os::logging::{Format, Level, Outputs};

    #[test]
    fn changes_of_leader_read_as_in_etcd() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let target = [path.to_str().expect("UTF-8").to_owned()];
        let outputs = Outputs::open(&target, None).expect("a new file");
        let log = Logger::new(Level::Info, Format::Json, outputs);
        for (before, leader, term) in [(0, 0xb2, 2), (0xb2, 0, 2), (0, 0xa1, 3), (0xa1, 0xb2, 4)] {
            leader_changed(&log, 0xa1, before, leader, term);
        }
        log.flush();
        let text = fs::read_to_string(&path).expect("written");
        let messages: Vec<String> = text
            .lines()
            .map(|line| {
                let line: serde_json::Value = serde_json::from_str(line).expect("JSON");
                assert_eq!(line["logger"], "raft");
                line["msg"].as_str().expect("a text").to_owned()
            })
            .collect();
        assert_eq!(
            messages,
            [
                "raft.node: a1 elected leader b2 at term 2",
                "raft.node: a1 lost leader b2 at term 2",
                "raft.node: a1 elected leader a1 at term 3",
                "raft.node: a1 changed leader from a1 to b2 at term 4",
            ]
        );
    }
}
