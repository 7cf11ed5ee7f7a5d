//! Finds the rules that apply to a request, by binary search: by address, user and certificate,
//! then by prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use etch_api::KeyRange;
use etch_config::Network;
use etch_config::limits::Rule;
use etch_raft_node::requests::Subject;

use crate::usage::ClientIdentity;

/// A lookup index over the rules of the limits file.
#[derive(Default)]
pub struct Index {
    /// The rules by client network. Rules without an address are under `None`.
    by_network: BTreeMap<Option<Network>, ByClient>,
    /// The prefix lengths of these networks: an address is in at most one network of each length.
    prefix_lens: BTreeSet<u8>,
}

/// Rules by user, then by certificate. A rule without one of them is under the empty name, which no client has.
type ByClient = BTreeMap<String, BTreeMap<String, Group>>;

/// The rules with the same address, user and certificate. A rule is identified by its position in the file.
#[derive(Default)]
struct Group {
    without_prefix: Vec<usize>,
    /// The key prefixes of the group's rules, sorted by prefix.
    entries: Vec<Entry>,
}

struct Entry {
    prefix: Vec<u8>,
    rule: usize,
    /// The index of the nearest earlier entry whose prefix is a prefix of this entry's prefix.
    parent: Option<usize>,
}

impl Index {
    /// The index of these rules.
    pub fn new(rules: &[Rule]) -> Self {
        let mut sorted: Vec<_> = rules.iter().enumerate().collect();
        sorted.sort_by_key(|(_, rule)| &rule.prefix);
        let mut index = Self::default();
        for (position, rule) in sorted {
            index.prefix_lens.extend(rule.address.map(Network::prefix_len));
            let of_network = index.by_network.entry(rule.address).or_default();
            let of_user = of_network.entry(rule.user.clone().unwrap_or_default()).or_default();
            let group = of_user.entry(rule.certificate.clone().unwrap_or_default()).or_default();
            match &rule.prefix {
                None => group.without_prefix.push(position),
                Some(prefix) => group.push(prefix.as_bytes(), position),
            }
        }
        index
    }

    /// Sets `found` to the positions of the rules for a request of this client about these keys, in ascending order.
    pub fn find(&self, who: &ClientIdentity<'_>, subject: &Subject, found: &mut Vec<usize>) {
        found.clear();
        let networks =
            self.prefix_lens.iter().filter_map(|len| Network::containing(who.address?.ip(), *len));
        for of_network in networks.map(Some).chain([None]).filter_map(|at| self.by_network.get(&at))
        {
            for of_user in matching(of_network, who.user) {
                matching(of_user, who.certificate).for_each(|group| group.find(subject, found));
            }
        }
        found.sort_unstable();
        found.dedup();
    }
}

/// Returns the map's wildcard entry (the empty name) and the entry for `name`, where they exist.
fn matching<'a, T>(
    map: &'a BTreeMap<String, T>,
    name: Option<&'a str>,
) -> impl Iterator<Item = &'a T> {
    [Some(""), name].into_iter().flatten().filter_map(|name| map.get(name))
}

impl Group {
    /// Adds a prefix that is not less than any before it.
    fn push(&mut self, prefix: &[u8], rule: usize) {
        let parent = self.longest_prefix(prefix, self.entries.len());
        self.entries.push(Entry { prefix: prefix.to_vec(), rule, parent });
    }

    /// The last entry that is a prefix of `key`. `after` is the first entry that is greater than `key`: every prefix of
    /// `key` is a prefix of the entry before that.
    fn longest_prefix(&self, key: &[u8], after: usize) -> Option<usize> {
        self.with_parents(after.checked_sub(1))
            .find(|at| key.starts_with(&self.entries[*at].prefix))
    }

    fn with_parents(&self, first: Option<usize>) -> impl Iterator<Item = usize> {
        std::iter::successors(first, |at| self.entries[*at].parent)
    }

    /// A range matches the prefixes of its first key, and the prefixes that lie within it.
    fn find(&self, subject: &Subject, found: &mut Vec<usize>) {
        found.extend(&self.without_prefix);
        let mut spans: Vec<Range<usize>> = Vec::new();
        for keys in subject.all() {
            let start = keys.start();
            let after = self.entries.partition_point(|entry| &entry.prefix[..] <= start);
            let prefixes = self.with_parents(self.longest_prefix(start, after));
            found.extend(prefixes.map(|at| self.entries[at].rule));
            if !matches!(keys, KeyRange::Single(_)) {
                let within = self.entries[after..].partition_point(|e| keys.contains(&e.prefix));
                spans.extend((within > 0).then_some(after..after + within));
            }
        }
        // The ranges of a transaction may overlap: each entry is visited once.
        spans.sort_unstable_by_key(|span| span.start);
        let mut done = 0;
        for span in spans {
            let start = span.start.max(done);
            done = span.end.max(done);
            found.extend(self.entries[start..done].iter().map(|entry| entry.rule));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The manual's definition: a range matches a prefix if both can contain the same key.
    fn applies(rule: &Rule, who: &ClientIdentity<'_>, subject: &Subject) -> bool {
        let is = |wanted: &Option<String>, name| wanted.is_none() || wanted.as_deref() == name;
        let meets = |prefix: &String| {
            let prefix = prefix.as_bytes();
            subject.all().any(|keys| keys.start().starts_with(prefix) || keys.contains(prefix))
        };
        is(&rule.user, who.user)
            && is(&rule.certificate, who.certificate)
            && rule.prefix.as_ref().is_none_or(meets)
    }

    #[test]
    fn the_index_finds_what_a_scan_of_all_rules_finds() {
        let clients =
            [(None, None), (Some("ann"), None), (None, Some("web")), (Some("ann"), Some("web"))];
        let prefixes = ["b/", "", "a", "b/1/", "abc", "b", "ab", "b/", "b/5", "c", "ac"];
        let rule = |(user, certificate): (Option<&str>, Option<&str>), prefix: &str| Rule {
            user: user.map(str::to_owned),
            certificate: certificate.map(str::to_owned),
            prefix: (!prefix.is_empty()).then(|| prefix.to_owned()),
            ..Rule::default()
        };
        let rules: Vec<Rule> =
            prefixes.iter().flat_map(|prefix| clients.map(|client| rule(client, prefix))).collect();
        let keys = ["", "\0", "a", "aa", "abd", "b", "b/", "b/1/x", "b/6", "b0", "d"];
        let ranges = keys.map(|key| keys.map(|end| KeyRange::new(key.into(), end.into()))).concat();
        let mut subjects = vec![Subject::default()];
        for (n, keys) in ranges.iter().enumerate() {
            let one = Subject { keys: Some(keys.clone()), ..Subject::default() };
            let others = [7, 31].map(|step| ranges[n * step % ranges.len()].clone()).to_vec();
            subjects.extend([Subject { others, ..one.clone() }, one]);
        }
        let index = Index::new(&rules);
        let mut found = Vec::new();
        for (user, certificate) in clients.into_iter().chain([(Some("web"), Some("ann"))]) {
            let who = ClientIdentity { user, certificate, address: None };
            for subject in &subjects {
                index.find(&who, subject, &mut found);
                let scan = (0..rules.len()).filter(|at| applies(&rules[*at], &who, subject));
                assert_eq!(found, scan.collect::<Vec<_>>(), "{who:?} {subject:?}");
            }
        }
    }

    #[test]
    fn a_client_is_in_every_network_that_contains_its_address() {
        let rule = |text| Rule { address: Network::parse(text), ..Rule::default() };
        let mut rules = ["10.0.0.5", "10.0.0.0/24", "2001:db8::/32", ""].map(rule).to_vec();
        rules.push(Rule { user: Some("ann".to_owned()), ..rule("10.0.0.5") });
        let index = Index::new(&rules);
        let mut found = Vec::new();
        for (address, user, wanted) in [
            ("10.0.0.5:1", None, &[0, 1, 3][..]),
            ("[::ffff:10.0.0.5]:1", Some("ann"), &[0, 1, 3, 4]),
            ("10.0.0.6:1", Some("ann"), &[1, 3]),
            ("10.0.1.5:1", None, &[3]),
            ("[2001:db8::5]:1", None, &[2, 3]),
            ("a Unix socket", None, &[3]),
        ] {
            let who = ClientIdentity { user, certificate: None, address: address.parse().ok() };
            index.find(&who, &Subject::default(), &mut found);
            assert_eq!(found, wanted, "{address}");
        }
    }
}
