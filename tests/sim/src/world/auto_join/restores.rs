//! An operator who saves snapshots, and restores and recovers the cluster several times in one run.
//! Each restore takes a random snapshot, which may be older than earlier restores and recoveries.

use std::path::PathBuf;

use etch_disk::backend::Backend as _;
use etch_disk::fs::mem::MemDisk;
use etch_disk::fs::{Disk as _, Open, read_all};
use etch_raft_node::restore::digest;

use super::{NAMES, OBSERVER, OPERATOR, World};

const SNAPSHOT_PATH: &str = "/snapshot.db";
/// The number of disasters in one run. The last ones may come after the other faults have ended.
const DISASTERS: usize = 4;

impl World {
    /// Whether the operator of this simulation still has to destroy data on purpose and then restore or recover the
    /// cluster. Only some seeds do this, and none of them also damages databases.
    pub(super) fn has_disasters_to_practise(&self) -> bool {
        let practises = !self.options.has_archive && self.options.seed % 6 == 5;
        practises && self.auto.snapshots.len() < DISASTERS
    }

    /// Saves a snapshot of the healthy cluster. Then wipes all machines, or all but one, so that
    /// the operator has to restore or to recover the cluster.
    pub(super) fn practise_disaster(&mut self) {
        if self.has_wrong_disk() {
            return;
        }
        self.save_snapshot();
        // The second disaster needs a recovery, and the others need a restore.
        if self.auto.snapshots.len() != 2 {
            self.note_on(OPERATOR, || "gives up all data".into());
            (0..NAMES.len()).for_each(|host| self.wipe(host));
        } else {
            let survivor = self.rng.below(self.auto.truth.listed.0 as u64) as usize;
            self.note_on(OPERATOR, || format!("keeps only the data of {}", NAMES[survivor]));
            (0..OBSERVER).filter(|host| *host != survivor).for_each(|host| self.wipe(host));
        }
    }

    /// Copies the committed database of the first machine, as `snapshot save` does.
    fn save_snapshot(&mut self) {
        let Some(member) = self.running(0) else { return };
        let database = member.committer.backend.snapshot();
        let file = MemDisk::new().open(SNAPSHOT_PATH.as_ref(), Open::Create);
        let file = file.expect("memory can be written");
        let mut piece = vec![0; 1 << 16];
        let mut offset = 0;
        loop {
            match database.read_at(offset, &mut piece) {
                Ok(0) => break,
                Ok(read) => {
                    file.write_at(&piece[..read], offset).expect("memory can be written");
                    offset += read as u64;
                }
                // The member's disk is about to crash.
                Err(_) => return,
            }
        }
        digest::append(file.as_ref(), SNAPSHOT_PATH.as_ref()).expect("memory can be written");
        self.auto.snapshots.push(read_all(file.as_ref()).expect("memory can be read"));
    }

    /// Writes a random saved snapshot to the machine, as `cluster init --snapshot` does. Returns
    /// the path of the file, or `None` if the operator has no snapshot.
    pub(super) fn upload_snapshot(&mut self, host: usize) -> Option<PathBuf> {
        if self.auto.snapshots.is_empty() {
            return None;
        }
        let chosen = self.rng.below(self.auto.snapshots.len() as u64) as usize;
        // A crash may have left an incomplete upload, which the server removes too.
        let _ = self.members[host].disk.remove(SNAPSHOT_PATH.as_ref());
        let file = self.members[host].disk.open(SNAPSHOT_PATH.as_ref(), Open::Create);
        // After an error the file is incomplete, and the founder refuses it.
        if file.and_then(|file| file.write_at(&self.auto.snapshots[chosen], 0)).is_ok() {
            self.stats.count("snapshots restored");
        }
        Some(SNAPSHOT_PATH.into())
    }
}
