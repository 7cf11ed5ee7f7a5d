//! Copies the intact keys of a damaged database into a new one. The copy has only their newest
//! versions, and is compacted to its revision, so no older value takes the place of one that is
//! left out.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::{fmt, io, slice};

use bytes::{Bytes, BytesMut};
use etch_api::KeyRange;
use etch_api::pb::raftpb::Entry;
use etch_disk::backend::{Backend, Batch, Bucket, Damage, Snapshot};

use super::index::Walked;
use super::load::{CompactionMarks, FINISHED, SCHEDULED};
use super::store::put_meta_revision;
use super::tree::{Tree, revision_of};
use super::{KeyValue, Paging, Revision, Store, View as _, WALK, resolve};
use crate::raise::LastRaise;
use crate::{State, StateConfig, offline};

/// The batch size in bytes at which the copy is committed.
const BATCH_BYTES: usize = 16 << 20;

/// The data that could not be salvaged from a damaged database. It displays as one line for each
/// loss.
#[derive(Debug, Default)]
pub struct Losses {
    /// The keys whose newest version is damaged.
    pub keys: Vec<Bytes>,
    /// The log entries whose effect depends on a damaged version.
    pub entries: Vec<u64>,
    /// The first and last revision of each run of changes whose keys are unknown. A run that
    /// reaches the end of the file ends at `i64::MAX`.
    pub gaps: Vec<(i64, i64)>,
    /// Keys in the copy that a lost change in `gaps` may have overwritten or deleted.
    pub doubtful: Vec<Bytes>,
}

impl fmt::Display for Losses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for key in &self.keys {
            writeln!(f, "Left out: key \"{}\"", key.escape_ascii())?;
        }
        for index in &self.entries {
            writeln!(f, "Left out: log entry {index}, which depends on a damaged key")?;
        }
        for (from, to) in &self.gaps {
            let to = if *to == i64::MAX { "on".into() } else { format!("to {to}") };
            writeln!(f, "Left out: changes of unknown keys, from revision {from} {to}")?;
        }
        if !self.entries.is_empty() || !self.gaps.is_empty() {
            writeln!(
                f,
                "Later log entries were applied without these, and may have had another effect."
            )?;
        }
        let doubt =
            |key: &Bytes| writeln!(f, "Kept, but may be outdated: key \"{}\"", key.escape_ascii());
        self.doubtful.iter().try_for_each(doubt)
    }
}

/// Copies what a store has committed into an empty database. Its index tells exactly which keys are lost.
///
/// # Errors
/// Other data than keys is damaged, or a compaction has overtaken the committed revision.
pub fn from_store(store: &Store, to: &dyn Backend) -> io::Result<Losses> {
    copy_live(store, to, Losses::default(), 0)
}

/// The keys whose newest committed version is damaged. It reads the values of all live keys.
pub fn damaged_keys(store: &Store) -> io::Result<Vec<Bytes>> {
    let (root, revision) = newest_root(store)?;
    let tree = Tree::new(root);
    let live = live_versions(store, revision)?;
    Ok(live.into_iter().filter(|(at, _)| tree.get(*at).is_err()).map(|(_, key)| key).collect())
}

/// Copies the database of a stopped member, with the `entries` that follow it in the log. `work` is a second empty
/// database, in which they are applied.
pub fn from_files(
    root: &Snapshot,
    entries: &[Entry],
    config: &StateConfig,
    work: &Arc<dyn Backend>,
    to: &dyn Backend,
) -> io::Result<Losses> {
    let mut losses = Losses { gaps: copy_history(root, work.as_ref())?, ..Losses::default() };
    let mut state = State::open(Arc::clone(work), config)?;
    state.is_detached = true;
    // A gap up to the compacted revision makes no key doubtful: the compaction has removed the
    // versions that the lost changes replaced.
    let compacted = CompactionMarks::read(&Tree::new(root.clone()))?.finished.unwrap_or(0);
    let last_gap = losses.gaps.last().filter(|(_, to)| *to > compacted);
    let doubtful_until = last_gap.map_or(0, |(from, _)| *from);
    let commit = |state: &mut State| {
        let (mut batch, revision) = state.take_commit();
        work.commit(&mut batch).map(|_| state.committed(revision))
    };
    for entry in entries {
        if state.try_replay(slice::from_ref(entry)).is_err() {
            losses.entries.push(entry.index());
            state.try_replay(&[Entry { data: None, ..entry.clone() }])?;
        }
        if state.pending_bytes() >= BATCH_BYTES {
            commit(&mut state)?;
        }
    }
    commit(&mut state)?;
    copy_live(state.store(), to, losses, doubtful_until)
}

/// Copies all readable rows. A row with a damaged value keeps only its key, as when a member
/// starts. Returns the revision ranges of the unreadable rows.
fn copy_history(root: &Snapshot, to: &dyn Backend) -> io::Result<Vec<(i64, i64)>> {
    let mut batch = copy_tables(root)?;
    let mut gaps = Vec::new();
    let mut last = 1;
    let mut is_in_gap = false;
    root.salvage(Bucket::Key, &mut |row| {
        let (key, value) = match &row {
            Ok((key, value)) => (*key, Bytes::copy_from_slice(value)),
            Err(Damage { row: Some(row), .. }) => {
                let mut value = BytesMut::new();
                KeyValue { key: &row.name, ..KeyValue::default() }.encode(&mut value);
                (&row.key[..], value.freeze())
            }
            Err(_) => {
                is_in_gap = true;
                return Ok(());
            }
        };
        let main = revision_of(key)?.0.main;
        gaps.extend(is_in_gap.then_some((last, main)));
        (last, is_in_gap) = (main, false);
        put_row(&mut batch, key, value, to)
    })?;
    gaps.extend(is_in_gap.then_some((last, i64::MAX)));
    to.commit(&mut batch).map(|_| gaps)
}

fn copy_live(
    store: &Store,
    to: &dyn Backend,
    mut losses: Losses,
    doubtful_until: i64,
) -> io::Result<Losses> {
    let (root, revision) = newest_root(store)?;
    let mut batch = copy_tables(&root)?;
    // The copy has too few rows to show an unrecorded raise.
    let last_raise = LastRaise::read(&root, revision)?;
    if last_raise != LastRaise::default() {
        last_raise.write(&mut batch);
        // A later bump counts from the newest row, which must not be below the raise.
        put_row(&mut batch, &Revision::new(last_raise.revision, 0).encode(), Bytes::new(), to)?;
    }
    let tree = Tree::new(root);
    let live = live_versions(store, revision)?;
    let count = live.len();
    for (at, key) in live {
        match store.unknown.check(at).and_then(|()| tree.get(at)) {
            Ok(value) => {
                put_row(&mut batch, &at.encode(), Bytes::copy_from_slice(value), to)?;
                losses.doubtful.extend((at.main <= doubtful_until).then_some(key));
            }
            Err(error) if Damage::of(&error).is_some() => losses.keys.push(key),
            Err(error) => return Err(error),
        }
    }
    if count > 1 && losses.keys.len() == count {
        return Err(io::Error::other(format!("none of the {count} keys can be read")));
    }
    put_meta_revision(&mut batch, SCHEDULED, revision);
    put_meta_revision(&mut batch, FINISHED, revision);
    to.commit(&mut batch).map(|_| losses)
}

/// The newest snapshot of the B+tree, and its revision.
fn newest_root(store: &Store) -> io::Result<(Snapshot, i64)> {
    let published = store.revision();
    let recent = store.recent();
    let committed = recent.first().map_or(published, |first| first - 1);
    let root = store.backend.snapshot();
    drop(recent);
    // If the last row is damaged, no concurrent commit has added a row, so the uncommitted changes
    // begin right after this snapshot.
    match offline::revision(&root) {
        Err(error) if Damage::of(&error).is_some() => Ok((root, committed)),
        revision => Ok((root, revision?)),
    }
}

fn live_versions(store: &Store, revision: i64) -> io::Result<BTreeMap<Revision, Bytes>> {
    let all = KeyRange::new(Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
    let live = store.read(Paging::Wait.into(), |view| {
        let at = resolve(view, revision)?;
        let mut live = BTreeMap::new();
        let mut after = None;
        loop {
            let walked = view.visit(&all, at, after.as_deref(), WALK, &mut |key, version| {
                live.insert(version.modified, Bytes::copy_from_slice(key));
                ControlFlow::Continue(())
            });
            let Walked::More(key) = walked else { return Ok(live) };
            after = Some(key);
        }
    });
    live.map_err(io::Error::other)
}

/// Copies all buckets except `key`. Any damage is an error, because a copy without its users would
/// be open to every client.
fn copy_tables(root: &Snapshot) -> io::Result<Batch> {
    let mut batch = Batch::new();
    for bucket in Bucket::ALL.into_iter().filter(|bucket| *bucket != Bucket::Key) {
        let failed = |error| {
            let name = bucket.name().escape_ascii();
            io::Error::other(format!(
                "the bucket `{name}` cannot be left out; restore a backup: {error}"
            ))
        };
        let mut rows = root.cursor(bucket).map_err(failed)?;
        while let Some((key, value)) = rows.next().map_err(failed)? {
            batch.put(bucket, key, Bytes::copy_from_slice(value));
        }
    }
    Ok(batch)
}

fn put_row(batch: &mut Batch, key: &[u8], value: Bytes, to: &dyn Backend) -> io::Result<()> {
    batch.put(Bucket::Key, key, value);
    if batch.bytes() >= BATCH_BYTES {
        to.commit(batch)?;
    }
    Ok(())
}
