//! The order of a role's permissions, which decides what a later grant does.
//!
//! etcd appends a new permission and sorts the list by key with Go's `sort.Sort`, which is not
//! stable. A later grant looks only at the first permission with its key. So a member must move
//! permissions with equal keys exactly as etcd does. This module makes the same comparisons and
//! swaps as the pattern-defeating quicksort of Go 1.19 and later.
//!
//! No crate promises that order. The first three releases of etch sorted stably but have request
//! IDs like etcd's, so their entries get etcd's order. A member never proposes a grant whose effect
//! depends on that difference (`grant`).

use std::ops::Range;

use etch_api::pb::authpb::Permission;

/// Lists of up to this length get an insertion sort, which is stable.
pub(super) const STABLE_LEN: usize = 12;
/// From this length on, the pivot is chosen among nine elements, and a nearly sorted list is finished by insertion.
const LONG_LEN: usize = 50;

/// The bit of a request ID that tells how the member that proposed the request sorts permissions.
///
/// Early releases of etch sort stably, and their entries must keep that result. Their IDs have this
/// bit clear. etcd takes the bit from its clock, where it is set from April 2022 to September 2039.
pub const SORTS_LIKE_ETCD: u64 = 1 << 47;

/// Sorts permissions by key, as the member does that proposed the request with this ID.
pub(super) fn sort(permissions: &mut [Permission], request_id: u64) {
    if request_id & SORTS_LIKE_ETCD == 0 {
        return permissions.sort_by(|a, b| a.key.cmp(&b.key));
    }
    let len = permissions.len();
    List(permissions).quicksort(0..len, bit_length(len));
}

fn bit_length(number: usize) -> u32 {
    usize::BITS - number.leading_zeros()
}

struct List<'a>(&'a mut [Permission]);

impl List<'_> {
    fn is_less(&self, a: usize, b: usize) -> bool {
        self.0[a].key < self.0[b].key
    }

    /// Sorts a part of the list. After `bad_splits_left` unbalanced partitions it changes to a heap sort.
    fn quicksort(&mut self, mut part: Range<usize>, mut bad_splits_left: u32) {
        let mut was_balanced = true;
        let mut needed_no_swap = true;
        while part.len() > STABLE_LEN {
            if bad_splits_left == 0 {
                return self.heap_sort(part);
            }
            if !was_balanced {
                self.scatter(&part);
                bad_splits_left -= 1;
            }
            let (pivot, looks_sorted) = self.choose_pivot(&part);
            if was_balanced && needed_no_swap && looks_sorted && self.finish_nearly_sorted(&part) {
                return;
            }
            if part.start > 0 && !self.is_less(part.start - 1, pivot) {
                // No key is below the pivot's, so all keys that equal it are in place afterwards.
                part.start = self.partition(&part, pivot, |key, pivot| key <= pivot).0;
                continue;
            }
            let (boundary, swaps) = self.partition(&part, pivot, |key, pivot| key < pivot);
            needed_no_swap = swaps == 0;
            let middle = boundary - 1;
            self.0.swap(part.start, middle);
            let left = part.start..middle;
            let right = boundary..part.end;
            // Like Go, count the pivot as a part of the right side.
            let right_len = right.len() + 1;
            was_balanced = left.len().min(right_len) >= part.len() / 8;
            let (shorter, longer) =
                if left.len() < right_len { (left, right) } else { (right, left) };
            self.quicksort(shorter, bad_splits_left);
            part = longer;
        }
        part.clone().for_each(|at| self.move_down(at, part.start));
    }

    /// Moves an element towards the front while it is less than its predecessor, at most to `floor`.
    fn move_down(&mut self, mut at: usize, floor: usize) {
        while at > floor && self.is_less(at, at - 1) {
            self.0.swap(at, at - 1);
            at -= 1;
        }
    }

    /// Puts the pivot first, followed by the elements that go left. Returns the position of the first
    /// other element, and the number of swaps.
    fn partition(
        &mut self,
        part: &Range<usize>,
        pivot: usize,
        goes_left: fn(&[u8], &[u8]) -> bool,
    ) -> (usize, usize) {
        self.0.swap(part.start, pivot);
        let pivot = self.0[part.start].key.clone();
        let mut open = part.start + 1..part.end;
        let mut swaps = 0;
        while !open.is_empty() {
            if goes_left(&self.0[open.start].key, &pivot) {
                open.start += 1;
            } else if !goes_left(&self.0[open.end - 1].key, &pivot) {
                open.end -= 1;
            } else {
                self.0.swap(open.start, open.end - 1);
                swaps += 1;
            }
        }
        (open.start, swaps)
    }

    /// Returns the position of the pivot, and whether the samples were in order. Reverses the part
    /// if all samples were in descending order.
    fn choose_pivot(&mut self, part: &Range<usize>) -> (usize, bool) {
        const ALL_INVERTED: usize = 12;
        let mut inversions = 0;
        let mut samples = [1, 2, 3].map(|quarter| part.start + part.len() / 4 * quarter);
        if part.len() >= LONG_LEN {
            samples = samples.map(|at| self.median([at - 1, at, at + 1], &mut inversions));
        }
        let pivot = self.median(samples, &mut inversions);
        if inversions == ALL_INVERTED {
            self.0[part.clone()].reverse();
            return (part.end - 1 - (pivot - part.start), true);
        }
        (pivot, inversions == 0)
    }

    fn median(&self, mut positions: [usize; 3], inversions: &mut usize) -> usize {
        for first in [0, 1, 0] {
            if self.is_less(positions[first + 1], positions[first]) {
                positions.swap(first, first + 1);
                *inversions += 1;
            }
        }
        positions[1]
    }

    /// Moves up to five misplaced elements of a long part. Returns whether the part is known to be sorted.
    fn finish_nearly_sorted(&mut self, part: &Range<usize>) -> bool {
        let mut from = part.start + 1;
        for _ in 0..5 {
            let Some(at) = (from..part.end).find(|at| self.is_less(*at, at - 1)) else {
                return true;
            };
            if part.len() < LONG_LEN {
                return false;
            }
            self.0.swap(at, at - 1);
            self.move_down(at - 1, part.start);
            let mut next = at + 1;
            while next < part.end && self.is_less(next, next - 1) {
                self.0.swap(next, next - 1);
                next += 1;
            }
            from = at;
        }
        false
    }

    /// Swaps three elements in the middle with others, which a fixed xorshift sequence chooses.
    fn scatter(&mut self, part: &Range<usize>) {
        let len = part.len();
        let middle = part.start + len / 4 * 2;
        let mut random = len as u64;
        for at in middle - 1..=middle + 1 {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            let other = (random % (1 << bit_length(len))) as usize % len;
            self.0.swap(at, part.start + other);
        }
    }

    fn heap_sort(&mut self, part: Range<usize>) {
        let mut heap = List(&mut self.0[part]);
        let len = heap.0.len();
        (0..len / 2).rev().for_each(|root| heap.sift_down(root, len));
        for end in (1..len).rev() {
            heap.0.swap(0, end);
            heap.sift_down(0, end);
        }
    }

    fn sift_down(&mut self, mut root: usize, end: usize) {
        while 2 * root + 1 < end {
            let left = 2 * root + 1;
            let child = left + usize::from(left + 1 < end && self.is_less(left, left + 1));
            if !self.is_less(root, child) {
                return;
            }
            self.0.swap(root, child);
            root = child;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Appends 300 permissions on `keys` keys and sorts after each. Returns a hash of all orders.
    fn hash_of_orders(keys: u32, request_id: u64) -> u32 {
        let mut list = Vec::new();
        let mut random = 1u32;
        let mut hash = 0u32;
        for number in 0..300 {
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            let key = ((random >> 16) % keys).to_be_bytes().to_vec().into();
            list.push(Permission { perm_type: number, key, ..Permission::default() });
            sort(&mut list, request_id);
            let add =
                |hash: u32, p: &Permission| hash.wrapping_mul(31).wrapping_add(p.perm_type as u32);
            hash = list.iter().fold(hash, add);
        }
        hash
    }

    /// The hashes are those of the same steps with Go's `sort.Sort` and `sort.Stable`.
    #[test]
    fn the_order_is_that_of_the_proposer() {
        let hashes = |request_id| [2, 7, 40, 200].map(|keys| hash_of_orders(keys, request_id));
        assert_eq!(hashes(SORTS_LIKE_ETCD), [0xadea_7268, 0xe1e7_f162, 0xc52c_dcc2, 0x5bcc_be9c]);
        assert_eq!(hashes(1), [0x7f01_5bce, 0x4a36_4fae, 0xde72_32ce, 0xdce3_df04]);
    }
}
