//! Reconstructs the committed log from the WALs of all members, which must agree on every committed
//! entry.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{anyhow, bail};
use bytes::Bytes;
use etch_api::pb::raftpb::{self, EntryType};
use etch_api::pb::walpb;
use etch_disk::fs::RealDisk;
use etch_disk::wal::{self, RecordKind};
use etch_sim::history::LogEntry;
use prost::Message;

/// An entry in one member's WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
struct StoredEntry {
    term: u64,
    is_change: bool,
    data: Bytes,
}

/// The contents of one member's WAL.
#[derive(Debug, Default)]
pub struct Log {
    name: String,
    entries: BTreeMap<u64, StoredEntry>,
    /// The last index that an entry or a snapshot of this log covers.
    last: u64,
    /// The highest commit index in the WAL.
    committed: u64,
    /// How many snapshots came from a leader.
    pub installed: usize,
}

impl Log {
    /// Reads a member's WAL. If the process stopped gracefully (`in_order`), a torn tail is an
    /// error.
    pub fn read(name: &str, data_dir: &Path, in_order: bool) -> anyhow::Result<Log> {
        let dir = data_dir.join("member").join("wal");
        let mut log = Log { name: name.into(), ..Log::default() };
        let mut wrong = None;
        let torn = wal::records(&RealDisk::new(), &dir, 0, |_, kind, data| {
            wrong = log.take(kind, data).err().or(wrong.take());
        });
        match (torn.map_err(|e| anyhow!("the log of {name} cannot be read: {e}"))?, wrong) {
            (_, Some(why)) => {
                Err(anyhow!("the log of {name} has a record that cannot be read: {why}"))
            }
            (Some(torn), _) if in_order => {
                Err(anyhow!("the log of {name} has a torn tail after an orderly end: {torn:?}"))
            }
            _ => Ok(log),
        }
    }

    fn take(&mut self, kind: RecordKind, data: &[u8]) -> Result<(), prost::DecodeError> {
        match kind {
            RecordKind::Entry => self.entry(raftpb::Entry::decode(data)?),
            RecordKind::State => self.state(raftpb::HardState::decode(data)?.commit.unwrap_or(0)),
            RecordKind::Snapshot => {
                let note = walpb::Snapshot::decode(data)?;
                self.snapshot(note.index.unwrap_or(0), note.term.unwrap_or(0));
            }
            RecordKind::Metadata | RecordKind::Crc => {}
        }
        Ok(())
    }

    /// Appends an entry, replacing all entries from its index on.
    fn entry(&mut self, entry: raftpb::Entry) {
        let index = entry.index.unwrap_or(0);
        let is_change = entry.r#type() != EntryType::EntryNormal;
        let held = StoredEntry {
            term: entry.term.unwrap_or(0),
            is_change,
            data: entry.data.unwrap_or_default(),
        };
        self.entries.split_off(&index);
        self.entries.insert(index, held);
        self.last = index;
    }

    fn state(&mut self, commit: u64) {
        // A commit index beyond the log may refer to a snapshot whose record comes later.
        if commit <= self.last {
            self.committed = self.committed.max(commit);
        }
    }

    /// Handles a snapshot record. A local snapshot matches an existing entry. A snapshot from the
    /// leader discards the uncommitted entries, which may conflict with it.
    fn snapshot(&mut self, index: u64, term: u64) {
        if index == 0 || self.entries.get(&index).is_some_and(|held| held.term == term) {
            return;
        }
        self.installed += 1;
        self.entries.split_off(&(self.committed + 1));
        self.last = index;
    }
}

/// Merges the WALs of the `current` and the removed (`former`) members into the committed log.
pub fn merge(current: &[Log], former: &[Log]) -> anyhow::Result<Vec<LogEntry>> {
    let committed = current.iter().chain(former).map(|log| log.committed).max().unwrap_or(0);
    let mut all: BTreeMap<u64, (&str, &StoredEntry)> = BTreeMap::new();
    for log in current.iter().chain(former) {
        for (index, held) in log.entries.range(..=log.committed) {
            let (name, first) = *all.entry(*index).or_insert((&log.name, held));
            if first != held {
                bail!(
                    "entry {index} is of term {} in the log of {name}, and of term {} in that of {}{}",
                    first.term,
                    held.term,
                    log.name,
                    if first.term == held.term { ", with other content" } else { "" },
                );
            }
        }
    }
    // The last entries may be committed although no WAL records their commit index. Include those
    // that all members have.
    let first = current.first().ok_or_else(|| anyhow!("there is no log"))?;
    for (index, held) in first.entries.range(committed + 1..) {
        if current.iter().any(|log| log.entries.get(index) != Some(held)) {
            break;
        }
        all.insert(*index, (&first.name, held));
    }
    let mut entries = Vec::new();
    for (expected, (index, (_, held))) in (1..).zip(all) {
        if index != expected {
            bail!("no log has the entries from {expected} to {}", index - 1);
        }
        if !held.is_change {
            let data = held.data.clone();
            entries.push(LogEntry { index, term: held.term, applied_ns: None, data });
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log of entries with these terms, of which some are committed.
    fn log(name: &str, terms: &[u64], committed: u64) -> Log {
        let mut log = Log { name: name.into(), ..Log::default() };
        for (index, term) in (1..).zip(terms) {
            log.entry(raftpb::Entry::normal(*term, index, Bytes::new()));
        }
        log.state(committed);
        log
    }

    fn terms(merged: anyhow::Result<Vec<LogEntry>>) -> Vec<u64> {
        merged.expect("they agree").iter().map(|entry| entry.term).collect()
    }

    #[test]
    fn members_must_agree_about_what_is_committed_and_about_nothing_else() {
        let leader = || log("a", &[1, 1, 2], 3);
        assert_eq!(terms(merge(&[leader(), log("b", &[1, 1, 1], 2)], &[])), [1, 1, 2]);
        assert!(merge(&[leader(), log("b", &[1, 1, 1], 3)], &[]).is_err());
        assert!(merge(&[leader()], &[log("b", &[1, 1, 1], 3)]).is_err());
        assert_eq!(terms(merge(&[log("a", &[1, 2], 1), log("b", &[1, 2], 1)], &[])), [1, 2]);
        assert_eq!(terms(merge(&[log("a", &[1, 2], 1), log("b", &[1, 3], 1)], &[])), [1]);
    }

    #[test]
    fn a_snapshot_of_the_leader_ends_what_was_not_committed() {
        let mut late = log("b", &[1, 1, 1, 1], 2);
        late.snapshot(4, 2);
        late.entry(raftpb::Entry::normal(2, 5, Bytes::new()));
        late.state(5);
        assert_eq!((late.installed, late.entries.len()), (1, 3));
        assert_eq!(terms(merge(&[log("a", &[1, 1, 2, 2, 2], 5), late], &[])), [1, 1, 2, 2, 2]);
        let mut own = log("a", &[1, 1, 1], 3);
        own.snapshot(2, 1);
        assert_eq!((own.installed, own.entries.len()), (0, 3));
        let mut alone = log("b", &[1], 1);
        alone.snapshot(3, 1);
        alone.entry(raftpb::Entry::normal(1, 4, Bytes::new()));
        alone.state(4);
        assert!(merge(&[alone], &[]).is_err(), "2 and 3 are nowhere");
    }
}
