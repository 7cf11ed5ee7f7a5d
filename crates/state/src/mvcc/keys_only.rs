//! The `kvs` fields of a keys-only response. The index has every field but the lease. So a key without a lease is
//! encoded from the index, and a key with a lease leaves a gap. When all keys are selected, the gaps are filled from
//! the stored versions.

use std::collections::VecDeque;
use std::io;
use std::mem::take;

use bytes::{Buf as _, Bytes, BytesMut};

use super::Revision;
use super::read::{View, value_cost};
use super::reply::field_head;
use super::value::KeyValue;

/// The fields that one step of a selection adds.
#[derive(Debug, Default)]
pub(super) struct KeyBlock {
    fields: BytesMut,
    /// For each gap, the number of bytes in `fields` since the previous gap, and the version that belongs there.
    gaps: VecDeque<(usize, Revision)>,
    /// The length of `fields` when the last gap was added.
    last_gap_at: usize,
}

impl KeyBlock {
    pub fn add(&mut self, kv: &KeyValue<'_>) {
        append(kv, &mut self.fields);
    }

    /// Adds an encoded `KeyValue`.
    pub fn add_encoded(&mut self, kv: &[u8]) {
        field_head(kv.len(), &mut self.fields);
        self.fields.extend_from_slice(kv);
    }

    /// Leaves a gap for a version whose lease must be read.
    pub fn add_gap(&mut self, version: Revision) {
        self.gaps.push_back((self.fields.len() - self.last_gap_at, version));
        self.last_gap_at = self.fields.len();
    }

    /// The length of the fields, without the gaps.
    pub fn len(&self) -> usize {
        self.fields.len()
    }
}

/// The fields of a response, in response order: `blocks`, then `filled`, then `waiting`.
#[derive(Debug, Default)]
pub(crate) struct KeyList {
    /// The complete blocks.
    pub blocks: VecDeque<Bytes>,
    /// The part of the first waiting block whose gaps are filled.
    filled: BytesMut,
    /// The first block that has a gap, and all later blocks.
    waiting: VecDeque<KeyBlock>,
}

impl KeyList {
    pub(super) fn push(&mut self, block: KeyBlock) {
        if !block.gaps.is_empty() || !self.waiting.is_empty() {
            self.waiting.push_back(block);
        } else if !block.fields.is_empty() {
            self.blocks.push_back(block.fields.freeze());
        }
    }

    /// Fills gaps for about as much work as visiting `budget` keys takes, and adds the new bytes to `len`. Returns
    /// whether gaps remain. After an error, the next call continues at the same gap.
    pub(super) fn fill_gaps(
        &mut self,
        view: &impl View,
        budget: usize,
        len: &mut usize,
    ) -> io::Result<bool> {
        let mut work = 0;
        while let Some(block) = self.waiting.front_mut() {
            while let Some(&(before, version)) = block.gaps.front() {
                if work >= budget {
                    return Ok(true);
                }
                let stored = view.value(version)?;
                let kv = KeyValue::decode_row(version, &stored)?;
                work += value_cost(stored.len());
                block.gaps.pop_front();
                self.filled.extend_from_slice(&block.fields[..before]);
                block.fields.advance(before);
                let start = self.filled.len();
                append(&KeyValue { value: b"", ..kv }, &mut self.filled);
                *len += self.filled.len() - start;
            }
            let parts = [take(&mut self.filled), take(&mut block.fields)];
            self.blocks.extend(parts.into_iter().filter(|part| !part.is_empty()).map(Bytes::from));
            self.waiting.pop_front();
        }
        Ok(false)
    }
}

fn append(kv: &KeyValue<'_>, out: &mut BytesMut) {
    field_head(kv.encoded_len(), out);
    kv.encode(out);
}
