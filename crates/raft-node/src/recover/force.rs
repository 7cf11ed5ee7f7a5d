//! `--force-new-cluster`: extends a member's log so that it ends as the only member of its cluster.
//!
//! Entries after the recorded commit index are kept. A follower learns of a commit only after the
//! leader has answered the client, so they may be acknowledged writes; and no client was told that
//! one of them had no effect.
//!
//! Only an uncommitted removal of the member itself is replaced, by an empty entry.

use bytes::Bytes;
use etch_api::pb::raftpb::{self, ConfChange, ConfChangeType, Entry, EntryType};
use etch_disk::fs::Disk;
use etch_disk::wal::{self, Wal};
use etch_state::State;
use etch_state::configuration::Configuration;
use etch_state::members::Member;
use prost::Message as _;

use super::directory::exists;
use super::reopen::commit_index;
use super::{Identity, RecoverError, Recovery, conf_change};
use crate::comparison::{OUTVOTED, OUTVOTED_TEXT};

/// Decides whether a member may be forced into a new cluster. It gets the member, and those that would be removed.
pub(super) type ForceCheck<'a> = &'a dyn Fn(Identity, &Member, &[Member]) -> anyhow::Result<()>;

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

impl Recovery {
    /// Removes all other members and commits the whole log, both in `log` and durably in `wal`. After a refusal, the
    /// WAL is unchanged.
    pub(super) fn force(
        &self,
        disk: &dyn Disk,
        identity: Identity,
        state: &State,
        wal: &mut Wal,
        log: &mut wal::Recovered,
        may_force: ForceCheck<'_>,
    ) -> Result<Forced, RecoverError> {
        if exists(disk, &self.member_dir().join(OUTVOTED))? {
            return Err(RecoverError::Refused(OUTVOTED_TEXT.into()));
        }
        let known_commit = commit_index(state, log);
        let wal::Recovered { entries, hard_state, .. } = log;
        let wal_commit = hard_state.commit();
        let uncommitted = entries.last().map_or(0, Entry::index).saturating_sub(known_commit);
        let (from, removed) = self.append_removals(
            state,
            identity.member,
            (known_commit, hard_state.term()),
            entries,
        )?;
        let us = record(identity.member, state, entries);
        may_force(identity, &us, &removed).map_err(|e| RecoverError::Refused(e.to_string()))?;

        let commit = entries.last().map_or(known_commit, Entry::index);
        let term = entries.last().map_or(0, Entry::term).max(hard_state.term());
        *hard_state = raftpb::HardState::of(term, hard_state.vote(), commit);
        let changed = entries.iter().filter(|entry| entry.index() >= from).cloned().collect();
        wal.append(&wal::Batch { entries: changed, hard_state: Some(*hard_state) })?;
        wal.sync()?;
        Ok(Forced { wal_commit, commit, uncommitted, removed })
    }

    /// Appends the removal of all other members to `entries`, of which those up to `commit` are known to be committed.
    /// Returns the index from which `entries` differ from the WAL, and the removed members.
    ///
    /// A member whose own removal is committed cannot begin a new cluster, since a removed id is never accepted again.
    fn append_removals(
        &self,
        state: &State,
        us: u64,
        (commit, term): (u64, u64),
        entries: &mut Vec<Entry>,
    ) -> Result<(u64, Vec<Member>), RecoverError> {
        let (voters, learners) = state.members().voters_and_learners();
        let mut members = Configuration::new(&raftpb::ConfState::simple(voters, learners));
        let last = entries.last().map_or(commit, Entry::index);
        let mut changed_from = last + 1;
        for entry in entries.iter_mut().filter(|entry| entry.index() > state.index()) {
            let Some(change) = conf_change(entry) else { continue };
            let index = entry.index();
            // An uncommitted removal of another member is repeated below: apply refuses it if that is the last voter.
            if index <= commit || change.r#type() != ConfChangeType::ConfChangeRemoveNode {
                members.change(&change);
            } else if change.node_id() == us {
                *entry = Entry::typed(EntryType::EntryNormal, entry.term(), index, Bytes::new());
                changed_from = changed_from.min(index);
            }
        }
        let is_member = members.iter().any(|id| id == us);
        if !is_member && (members.has_had(us) || state.members().is_removed(us)) {
            return Err(RecoverError::Refused(format!(
                "member {us:x} was removed from its cluster and cannot begin a new one; save its data with \
                 `etchutl salvage`, and restore that file"
            )));
        }
        let with_vote = |context| ConfChange::of(0, ConfChangeType::ConfChangeAddNode, us, context);
        // This member becomes a voter before the others are removed, since raft needs at least one.
        let first = if members.votes(us) {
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
        };
        let others = members.iter().filter(|id| *id != us);
        let removed: Vec<Member> = others.map(|id| record(id, state, entries)).collect();
        let removal = |m: &Member| {
            ConfChange::of(0, ConfChangeType::ConfChangeRemoveNode, m.id, Bytes::new())
        };
        let term = entries.last().map_or(0, Entry::term).max(term).max(1);
        let append = |(change, index): (ConfChange, u64)| {
            let data = Bytes::from(change.encode_to_vec());
            Entry::typed(EntryType::EntryConfChange, term, index, data)
        };
        let changes = first.into_iter().chain(removed.iter().map(removal));
        entries.extend(changes.zip(last + 1..).map(append));
        Ok((changed_from, removed))
    }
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
