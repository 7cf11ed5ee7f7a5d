//! Checks that at the end all members' databases are byte-identical outside the key bucket. This
//! detects changes that were applied differently, or lost in a restart or snapshot. Keys are
//! compared by hash in `judge`.

use std::collections::BTreeMap;
use std::io;

use etch_disk::backend::{Backend as _, Bucket, Snapshot};
use etch_disk::fs::Disk as _;

use super::World;
use super::member::SNAP_DIR;

/// Rows by bucket and key.
type Rows = BTreeMap<(Bucket, Vec<u8>), Vec<u8>>;

/// How often to check whether all databases have the last log entry before giving up. With lease
/// checkpoints, the log never stops growing.
const LOOKS_MAX: u32 = 8;

const INDEX: &[u8] = b"consistent_index";
/// The key that records local compaction progress, which may differ between members.
const OWN: &[u8] = b"finishedCompactRev";

fn rows(snapshot: &Snapshot) -> io::Result<Rows> {
    let mut rows = Rows::new();
    for bucket in Bucket::ALL.into_iter().filter(|bucket| *bucket != Bucket::Key) {
        let mut cursor = snapshot.cursor(bucket)?;
        while let Some((key, value)) = cursor.next()? {
            if key != OWN {
                rows.insert((bucket, key.to_vec()), value.to_vec());
            }
        }
    }
    Ok(rows)
}

/// The first row in which two files differ.
fn difference(a: &Rows, b: &Rows) -> Option<String> {
    let shown = |rows: &Rows, key| {
        let row: Option<&Vec<u8>> = rows.get(key);
        row.map_or("nothing".into(), |row| format!("`{}`", row.escape_ascii()))
    };
    let key = a.keys().chain(b.keys()).find(|key| a.get(key) != b.get(key))?;
    let bucket = key.0;
    let name = key.1.escape_ascii();
    Some(format!("{bucket:?} `{name}`: {} and {}", shown(a, key), shown(b, key)))
}

impl World {
    /// Compares the members' databases once all have applied the whole log. Until then, returns the
    /// reason for waiting.
    pub(super) fn compare_files(&mut self) -> Option<String> {
        let mut all = Vec::new();
        for member in self.servers() {
            let Some(process) = &self.members[member].process else { continue };
            match rows(&process.committer.backend.snapshot()) {
                Ok(rows) => all.push((member, rows)),
                Err(error) => {
                    self.violation(format!("member {member} cannot read its file: {error}"));
                    return None;
                }
            }
        }
        let index = |rows: &Rows| rows.get(&(Bucket::Meta, INDEX.to_vec())).cloned();
        let last = Some(self.record(all.first()?.0).last().to_be_bytes().to_vec());
        if all.iter().any(|(_, rows)| index(rows) != last) {
            self.looks_at_files += 1;
            if self.looks_at_files < LOOKS_MAX {
                return Some("a file does not hold everything".into());
            }
            self.stats.count("worlds whose log never rested");
            return None;
        }
        for pair in all.windows(2) {
            if let Some(what) = difference(&pair[0].1, &pair[1].1) {
                let a = pair[0].0;
                let b = pair[1].0;
                self.violation(format!("the files of members {a} and {b} differ in {what}"));
            }
        }
        self.stats.add("files compared", all.len() as u64);
        None
    }

    /// Checks that a member that has just started has deleted all received snapshot databases (`*.snap.db`). Nothing
    /// else would delete them.
    pub(super) fn check_leftovers(&mut self, member: usize) {
        let names = self.members[member].disk.list(SNAP_DIR.as_ref()).unwrap_or_default();
        if let Some(name) = names.iter().find(|name| name.ends_with(".snap.db")) {
            self.violation(format!("member {member} has started and keeps {name}"));
        }
    }
}
