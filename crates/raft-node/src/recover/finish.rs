//! Completes the work that a crash or a restore has left to the next start. Each step may be repeated.

use std::sync::Arc;

use etch_disk::backend::{Backend as _, Bolt, Stamp};
use etch_disk::fs::Disk;
use etch_disk::{snap, wal};
use etch_state::members::Member;
use etch_state::offline;

use super::{RecoverError, Recovery, at};
use crate::directory::{Kind, Pending, Report};
use crate::restore::{self, NewDirectory};

impl Recovery {
    /// Does the work that `report` has found to be unfinished, and returns whether there was any.
    pub(super) fn finish(
        &self,
        disk: &Arc<dyn Disk>,
        report: &Report,
    ) -> Result<bool, RecoverError> {
        match report.pending {
            Some(Pending::Recovery) => self.finish_alone(disk)?,
            Some(Pending::Installation) => self.finish_install(disk, report)?,
            None if report.has(Kind::RestoredWithoutLog) => {
                self.write_restored_log(disk, report)?
            }
            None if report.has(Kind::RestoredByOldTool) => {
                self.store_restored_members(disk, &report.restored_members)?;
            }
            None => return Ok(false),
        }
        Ok(true)
    }

    /// Completes the installation of a leader's database, if a crash came between its record in the WAL and the rename.
    fn finish_install(&self, disk: &Arc<dyn Disk>, report: &Report) -> Result<(), RecoverError> {
        let Some(log) = &report.log else { return Ok(()) };
        let _lock = self.lock(disk.as_ref())?;
        // Opening syncs the WAL. The member cannot start on the leader's database without a durable record of its snapshot.
        wal::Wal::open_with(Arc::clone(disk), &self.wal_dir, &log.start, self.wal, &mut ())?;
        let adopted = snap::adopt_database(disk.as_ref(), &self.snap_dir, log.start.index());
        adopted.map(drop).map_err(at(&report.database.path))
    }

    /// Writes the log of a restore that has had another `--wal-dir` than this member.
    fn write_restored_log(
        &self,
        disk: &Arc<dyn Disk>,
        report: &Report,
    ) -> Result<(), RecoverError> {
        let members: Vec<Member> = report.database.members.iter().cloned().collect();
        let name = &self.new_member.name;
        let Some(us) = members.iter().find(|it| members.len() == 1 || it.name == *name) else {
            return Err(RecoverError::Refused(format!(
                "there is no WAL in {}, and {} was restored for a cluster that has no member {name:?}. Check that \
                 --wal-dir and --name are not missing or wrong",
                self.wal_dir.display(),
                self.db().display()
            )));
        };
        let _lock = self.lock(disk.as_ref())?;
        wal::remove(disk.as_ref(), &self.wal_dir)?;
        let directory = NewDirectory { work: self.member_dir(), members: &members, us: us.id };
        directory.write_log(disk, &self.wal_dir, self.wal).map_err(at(&self.wal_dir))
    }

    /// Completes a restore by etcdctl 3.4, which writes the new members only to the log.
    pub fn store_restored_members(
        &self,
        disk: &Arc<dyn Disk>,
        members: &[Member],
    ) -> Result<(), RecoverError> {
        let path = self.db();
        let store = || {
            let file = Bolt::open(Arc::clone(disk), &path, self.backend.clone())?;
            let index = members.len() as u64;
            let mut batch = offline::new_cluster(&file.snapshot(), members, index, restore::TERM)?;
            // etcd may have added to the log already.
            batch.set_stamp(Some(Stamp::default()));
            file.commit(&mut batch).map(drop)
        };
        store().map_err(at(&path))
    }
}
