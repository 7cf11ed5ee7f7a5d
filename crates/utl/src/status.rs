//! `snapshot status`: verifies a snapshot file's checksums, and prints its hash, revision, key
//! count and size.

use std::io;
use std::path::Path;

use etch_cli::{Command, Failure, Matches};
use etch_disk::backend::{Bucket, Snapshot};
use etch_raft_node::restore::digest;
use etch_state::mvcc::file_scan::{FileScan, KEYS_PER_PASS, LiveKeys, Row};
use etch_state::offline;

use crate::print::{self, Status};
use crate::{exit, files, log, torn};

/// Defines the `snapshot status` command.
pub fn command() -> Command {
    Command::new("status <filename>", "Gets backend snapshot status of a given file", run).long(
        "When --write-out is set to simple, this command prints out comma-separated status lists for each endpoint.
The items in the lists are hash, revision, total keys, total size.
",
    )
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let [path] = &matches.args[..] else {
        let why = "snapshot status requires exactly one argument";
        return Err(Failure::new(exit::BAD_ARGS, why));
    };
    let path = Path::new(path);
    files::must_exist(path)?;
    print::check_format(matches)?;
    let (snapshot, file) = files::open_to_read(path, matches)?;
    let damaged = |why: String| {
        let why = format!("snapshot file integrity check failed. 1 errors found.\n{why}");
        Failure::new(exit::ERROR, why)
    };
    let checked = if digest::check(file.as_ref(), path).map_err(|e| damaged(e.to_string()))? {
        snapshot.check().and_then(|_| torn::check_buckets(&snapshot))
    } else {
        let what = "the file has no checksum: it is a copied database, or a truncated snapshot";
        log::warn("utl/status.rs", what, &[("path", serde_json::json!(path))]);
        torn::check_copy(&snapshot).inspect_err(|_| torn::advise())
    };
    checked.map_err(|e| damaged(e.to_string()))?;
    let found = read(&snapshot).map_err(|e| files::invalid(&e))?;
    print::status(matches, &found)
}

/// Reads the whole file row by row. With very many keys, it reads the history in several passes.
pub fn read(snapshot: &Snapshot) -> io::Result<Status> {
    let mut crc = 0;
    let mut add = |bytes: &[u8]| crc = crc32c::crc32c_append(crc, bytes);
    let mut revision = 0;
    let mut live = LiveKeys::new(KEYS_PER_PASS);
    for name in snapshot.bucket_names()? {
        add(&name);
        let Some(mut rows) = snapshot.cursor_of(&name)? else { continue };
        while let Some((key, value)) = rows.next()? {
            add(key);
            add(value);
            if name == Bucket::Key.name() {
                let row = Row::read(key, value)?;
                revision = row.revision.main;
                live.see(&row);
            }
        }
    }
    Ok(Status {
        hash: crc,
        revision,
        total_keys: FileScan::new(snapshot.clone(), KEYS_PER_PASS)?.count(live)?,
        total_size: snapshot.size(),
        version: offline::storage_version(snapshot)?.map(|v| v.to_string()).unwrap_or_default(),
    })
}
