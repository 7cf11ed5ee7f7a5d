//! The auto-join list: the names and peer URLs of the members that should exist.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Why entries do not form a [`List`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidList {
    /// There is no entry.
    #[error("the list of members is empty")]
    Empty,
    /// Two entries have this name.
    #[error("the list of members has the name {0:?} twice")]
    DuplicateName(String),
    /// Two entries have this URL.
    #[error("the list of members has the URL {0} twice")]
    DuplicateUrl(String),
}

/// A member that should exist.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Entry {
    /// The member's name.
    pub name: String,
    /// The member's peer URL.
    pub url: String,
}

/// The members that should exist, sorted by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct List(Vec<Entry>);

impl List {
    /// Creates a list from `entries`, which may be in any order.
    ///
    /// # Errors
    /// There is no entry, or a name or a URL occurs twice.
    pub fn new(mut entries: Vec<Entry>) -> Result<Self, InvalidList> {
        if entries.is_empty() {
            return Err(InvalidList::Empty);
        }
        entries.sort();
        for (at, Entry { name, url }) in entries.iter().enumerate() {
            if entries[..at].iter().any(|earlier| earlier.name == *name) {
                return Err(InvalidList::DuplicateName(name.clone()));
            }
            if entries[..at].iter().any(|earlier| earlier.url == *url) {
                return Err(InvalidList::DuplicateUrl(url.clone()));
            }
        }
        Ok(Self(entries))
    }

    /// Returns the entries, sorted by name. The first entry is the member that creates the cluster.
    pub fn entries(&self) -> &[Entry] {
        &self.0
    }

    /// Whether an entry has this URL.
    pub fn has_url(&self, url: &str) -> bool {
        self.0.iter().any(|entry| entry.url == url)
    }

    /// Whether an entry has one of these URLs.
    pub fn has_any_url(&self, urls: &[String]) -> bool {
        urls.iter().any(|url| self.has_url(url))
    }
}

impl fmt::Display for List {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs: Vec<String> = self.0.iter().map(|e| format!("{}={}", e.name, e.url)).collect();
        f.write_str(&pairs.join(","))
    }
}
