//! `defrag`: removes free space and deleted values from the database of a stopped server.

use std::io;
use std::path::Path;
use std::time::Instant;

use etch_cli::{Command, Failure, Flag, Matches, progress::Progress};
use etch_disk::backend::{Backend as _, Bolt, Erased};
use etch_gotext as go;
use etch_raft_node::Recovery;
use etch_raft_node::directory::Mark;
use etch_state::offline;
use serde_json::json;

use crate::{exit, files, log};

/// Defines the `defrag` command.
pub fn command() -> Command {
    let data_dir = "Required. Defragments a data directory not in use by etcd.";
    Command::new("defrag", "Defragments the storage of the etcd", run)
        .flags(vec![Flag::text("data-dir", "", data_dir).required()])
}

/// Runs `defrag`.
pub fn run(matches: &Matches) -> Result<(), Failure> {
    let dir = matches.text("data-dir");
    defrag(Path::new(dir), matches).map_err(|failure| {
        let why = format!("Failed to defragment etcd data[{dir}] ({})", failure.text);
        Failure::new(exit::ERROR, why)
    })
}

/// Keeps the checksums that this command writes from hiding that the server has never run on the data of etcd 3.5. Its
/// first start must still refuse v2 keys.
fn note_never_started(dir: &Path, bolt: &Bolt) -> Result<(), Failure> {
    // etcd stores its storage version from 3.6 on.
    let is_old = offline::storage_version(&bolt.snapshot()).is_ok_and(|version| version.is_none());
    if !is_old || bolt.checksum_progress().0 > 0 {
        return Ok(());
    }
    let recovery = Recovery::new(files::wal_dir(dir), files::snap_dir(dir));
    recovery.set_mark(files::disk().as_ref(), Mark::NeverStarted, true).map_err(crate::failed)
}

fn defrag(dir: &Path, matches: &Matches) -> Result<(), Failure> {
    let path = files::db_path(dir);
    let bolt = files::open_to_write(&path, matches)?;
    note_never_started(dir, &bolt)?;
    let started = Instant::now();
    let before = bolt.size();
    let fields = |size: u64| {
        [
            ("path", json!(path)),
            ("current-db-size-bytes", json!(size)),
            ("current-db-size", json!(go::size(size))),
            ("current-db-size-in-use-bytes", json!(bolt.size_in_use())),
            ("current-db-size-in-use", json!(go::size(bolt.size_in_use()))),
        ]
    };
    log::info("utl/defrag.rs", "defragmenting", &fields(before));
    shrink_and_erase(&bolt).map_err(|e| Failure::new(exit::ERROR, e.to_string()))?;
    let took = started.elapsed();
    let mut done = fields(bolt.size()).to_vec();
    let freed = i128::from(bolt.size()) - i128::from(before);
    done.insert(1, ("current-db-size-bytes-diff", json!(freed as i64)));
    done.push(("took", json!(go::duration(took))));
    log::info("utl/defrag.rs", "finished defragmenting directory", &done);
    Ok(())
}

fn shrink_and_erase(bolt: &Bolt) -> io::Result<()> {
    const PAGES_PER_STEP: usize = 4096;
    let free = bolt.size().saturating_sub(bolt.size_in_use());
    let mut bar = Progress::new("defragmenting", Some(free));
    for freed in bolt.shrink_steps() {
        bar.add(freed?);
    }
    let mut erasure = bolt.begin_erasure();
    while bolt.erase(&mut erasure, PAGES_PER_STEP)? != Erased::All {}
    Ok(())
}
