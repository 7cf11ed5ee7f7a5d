//! Finds the rows in which two members differ, in three requests of bounded size. Rows are spread
//! over slots: keys by the revision that wrote them, and users, roles and leases by a hash of their
//! name. One member sends its sum for each slot, the other member returns the slots that differ, and
//! those slots are divided further. No name is sent, and each member names only its own rows.

use etch_state::digest::RowName;
use etch_state::mvcc::{IsCanceled, ReadError, Revision, Store};
use serde::{Deserialize, Serialize};

/// The maximum number of differing slots that each step subdivides, and so of reported rows.
const FOLLOWED: usize = 8;
/// Each step of the search for differing rows splits a slot (a group of rows with the same hash
/// prefix) by this many more bits of the hash.
const STEP_BITS: u32 = 9;
/// The number of requests that one search for differing rows takes.
const STEPS: u32 = 3;
/// The lowest bit of a row's 64-bit position hash that the search for differing rows uses. Two rows
/// whose positions differ only in this bit fall into adjacent slots in the last step.
const LAST_BIT: u64 = 1 << (64 - FOLLOWED.ilog2() - STEP_BITS * STEPS);

/// A search for the rows that differ between two members.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Search {
    /// The revision at which keys are compared. Other rows are compared as they are at each step.
    pub revision: i64,
    step: u32,
    /// The hash prefixes of the slots that are still being searched.
    prefixes: Vec<u64>,
    /// The requesting member's sum of row hashes for each slot.
    sums: Vec<u32>,
}

fn position_of_key(written: Revision) -> u64 {
    (written.main as u64)
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        .wrapping_add((written.sub as u64).wrapping_mul(0xc2b2_ae3d_27d4_eb4f))
}

/// Returns the 64-bit position that selects the slot of a user, role or lease row in the search.
/// The row that records a user's or role's existence comes right before the row with its content.
/// So a search that reports the content has also checked that both members have the user or role.
fn position_of_name(name: &RowName) -> u64 {
    match name {
        RowName::RolesOf(_) | RowName::PermissionsOf(_) => name.hash() | LAST_BIT,
        _ => name.hash() & !LAST_BIT,
    }
}

impl Search {
    /// Starts a search for the rows that differ between two members. Keys are compared at
    /// `revision`.
    pub fn new(revision: i64) -> Self {
        Self { revision, step: 0, prefixes: (0..FOLLOWED as u64).collect(), sums: Vec::new() }
    }

    /// Whether all steps are done, so that [`Search::keys`] or [`Search::names`] can list the rows.
    pub fn is_done(&self) -> bool {
        self.step >= STEPS
    }

    fn slot(&self, position: u64) -> Option<usize> {
        let bits = position >> (64 - FOLLOWED.ilog2() - STEP_BITS * (self.step.min(STEPS) + 1));
        let at = self.prefixes.iter().take(FOLLOWED).position(|p| *p == bits >> STEP_BITS)?;
        Some((at << STEP_BITS) + (bits % (1 << STEP_BITS)) as usize)
    }

    fn add(&self, sums: &mut [u32], position: u64, hash: u32) {
        if let Some(slot) = self.slot(position) {
            sums[slot] = sums[slot].wrapping_add(hash);
        }
    }

    /// Sums the hashes of this member's keys for each slot of the current search step. A slot is a
    /// group of rows whose sum is compared with the other member's sum.
    pub fn sum_keys(
        &self,
        store: &Store,
        is_canceled: IsCanceled<'_>,
    ) -> Result<Vec<u32>, ReadError> {
        let zeros = vec![0; FOLLOWED << STEP_BITS];
        store.fold_row_hashes(self.revision, is_canceled, &zeros, |sums, _, written, hash| {
            self.add(sums, position_of_key(written), hash);
        })
    }

    /// Sums the hashes of `rows` (this member's users, roles and leases) for each slot of the
    /// current search step. A slot is a group of rows whose sum is compared with the other member's
    /// sum.
    pub fn sum_names(&self, rows: &[(RowName, u64)]) -> Vec<u32> {
        let mut sums = vec![0; FOLLOWED << STEP_BITS];
        for (name, hash) in rows {
            self.add(&mut sums, position_of_name(name), *hash as u32);
        }
        sums
    }

    /// Stores this member's sums of row hashes, one for each slot. The result is sent to the other
    /// member, which returns the slots in which its own sums differ.
    #[must_use]
    pub fn ask(self, sums: Vec<u32>) -> Self {
        Self { sums, ..self }
    }

    /// Compares this member's `sums` of row hashes with the sums that the requesting member has
    /// sent. Returns the numbers of the first `FOLLOWED` slots whose sums differ.
    pub fn answer(&self, sums: &[u32]) -> Vec<usize> {
        let differing = (0..sums.len()).filter(|slot| sums.get(*slot) != self.sums.get(*slot));
        differing.take(FOLLOWED).collect()
    }

    /// Advances the search to its next step, which examines only the rows in `slots`. These are the
    /// slots for which the other member has reported a different sum of row hashes.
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

    /// Returns up to `FOLLOWED` of this member's keys that the finished search has found to be
    /// missing or different on the other member.
    pub fn keys(
        &self,
        store: &Store,
        is_canceled: IsCanceled<'_>,
    ) -> Result<Vec<Vec<u8>>, ReadError> {
        store.fold_row_hashes(self.revision, is_canceled, &Vec::new(), |keys, key, written, _| {
            if keys.len() < FOLLOWED && self.slot(position_of_key(written)).is_some() {
                keys.push(key.to_vec());
            }
        })
    }

    /// This member's users, roles and leases that the other lacks, or has with other content. The
    /// content of a user or role that the other member lacks is not listed again.
    pub fn names(&self, rows: Vec<(RowName, u64)>) -> Vec<RowName> {
        let names = rows.into_iter().map(|(name, _)| name);
        let mut names: Vec<_> =
            names.filter(|name| self.slot(position_of_name(name)).is_some()).collect();
        names.dedup_by_key(|name| name.hash());
        names
    }
}
