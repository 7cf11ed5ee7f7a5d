//! The comparison by HashKV, for the cases that digests do not cover: voters without digests, and
//! old versions of keys in a database without checksums. It reads whole databases, so it is rare.

use std::time::Duration;

use etch_node::comparison::{Round, Verdict};
use tokio::time::Instant;

use super::pages::urls;
use crate::Member;
use crate::cluster::corruption::{HASH_TIMEOUT, HashClient, hash, hash_client, linearize_peer};

/// The bounds of the exponential backoff after a mismatch or an inconclusive comparison.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(3600);

/// Decides when the next HashKV comparison is due.
pub(super) struct Schedule {
    /// The pause after equal hashes, while a voter has no digest.
    interval: Duration,
    last: Option<Instant>,
    /// The pause before a comparison that is needed even if all voters have digests.
    backoff: Option<Duration>,
    /// The voters, and those that answered, at the last comparison.
    asked: (Vec<u64>, Vec<u64>),
}

fn asked(round: &Round) -> (Vec<u64>, Vec<u64>) {
    (round.voters.clone(), round.answers.keys().copied().collect())
}

impl Schedule {
    pub fn new(interval: Duration) -> Self {
        Self { interval, last: None, backoff: None, asked: Default::default() }
    }

    /// Forgets the last comparison. With `is_needed` the next comparison runs even if all voters
    /// have digests.
    pub fn restart(&mut self, is_needed: bool) {
        (self.last, self.backoff) =
            (None, (is_needed || self.backoff.is_some()).then_some(Duration::ZERO));
    }

    pub fn is_due(&self, round: &Round, lacks_digests: bool) -> bool {
        let has_waited = |pause| self.last.is_none_or(|last| last.elapsed() >= pause);
        match self.backoff {
            Some(backoff) => has_waited(backoff) || self.asked != asked(round),
            None => lacks_digests && has_waited(self.interval),
        }
    }

    pub fn done(&mut self, round: &Round) {
        let is_settled = round.verdict() == Verdict::Confirmed && round.difference().is_none();
        let longer = (self.backoff.unwrap_or_default() * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        (self.last, self.backoff) = (Some(Instant::now()), (!is_settled).then_some(longer));
        self.asked = asked(round);
    }
}

/// Replaces the results of a round by those of HashKV. etcd delays writes while it hashes, so the voters are asked one
/// after another, and the leader last.
pub(super) async fn compare(member: &Member, round: &mut Round) {
    round.answers.values_mut().for_each(|answer| answer.compared.clear());
    if round.answers.is_empty() || member.linearize().await.is_err() {
        return;
    }
    let index = member.view.applied();
    let Some(ours) = hash(&member.store, 0).await.filter(|ours| ours.is_comparable) else { return };
    let mut voters: Vec<u64> = round.answers.keys().copied().collect();
    voters.sort_by_key(|id| *id == member.view.leader());
    let client = HashClient { time: HASH_TIMEOUT, ..hash_client(member) };
    // For the compaction revision, a member returns the hash from before the compaction. So request
    // revision 0, the newest, in that case.
    let revision = if ours.hash_revision == ours.compact_revision { 0 } else { ours.hash_revision };
    for id in voters {
        let urls = urls(member, id);
        // etcd logs a warning if it is asked for a revision that it does not have yet.
        if linearize_peer(member, &urls).await.is_some()
            && let Ok(theirs) = client.fetch(&urls, revision).await
            && (revision != 0 || theirs.current_revision == ours.hash_revision)
        {
            round.answers.entry(id).or_default().compared.extend(theirs.compared(&ours, index));
        }
        if !round.voters.contains(&round.us) && round.verdict() == Verdict::Confirmed {
            return;
        }
    }
}
