//! The auto-join list: the names and peer URLs of the members that should exist.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Row;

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
    pub fn new(mut entries: Vec<Entry>) -> Result<Self, String> {
        if entries.is_empty() {
            return Err("the list of members is empty".into());
        }
        entries.sort();
        for (at, Entry { name, url }) in entries.iter().enumerate() {
            if entries[..at].iter().any(|earlier| earlier.name == *name) {
                return Err(format!("the list of members has the name {name:?} twice"));
            }
            if entries[..at].iter().any(|earlier| earlier.url == *url) {
                return Err(format!("the list of members has the URL {url} twice"));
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

    /// Whether an entry has one of this member's URLs.
    pub fn has_row(&self, row: &Row) -> bool {
        row.peer_urls.iter().any(|url| self.has_url(url))
    }

    /// The entries that are not voters among `rows`.
    pub fn without_vote<'a>(&'a self, rows: &'a [Row]) -> impl Iterator<Item = &'a Entry> {
        let votes = |url| rows.iter().any(|row| !row.is_learner && row.peer_urls.contains(url));
        self.0.iter().filter(move |entry| !votes(&entry.url))
    }
}

impl fmt::Display for List {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs: Vec<String> = self.0.iter().map(|e| format!("{}={}", e.name, e.url)).collect();
        f.write_str(&pairs.join(","))
    }
}
