//! Large stores, which have twice the size of each member's memory limit. Values have about 12 kB, and
//! half of the versions are history. etcd and etch start in turn on files that etch has filled, and
//! take the same loads.

pub mod objects;
mod phases;
mod report;
mod retrying;

use std::fs;
use std::path::Path;
use std::str::FromStr;
use std::time::Instant;

use anyhow::{anyhow, ensure};

use self::phases::Run;
use self::report::{Column, Figures};
use crate::engine::Engine;
use crate::memory_limit::MemoryLimit;
use crate::options::Options;
use crate::server::{Server, Subject};

/// The approximate size of one version of an object in the database file, in bytes.
const VERSION_BYTES: u64 = 13_400;
/// The space that a member needs for its log and for the puts of the phases, in GiB.
const SPARE_GIB: u64 = 5;
/// The lowest memory limit, which only the tiny stores of `--quick` get.
const MEMORY_BYTES_MIN: u64 = 512 << 20;
const GIB: f64 = (1 << 30) as f64;

/// The member count and size of a large store.
#[derive(Clone, Copy)]
pub struct Store {
    /// The number of members.
    pub members: usize,
    gib: u64,
}

impl FromStr for Store {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (members, gib) = text.split_once('x').unwrap_or(("1", text));
        match (members.parse(), gib.parse()) {
            (Ok(members @ (1 | 3..=7)), Ok(gib @ 1..=256)) => Ok(Self { members, gib }),
            _ => Err(anyhow!(
                "the store `{text}` is neither GIB nor MEMBERSxGIB with 3 to 7 members"
            )),
        }
    }
}

impl Store {
    /// Returns the member count and the size, in words.
    pub fn name(self) -> String {
        match self.members {
            1 => format!("1 member, {} GiB", self.gib),
            members => format!("{members} members, {} GiB each", self.gib),
        }
    }

    /// The number of pairs of transactions that fill the store, if a "GiB" has `gib` bytes.
    fn batches(self, gib: u64) -> u64 {
        (self.gib * gib / VERSION_BYTES / objects::PER_TXN / 2).max(1)
    }

    /// The memory limit of each member, if a "GiB" has `gib` bytes.
    fn memory_bytes(self, gib: u64) -> u64 {
        (self.gib * gib / 2).max(MEMORY_BYTES_MIN)
    }

    /// The disk space for all members, if a "GiB" has `gib` bytes.
    fn disk_bytes(self, gib: u64) -> u64 {
        self.members as u64 * (self.gib + SPARE_GIB) * gib
    }
}

/// Measures both servers on each large store, and prints one table. If a store fails, the table has
/// the figures up to the failure.
pub fn run(subjects: &[Subject; 2], options: &Options) -> anyhow::Result<()> {
    // Without root, fail before the first fill.
    drop(MemoryLimit::new(0, MEMORY_BYTES_MIN)?);
    for store in &options.large {
        check_free_space(*store, &options.dir, options.scale.gib)?;
    }
    let mut columns = Vec::new();
    let result = options.large.iter().try_for_each(|store| {
        let mut column = Column { store: store.name(), ..Column::default() };
        let result = measure(*store, subjects, options, &mut column);
        columns.push(column);
        result.map_err(|why| anyhow!("{}: {why}", store.name()))
    });
    print!("{}", report::table(&columns));
    result
}

/// Creates `dir`, and fails if the store does not fit there. A "GiB" has `gib` bytes.
pub fn check_free_space(store: Store, dir: &Path, gib: u64) -> anyhow::Result<()> {
    let disk = fs::create_dir_all(dir).and_then(|()| Ok(rustix::fs::statvfs(dir)?));
    let disk = disk.map_err(|e| anyhow!("{}: {e}", dir.display()))?;
    let free = disk.f_bavail * disk.f_frsize;
    let needed = store.disk_bytes(gib);
    ensure!(
        free >= needed,
        "{}: the store needs {:.1} GiB in {}, but only {:.1} GiB are free",
        store.name(),
        needed as f64 / GIB,
        dir.display(),
        free as f64 / GIB
    );
    Ok(())
}

/// Measures etcd and then etch. A compaction destroys the history, so each server gets its own fill.
fn measure(
    store: Store,
    [etcd, etch]: &[Subject; 2],
    options: &Options,
    column: &mut Column,
) -> anyhow::Result<()> {
    let objects = store.batches(options.scale.gib) * objects::PER_TXN;
    let memory = store.memory_bytes(options.scale.gib);
    let run_phases = |server: &mut Server, subject: &Subject, figures: &mut Figures| {
        server.limit_memory(memory);
        Run { server, subject, objects, options, figures }.all()
    };
    let fill = || fill(store, etch, options);
    let mut server = fill()?;
    column.notes.push(format!(
        "{objects} keys with two versions each, in a file of {:.1} GiB, with {:.1} GiB of memory",
        server.db_len()? as f64 / GIB,
        memory as f64 / GIB
    ));
    if !options.is_without_etcd {
        if let Err(why) = run_phases(&mut server, etcd, &mut column.etcd) {
            column.notes.push(format!("etcd has not finished: {why}"));
        }
        // A single etcd that has never served has left the history as it was.
        if store.members > 1 || column.etcd.has_started() {
            drop(server);
            server = fill()?;
        }
    }
    run_phases(&mut server, etch, &mut column.etch)
}

/// Starts etch on empty directories, and fills the store. Every fill of a store writes the same versions.
pub fn fill(store: Store, etch: &Subject, options: &Options) -> anyhow::Result<Server> {
    let batches = store.batches(options.scale.gib);
    let began = Instant::now();
    let quota =
        format!("--quota-backend-bytes={}", 2 * store.disk_bytes(options.scale.gib) + (1 << 30));
    let mut server = Server::start(etch, &options.dir)?;
    // The fill is not measured, and the files are synced before the measured start.
    server.set_flags(vec![quota.clone(), "--unsafe-no-fsync".to_owned()]);
    server.begin(store.members)?;
    server.set_flags([&[quota], &options.flags[..]].concat());
    let mut engine = Engine::connect(server.addr(), 1)?;
    let retries = retrying::run(&mut engine, objects::history(), 2 * batches)?;
    server.wait_for_followers()?;
    eprintln!("large: {}: filled in {:.0?}, with {retries} retries", store.name(), began.elapsed());
    Ok(server)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_that_does_not_fit_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let store: Store = "3x10".parse().unwrap();
        check_free_space(store, dir.path(), 1).unwrap();
        let why = check_free_space(store, dir.path(), 1 << 50).unwrap_err().to_string();
        assert!(why.contains("3 members, 10 GiB each: the store needs 47185920.0 GiB"), "{why}");
    }
}
