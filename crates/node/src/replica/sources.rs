//! The order in which a replica tries its sources, and when it replaces its data. Sources are numbered as they are given.
//! Not here: when it leaves one (`follow`).

use std::collections::BTreeSet;

use super::End;
use crate::tuning::{COPY_BACKOFF_MAX_MS, COPY_BACKOFF_MIN_MS};

/// A replica's knowledge of its sources. It outlives the data.
#[derive(Debug, Default)]
pub struct Sources {
    count: usize,
    /// The source that is tried first.
    first: usize,
    /// The cluster of the last copy, and the sources that were seen in it.
    cluster: Option<u64>,
    in_cluster: BTreeSet<usize>,
    /// The sources that lack the replica's next entry.
    ahead: BTreeSet<usize>,
    copy_backoff_ms: u64,
}

impl Sources {
    /// The seed spreads replicas with the same sources over them.
    pub fn new(count: usize, seed: u64) -> Self {
        Self { count, first: (seed % count.max(1) as u64) as usize, ..Self::default() }
    }

    /// The sources to try, best first.
    pub fn order(&self) -> Vec<usize> {
        let all = (0..self.count).map(|at| (self.first + at) % self.count);
        all.filter(|source| !self.ahead.contains(source)).collect()
    }

    /// Checks the cluster of a source. Only one that was in the replica's cluster can show that this was replaced:
    /// another may be a wrong address.
    pub fn check_cluster(&mut self, source: usize, cluster: u64) -> Result<(), End> {
        match self.cluster.filter(|ours| *ours != cluster) {
            Some(_) if self.in_cluster.contains(&source) => Err(End::OtherHistory),
            Some(ours) => Err(End::Failed(format!(
                "it is in cluster {cluster:x}, not {ours:x}; restart the replica to follow that one"
            ))),
            None => {
                self.in_cluster.extend(self.cluster.map(|_| source));
                Ok(())
            }
        }
    }

    /// Notes that a copy of this cluster begins, and which sources were seen in it.
    pub fn copying(&mut self, cluster: u64, sources: impl IntoIterator<Item = usize>) {
        self.in_cluster.extend(sources);
        self.cluster = Some(cluster);
    }

    /// Notes that a source has accepted the replica.
    pub fn following(&mut self) {
        self.ahead.clear();
    }

    /// Notes the end of a link, and returns whether the data must be replaced.
    pub fn ended(&mut self, source: usize, why: &End) -> bool {
        self.first = source + 1;
        if *why == End::Behind {
            self.ahead.insert(source);
        }
        matches!(why, End::OtherHistory | End::Differs)
    }

    /// Whether the data must be replaced after none of [`Sources::order`] has answered. Otherwise no copy could be had.
    pub fn is_behind(&self) -> bool {
        !self.ahead.is_empty()
    }

    /// Notes that a copy is given up after it has served for this time, and returns the pause before the next. Each
    /// costs a source the whole database.
    pub fn discarded(&mut self, served_ms: u64) -> u64 {
        self.ahead.clear();
        let pause_ms = if served_ms > COPY_BACKOFF_MAX_MS { 0 } else { self.copy_backoff_ms };
        self.copy_backoff_ms = (pause_ms * 2).clamp(COPY_BACKOFF_MIN_MS, COPY_BACKOFF_MAX_MS);
        pause_ms
    }
}
