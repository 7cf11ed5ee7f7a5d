//! An era is the life of one log. A world has one, unless its cluster is founded anew, recovered or
//! restored; members of an older era may then still run. Each era has its own history.

use std::collections::BTreeMap;
use std::mem::take;

use etch_state::digest::Digest;

use super::World;
use super::record::Record;
use crate::history::{Base, History};

#[derive(Default)]
pub struct Era {
    pub record: Record,
    pub base: Option<Base>,
    /// The id and the time of each start of a member.
    pub starts: Vec<(u64, u64)>,
    /// The digest of the first member that has reached each index.
    pub digests: BTreeMap<u64, Digest>,
    /// Whether a test has changed a member's data while keeping the checksums valid.
    pub is_forged: bool,
}

impl World {
    /// The committed log of this member's era.
    pub(super) fn record(&self, member: usize) -> &Record {
        &self.eras[self.members[member].era].record
    }

    /// Divides what clients saw by the era of the member that served them. Returns the earlier eras and the last.
    pub(super) fn take_histories(&mut self) -> (Vec<History>, History) {
        let History {
            operations, watches, observations, healed_ns, clock_ahead_ns, min_ttl, ..
        } = take(&mut self.history);
        let history = |Era { mut record, base, starts, .. }| History {
            log: record.take_log(),
            base,
            starts,
            clock_ahead_ns,
            min_ttl,
            ..History::default()
        };
        let mut all: Vec<History> = self.eras.drain(..).map(history).collect();
        let era_at = |all: &[History], member, at| {
            let has_started =
                |h: &History| h.starts.iter().any(|(id, began)| *id == member && *began <= at);
            all.iter().rposition(has_started).expect("a member that serves has started")
        };
        for (operation, target) in operations.into_iter().zip(&self.targets) {
            all[target.era].operations.push(operation);
        }
        for watch in watches {
            let era = era_at(&all, watch.member, watch.sent_ns);
            all[era].watches.push(watch);
        }
        for observation in observations {
            let era = era_at(&all, observation.member, observation.at_ns);
            all[era].observations.push(observation);
        }
        let last = all.pop().expect("a world begins with an era");
        (all, History { healed_ns, ..last })
    }
}
