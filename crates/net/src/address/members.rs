//! The initial cluster: the member list `name=url,name=url` from flags, DNS or discovery. This
//! module parses the list, and makes the checks that need no network access.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::Url;

/// One `name=url` entry of a member list, not yet validated.
#[derive(Clone, Copy, Debug)]
pub struct ListEntry<'t> {
    text: &'t str,
    /// The member name before `=`, or empty if the entry has no `=`.
    pub name: &'t str,
    /// The peer URL after `=`, or empty if the entry has no `=`.
    pub url: &'t str,
}

impl<'t> ListEntry<'t> {
    /// Splits a member list at its commas. Empty entries are skipped, because scripts often leave a
    /// trailing comma.
    pub fn split(list: &'t str) -> impl Iterator<Item = Self> {
        // Also trim byte order marks and zero-width spaces, which editors may insert.
        let is_blank = |c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '\u{200b}');
        let trim = move |text: &'t str| text.trim_matches(is_blank);
        list.split(',').map(trim).filter(|text| !text.is_empty()).map(move |text| {
            let (name, url) = text.split_once('=').unwrap_or_default();
            Self { text, name, url: trim(url) }
        })
    }

    /// An error that names this entry.
    pub fn error(self, why: impl fmt::Display) -> ListError {
        ListError {
            text: why.to_string(),
            detail: format!(" (in {:?}; each member is given as name=url)", self.text),
        }
    }
}

/// Why a member list is invalid. Displays as etcd's message, followed by further details.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}{detail}")]
pub struct ListError {
    /// The error message exactly as etcd words it.
    pub text: String,
    detail: String,
}

impl From<ListError> for String {
    fn from(error: ListError) -> String {
        error.to_string()
    }
}

/// The members of the initial cluster by name, each with its peer URLs sorted as strings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InitialCluster(BTreeMap<String, Vec<Url>>);

impl InitialCluster {
    /// Creates a cluster with a single member.
    pub fn of(name: &str, urls: &[Url]) -> Self {
        Self(BTreeMap::from([(name.to_owned(), sorted(urls.to_vec()))]))
    }

    /// Parses a list in the format of `--initial-cluster`. A member with several URLs is given by
    /// repeating its name.
    pub fn parse(text: &str) -> Result<Self, ListError> {
        let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
        for entry in ListEntry::split(text) {
            let url = Url::parse(entry.url).map_err(|why| entry.error(why))?;
            members.entry(entry.name.to_owned()).or_default().push(url);
        }
        Ok(Self(members.into_iter().map(|(name, urls)| (name, sorted(urls))).collect()))
    }

    /// The URLs of the member with this name.
    pub fn urls_of(&self, name: &str) -> Result<&[Url], ListError> {
        self.0.get(name).map(Vec::as_slice).ok_or_else(|| {
            let text =
                format!("couldn't find local name {name:?} in the initial cluster configuration");
            let names = self.0.keys().cloned().collect::<Vec<_>>().join(", ");
            let detail = if names.is_empty() { names } else { format!(": it has {names}") };
            ListError { text, detail }
        })
    }

    /// Iterates over the members' names and peer URLs.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &[Url])> {
        self.0.iter().map(|(name, urls)| (name.as_str(), urls.as_slice()))
    }

    /// The peer URLs of all members except `name`, sorted.
    pub fn urls_of_others(&self, name: &str) -> Vec<String> {
        let others = self.0.iter().filter(|(other, _)| *other != name);
        let mut urls: Vec<String> =
            others.flat_map(|(_, urls)| urls.iter().map(Url::to_string)).collect();
        urls.sort();
        urls
    }

    /// True if a member has this name.
    pub fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Fails if a peer URL appears twice in the member list. `what` describes the cluster in the error message, for
    /// example `initial`.
    pub fn check_urls_differ(&self, what: &str) -> Result<(), ListError> {
        let mut seen = BTreeSet::new();
        match self.0.values().flatten().find(|url| !seen.insert(*url)) {
            Some(twice) => Err(ListError {
                text: format!("{what} cluster {self} has duplicate url"),
                detail: format!(": {twice}"),
            }),
            None => Ok(()),
        }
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
    }

    #[test]
    fn errors_name_the_invalid_entry() {
        for (text, error) in [
            ("a", "URL scheme must be http, https, unix, or unixs:  (in \"a\"; "),
            ("a=http://x", "URL address does not have the form \"host:port\": http://x (in "),
            ("a=http://a:1,b=ftp://x:1", "URL scheme must be http, https, unix, or unixs: ftp://x"),
        ] {
            let why = InitialCluster::parse(text).expect_err(text).to_string();
            assert!(why.starts_with(error), "{text}: {why}");
        }
        let cluster = InitialCluster::parse("a=http://x:1,b=http://x:1").expect("a list");
        assert_eq!(
            cluster.urls_of("c").expect_err("not there").to_string(),
            "couldn't find local name \"c\" in the initial cluster configuration: it has a, b"
        );
        assert_eq!(
            cluster.check_urls_differ("initial").expect_err("twice").to_string(),
            "initial cluster a=http://x:1,b=http://x:1 has duplicate url: http://x:1"
        );
    }
}
