//! Turns a rebuilt state into a snapshot file for a new cluster.

use std::io;

use etch_disk::backend::{Batch, Bucket};
use etch_disk::fs::{File, Open};
use etch_state::offline;
use etch_state::raise::{Cause, LastRaise, raise_revision};

use crate::origin::Origin;
use crate::sha256::Sha256;
use crate::{Archive, Error, Mark, Step, Target, Watcher, Workspace};

const PIECE: usize = 1 << 20;
/// The unit in which the file is compared and rewritten.
const BLOCK: usize = 4096;

/// The result of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The index, revision and time of the restored state.
    pub mark: Mark,
    /// The snapshot's new revision, if the revision was raised.
    pub raised: Option<i64>,
}

impl Archive {
    /// Returns the highest revision of any timeline, or 0 if the archive is empty.
    pub fn highest_revision(&self) -> Result<i64, Error> {
        let mut highest = 0;
        for timeline in self.timelines()?.iter() {
            highest = highest.max(self.range(timeline)?.last().revision);
        }
        Ok(highest)
    }

    /// Writes the snapshot of a target to the workspace's file, which is not synced. After an error there is no file.
    ///
    /// Alarms are cleared. If `raise_at_ms` has the current time, the revision is raised above
    /// every revision in the archive and above earlier restores, and the history is compacted.
    pub fn restore(
        &self,
        target: &Target,
        raise_at_ms: Option<u64>,
        to: &Workspace,
        watcher: &mut dyn Watcher,
    ) -> Result<Restored, Error> {
        let replay = self.replay(target, to, watcher)?;
        let mark = replay.mark();
        let local = Error::local(&to.path);
        let database = replay.database();
        let is_repeated = LastRaise::read(&database, mark.revision)
            .is_ok_and(|last| last.revision == mark.revision);
        if let Some(warning) = earlier_restore(target, is_repeated) {
            watcher.step(Step::Doubt(&warning))?;
        }
        let mut batch = Batch::new();
        offline::clear(&database, Bucket::Alarm, &mut batch).map_err(&local)?;
        Origin::write(target.origin, &mut batch);
        offline::record_voters(&database, &mut batch);
        let raised = raise_at_ms.map(|unix_ms| {
            raise_revision(&database, Cause::Restore(None), target.highest, unix_ms, &mut batch)
        });
        let raised = raised.transpose().map_err(&local)?;
        drop(database);
        let (temporary, database) = replay.finish(&mut batch, watcher)?;
        let size = database.size();

        let file = to.disk.open(&to.path, Open::Write).map_err(&local)?;
        file.set_len(size).map_err(&local)?;
        let mut sum = Sha256::new();
        let mut piece = vec![0; PIECE];
        let mut done = 0;
        while let read @ 1.. = database.read_at(done, &mut piece).map_err(&local)? {
            // The replay's compactions have left their values in the file's free pages.
            write_differences(file.as_ref(), &piece[..read], done).map_err(&local)?;
            sum.update(&piece[..read]);
            done += read as u64;
            watcher.step(Step::Hashed(read as u64))?;
        }
        file.write_at(&sum.bytes(), size).map_err(&local)?;
        file.finish().map_err(&local)?;
        temporary.keep();
        Ok(Restored { mark, raised })
    }
}

/// Makes the file contain `bytes` at `offset`. Blocks that already have this content are not written.
fn write_differences(file: &dyn File, bytes: &[u8], offset: u64) -> io::Result<()> {
    let mut stored = vec![0; bytes.len()];
    let read = file.read_at(&mut stored, offset)?;
    for (at, block) in (0..).step_by(BLOCK).zip(bytes.chunks(BLOCK)) {
        if stored[..read].get(at..at + block.len()) != Some(block) {
            file.write_at(block, offset + at as u64)?;
        }
    }
    Ok(())
}

/// Returns a warning if the target descends from an earlier restore, whose data may be much older
/// than the target's time. `is_repeated` says that no key has changed after that restore.
fn earlier_restore(target: &Target, is_repeated: bool) -> Option<String> {
    let number = target.timeline.number;
    let fact = match is_repeated {
        true => format!(
            "this only repeats an earlier restore or recovery: no key has changed since then in \
             timeline {number}, so the data is older than the time shown"
        ),
        false => format!("timeline {number} continues an earlier restore or recovery"),
    };
    match &target.abandoned[..] {
        [] => is_repeated.then_some(fact),
        ends => Some(format!(
            "{fact}. If the earlier attempt left out newer writes, restore again with {}",
            ends.join(" or ")
        )),
    }
}
