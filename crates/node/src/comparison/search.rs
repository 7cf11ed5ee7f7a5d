//! Finds the keys in which two members differ, in three requests of bounded size. Rows are spread
//! over slots by the revision that wrote them. One member sends its sum for each slot, the other
//! member returns the slots that differ, and those slots are divided further. No name of a key is
//! sent, and each member names only its own keys.

use etch_state::mvcc::{IsCanceled, ReadError, Revision, Store};
use serde::{Deserialize, Serialize};

/// The maximum number of differing slots that each step subdivides, and so of reported keys.
const FOLLOWED: usize = 8;
/// The number of bits by which each search step extends the hash prefix that selects a row's slot.
const STEP_BITS: u32 = 9;
const STEPS: u32 = 3;

/// A search for the keys that differ between two members at one revision.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeySearch {
    /// The revision at which the keys are compared.
    pub revision: i64,
    step: u32,
    /// The hash prefixes of the slots that are still being searched.
    prefixes: Vec<u64>,
    /// The requesting member's sum of row hashes for each slot.
    sums: Vec<u32>,
}

impl KeySearch {
    /// A search among all keys.
    pub fn new(revision: i64) -> Self {
        Self { revision, step: 0, prefixes: (0..FOLLOWED as u64).collect(), sums: Vec::new() }
    }

    /// Whether all steps are done, so that [`KeySearch::keys`] can list the differing keys.
    pub fn is_done(&self) -> bool {
        self.step >= STEPS
    }

    fn slot(&self, written: Revision) -> Option<usize> {
        let position = (written.main as u64)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .wrapping_add((written.sub as u64).wrapping_mul(0xc2b2_ae3d_27d4_eb4f));
        let bits = position >> (64 - FOLLOWED.ilog2() - STEP_BITS * (self.step.min(STEPS) + 1));
        let at = self.prefixes.iter().take(FOLLOWED).position(|p| *p == bits >> STEP_BITS)?;
        Some((at << STEP_BITS) + (bits % (1 << STEP_BITS)) as usize)
    }

    fn sum(&self, store: &Store, is_canceled: IsCanceled<'_>) -> Result<Vec<u32>, ReadError> {
        let zeros = vec![0_u32; FOLLOWED << STEP_BITS];
        store.fold_row_hashes(self.revision, is_canceled, &zeros, |sums, _, written, hash| {
            if let Some(slot) = self.slot(written) {
                sums[slot] = sums[slot].wrapping_add(hash);
            }
        })
    }

    /// Prepares the next request.
    pub fn ask(self, store: &Store, is_canceled: IsCanceled<'_>) -> Result<Self, ReadError> {
        Ok(Self { sums: self.sum(store, is_canceled)?, ..self })
    }

    /// Runs on the responding member. Returns the first slots whose sums differ from the request's.
    pub fn answer(
        &self,
        store: &Store,
        is_canceled: IsCanceled<'_>,
    ) -> Result<Vec<usize>, ReadError> {
        let sums = self.sum(store, is_canceled)?;
        let differing = (0..sums.len()).filter(|slot| sums.get(*slot) != self.sums.get(*slot));
        Ok(differing.take(FOLLOWED).collect())
    }

    /// Restricts the search to the `slots` that the other member has reported as different.
    pub fn narrow(&mut self, slots: &[usize]) {
        let prefix = |slot: &usize| {
            Some(
                (self.prefixes.get(slot >> STEP_BITS)? << STEP_BITS)
                    + (slot % (1 << STEP_BITS)) as u64,
            )
        };
        self.prefixes = slots.iter().filter_map(prefix).collect();
        self.step += 1;
    }

    /// This member's keys that the other lacks, or has with other content.
    pub fn keys(
        &self,
        store: &Store,
        is_canceled: IsCanceled<'_>,
    ) -> Result<Vec<Vec<u8>>, ReadError> {
        store.fold_row_hashes(self.revision, is_canceled, &Vec::new(), |keys, key, written, _| {
            if keys.len() < FOLLOWED && self.slot(written).is_some() {
                keys.push(key.to_vec());
            }
        })
    }
}
