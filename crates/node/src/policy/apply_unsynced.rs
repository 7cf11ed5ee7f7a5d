//! Lets a member go on without its own log where the others have the entries durably: its slow disk then delays none of
//! its callers, whether it leads or follows. Not here: the B+tree, which still waits for the log (`commit`).

use etch_disk::mutant;
use raft::eraftpb::{Entry, EntryType};

use crate::Caller;
use crate::node::{APPLY_MAX, Node, WRITE_BYTES};

impl<T: Caller> Node<T> {
    /// The next entries to apply, of those that raft has not handed out: it does so only once they are durable here.
    /// A change of the membership waits for that, and so does all behind it: raft takes those in its own order.
    pub(crate) fn committed_ahead(&self) -> Vec<Entry> {
        let (next, committed) = (self.applier.queued_to + 1, self.raft.committed());
        mutant!(AppliedTwice, return Vec::new());
        if next > committed || self.installing.is_some() {
            return Vec::new();
        }
        let mut entries = self.raft.committed_entries(next..committed + 1, Some(APPLY_MAX));
        let normal = entries.iter().take_while(|e| e.entry_type == EntryType::EntryNormal).count();
        entries.truncate(normal);
        entries
    }

    /// Whether proposals may leave although the WAL takes no more writes: those before them are committed without it.
    /// Not once a whole write waits for the WAL: a disk that cannot keep up must slow the writers down.
    pub(crate) fn may_propose_ahead(&self) -> bool {
        !self.is_batch_in_flight()
            && self.raft.unwritten_bytes() < WRITE_BYTES
            && self.installing.is_none()
    }
}
