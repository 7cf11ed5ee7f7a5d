//! The reference copy of the committed log. Each entry is recorded when it is first applied, and
//! compared with what other members apply and with the WAL after a crash.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{anyhow, bail};
use bytes::Bytes;
use etch_api::pb::raftpb::{self, EntryType};

use crate::history::LogEntry;

/// An entry as a member's files have it, or should.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub term: u64,
    pub is_change: bool,
    pub data: Bytes,
}

impl Entry {
    pub fn of(entry: &raftpb::Entry) -> Self {
        Self {
            term: entry.term(),
            is_change: entry.r#type() != EntryType::EntryNormal,
            data: entry.data.clone().unwrap_or_default(),
        }
    }
}

/// The entries that one member has handed to its log.
#[derive(Debug, Default)]
pub struct Handed(BTreeMap<u64, Entry>);

impl Handed {
    /// Appends entries, and first truncates the log at the index of the first new entry.
    pub fn append(&mut self, entries: &[raftpb::Entry]) {
        if let Some(first) = entries.first() {
            self.0.split_off(&first.index());
        }
        self.0.extend(entries.iter().map(|e| (e.index(), Entry::of(e))));
    }

    /// Replaces the entries from index `first` on with those read from the WAL after a restart.
    pub fn replace(&mut self, first: u64, entries: &[raftpb::Entry]) {
        self.0.split_off(&first);
        self.append(entries);
    }

    /// Discards all entries when a snapshot is installed.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    pub fn get(&self, index: u64) -> Option<&Entry> {
        self.0.get(&index)
    }
}

/// The committed log.
#[derive(Debug, Default)]
pub struct Record {
    /// The index before the first entry.
    offset: u64,
    entries: Vec<(Entry, u64)>,
    /// The data of all requests, each of which includes a unique request id.
    requests: BTreeSet<Bytes>,
}

impl Record {
    /// A log that begins after a snapshot at this index.
    pub fn after(offset: u64) -> Self {
        Self { offset, ..Self::default() }
    }

    /// The last index.
    pub fn last(&self) -> u64 {
        self.offset + self.entries.len() as u64
    }

    /// Records an applied entry. Fails if it differs from the entry recorded at `index`, leaves a
    /// gap, or repeats a request (invariant I19).
    pub fn applied(&mut self, index: u64, entry: &Entry, now: u64) -> anyhow::Result<()> {
        let at = index
            .checked_sub(self.offset + 1)
            .ok_or_else(|| anyhow!("entry {index} is older than its cluster"))?
            as usize;
        match self.entries.get(at) {
            Some((ours, _)) if ours == entry => Ok(()),
            Some((ours, _)) => Err(anyhow!(
                "entry {index} was applied as one of term {} and now as one of term {}{}",
                ours.term,
                entry.term,
                if ours.term == entry.term { " with other content" } else { "" }
            )),
            None if at == self.entries.len() => {
                let is_request = !entry.is_change && !entry.data.is_empty();
                if is_request && !self.requests.insert(entry.data.clone()) {
                    bail!("entry {index} applies a request for the second time");
                }
                self.entries.push((entry.clone(), now));
                Ok(())
            }
            None => Err(anyhow!("entry {index} is applied after entry {}", self.last())),
        }
    }

    /// Checks that a restarted member's log has the committed entries `from..=to`.
    pub fn check(&self, handed: &Handed, from: u64, to: u64) -> anyhow::Result<()> {
        for index in from.max(self.offset + 1)..=to.min(self.last()) {
            let (ours, _) = &self.entries[(index - self.offset) as usize - 1];
            match handed.get(index) {
                Some(entry) if entry == ours => {}
                Some(_) => bail!("entry {index} was committed and is another now"),
                None => bail!("entry {index} was committed and is gone"),
            }
        }
        Ok(())
    }

    /// The log as the judges read it.
    pub fn take_log(&mut self) -> Vec<LogEntry> {
        let entries = std::mem::take(&mut self.entries).into_iter().zip(self.offset + 1..);
        entries
            .filter(|((entry, _), _)| !entry.is_change)
            .map(|((entry, at), index)| LogEntry {
                index,
                term: entry.term,
                applied_ns: Some(at),
                data: entry.data,
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(term: u64) -> Entry {
        Entry { term, is_change: false, data: Bytes::new() }
    }

    #[test]
    fn what_two_members_apply_must_agree() {
        let mut record = Record::default();
        record.applied(1, &entry(1), 5).unwrap();
        record.applied(1, &entry(1), 6).unwrap();
        assert!(record.applied(1, &entry(2), 7).is_err());
        assert!(record.applied(3, &entry(2), 7).is_err(), "a gap");
        assert_eq!(record.take_log()[0].applied_ns, Some(5));
    }

    #[test]
    fn what_was_committed_must_be_in_the_files() {
        let mut record = Record::default();
        record.applied(1, &entry(1), 5).unwrap();
        record.applied(2, &entry(1), 5).unwrap();
        let mut handed = Handed::default();
        handed.append(&[raftpb::Entry::normal(1, 1, Bytes::new())]);
        assert!(record.check(&handed, 1, 2).is_err());
        handed.append(&[raftpb::Entry::normal(1, 2, Bytes::new())]);
        assert!(record.check(&handed, 1, 2).is_ok());
        handed.replace(2, &[raftpb::Entry::normal(2, 2, Bytes::new())]);
        assert!(record.check(&handed, 1, 2).is_err());
    }
}
