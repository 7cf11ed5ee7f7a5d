//! The list of a cluster's first members, `name=url,name=url`, from flags, DNS or discovery, and the checks that need
//! no other member. Not here: comparing URLs by their addresses (`addresses`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use etch_config::Url;
use etch_state::members::Member;

/// The members by name, each with its peer URLs in the order of their texts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct InitialCluster(BTreeMap<String, Vec<Url>>);

impl InitialCluster {
    /// One member alone.
    pub(super) fn of(name: &str, urls: &[Url]) -> Self {
        Self(BTreeMap::from([(name.to_owned(), sorted(urls.to_vec()))]))
    }

    /// Parses the list. A member with several URLs is given by repeating its name.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
        for pair in text.split(',').map(str::trim).filter(|pair| !pair.is_empty()) {
            let (name, url) = pair.split_once('=').unwrap_or((pair, ""));
            let url = Url::parse(url).map_err(|why| explain_pair(pair, why))?;
            members.entry(name.to_owned()).or_default().push(url);
        }
        Ok(Self(members.into_iter().map(|(name, urls)| (name, sorted(urls))).collect()))
    }

    /// The URLs of the member with this name.
    pub(super) fn urls_of(&self, name: &str) -> Result<&[Url], String> {
        self.0.get(name).map(Vec::as_slice).ok_or_else(|| {
            let why =
                format!("couldn't find local name {name:?} in the initial cluster configuration");
            match self.names().as_slice() {
                [] => why,
                names => format!("{why}: it has {}", names.join(", ")),
            }
        })
    }

    fn names(&self) -> Vec<&str> {
        self.0.keys().map(String::as_str).collect()
    }

    /// Each name with its URLs.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &[Url])> {
        self.0.iter().map(|(name, urls)| (name.as_str(), urls.as_slice()))
    }

    /// The peer URLs of all members except `name`, sorted.
    pub(super) fn urls_of_others(&self, name: &str) -> Vec<String> {
        let others = self.0.iter().filter(|(other, _)| *other != name);
        let mut urls: Vec<String> =
            others.flat_map(|(_, urls)| urls.iter().map(Url::to_string)).collect();
        urls.sort();
        urls
    }

    /// True if a member has this name.
    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Refuses duplicate URLs.
    pub(super) fn check_urls_differ(&self, what: &str) -> Result<(), String> {
        let mut seen = BTreeSet::new();
        match self.0.values().flatten().find(|url| !seen.insert(*url)) {
            Some(twice) => Err(format!("{what} cluster {self} has duplicate url: {twice}")),
            None => Ok(()),
        }
    }

    /// The members with the ids that they have in a new cluster, by name.
    pub(super) fn founders(&self, token: &str) -> Result<Vec<Member>, String> {
        let mut founders: Vec<Member> = Vec::with_capacity(self.0.len());
        for (name, urls) in &self.0 {
            let urls: Vec<String> = urls.iter().map(Url::to_string).collect();
            let member = Member::new(name, &urls, token, None);
            if founders.iter().any(|known| known.id == member.id) {
                return Err(format!("member exists with identical ID {:x}: {name}", member.id));
            }
            if member.id == 0 {
                return Err("cannot use 0 as member id".to_owned());
            }
            founders.push(member);
        }
        Ok(founders)
    }
}

impl fmt::Display for InitialCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self
            .0
            .iter()
            .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
        let mut pairs: Vec<String> = pairs.collect();
        pairs.sort();
        f.write_str(&pairs.join(","))
    }
}

fn sorted(mut urls: Vec<Url>) -> Vec<Url> {
    urls.sort_by_cached_key(Url::to_string);
    urls
}

/// etcd's error says only what is wrong with the URL; this adds which entry of the list it is.
fn explain_pair(pair: &str, why: String) -> String {
    format!("{why} (in {pair:?}; each member is given as name=url)")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_read_sorted_and_written_again() {
        let text = "b=http://b:1, a=http://a:2,a=http://a:1,";
        let cluster = InitialCluster::parse(text).expect("a good list");
        assert_eq!(cluster.to_string(), "a=http://a:1,a=http://a:2,b=http://b:1");
        assert_eq!(cluster.urls_of("a").expect("there").len(), 2);
        assert_eq!(cluster.check_urls_differ("initial"), Ok(()));
        let founders = cluster.founders("t").expect("different members");
        assert_eq!(founders[0].peer_urls, ["http://a:1", "http://a:2"]);
        let other = cluster.founders("u").expect("different members");
        assert_ne!(founders[0].id, other[0].id, "the token is part of it");
    }

    #[test]
    fn errors_name_the_invalid_entry() {
        for (text, error) in [
            ("a", "URL scheme must be http, https, unix, or unixs:  (in \"a\"; "),
            ("a=http://x", "URL address does not have the form \"host:port\": http://x (in "),
            ("a=http://a:1,b=ftp://x:1", "URL scheme must be http, https, unix, or unixs: ftp://x"),
        ] {
            let why = InitialCluster::parse(text).expect_err(text);
            assert!(why.starts_with(error), "{text}: {why}");
        }
        let cluster = InitialCluster::parse("a=http://x:1,b=http://x:1").expect("a list");
        assert_eq!(
            cluster.urls_of("c").expect_err("not there"),
            "couldn't find local name \"c\" in the initial cluster configuration: it has a, b"
        );
        assert_eq!(
            cluster.check_urls_differ("initial").expect_err("twice"),
            "initial cluster a=http://x:1,b=http://x:1 has duplicate url: http://x:1"
        );
    }
}
