//! `--force-new-cluster`: extends a member's log so that it ends as the only member of its cluster.
//!
//! Entries after the recorded commit index are kept. A follower learns of a commit only after the
//! leader has answered the client, so they may be acknowledged writes; and no client was told that
//! one of them had no effect.
//!
//! Only an uncommitted removal of the member itself is replaced, by an empty entry.

use bytes::Bytes;
use etch_api::pb::raftpb::{self, ConfChange, ConfChangeType, Entry, EntryType};
use etch_disk::wal::{self, Wal};
use etch_state::State;
use etch_state::configuration::Configuration;
use etch_state::members::Member;
use prost::Message as _;

use super::reopen::commit_index;
use super::{Identity, MemberParts, RecoverError, Recovery, conf_change};
use crate::directory::{Purpose, Report};

/// Decides whether `--force-new-cluster` is obeyed (`true`), ignored (`false`) or refused. It gets the member, the
/// members that would be removed, and the member's partner. That is the other voter if the cluster has two voters at the
/// end of the log, or the only learner of a sole voter. Such a cluster has acknowledged no write that this member lacks.
pub(super) type ForceCheck<'a> =
    &'a dyn Fn(Identity, &Member, &[Member], Option<&Member>) -> anyhow::Result<bool>;

/// What `--force-new-cluster` has done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forced {
    /// The commit index that the WAL recorded before the new cluster was forced.
    pub wal_commit: u64,
    /// The commit index after the new cluster was forced.
    pub commit: u64,
    /// The number of entries that were not known to be committed, and are now.
    pub uncommitted: u64,
    /// The members that are removed, sorted by id.
    pub removed: Vec<Member>,
}

impl MemberParts {
    /// Whether the member has seen an election. A new or restored log begins in term 1, and its first leader has term 2.
    pub fn has_seen_election(&self) -> bool {
        self.log.first_hard_state().term > 1
    }
}

impl Recovery {
    /// Removes all other members and commits the whole log, both in `log` and durably in `wal`. Returns `None` if
    /// `may_force` ignores the flag. In that case, and after a refusal, nothing is changed.
    pub(super) fn force(
        &self,
        report: &Report,
        identity: Identity,
        state: &State,
        wal: &mut Wal,
        log: &mut wal::Recovered,
        may_force: ForceCheck<'_>,
    ) -> Result<Option<Forced>, RecoverError> {
        let us = identity.member;
        let known_commit = commit_index(state, log);
        let wal::Recovered { entries, hard_state, .. } = log;
        let (members, own_removals) = last_members(state, us, known_commit, entries);
        let others = members.iter().filter(|id| *id != us);
        let removed: Vec<Member> = others.map(|id| record(id, state, entries)).collect();
        let voters: Vec<&Member> = removed.iter().filter(|other| members.votes(other.id)).collect();
        let partner = match (&voters[..], &removed[..]) {
            _ if !members.votes(us) || !own_removals.is_empty() => None,
            (&[only], _) | ([], [only]) => Some(only),
            _ => None,
        };
        let is_obeyed = may_force(identity, &record(us, state, entries), &removed, partner);
        if !is_obeyed.map_err(|e| RecoverError::Refused(e.to_string()))? {
            return report.allows(Purpose::Start).map(|()| None);
        }
        report.allows(Purpose::Recover)?;
        // This member becomes a voter before the others are removed, since raft needs at least one.
        let first = self.own_vote(state, us, &members, entries)?;

        let last = entries.last().map_or(known_commit, Entry::index);
        let term = entries.last().map_or(0, Entry::term).max(hard_state.term()).max(1);
        for entry in entries.iter_mut().filter(|entry| own_removals.contains(&entry.index())) {
            *entry =
                Entry::typed(EntryType::EntryNormal, entry.term(), entry.index(), Bytes::new());
        }
        let removal = |m: &Member| {
            ConfChange::of(0, ConfChangeType::ConfChangeRemoveNode, m.id, Bytes::new())
        };
        let append = |(change, index): (ConfChange, u64)| {
            let data = Bytes::from(change.encode_to_vec());
            Entry::typed(EntryType::EntryConfChange, term, index, data)
        };
        let changes = first.into_iter().chain(removed.iter().map(removal));
        entries.extend(changes.zip(last + 1..).map(append));

        let wal_commit = hard_state.commit();
        let commit = entries.last().map_or(known_commit, Entry::index);
        *hard_state = raftpb::HardState::of(term, hard_state.vote(), commit);
        let from = own_removals.first().copied().unwrap_or(last + 1);
        let changed = entries.iter().filter(|entry| entry.index() >= from).cloned().collect();
        wal.append(&wal::Batch { entries: changed, hard_state: Some(*hard_state) })?;
        wal.sync()?;
        let uncommitted = last.saturating_sub(known_commit);
        Ok(Some(Forced { wal_commit, commit, uncommitted, removed }))
    }

    /// Returns the change that makes this member a voter, unless it is a voter among `members`.
    ///
    /// A member whose own removal is committed cannot begin a new cluster, since a removed id is never accepted again.
    fn own_vote(
        &self,
        state: &State,
        us: u64,
        members: &Configuration,
        entries: &[Entry],
    ) -> Result<Option<ConfChange>, RecoverError> {
        let is_member = members.iter().any(|id| id == us);
        if !is_member && (members.has_had(us) || state.members().is_removed(us)) {
            return Err(RecoverError::Refused(format!(
                "member {us:x} was removed from its cluster and cannot begin a new one; save its data with \
                 `etchutl salvage`, and restore that file"
            )));
        }
        let with_vote = |context| ConfChange::of(0, ConfChangeType::ConfChangeAddNode, us, context);
        Ok(if members.votes(us) {
            None
        } else if is_member {
            Some(with_vote(Member { id: us, ..Member::default() }.change_context(true)))
        } else if self.new_member.peer_urls.is_empty() {
            return Err(RecoverError::Refused(format!(
                "member {us:x} has not caught up with its own addition to the cluster; recover from another member"
            )));
        } else if state.index() == 0 && entries.is_empty() {
            // The member would serve an empty store under the id of the real cluster.
            return Err(RecoverError::Refused(format!(
                "--force-new-cluster is refused: member {us:x} has not received any data from its cluster. Use the flag \
                 on a member that has the data, or start without the flag to wait for the leader. To create an empty \
                 cluster, start on an empty data directory"
            )));
        } else {
            // A member that has joined is not in its own table until it has caught up.
            Some(with_vote(Member { id: us, ..self.new_member.clone() }.to_json()))
        })
    }
}

/// Returns the members at the end of the log, and the indexes of the uncommitted removals of `us`. The entries up to
/// `commit` are known to be committed.
///
/// An uncommitted removal does not count: the member may still vote, and apply refuses to remove the last voter.
fn last_members(
    state: &State,
    us: u64,
    commit: u64,
    entries: &[Entry],
) -> (Configuration, Vec<u64>) {
    let (voters, learners) = state.members().voters_and_learners();
    let mut members = Configuration::new(&raftpb::ConfState::simple(voters, learners));
    let mut own_removals = Vec::new();
    for entry in entries.iter().filter(|entry| entry.index() > state.index()) {
        let Some(change) = conf_change(entry) else { continue };
        if entry.index() <= commit || change.r#type() != ConfChangeType::ConfChangeRemoveNode {
            members.change(&change);
        } else if change.node_id() == us {
            own_removals.push(entry.index());
        }
    }
    (members, own_removals)
}

/// A member's record, with the newest peer URLs: its addition or an update may be only in the log.
fn record(id: u64, state: &State, entries: &[Entry]) -> Member {
    let unapplied = entries.iter().filter(|entry| entry.index() > state.index());
    let changes = unapplied.filter_map(conf_change).filter(|change| change.node_id() == id);
    let mut logged = changes.filter_map(|c| serde_json::from_slice::<Member>(c.context()).ok());
    let logged = logged.rfind(|member| !member.peer_urls.is_empty());
    match (state.members().get(id).cloned(), logged) {
        (Some(stored), Some(logged)) => Member { peer_urls: logged.peer_urls, ..stored },
        (stored, logged) => Member { id, ..stored.or(logged).unwrap_or_default() },
    }
}
