//! The hashes of single keys, with which members find the keys that make their digests differ.

use etch_api::Error;
use etch_disk::backend::Paging;

use super::index::Walked;
use super::read::{IsCanceled, ReadError, Reading, View as _};
use super::store::{Store, WALK};
use super::{KeyValue, Revision};

impl Store {
    /// Calls `add` on a copy of `start` for each key that exists at revision `at`, with the key, its mod revision and
    /// its row hash, and returns the result. It reads the whole index, and the values of the keys that have changed
    /// since `at`, so do not call it on an event loop.
    pub fn fold_row_hashes<T: Clone>(
        &self,
        at: i64,
        is_canceled: IsCanceled<'_>,
        start: &T,
        add: impl Fn(&mut T, &[u8], Revision, u32),
    ) -> Result<T, ReadError> {
        self.read(Reading::Blocking(is_canceled), |view| {
            if at < view.compact_revision() {
                return Err(Error::Compacted.into());
            }
            if at > view.revision() {
                return Err(Error::FutureRev.into());
            }
            let mut folded = start.clone();
            let mut after = None;
            let mut changed = Vec::new();
            loop {
                let visit = |key: &[u8], written, hash| match hash {
                    Some(hash) => add(&mut folded, key, written, hash),
                    None => changed.push(written),
                };
                let walked = self.index().hashes(at, after.as_deref(), WALK, visit);
                for written in changed.drain(..) {
                    let row = self.value(written, Paging::Wait)?;
                    let kv = KeyValue::decode_row(written, &row)?;
                    add(&mut folded, kv.key, written, kv.row_hash());
                }
                let Walked::More(key) = walked else { return Ok(folded) };
                after = Some(key);
                view.proceed()?;
            }
        })
    }
}
