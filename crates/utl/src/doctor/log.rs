//! Summarizes the membership changes, version changes and v2 requests in the WAL. Memory use grows
//! with the number of these changes and of restarts, not with the length of the WAL.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use etch_api::committed::{self, ClusterMemberAttrSetRequest};
use etch_api::internal::{RequestKind, decode_entry};
use etch_api::pb::membershippb::ClusterVersionSetRequest;
use etch_api::pb::raftpb::{ConfChange, ConfState, Entry, EntryType, Snapshot};
use etch_api::pb::walpb;
use etch_disk::fs::Disk;
use etch_disk::snap::{MembersV2, Snapshotter, decode_v2, has_v2_content};
use etch_disk::wal::{self, Entries};
use etch_state::configuration::Configuration;
use etch_state::version::Version;
use prost::Message as _;

use crate::v2::request::{Attributes, V2RequestKind, old};

/// The snapshot from which the WAL is read. This is the newest snapshot that has a file, as in etcd
/// up to 3.6, or else the newest snapshot record in the WAL.
pub struct Start {
    pub note: walpb::Snapshot,
    /// The members stored in the snapshot file.
    pub members: Option<MembersV2>,
    /// Whether the snapshot file holds keys, users or roles of the v2 store.
    pub has_v2_content: bool,
    /// Whether the WAL has snapshot records, but none of them has a snapshot file.
    pub lacks_file: bool,
    conf_state: Option<ConfState>,
}

/// A summary of the WAL entries after the starting snapshot. Positions are zero-based offsets from
/// the first of those entries.
#[derive(Default)]
pub struct LogSummary {
    count: u64,
    changes: Vec<(u64, ConfChange)>,
    published: Vec<(u64, u64, Attributes)>,
    /// The cluster versions set through v2 requests, as etcd 3.5 and older do, with their
    /// positions.
    versions: Vec<(u64, String)>,
    /// The entries that set the cluster version or a downgrade, in any format. A downgrade has no
    /// version here.
    version_changes: Vec<(u64, Option<Version>)>,
    /// The position of the first entry of each term, and the term.
    terms: Vec<(u64, u64)>,
    /// The position of the first v2 request of any kind, including the requests that members make themselves.
    old: Option<u64>,
    /// The position of the first v2 request from a client.
    old_client: Option<u64>,
    /// The position of the first v2 write from a client.
    old_write: Option<u64>,
}

impl Start {
    /// Finds the snapshot from which to read the WAL.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn find(disk: &Arc<dyn Disk>, wal_dir: &Path, snap_dir: &Path) -> anyhow::Result<Self> {
        Self::among(disk, snap_dir, wal::valid_snapshots(disk.as_ref(), wal_dir)?)
    }

    /// Like [`Start::find`], but chooses among these snapshot records.
    pub fn among(
        disk: &Arc<dyn Disk>,
        snap_dir: &Path,
        notes: Vec<walpb::Snapshot>,
    ) -> anyhow::Result<Self> {
        let files = Snapshotter::new(Arc::clone(disk), snap_dir);
        let found = files.find(&notes)?.snapshot;
        let newest = notes.into_iter().last();
        let newest = newest.unwrap_or_else(|| walpb::Snapshot::of(0, 0, None));
        let Some(Snapshot { data, metadata: Some(metadata), .. }) = found else {
            let conf_state = newest.conf_state.clone();
            let lacks_file = newest.index() > 0;
            return Ok(Self {
                note: newest,
                members: None,
                has_v2_content: false,
                lacks_file,
                conf_state,
            });
        };
        let data = data.unwrap_or_default();
        Ok(Self {
            note: walpb::Snapshot::of(metadata.index(), metadata.term(), None),
            members: decode_v2(&data),
            has_v2_content: has_v2_content(&data),
            lacks_file: false,
            conf_state: metadata.conf_state,
        })
    }

    /// Returns the raft configuration after the entry `index`, or `None` if the snapshot does not
    /// record a configuration.
    pub fn configuration(&self, summary: &LogSummary, index: u64) -> Option<Configuration> {
        let start = match self.note.index() {
            0 => ConfState::default(),
            _ => self.conf_state.clone().filter(|state| !state.voters.is_empty())?,
        };
        let mut configuration = Configuration::new(&start);
        let before = index.saturating_sub(self.note.index());
        let changes = summary.changes.iter().filter(|(position, _)| *position < before);
        changes.for_each(|(_, change)| configuration.change(change));
        Some(configuration)
    }

    /// Returns the name and client URLs that each member last published, up to the entry `index`.
    pub fn attributes(&self, summary: &LogSummary, index: u64) -> BTreeMap<u64, Attributes> {
        let before = index.saturating_sub(self.note.index());
        let members = self.members.iter().flat_map(|found| &found.members);
        let first = members.map(|m| {
            let name = m.name.clone();
            let client_urls = m.client_urls.clone();
            (m.id, Attributes { name, client_urls })
        });
        let later = summary.published.iter().filter(|(position, ..)| *position < before);
        first.chain(later.map(|(_, id, attributes)| (*id, attributes.clone()))).collect()
    }

    /// The cluster version that members of 3.5 and older agreed on.
    pub fn version(&self, summary: &LogSummary) -> Option<String> {
        let later = summary.versions.last().map(|(_, version)| version.clone());
        later.or_else(|| self.members.as_ref()?.version.clone())
    }

    /// Returns the entries after the entry `index` that set the cluster version or a downgrade: the
    /// index of each, and the cluster version if the entry sets one.
    pub fn version_changes_after(
        &self,
        summary: &LogSummary,
        index: u64,
    ) -> Vec<(u64, Option<Version>)> {
        let first = self.note.index() + 1;
        let changes = summary.version_changes.iter().map(|(at, version)| (first + at, *version));
        changes.filter(|(at, _)| *at > index).collect()
    }

    /// The term of the entry with this index.
    pub fn term(&self, summary: &LogSummary, index: u64) -> u64 {
        let before = index.saturating_sub(self.note.index());
        let terms = summary.terms.iter().rev();
        terms
            .clone()
            .find(|(position, _)| *position < before)
            .map_or(self.note.term(), |(_, term)| *term)
    }
}

impl LogSummary {
    /// Summarizes the WAL entries after the snapshot `start`.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn read(disk: &dyn Disk, wal_dir: &Path, start: &Start) -> anyhow::Result<Self> {
        let mut summary = Self::default();
        wal::replay_valid(disk, wal_dir, &start.note, &mut summary)?;
        Ok(summary)
    }

    /// Returns the number of entries after the snapshot.
    #[cfg(test)]
    pub fn len(&self) -> u64 {
        self.count
    }

    /// Returns the number of entries before the first v2 request, and before the first v2 request
    /// from a client.
    pub fn old_requests(&self) -> (Option<u64>, Option<u64>) {
        (self.old, self.old_client)
    }

    /// How many entries come before the first change of the v2 store by a client.
    pub fn old_write(&self) -> Option<u64> {
        self.old_write
    }

    fn see(&mut self, data: &bytes::Bytes) {
        match old(data) {
            Some(V2RequestKind::Member(id, attributes)) => {
                self.old.get_or_insert(self.count);
                self.published.push((self.count, id, attributes));
            }
            Some(V2RequestKind::Version(version)) => {
                self.old.get_or_insert(self.count);
                self.version_changes.push((self.count, version.parse().ok()));
                self.versions.push((self.count, version));
            }
            Some(request @ (V2RequestKind::Read | V2RequestKind::Client)) => {
                if request == V2RequestKind::Client {
                    self.old_write.get_or_insert(self.count);
                }
                self.old.get_or_insert(self.count);
                self.old_client.get_or_insert(self.count);
            }
            None => self.see_v3(data),
        }
    }

    fn see_v3(&mut self, data: &bytes::Bytes) {
        let entry = decode_entry(data).unwrap_or_default();
        match entry.kind {
            Some(RequestKind::ClusterMemberAttrSet) => {
                if let Ok(request) = committed::decode::<ClusterMemberAttrSetRequest>(&entry.body)
                    && let Some(set) = request.member_attributes
                {
                    let (name, client_urls) = set.to_text();
                    let attributes = Attributes { name, client_urls };
                    self.published.push((self.count, request.member_id, attributes));
                }
            }
            Some(RequestKind::ClusterVersionSet) => {
                let request = ClusterVersionSetRequest::decode(entry.body).unwrap_or_default();
                self.version_changes.push((self.count, request.ver.parse().ok()));
            }
            Some(RequestKind::DowngradeInfoSet | RequestKind::DowngradeVersionTest) => {
                self.version_changes.push((self.count, None));
            }
            _ => {}
        }
    }
}

impl Entries for LogSummary {
    fn truncate(&mut self, count: u64) {
        self.count = count;
        self.changes.retain(|(position, _)| *position < count);
        self.published.retain(|(position, ..)| *position < count);
        self.versions.retain(|(position, _)| *position < count);
        self.version_changes.retain(|(position, _)| *position < count);
        self.terms.retain(|(position, _)| *position < count);
        self.old = self.old.filter(|position| *position < count);
        self.old_write = self.old_write.filter(|position| *position < count);
        self.old_client = self.old_client.filter(|position| *position < count);
    }

    fn push(&mut self, entry: Entry) {
        if self.terms.last().is_none_or(|(_, term)| *term != entry.term()) {
            self.terms.push((self.count, entry.term()));
        }
        let kind = entry.r#type();
        let data = entry.data.unwrap_or_default();
        if kind == EntryType::EntryConfChange {
            self.changes.extend(ConfChange::decode(data).ok().map(|change| (self.count, change)));
        } else if kind == EntryType::EntryNormal && !data.is_empty() {
            self.see(&data);
        }
        self.count += 1;
    }
}
