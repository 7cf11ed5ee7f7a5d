//! Selects keys by `--prefix` and `--exact-key`, and reads them from a rebuilt database.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use etch_archive::{Replay, Step, Watcher as _};
use etch_cli::{Failure, Matches};
use etch_state::offline;
use sha2::{Digest as _, Sha256};

use crate::tool::{Tool, fail, warn};

/// The wildcard in a prefix that matches one path component.
const ANY: &str = "/*/";

/// The set of keys that `--prefix` and `--exact-key` select.
pub struct Selection {
    prefixes: Vec<String>,
    keys: BTreeSet<String>,
}

/// A key and a `range_end`. An empty `range_end` selects the single key.
pub type Range = (Bytes, Bytes);

/// A version of a key.
pub struct Version {
    /// The value, or its hash.
    pub value: Bytes,
    pub lease: i64,
    pub modified: i64,
}

impl Selection {
    /// Reads `--prefix` and `--exact-key`. If neither is given, all keys are selected.
    pub fn new(matches: &Matches) -> Self {
        Self {
            prefixes: matches.list("prefix").to_vec(),
            keys: matches.list("exact-key").iter().cloned().collect(),
        }
    }

    pub fn select(&self, key: &[u8]) -> bool {
        self.prefixes.is_empty() && self.keys.is_empty()
            || self.prefixes.iter().any(|prefix| has_prefix(key, prefix))
            || str::from_utf8(key).is_ok_and(|key| self.keys.contains(key))
    }

    /// Returns non-overlapping key ranges that cover the selection. No prefix may be empty.
    pub fn ranges(&self) -> Vec<Range> {
        let mut plain: Vec<&str> =
            self.prefixes.iter().map(|p| p.find(ANY).map_or(&p[..], |at| &p[..=at])).collect();
        plain.sort_unstable();
        plain.dedup_by(|later, earlier| later.starts_with(*earlier));
        let prefixes = plain.iter().map(|prefix| {
            let mut end = prefix.as_bytes().to_vec();
            // This cannot overflow, because UTF-8 never contains the byte 0xff.
            end[prefix.len() - 1] += 1;
            (prefix.to_string().into(), end.into())
        });
        let keys =
            self.keys.iter().filter(|key| !plain.iter().any(|prefix| key.starts_with(prefix)));
        prefixes.chain(keys.map(|key| (key.clone().into(), Bytes::new()))).collect()
    }

    /// Prints a warning for each `--prefix` or `--exact-key` that matches no key in any of the key sets in
    /// `states`.
    pub fn warn_of_unmatched(&self, states: &[&BTreeMap<Bytes, Version>], when: &str) {
        for prefix in &self.prefixes {
            if !states.iter().flat_map(|state| state.keys()).any(|key| has_prefix(key, prefix)) {
                let hint = if prefix.ends_with('*') { "; leave out the * at its end" } else { "" };
                warn(&format!("--prefix {prefix:?} matches no key {when}{hint}"));
            }
        }
        for key in &self.keys {
            if !states.iter().any(|state| state.contains_key(key.as_bytes())) {
                warn(&format!("--exact-key {key:?} matches no key {when}"));
            }
        }
    }

    /// Reads the selected keys that `is_wanted` accepts from a rebuilt database. If `with_values` is
    /// false, each value is replaced by its hash to save memory.
    pub fn read(
        &self,
        tool: &Tool<'_>,
        replay: &Replay<'_>,
        with_values: bool,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<BTreeMap<Bytes, Version>, Failure> {
        let mut keys = BTreeMap::new();
        let mut meter = tool.meter();
        let read = offline::live_keys(&replay.database(), &mut |kv| {
            if self.select(kv.key) && is_wanted(kv.key) {
                let value =
                    if with_values { kv.value.to_vec() } else { Sha256::digest(kv.value).to_vec() };
                keys.insert(
                    kv.key.to_vec().into(),
                    Version { value: value.into(), lease: kv.lease, modified: kv.modified },
                );
            }
            meter.step(Step::Hashed(kv.value.len() as u64)).map_err(io::Error::other)
        });
        read.map(|()| keys).map_err(|why| {
            why.downcast().map_or_else(|why| fail(why.to_string()), |error| tool.failed(error))
        })
    }
}

fn has_prefix(key: &[u8], prefix: &str) -> bool {
    let Some(at) = prefix.find(ANY) else { return key.starts_with(prefix.as_bytes()) };
    let Some(rest) = key.strip_prefix(&prefix.as_bytes()[..=at]) else { return false };
    rest.iter()
        .position(|byte| *byte == b'/')
        .is_some_and(|end| has_prefix(&rest[end..], &prefix[at + 2..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_is_one_element_of_a_path() {
        let prefixes = Selection {
            prefixes: ["/r/*/shop/", "/r/*/*/shop/", "/r/a", "b*"].map(String::from).into(),
            keys: ["/r/ns", "c"].map(String::from).into(),
        };
        for key in ["/r/pods/shop/1", "/r/x.io/things/shop/1", "/r/abc", "b*c", "/r/ns", "c"] {
            assert!(prefixes.select(key.as_bytes()), "{key}");
        }
        for key in ["/r/pods/shopping/1", "/r/shop/1", "/r/x/y/z/shop/1", "/r/pods", "bc", "cc"] {
            assert!(!prefixes.select(key.as_bytes()), "{key}");
        }
        assert_eq!(
            prefixes.ranges(),
            [("/r/", "/r0"), ("b*", "b+"), ("c", "")].map(|(key, end)| (key.into(), end.into()))
        );
    }
}
