//! Injects base snapshots with wrong content but valid checksums, as a corrupt page written by etcd
//! would cause. After a trial restore has examined such a base, it must be neither verified nor
//! restored.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use anyhow::anyhow;
use etch_api::pb::authpb::Role;
use etch_archive::{Archive, Base, Findings, Timeline};
use etch_disk::backend::{Backend as _, Batch, Bolt, Bucket, Options, Snapshot};
use etch_disk::fs::{Disk, MemDisk, Open};
use prost::Message as _;

use crate::world::World;

/// The wrong bases of a world.
#[derive(Default)]
pub struct Wrong {
    /// The member ID and timestamp of each base snapshot into which the simulator has injected wrong
    /// content. These snapshots have valid checksums.
    bases: BTreeSet<(u64, u64)>,
    /// The numbers of the timelines that had no verified base snapshot when a wrong one was injected. A trial restore
    /// may have had no correct snapshot to compare the wrong one with.
    unanchored: BTreeSet<u32>,
}

impl Wrong {
    pub fn is_empty(&self) -> bool {
        self.bases.is_empty()
    }

    pub fn has(&self, base: &Base) -> bool {
        self.bases.contains(&(base.member, base.time_ms))
    }

    pub fn is_unanchored(&self, timeline: &Timeline) -> bool {
        self.unanchored.contains(&timeline.number)
    }

    /// Checks the results of a timeline's trial restores: no wrong base snapshot is verified, and no correct one is
    /// disputed. Also checks that `used`, the base snapshot from which a restore began, is not both wrong and suspect.
    pub fn check(&self, archive: &Archive, timeline: &Timeline, used: Base) -> anyhow::Result<()> {
        let findings = findings(archive, timeline);
        if self.is_unanchored(timeline) {
            Ok(())
        } else if let Some(good) = findings.good.filter(|good| self.has(good)) {
            Err(anyhow!("the wrong {good:?} is verified"))
        } else if let Some(base) = findings.disputed().filter(|base| !self.has(base)) {
            Err(anyhow!("the right {base:?} is disputed"))
        } else if self.has(&used) && findings.is_suspect(&used) {
            Err(anyhow!("the suspect {used:?} is restored"))
        } else {
            Ok(())
        }
    }
}

pub fn findings(archive: &Archive, timeline: &Timeline) -> Findings {
    Findings::of(&archive.trials(timeline).expect("this store never fails"))
}

impl World {
    /// Returns the database that this member uploads as a base snapshot: `database` itself, or at random a copy with
    /// wrong content. Only seeds that end in 50 to 99 get wrong copies.
    pub(super) fn maybe_wrong(&mut self, host: usize, member: u64, database: Snapshot) -> Snapshot {
        if self.options.seed % 100 < 50
            || self.backup().mishaps.any()
            || self.healed
            || !self.backup().rng.chance(500)
        {
            return database;
        }
        let archive = self.backup().archive();
        let timelines = archive.timelines().expect("this store never fails");
        let is_unanchored = |timeline: &&Timeline| findings(&archive, timeline).good.is_none();
        if timelines.iter().last().filter(is_unanchored).is_some() && self.backup().rng.chance(700)
        {
            return database;
        }
        self.count_fault("wrong base", host);
        let time_ms = self.now_ms() + self.backup().epoch_ms;
        let wrong = &mut self.backup().wrong;
        wrong.bases.insert((member, time_ms));
        wrong.unanchored.extend(timelines.iter().filter(is_unanchored).map(|t| t.number));
        let name = format!("wrong-{member:x}-{}", self.members[host].era);
        with_role(&database, &name).expect("memory can be written")
    }
}

/// Returns a copy of `database` with one additional auth role. No client notices the role, so a cluster that is
/// restored from the copy passes the other checks.
fn with_role(database: &Snapshot, name: &str) -> io::Result<Snapshot> {
    let (disk, path): (Arc<dyn Disk>, _) = (Arc::new(MemDisk::new()), "/db".as_ref());
    let mut piece = vec![0; 1 << 16];
    let mut offset = 0;
    let file = disk.open(path, Open::Create)?;
    while let read @ 1.. = database.read_at(offset, &mut piece)? {
        file.write_at(&piece[..read], offset)?;
        offset += read as u64;
    }
    let copy = Bolt::open(disk, path, Options::default())?;
    let mut batch = Batch::new();
    let role = Role { name: name.to_owned().into(), ..Role::default() };
    batch.put(Bucket::AuthRoles, name.as_bytes(), role.encode_to_vec().into());
    copy.commit(&mut batch)?;
    Ok(copy.snapshot())
}
