//! Repairs a member's files, working on a copy.
//!
//! The copy gets the membership from the raft log, the requested storage version, and a raft
//! snapshot at the applied index, so that no release replays older entries. Later entries stay in the
//! log, because the cluster may have committed them. The copy replaces the original files once it
//! passes all checks.

use std::fs;
use std::io::{self, BufRead as _};
use std::path::Path;
use std::sync::Arc;

use anyhow::{anyhow, bail};
use bytes::Bytes;
use etch_api::pb::raftpb::{ConfState, Entry, HardState, Snapshot};
use etch_cli::{Failure, Matches};
use etch_disk::backend::{self, Backend as _, Batch, Bolt};
use etch_disk::fs::real::exchange;
use etch_disk::fs::{File as DiskFile, Open};
use etch_disk::snap::{self, MemberRecord, SnapError, Snapshotter, decode_v2, encode_v2};
use etch_disk::wal::{self, Entries, Wal};
use etch_gotext as go;
use etch_raft_node::Recovery;
use etch_raft_node::directory::Purpose;
use etch_state::members::{Downgrade, Members};
use etch_state::offline;
use etch_state::version::Version;

use super::facts::{Data, Input, Log};
use super::finding::{Finding, Target};
use super::report::Report;
use super::swap::{self, Swap};
use super::{Doctor, versions};
use crate::{exit, failed, files};

/// Fixes the repairable findings, after asking for confirmation. Returns the report for the
/// repaired files.
pub fn run(
    doctor: &Doctor<'_>,
    input: &Input,
    report: Report,
    matches: &Matches,
    held: Option<&dyn DiskFile>,
) -> Result<Report, Failure> {
    let Input::Member { snap, wal } = input else {
        let why = "--repair needs a data directory: restore the snapshot first, and then repair the restored directory";
        return Err(Failure::new(exit::BAD_ARGS, why));
    };
    if let Some(pending) = report.findings.iter().find(|f| f.code == versions::PENDING) {
        let Finding { what, action, .. } = pending;
        return Err(failed(format!("cannot repair yet: {what}: {action}")));
    }
    let codes: Vec<&str> = report.findings.iter().filter(|f| f.is_due()).map(|f| f.code).collect();
    if codes.is_empty() {
        eprintln!("There is nothing to repair.");
        return Ok(report);
    }
    if let Some(damaged) = report.findings.iter().find(|f| is_damage(f)) {
        return Err(failed(format!("cannot repair damaged files: {}", damaged.what)));
    }
    if let Some(found) = input.report()? {
        found.allows(Purpose::Recover).map_err(|why| failed(format!("cannot repair: {why}")))?;
    }
    let held = held.ok_or_else(|| failed("there is no database to repair"))?;
    let swaps = swap::plan(snap, wal).map_err(failed)?;
    let size: u64 = swaps.iter().map(|swap| swap.size).sum();
    if !matches.is_on("yes") {
        eprint!("{}", report.text());
    }
    eprintln!(
        "To be repaired: {}. The files ({}) are copied to {} first.",
        codes.join(", "),
        go::size(size),
        swaps[0].copy.display()
    );
    if !matches.is_on("yes") && !agrees() {
        return Err(failed("nothing was changed"));
    }
    let outcome = repair(doctor, &swaps, held);
    if outcome.is_err() {
        swaps.iter().for_each(|swap| drop(fs::remove_dir_all(&swap.copy)));
    }
    let _repaired = outcome.map_err(failed)?;
    for swap in &swaps {
        let new = swap.original.display();
        let old = swap.kept.display();
        eprintln!("Repaired {new}. The old files are in {old}. Remove them once the member runs.");
    }
    doctor.examine(input)
}

fn is_damage(finding: &Finding) -> bool {
    finding.code.starts_with("damaged-") && !finding.can_repair
}

fn agrees() -> bool {
    eprint!("Repair? [y/N] ");
    let mut answer = String::new();
    etch_cli::stdio::stdin().read_line(&mut answer).is_ok()
        && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
}

/// Copies the files, repairs and checks the copy, and swaps it into place. Returns the locked,
/// repaired database file.
fn repair(
    doctor: &Doctor<'_>,
    swaps: &[Swap],
    held: &dyn DiskFile,
) -> anyhow::Result<Arc<dyn DiskFile>> {
    swap::copy_all(swaps)?;
    let snap = swaps[0].copy.join("snap");
    let wal = swaps.get(1).map_or_else(|| swaps[0].copy.join("wal"), |log| log.copy.clone());
    rebuild(doctor, &snap, &wal)?;
    let database = snap.join("db");
    let copied = Input::Member { snap, wal };
    let left = doctor.examine(&copied).map_err(|failure| anyhow!(failure.text))?;
    if let Some(left) = left.findings.iter().find(|f| f.is_due() || is_damage(f)) {
        bail!(
            "this cannot be repaired here: {}: {}. Start the release that wrote the data once more, and stop it cleanly",
            left.code,
            left.what
        );
    }
    swaps.iter().try_for_each(swap::own)?;
    let repaired = files::disk().open(&database, Open::Write)?;
    let original = swaps[0].original.join("snap").join("db");
    // If a server was defragmenting when `held` was locked, it now runs on a new file at the same
    // path.
    if !repaired.try_lock()? || !held.is_at(&original)? {
        bail!("{}: the database is in use by another process", original.display());
    }
    swap::take_place(swaps, exchange)?;
    Ok(repaired)
}

/// Renames damaged snapshot files to `*.broken`, as etcd does.
fn set_aside_damaged(snap: &Path) -> io::Result<()> {
    let disk = files::disk();
    for name in disk.list(snap)?.iter().filter(|name| name.ends_with(".snap")) {
        let path = snap.join(name);
        let file = match snap::read(disk.as_ref(), &path) {
            Err(SnapError::Corrupt { .. }) => None,
            read => Some(read.map_err(io::Error::other)?),
        };
        if file.is_none_or(|file| decode_v2(&file.data.unwrap_or_default()).is_none()) {
            disk.rename(&path, &snap.join(format!("{name}.broken")))?;
        }
    }
    Ok(())
}

/// An [`Entries`] sink that discards all entries.
pub(super) struct DiscardEntries;

impl Entries for DiscardEntries {
    fn truncate(&mut self, _count: u64) {}
    fn push(&mut self, _entry: Entry) {}
}

/// Applies the repairs to the copied database, WAL and snapshot files.
fn rebuild(doctor: &Doctor<'_>, snap: &Path, wal_dir: &Path) -> anyhow::Result<()> {
    set_aside_damaged(snap)?;
    let disk = files::disk();
    let options = backend::Options { grow: 0, ..backend::Options::default() };
    let files = Recovery { backend: options.clone(), ..Recovery::new(wal_dir, snap) };
    let restored = files.examine(disk.as_ref())?.restored_members;
    if !restored.is_empty() {
        files.store_restored_members(&disk, &restored)?;
    }
    let bolt = Bolt::open(disk.clone(), &snap.join("db"), options)?;
    let data = Data::read(&bolt.snapshot())?;
    let log = Log::read(wal_dir, snap, &data)?;
    let begins = log.start.note.index();
    if data.applied < begins {
        bail!(
            "the database ends at entry {}, and the next start replaces it with the leader's database, which ends at {begins}: \
             start the release that wrote the data once more, and stop it cleanly",
            data.applied
        );
    }
    let term = log.start.term(&log.summary, data.applied);

    let mut members = data.members.clone();
    let mut batch = Batch::new();
    members.correct(&log.differences, &mut batch);
    for (id, published) in log.start.attributes(&log.summary, data.applied) {
        // Up to etcd 3.5, the database has the names of only the cluster's initial members.
        if members.get(id).is_some_and(|m| m.name.is_empty() || m.client_urls.is_empty()) {
            members.set_attributes(id, published.name, published.client_urls, &mut batch);
        }
    }
    if let Some(version) = lower(doctor, &data) {
        members.set_version(version, &mut batch);
        // etcd 3.5 refuses to start while a downgrade to another version is enabled.
        members.set_downgrade(Downgrade::default(), &mut batch);
        offline::set_storage_version(&mut batch, version);
    }
    let (voters, learners) = members.voters_and_learners();
    offline::note_snapshot(&mut batch, &voters, &learners, term);
    bolt.commit(&mut batch)?;
    drop(bolt);

    let version = members.version().map(|version| version.to_string());
    let version = version.or_else(|| log.start.version(&log.summary));
    let state = ConfState::simple(voters, learners);
    let tree = tree(&members, version.as_deref());
    let options = wal::Options::default();
    let opened =
        Wal::open_with(disk.clone(), wal_dir, &log.start.note, options, &mut DiscardEntries);
    let (mut wal, found) = opened?;
    // Raise the commit index to the snapshot's index, because startup ignores an uncommitted
    // snapshot.
    let hard = found.hard_state;
    let commit = hard.commit().max(data.applied);
    let hard_state = Some(HardState::of(hard.term().max(term), hard.vote(), commit));
    wal.append(&wal::Batch { entries: Vec::new(), hard_state })?;
    wal.sync()?;
    let snapshot = Snapshot::of(data.applied, term, state.clone(), tree);
    Snapshotter::new(disk, snap).save(&snapshot)?;
    wal.save_snapshot(data.applied, term, &state)?;
    Ok(wal.close()?)
}

/// Returns the version to downgrade the data to, if `--target` is older than the data.
fn lower(doctor: &Doctor<'_>, data: &Data) -> Option<Version> {
    doctor.asked.map(Target::version).filter(|version| *version < data.version)
}

/// Encodes the members as the v2 store payload of a snapshot file.
fn tree(members: &Members, version: Option<&str>) -> Bytes {
    let records: Vec<MemberRecord> = members.iter().map(MemberRecord::from).collect();
    let removed: Vec<u64> = members.removed().collect();
    encode_v2(&records, &removed, version)
}
