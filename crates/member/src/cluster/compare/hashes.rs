//! The comparison by HashKV, for the cases that digests do not cover: voters without digests, and
//! old versions of keys in a database without checksums. It reads whole databases, so it is rare.

use std::mem;
use std::time::Duration;

use etch_raft_node::comparison::{Part, Round, Verdict};
use etch_state::version::Version;
use tokio::time::Instant;

use super::pages::urls;
use crate::Member;
use crate::cluster::corruption::{HASH_TIMEOUT, HashClient, hash, hash_client, linearize_peer};

/// The shortest pause before the next HashKV comparison after a mismatch or an inconclusive result. The pause
/// doubles with each further such result.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
/// The longest pause before the next HashKV comparison after a mismatch or an inconclusive result.
const BACKOFF_MAX: Duration = Duration::from_secs(3600);
/// A transaction that this member has refused, but etcd may have carried out, brings the next HashKV
/// comparison forward. The pause before that comparison is this multiple of the last comparison's duration,
/// so that a client cannot keep the voters hashing.
const REFUSAL_PAUSE_FACTOR: u32 = 20;
const REFUSAL_PAUSE_MIN: Duration = Duration::from_secs(2);
/// The first cluster version in which no release of etcd carries out a transaction that etch refuses.
pub const SAME_TXNS_FROM: Version = Version { major: 3, minor: 7, patch: 0 };

/// Decides when the next HashKV comparison is due.
#[derive(Default)]
pub(super) struct Schedule {
    /// The time between two HashKV comparisons while the hashes are equal and some voter does not support
    /// digests.
    interval: Duration,
    /// When the last comparison ended, and how long it took.
    last: Option<(Instant, Duration)>,
    /// The pause before a comparison that is needed even if all voters have digests.
    backoff: Option<Duration>,
    circumstances: Circumstances,
    /// Whether the circumstances have changed since the last comparison.
    has_changed: bool,
    /// How many transactions this member had refused at the last round.
    refused_txns: u64,
    /// This member's revision after it has refused a transaction that etcd may have carried out.
    refused_at: Option<i64>,
}

/// The state whose change can resolve a mismatch or a failed comparison. After such a change, the
/// next comparison does not wait for the backoff.
#[derive(Default, PartialEq, Eq)]
struct Circumstances {
    voters: Vec<u64>,
    answering: Vec<u64>,
    digests_differ: bool,
    /// The store's compaction revision, set only while the members' keys differ. A compaction can remove the
    /// key versions that differ.
    compact_revision: Option<i64>,
}

impl Schedule {
    pub fn new(interval: Duration) -> Self {
        Self { interval, ..Self::default() }
    }

    /// Forgets the last comparison. With `is_needed` the next comparison runs even if all voters
    /// have digests.
    pub fn restart(&mut self, is_needed: bool) {
        self.last = None;
        self.backoff = (is_needed || self.backoff.is_some()).then_some(Duration::ZERO);
    }

    /// Updates the schedule after a round of digest comparisons. Records the voters, which of them answered,
    /// whether their key digests differ, and whether this member has refused more transactions.
    pub fn observe(&mut self, member: &Member, round: &Round) {
        let keys_differ = member.comparison.judge().keys_differ();
        let now = Circumstances {
            voters: round.voters.clone(),
            answering: round.answers.keys().copied().collect(),
            digests_differ: round.differing_in(Part::Keys).is_some(),
            compact_revision: keys_differ.then(|| member.store.compact_revision()),
        };
        if now.digests_differ && !keys_differ {
            self.restart(false);
        }
        self.set_circumstances(now);
        let refused_txns = member.view.refused_txns();
        if mem::replace(&mut self.refused_txns, refused_txns) != refused_txns
            && member.members().version() < Some(SAME_TXNS_FROM)
        {
            self.refused_at = Some(member.store.revision());
        }
    }

    fn set_circumstances(&mut self, now: Circumstances) {
        self.has_changed |= now != self.circumstances;
        self.circumstances = now;
    }

    pub fn is_due(&self, lacks_digests: bool) -> bool {
        let Some((ended, took)) = self.last else { return lacks_digests || self.backoff.is_some() };
        let pause = match (self.backoff, self.refused_at) {
            (Some(_), _) if self.has_changed => Duration::ZERO,
            (Some(backoff), None) => backoff,
            (None, _) if !lacks_digests => return false,
            (None, None) => self.interval,
            (backoff, Some(_)) => {
                let pause = (took * REFUSAL_PAUSE_FACTOR).max(REFUSAL_PAUSE_MIN);
                pause.min(backoff.unwrap_or(self.interval))
            }
        };
        ended.elapsed() >= pause
    }

    /// Runs a comparison, replaces the results in `round` by its results, and plans the next one.
    pub async fn compare(&mut self, member: &Member, round: &mut Round) {
        let began = Instant::now();
        let revision = member.store.revision();
        compare(member, round).await;
        self.last = Some((Instant::now(), began.elapsed()));
        // Forget the refused transaction only if this comparison could have detected its missing write. A
        // missing write shows in the revisions while nothing else is written, and in the hashes from the next
        // write on. A first write during the comparison hides it from both.
        self.refused_at.take_if(|at| *at < revision || member.store.revision() == revision);
        let verdict = round.verdict();
        let is_settled = verdict == Verdict::Confirmed && round.difference().is_none();
        // Hashes cannot be compared while a compaction runs, so try again soon.
        let is_new_failure = mem::take(&mut self.has_changed)
            && self.circumstances.compact_revision.is_some()
            && verdict == Verdict::Unknown;
        let longer = self.backoff.filter(|_| !is_new_failure).unwrap_or_default() * 2;
        self.backoff = (!is_settled).then(|| longer.clamp(BACKOFF_MIN, BACKOFF_MAX));
    }
}

/// Replaces the results of a round by those of HashKV. etcd delays writes while it hashes, so the voters are asked one
/// after another, and the leader last.
async fn compare(member: &Member, round: &mut Round) {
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
            && member.linearize().await.is_ok()
            // The newest hashes are comparable unless a write has come between them.
            && (revision != 0 || member.store.revision() == ours.hash_revision)
        {
            let compared = theirs.compared(&ours, index, member.store.revision());
            round.answers.entry(id).or_default().compared.extend(compared);
        }
        if !round.voters.contains(&round.us) && round.verdict() == Verdict::Confirmed {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compaction_or_equal_digests_end_the_backoff() {
        let differing = || Circumstances {
            digests_differ: true,
            compact_revision: Some(1),
            ..Default::default()
        };
        for (now, is_due) in [
            (differing(), false),
            (Circumstances { digests_differ: false, ..differing() }, true),
            (Circumstances { compact_revision: Some(2), ..differing() }, true),
        ] {
            let mut schedule = Schedule {
                last: Some((Instant::now(), Duration::ZERO)),
                backoff: Some(BACKOFF_MAX),
                circumstances: differing(),
                ..Schedule::default()
            };
            schedule.set_circumstances(now);
            assert_eq!(schedule.is_due(false), is_due);
        }
    }
}
