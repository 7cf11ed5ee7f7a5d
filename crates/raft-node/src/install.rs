//! Installs the leader's database on a follower that is too far behind to get log entries. The
//! steps are ordered so that the member can start after a crash between any two of them.

use std::io;

use etch_api::pb::raftpb;
use etch_disk::backend::Batch;
use etch_disk::wal;
use etch_mutant::mutant;
use etch_state::configuration::Configuration;
use etch_state::{Incoming, Replaced};
use raft::eraftpb::{ConfState, Entry, SnapshotMetadata};

use crate::Caller;
use crate::convert;
use crate::node::Node;
use crate::output::{LogWrite, Note, Output, SaveSnapshot};
use crate::wire::{self, Refusal};

/// A snapshot that raft has accepted and that has not yet replaced the state.
pub(crate) struct Installing {
    /// The received database, or `None` once the install job owns it. If the job fails, the
    /// `Installing` remains, so that later entries are not applied to the old state.
    incoming: Option<Incoming>,
    index: u64,
    term: u64,
    conf_state: ConfState,
    /// The sequence number of the WAL write that records the snapshot. `None` until raft has
    /// returned the snapshot in a `Ready`.
    recorded_by: Option<u64>,
}

impl<T: Caller> Node<T> {
    /// Offers raft the leader's snapshot; `incoming` is its database, already loaded and checked. Returns whether it is
    /// accepted. If not, the member has caught up meanwhile or cannot install it now, and the file can be removed.
    ///
    /// # Errors
    /// The message is for another member, or does not match the file.
    pub fn install(
        &mut self,
        message: raftpb::Message,
        incoming: Incoming,
    ) -> Result<bool, Refusal> {
        let message = wire::from_peer(message, self.config.id)?;
        let metadata = message.get_snapshot().get_metadata().clone();
        let SnapshotMetadata { index, term, .. } = metadata;
        if incoming.index() != index {
            return Err(Refusal::Broken("a snapshot whose database stands at another index"));
        }
        if self.installing.is_some() || self.stopped {
            return Ok(false);
        }
        self.step_appends();
        self.raft.step(message);
        if self.raft.accepted_snapshot() != Some(index) {
            return Ok(false);
        }
        let conf_state = metadata.get_conf_state().clone();
        let incoming = Some(incoming);
        self.installing = Some(Installing { incoming, index, term, conf_state, recorded_by: None });
        Ok(true)
    }

    /// Writes the snapshot's record and the entries after it. The hard state that commits the snapshot is in the same
    /// write, since a start ignores a record beyond the commit index.
    pub(crate) fn record_install(&mut self, ready: u64, entries: &[Entry], out: &mut Output<T>) {
        let Some(Installing { incoming: Some(incoming), index, term, conf_state, recorded_by }) =
            &mut self.installing
        else {
            panic!("raft takes snapshots from `install`");
        };
        let conf_state = convert::conf_state_to_wal(conf_state);
        let mut members = incoming.members().clone();
        let wrong = Configuration::new(&conf_state).compare(&members);
        members.correct(&wrong, &mut Batch::new());
        let saved = SaveSnapshot {
            index: *index,
            term: *term,
            conf_state,
            members: members.iter().cloned().collect(),
            removed: members.removed().collect(),
            version: members.version(),
        };
        *recorded_by = Some(self.wal.next_sequence());
        let entries = entries.iter().map(convert::entry_to_wal).collect();
        let batch = wal::Batch { entries, hard_state: None };
        self.hand_out_write(
            LogWrite { install: Some(saved), batch, ..LogWrite::default() },
            ready,
            out,
        );
    }

    /// Whether a snapshot is recorded and has not yet replaced the state. Nothing is applied meanwhile.
    pub(crate) fn is_installing(&self) -> bool {
        self.installing.as_ref().is_some_and(|i| i.recorded_by.is_some())
    }

    /// Takes the new database once the snapshot's WAL record is durable and no commit is running.
    pub(crate) fn next_install(&mut self) -> Option<Incoming> {
        let recorded = self.installing.as_ref()?.recorded_by?;
        let mut is_recorded = recorded <= self.wal.durable_sequence();
        mutant!(InstallBeforeRecord, is_recorded = true);
        // Changes of the old state must not reach the new file.
        let mut is_committing = self.tree.is_running();
        mutant!(OldCommitAfterInstall, is_committing = false);
        if !is_recorded || is_committing {
            return None;
        }
        self.installing.as_mut()?.incoming.take()
    }

    /// Finishes installing the leader's snapshot after the job has replaced the database: adopts
    /// the snapshot's index and membership. Stops the node if the job has failed.
    pub(crate) fn installed(&mut self, replaced: io::Result<Replaced>, out: &mut Output<T>) {
        match replaced {
            Ok(replaced) => out.replaced = Some(replaced),
            Err(error) => {
                out.notes.push(Note::StorageFailed(error.to_string()));
                return self.stop();
            }
        }
        let Some(installing) = self.installing.take() else { return };
        let Installing { index, term, mut conf_state, .. } = installing;
        // A leader of etcd 3.5 may send a table of members that differs from raft's configuration.
        let configuration = Configuration::new(&convert::conf_state_to_wal(&conf_state));
        let corrected = self.applier.state_mut().map(|state| state.correct_members(&configuration));
        let corrected = corrected.into_iter().flatten();
        out.notes.extend(corrected.map(|(id, why)| Note::MemberCorrected(id, why)));
        self.applier.restart(index);
        mutant!(SnapshotKeepsOldVoters, conf_state = self.membership.conf_state().clone());
        self.membership.install(conf_state);
        self.publish_learner();
        self.tree.installed(index);
        self.view.set_snapshot_index(index);
        // invariant I19: the snapshot may contain any request that has left this member.
        let mut hides_results = true;
        mutant!(RepeatedAfterSnapshot, hides_results = false);
        if hides_results {
            self.pending.unbind_all();
        }
        self.publish_applied(index, term);
        out.replies.extend(self.deferred.state_replaced());
        out.notes.push(Note::SnapshotInstalled(index));
    }
}
