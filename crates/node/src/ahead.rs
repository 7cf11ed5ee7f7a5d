//! Lets a member go on without its own log where the others have the entries durably: its slow disk then delays none of
//! its callers, whether it leads or follows. Not here: the B+tree, which still waits for the log (`turn`).

use etch_disk::mutants::{self, Mutant};
use raft::GetEntriesContext;
use raft::eraftpb::{Entry, EntryType};

use crate::node::{APPLY_MAX, Node, WRITE_BYTES};

impl<T> Node<T> {
    /// The next entries to apply, of those that raft has not handed out: it does so only once they are durable here.
    /// A change of the membership waits for that, and so does all behind it: raft takes those in its own order.
    pub(crate) fn committed_ahead(&self) -> Vec<Entry> {
        let log = &self.raft.raft.raft_log;
        let next = self.state.index() + 1;
        if next > log.committed || self.installing.is_some() || mutants::on(Mutant::I13196) {
            return Vec::new();
        }
        let mut entries = log
            .slice(next, log.committed + 1, APPLY_MAX, GetEntriesContext::empty(false))
            .unwrap_or_else(|e| panic!("committed entry {next} is not in the log: {e}"));
        let normal = entries.iter().take_while(|e| e.entry_type == EntryType::EntryNormal).count();
        entries.truncate(normal);
        entries
    }

    /// What is left to apply of the committed entries that raft hands out.
    pub(crate) fn not_applied<'e>(&self, committed: &'e [Entry]) -> &'e [Entry] {
        let applied = if mutants::on(Mutant::I13196) { 0 } else { self.state.index() };
        &committed[committed.partition_point(|entry| entry.index <= applied)..]
    }

    /// Whether proposals may leave although the WAL takes no more writes: those before them are committed without it.
    /// Not once a whole write waits for the WAL: a disk that cannot keep up must slow the writers down. And not while the
    /// disk hangs: nothing is sent then, and what raft has taken would leave after its callers have given up.
    pub(crate) fn may_propose_ahead(&self) -> bool {
        self.in_flight() == 0
            && self.raft.raft.raft_log.unstable.entries_size < WRITE_BYTES
            && self.installing.is_none()
            && !self.disk_hangs()
    }
}
