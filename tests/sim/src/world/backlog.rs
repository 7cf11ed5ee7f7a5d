//! A client overwrites a few keys thousands of times, and compacts them, during each commit of one
//! member. That member's deletes must keep up.

use std::io;
use std::iter;

use etch_disk::backend::{Backend as _, Bucket, Snapshot};

use super::World;
use super::workload::Bulk;
use crate::params::{Focus, Kind};

const KEYS: usize = 128;
const PUTS_PER_COMMIT: usize = 24 * KEYS;
const COMMITS: usize = 7;
/// This many commits after a compaction, fewer compacted versions must remain than one commit adds.
const COMMITS_BEHIND_MAX: usize = 2;

pub struct Flood {
    member: usize,
    epoch: u64,
    commits: usize,
    /// The compacted revision in the member's file, after each commit that has raised it.
    compacted: Vec<i64>,
}

impl World {
    pub(super) fn begin_flood(&mut self, member: usize) -> bool {
        let m = &self.members[member];
        let begins = m.is_listening() && self.begun(Kind::Focus(Focus::Flood)) == 0;
        if begins {
            self.flood = Some(Flood { member, epoch: m.epoch, commits: 0, compacted: Vec::new() });
        }
        begins
    }

    fn is_flooded(&self, member: usize) -> bool {
        let process = (member, self.members[member].epoch);
        !self.healed && self.flood.as_ref().is_some_and(|f| (f.member, f.epoch) == process)
    }

    /// Whether the member's backend commit is held back until the client has sent its burst.
    pub(super) fn flood_delays_commit(&self, member: usize) -> bool {
        self.is_flooded(member) && !self.clients[0].burst.is_empty()
    }

    /// Called after each backend commit. If this member is being flooded with overwrites, checks that its database has
    /// not too many compacted versions left, and gives the client its next burst of writes.
    pub(super) fn flood_committed(&mut self, member: usize) {
        if !self.is_flooded(member) {
            return;
        }
        let (Some(mut flood), Some(process)) = (self.flood.take(), &self.members[member].process)
        else {
            return;
        };
        match flood.backlog(&process.committer.backend.snapshot()) {
            Ok(None) => {}
            Ok(Some(..PUTS_PER_COMMIT)) => self.stats.count("backlogs of compaction measured"),
            Ok(Some(left)) => self.violation(format!(
                "the compaction of member {member} falls behind: {left} versions are left after {COMMITS_BEHIND_MAX} commits"
            )),
            Err(error) => self.violation(format!("member {member} cannot read its file: {error}")),
        }
        flood.commits += 1;
        if flood.commits <= COMMITS {
            let half = iter::repeat_n(Bulk::Overwrites(KEYS), PUTS_PER_COMMIT / KEYS / 2);
            self.clients[0].burst.extend(half.clone().chain([Bulk::Compaction]).chain(half));
            self.flood = Some(flood);
        }
    }
}

impl Flood {
    /// Counts the versions in the file that the compaction of `COMMITS_BEHIND_MAX` commits ago
    /// should have removed.
    fn backlog(&mut self, file: &Snapshot) -> io::Result<Option<usize>> {
        let revision =
            |bytes: &[u8]| bytes.first_chunk().map_or(0, |main| i64::from_be_bytes(*main));
        let compacted = file.get(Bucket::Meta, b"scheduledCompactRev")?.map_or(0, revision);
        if self.compacted.last() == Some(&compacted) {
            return Ok(None);
        }
        self.compacted.push(compacted);
        let Some(due) = self.compacted.iter().nth_back(COMMITS_BEHIND_MAX) else { return Ok(None) };
        let mut rows = file.cursor(Bucket::Key)?;
        let mut left = 0;
        while rows.next()?.is_some_and(|(key, _)| revision(key) < *due) {
            left += 1;
        }
        Ok(Some(left))
    }
}
