//! Reads the ids and the membership from a data directory, without loading keys or changing files.

use std::collections::BTreeMap;
use std::io;

use etch_api::pb::etcdserverpb::Metadata;
use etch_api::pb::raftpb::{Entry, HardState};
use etch_disk::backend;
use etch_disk::fs::Disk;
use etch_disk::wal::{self, RecordKind};
use etch_state::members::{Member, Members, StoredMember};
use etch_state::offline;
use etch_state::raise::LastRaise;
use prost::Message as _;

use super::{Identity, MEMBERS_FROM_TABLE, Recovery, alone, conf_change};

impl Recovery {
    /// Reads the table of members, and the log from the applied entry on. The returned table is
    /// empty if the data is damaged or unreadable. Returns `None` if the ids cannot be read or another process
    /// uses the directory.
    pub fn inspect(&self, disk: &dyn Disk) -> Option<StoredMember> {
        drop(self.lock(disk).ok()?);
        let mut found = self.inspect_database(disk).unwrap_or_default();
        let mut ids = None;
        let mut commit = 0;
        let mut changes = BTreeMap::new();
        let applied = found.last;
        let mut has_start = found.applied > 0;
        let read =
            wal::valid_records(disk, &self.wal_dir, found.applied, |_, kind, data| match kind {
                // The checksum does not cover the type: a damaged record may pass for metadata, but not
                // at the start of a segment.
                RecordKind::Metadata if ids.is_none() => ids = Metadata::decode(data).ok(),
                RecordKind::State => {
                    commit = HardState::decode(data).map_or(commit, |s| s.commit())
                }
                RecordKind::Entry => {
                    let Ok(entry) = Entry::decode(data) else { return };
                    let index = entry.index();
                    has_start |= index == 1;
                    changes.retain(|earlier, _| *earlier < index);
                    found.last = applied;
                    if index > found.applied {
                        found.last = (entry.term(), index);
                        changes.extend(conf_change(&entry).map(|change| (index, change)));
                    }
                }
                _ => {}
            });
        let ids = ids.map(|ids| Identity { member: ids.node_id(), cluster: ids.cluster_id() });
        Identity { member: found.id, cluster: found.cluster } =
            ids.or_else(|| self.identity(disk))?;
        for (index, change) in changes {
            found.follow(&change, index <= commit);
        }
        let was_outvoted = disk.exists(&self.member_dir().join(crate::comparison::OUTVOTED));
        // An incomplete member table could make this member look like the sole voter.
        if read.is_err() || was_outvoted.is_err() || !has_start {
            found.members.clear();
        }
        found.was_outvoted = was_outvoted.unwrap_or(false);
        Some(found)
    }

    /// The hash of root's password in the database, if authentication is on there.
    pub fn root_hash(&self, disk: &dyn Disk) -> io::Result<Option<Vec<u8>>> {
        offline::root_hash(&backend::open_read_only(disk, &self.db())?)
    }

    pub(super) fn inspect_database(&self, disk: &dyn Disk) -> io::Result<StoredMember> {
        let recovered = self.snap_dir.join(alone::RECOVERED);
        let path = if disk.exists(&recovered)? { recovered } else { self.db() };
        let database = backend::open_read_only(disk, &path)?;
        let table = Members::load(&database)?;
        let applied = offline::consistent_index(&database)?;
        // Some older releases of etcd did not write promotions to the table.
        let knows_roles = table.version().is_none_or(|version| version >= MEMBERS_FROM_TABLE);
        let row =
            |row: &Member| Member { is_learner: row.is_learner && knows_roles, ..row.clone() };
        let revision = offline::revision(&database)?;
        Ok(StoredMember {
            last: (offline::term(&database)?, applied),
            applied,
            revision,
            last_raise: LastRaise::read(&database, revision)?,
            members: table.iter().map(|member| (member.id, row(member))).collect(),
            removed: table.removed().collect(),
            ..StoredMember::default()
        })
    }
}
