//! The order in which a replica tries its sources, and when it replaces its data. Sources are
//! numbered as they are given.

use std::collections::{BTreeMap, BTreeSet};

use super::End;
use crate::tuning::{COPY_BACKOFF_MAX_MS, COPY_BACKOFF_MIN_MS};

/// A replica's knowledge of its sources. This state is kept when the replica replaces its data.
#[derive(Debug, Default)]
pub struct Sources {
    count: usize,
    /// The source that is tried first.
    first: usize,
    /// The id of the cluster from which the database was last copied.
    cluster: Option<u64>,
    /// The cluster in which each source was last seen; none for a replica that has no source itself.
    seen: BTreeMap<usize, Option<u64>>,
    /// The sources that lack the replica's next entry.
    ahead: BTreeSet<usize>,
    copy_backoff_ms: u64,
}

impl Sources {
    /// Creates the state for `count` sources. `seed` picks the first source to try, which balances
    /// replicas across the sources.
    pub fn new(count: usize, seed: u64) -> Self {
        Self { count, first: (seed % count.max(1) as u64) as usize, ..Self::default() }
    }

    /// The sources to try, best first.
    pub fn order(&self) -> Vec<usize> {
        let all = (0..self.count).map(|at| (self.first + at) % self.count);
        all.filter(|source| !self.ahead.contains(source)).collect()
    }

    /// Notes the cluster of a source, and checks it. An address may be wrong, or have been given to
    /// another cluster. So the first copy needs all sources that were ever seen to agree, and
    /// switching to another cluster needs more sources in the new cluster than in other or unknown
    /// clusters.
    pub fn check_cluster(&mut self, source: usize, cluster: u64) -> Result<(), End> {
        self.seen.insert(source, Some(cluster));
        let others = self.seen.values().flatten().filter(|seen| **seen != cluster).count();
        let same = self.seen.values().flatten().count() - others;
        let unseen = self.count - self.seen.len();
        match self.cluster {
            None if others == 0 => Ok(()),
            None => Err(End::Failed(format!(
                "it is in cluster {cluster:x}, and another source is not; correct --replica-of"
            ))),
            Some(ours) if ours == cluster => Ok(()),
            Some(_) if same > others + unseen => Err(End::OtherHistory),
            Some(ours) => Err(End::Failed(format!(
                "it is in cluster {cluster:x}, not {ours:x}; restart the replica to follow that one"
            ))),
        }
    }

    /// Notes that a source is a replica without a source, and so is no evidence of any cluster.
    pub fn waits_too(&mut self, source: usize) {
        self.seen.insert(source, None);
    }

    /// Records that the replica begins to copy its database from the cluster with the id `cluster`.
    pub fn copying(&mut self, cluster: u64) {
        self.cluster = Some(cluster);
    }

    /// Records that a source has accepted the replica. Sources that lacked the replica's next entry
    /// may be tried again from now on.
    pub fn following(&mut self) {
        self.ahead.clear();
    }

    /// Records why the connection to `source` has ended, and makes the next source the first to
    /// try. Returns whether the replica must replace its data.
    pub fn ended(&mut self, source: usize, why: &End) -> bool {
        self.first = source + 1;
        if *why == End::Behind {
            self.ahead.insert(source);
        }
        matches!(why, End::OtherHistory | End::Differs)
    }

    /// Whether a source has already dropped entries that the replica needs. If no source in
    /// [`Sources::order`] responds, the data is replaced only in that case, since otherwise no
    /// source could supply a copy.
    pub fn is_behind(&self) -> bool {
        !self.ahead.is_empty()
    }

    /// Records that the replica has discarded its database after serving for `served_ms`. Returns
    /// the backoff before the next copy, since each copy makes a source send its whole database.
    pub fn discarded(&mut self, served_ms: u64) -> u64 {
        self.ahead.clear();
        let pause_ms = if served_ms > COPY_BACKOFF_MAX_MS { 0 } else { self.copy_backoff_ms };
        self.copy_backoff_ms = (pause_ms * 2).clamp(COPY_BACKOFF_MIN_MS, COPY_BACKOFF_MAX_MS);
        pause_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reused_address_replaces_no_cluster() {
        let mut sources = Sources::new(4, 0);
        (0..4).for_each(|source| assert_eq!(sources.check_cluster(source, 1), Ok(())));
        sources.copying(1);
        assert!(matches!(sources.check_cluster(2, 7), Err(End::Failed(_))));
        assert!(matches!(sources.check_cluster(1, 7), Err(End::Failed(_))));
        sources.waits_too(3);
        assert_eq!(sources.check_cluster(1, 7), Err(End::OtherHistory));
    }
}
