//! The keys of a moment that `--prefix` selects. Not here: what is done with them (`diff`, `put_back`).

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use etch_archive::{Replay, Step, Watcher as _};
use etch_cli::{Failure, Matches};
use etch_state::offline;
use sha2::{Digest as _, Sha256};

use crate::tool::{Tool, fail};

/// The part of a prefix that stands for one element of a path.
const ANY: &str = "/*/";

/// The prefixes of `--prefix`.
pub struct Prefixes(Vec<String>);

/// A version of a key.
pub struct Version {
    /// The value, or its hash.
    pub value: Bytes,
    pub lease: i64,
    pub modified: i64,
}

impl Prefixes {
    /// Without a prefix, all keys are selected.
    pub fn new(matches: &Matches) -> Self {
        let given = matches.list("prefix");
        Self(if given.is_empty() { vec![String::new()] } else { given.to_vec() })
    }

    pub fn select(&self, key: &[u8]) -> bool {
        self.0.iter().any(|prefix| has_prefix(key, prefix))
    }

    /// Plain prefixes that cover the selected keys, and do not overlap.
    pub fn ranges(&self) -> Vec<&str> {
        let mut plain: Vec<&str> =
            self.0.iter().map(|p| p.find(ANY).map_or(&p[..], |at| &p[..=at])).collect();
        plain.sort_unstable();
        plain.dedup_by(|later, earlier| later.starts_with(*earlier));
        plain
    }

    /// The selected keys that exist in a rebuilt state, with their values or, to save memory, the hashes of those.
    pub fn read(
        &self,
        tool: &Tool<'_>,
        replay: &Replay<'_>,
        with_values: bool,
    ) -> Result<BTreeMap<Bytes, Version>, Failure> {
        let (mut keys, mut meter) = (BTreeMap::new(), tool.meter());
        let read = offline::live_keys(&replay.database(), &mut |kv| {
            if self.select(kv.key) {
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
        let prefixes =
            Prefixes(["/r/*/shop/", "/r/*/*/shop/", "/r/a", "b*"].map(String::from).into());
        for key in ["/r/pods/shop/1", "/r/x.io/things/shop/1", "/r/abc", "b*c"] {
            assert!(prefixes.select(key.as_bytes()), "{key}");
        }
        for key in ["/r/pods/shopping/1", "/r/shop/1", "/r/x/y/z/shop/1", "/r/pods", "bc"] {
            assert!(!prefixes.select(key.as_bytes()), "{key}");
        }
        assert_eq!(prefixes.ranges(), ["/r/", "b*"]);
    }
}
