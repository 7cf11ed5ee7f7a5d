//! SRV records, and the order that RFC 2782 gives them.

use std::ops::RangeInclusive;

/// A DNS SRV record: a host and port that offer a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// The target host name, with the trailing dot.
    pub host: String,
    /// The TCP port of the service.
    pub port: u16,
    /// Records with a lower priority value are tried first.
    pub priority: u16,
    /// The relative chance of being tried first among records of the same priority.
    pub weight: u16,
}

impl Service {
    /// Returns the host name without the trailing dot, as used in URLs and certificates.
    pub fn host_without_dot(&self) -> &str {
        self.host.trim_end_matches('.')
    }
}

/// Returns etcd's SRV service names with and without TLS, each with its URL scheme. `role` is
/// `client` or `server`, and `name` is `--discovery-srv-name`.
pub fn service_names(role: &str, name: &str) -> [(&'static str, String); 2] {
    let suffix = if name.is_empty() { String::new() } else { format!("-{name}") };
    [("https", format!("etcd-{role}-ssl{suffix}")), ("http", format!("etcd-{role}{suffix}"))]
}

/// Orders SRV records by ascending priority, and within a priority by weighted random selection
/// (RFC 2782). `draw` returns a random number in a range.
pub(crate) fn in_order(
    mut records: Vec<Service>,
    mut draw: impl FnMut(RangeInclusive<u32>) -> u32,
) -> Vec<Service> {
    // Records of weight 0 must come first in the running sum of weights, or they could never be
    // drawn before the other records.
    records.sort_by_key(|r| (r.priority, r.weight));
    let mut out = Vec::with_capacity(records.len());
    while let Some(priority) = records.first().map(|r| r.priority) {
        let same = records.iter().take_while(|r| r.priority == priority);
        let total = same.map(|r| u32::from(r.weight)).sum();
        let mut left = draw(0..=total);
        let drawn = records.iter().position(|r| {
            let weight = u32::from(r.weight);
            let is_it = left <= weight;
            left = left.saturating_sub(weight);
            is_it
        });
        out.push(records.remove(drawn.unwrap_or_default()));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weight_decides_within_a_priority() {
        let record =
            |priority, weight, name: &str| Service { host: name.into(), port: 1, priority, weight };
        let records = || {
            vec![
                record(2, 9, "last"),
                record(1, 0, "never"),
                record(1, 30, "c"),
                record(1, 10, "b"),
            ]
        };
        let hosts = |draw: fn(RangeInclusive<u32>) -> u32| -> Vec<String> {
            in_order(records(), draw).into_iter().map(|r| r.host).collect()
        };
        assert_eq!(hosts(|r| *r.start()), ["never", "b", "c", "last"]);
        assert_eq!(hosts(|r| *r.end()), ["c", "b", "never", "last"]);
        assert_eq!(hosts(|r| (*r.end()).min(10)), ["b", "c", "never", "last"]);
        let mut firsts = std::collections::BTreeMap::new();
        let mut rng = fastrand::Rng::with_seed(7);
        for _ in 0..4000 {
            let order = in_order(records(), |r| rng.u32(r));
            *firsts.entry(order[0].host.clone()).or_insert(0) += 1;
        }
        assert!((2700..3300).contains(&firsts["c"]), "three quarters: {firsts:?}");
    }
}
