//! The replicated state as a whole: loading it, applying entries, and taking commits.

use std::io;
use std::iter::Peekable;
use std::mem;
use std::ops::{Deref, RangeBounds};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use etch_api::Error;
use etch_api::pb::raftpb::{self, ConfChange, EntryType};
use etch_disk::backend::{self, Backend, Batch, Bolt, Bucket, Snapshot, Stamp};
use etch_disk::fs::Disk;
use etch_mutant::mutant;
use parking_lot::RwLock;

use crate::alarm::Alarms;
use crate::apply::{Applied, Applying, Effect, decode};
use crate::auth::{Auth, View};
use crate::configuration::{Configuration, Difference};
use crate::digest::Recorder;
use crate::entry::Entry;
use crate::lease::{Lessor, LessorConfig};
use crate::members::Members;
use crate::meta::{
    CONF_STATE, CONSISTENT_INDEX, STORAGE_VERSION, TERM, check_version, conf_state_json, damaged,
    number,
};
use crate::mvcc::{self, Event, Rows, Step, Store, Writer};
use crate::quota::Quota;
use crate::raise::LastRaise;
use crate::shared::{Flags, SharedState, Tables};
use crate::version::too_new;
use crate::watch::Hub;
use crate::work;

/// The state's settings.
#[derive(Clone, Debug)]
pub struct StateConfig {
    /// Bytes that the data may take (`--quota-backend-bytes`); 0 is no limit.
    pub quota_bytes: u64,
    /// The settings of leases.
    pub leases: LessorConfig,
    /// Whether lease checkpoints are stored even if the cluster version is below 3.6 (feature gate
    /// `LeaseCheckpointPersist`).
    pub persist_checkpoints: bool,
    /// Learners that the cluster may have (`--max-learners`). Apply refuses more, so all members need the same.
    pub max_learners: usize,
}

impl Default for StateConfig {
    fn default() -> Self {
        let leases = LessorConfig::default();
        Self { quota_bytes: 0, leases, persist_checkpoints: false, max_learners: 1 }
    }
}

/// The replicated state: what apply works on. A member has one, and only its owner can change it.
pub struct State {
    shared: SharedState,
    writer: Writer,
    recorder: Recorder,
    index: u64,
    term: u64,
    /// The applied index and term when `take_commit` was last called.
    noted: (u64, u64),
    /// The last request that was applied since `take_commit` was last called.
    stamp: Option<Stamp>,
    /// The size in bytes of the batch that is being committed to the B+tree, or 0 if no commit is running.
    committing: usize,
    /// The read error that keeps the next log entry from being applied, if any.
    pub(crate) stall: Option<io::Error>,
    /// Whether this is an offline copy that need not match other members, whatever the member table
    /// says.
    pub(crate) is_detached: bool,
}

impl Deref for State {
    type Target = SharedState;

    fn deref(&self) -> &SharedState {
        &self.shared
    }
}

/// The loaded content of a committed file.
pub(crate) struct Content {
    pub index: u64,
    pub term: u64,
    pub members: Members,
    pub alarms: Alarms,
    pub auth: View,
    pub lessor: Arc<Lessor>,
    pub keys: mvcc::Content,
}

impl Content {
    /// Loads the state from a database snapshot, given the `rows` of its bucket `key`. An error
    /// says what is damaged, or why the file is not supported.
    pub fn read(snapshot: &Snapshot, rows: Rows, config: &StateConfig) -> io::Result<Self> {
        check_version(snapshot)?;
        let members = Members::load(snapshot)?.with_max_learners(config.max_learners);
        if let Some(why) = members.version().and_then(too_new) {
            return Err(io::Error::new(io::ErrorKind::Unsupported, why));
        }
        let keys = mvcc::Content::new(snapshot.clone(), rows)?;
        Ok(Self {
            index: number(snapshot, CONSISTENT_INDEX)?,
            term: number(snapshot, TERM)?,
            members: members.with_last_raise(LastRaise::read(snapshot, keys.revision())?),
            alarms: Alarms::load(snapshot)?,
            auth: View::load(snapshot)?,
            lessor: load_leases(snapshot, config, &keys)?,
            keys,
        })
    }
}

impl State {
    /// Reads the state out of the committed file. An error says what is damaged, or why the file is not supported.
    pub fn open(backend: Arc<dyn Backend>, config: &StateConfig) -> io::Result<Self> {
        let rows = Rows::scan(&backend.snapshot())?;
        Self::with_rows(backend, rows, config)
    }

    /// Opens the database file and loads the state, in a single pass over the file.
    pub fn open_file(
        disk: &Arc<dyn Disk>,
        path: &Path,
        options: backend::Options,
        config: &StateConfig,
    ) -> io::Result<(Arc<Bolt>, Self)> {
        let mut rows = Rows::default();
        let mut push = |key: &[u8], value: &[u8]| rows.push(key, value);
        let bolt = Bolt::open_reading(Arc::clone(disk), path, options, &mut push)?;
        Ok((Arc::clone(&bolt), Self::with_rows(bolt, rows, config)?))
    }

    fn with_rows(backend: Arc<dyn Backend>, rows: Rows, config: &StateConfig) -> io::Result<Self> {
        let content = Content::read(&backend.snapshot(), rows, config)?;
        let Content { index, term, members, alarms, auth: users, lessor, keys } = content;
        let (store, writer) = Store::over(Arc::clone(&backend), keys);
        let auth = Arc::new(Auth::default());
        auth.replace(users);
        let flags = Flags::default();
        flags.set(&alarms);
        let tables = Tables {
            lessor,
            members: Arc::new(RwLock::new(members)),
            alarms: Arc::new(RwLock::new(alarms)),
            auth,
            quota: Arc::new(Quota::new(config.quota_bytes, backend)),
            digests: Arc::default(),
            flags,
            persist_checkpoints: config.persist_checkpoints,
        };
        let hub = Hub::new(store.revision());
        let shared = SharedState { store, hub, tables: Arc::new(tables) };
        let mut state = Self {
            shared,
            writer,
            recorder: Recorder::default(),
            index,
            term,
            noted: (index, term),
            stamp: None,
            committing: 0,
            stall: None,
            is_detached: false,
        };
        state.begin_at(index, term);
        Ok(state)
    }

    /// Sets the applied index and term to those of the file.
    pub(crate) fn begin_at(&mut self, index: u64, term: u64) {
        (self.index, self.term, self.noted) = (index, term, (index, term));
        self.stamp = None;
        self.stall = None;
        self.shared.tables.auth.begin(self.writer.pending_mut());
        self.measure();
        self.restart_digests();
    }

    /// Discards the recent digests and computes a new one, after the state has changed other than
    /// through a log entry.
    fn restart_digests(&mut self) {
        self.recorder = Recorder::default();
        self.record_members();
        self.recorder.publish_alone(&self.shared.tables.digests);
    }

    /// Records the digest after a change of the members.
    fn record_members(&mut self) {
        let tables = &self.shared.tables;
        self.recorder.read_members(tables);
        self.recorder.record(self.index, self.writer.digest(), &tables.auth.view(), tables);
    }

    /// Whether a batch was taken that is not known to be committed.
    pub(crate) fn is_committing(&self) -> bool {
        self.committing > 0
    }

    /// Replaces the members and alarms.
    pub(crate) fn replace_tables(&mut self, members: Members, alarms: Alarms) {
        *self.tables.members_mut() = members;
        self.tables.flags.set(&alarms);
        *self.tables.alarms_mut() = alarms;
    }

    /// Replaces the keys; see [`Writer::replace`].
    pub(crate) fn replace_keys(
        &mut self,
        keys: mvcc::Content,
        at_once: impl FnOnce(),
    ) -> mvcc::Replaced {
        self.writer.replace(keys, at_once)
    }

    /// The index of the last entry applied.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the error that has stopped apply, because the effect of the next log entry depends on a damaged version.
    /// No further entry is applied until a snapshot replaces the state.
    pub fn stall(&self) -> Option<&io::Error> {
        self.stall.as_ref()
    }

    /// The term of the last applied entry.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Sets the term of the last applied entry, for a file that does not store it.
    pub fn set_term(&mut self, term: u64) {
        self.term = term;
    }

    /// Applies entries as one batch, publishes the changes, notifies the watchers, and appends each result to `done`.
    pub fn apply<'e>(
        &mut self,
        entries: impl Iterator<Item = (u64, u64, &'e Bytes)>,
        done: &mut Vec<Applied>,
    ) {
        self.apply_awaited(entries, &(..), u64::MAX, done);
    }

    /// Like [`apply`](Self::apply), but callers wait only for the request ids in `awaited`. Other
    /// responses contain no keys, which would cost time and memory on every member.
    ///
    /// It stops after the entry that exhausts `budget`, in bytes copied or their equivalent.
    /// [`State::index`] returns the last applied entry's index.
    pub fn apply_awaited<'e>(
        &mut self,
        entries: impl Iterator<Item = (u64, u64, &'e Bytes)>,
        awaited: &impl RangeBounds<u64>,
        mut budget: u64,
        done: &mut Vec<Applied>,
    ) {
        let mut entries =
            entries.map(|(index, term, data)| Entry::read(index, term, data)).peekable();
        while budget > 0 && self.stall.is_none() && entries.peek().is_some() {
            let (events, spent) = self.apply_run(&mut entries, awaited, budget, done);
            budget = budget.saturating_sub(spent + work::AUTH_CHANGE);
            self.tables.lessor.published();
            self.recorder.publish(&self.shared.tables.digests);
            if !events.is_empty() {
                self.hub.notify(&events, self.store.revision());
            }
        }
        self.tables.quota.spent(self.writer.pending_bytes() + self.committing);
    }

    /// Applies the entries that can be published together. Permissions change only between two publications, so that
    /// readers see keys with the matching permissions. Returns the events and the work.
    fn apply_run(
        &mut self,
        entries: &mut Peekable<impl Iterator<Item = Entry>>,
        awaited: &impl RangeBounds<u64>,
        budget: u64,
        done: &mut Vec<Applied>,
    ) -> (Vec<Arc<Event>>, u64) {
        let tables = &*self.shared.tables;
        let auth = self.tables.auth.view();
        // A sole voter does not stall on the unknown metadata of a damaged version. A learner may
        // then diverge and be replaced, which is better than stopping the cluster.
        let must_be_exact = self.store.unknown.has_any()
            && !self.is_detached
            && self.members().voters_and_learners().0.len() > 1;
        let mut applying = Applying { batch: self.writer.begin(), tables, auth };
        applying.batch.must_be_exact = must_be_exact;
        let mut first = true;
        while let Some(Entry { index, term, request }) =
            entries.next_if(|entry| mem::take(&mut first) || !entry.changes_auth())
        {
            assert_eq!(index, self.index + 1, "invariant I3: entries are applied without a gap");
            if let Some(request) = request {
                let applied = applying.apply(index, &request, awaited.contains(&request.id));
                self.stall = applying.batch.unreadable.take();
                if self.stall.is_some() {
                    break;
                }
                done.push(applied);
                let mut id = request.id;
                mutant!(StampOfEarlierRequest, id = self.stamp.map_or(id, |old| old.request));
                self.stamp = Some(Stamp { index, request: id });
            }
            (self.index, self.term) = (index, term);
            if done.last().is_some_and(|last| last.effect == Effect::AlarmsChanged) {
                self.recorder.read_members(tables);
            }
            self.recorder.record(index, applying.batch.digest(), &applying.auth, tables);
            if applying.batch.work() >= budget {
                break;
            }
        }
        let spent = applying.batch.work();
        (applying.batch.finish(), spent)
    }

    /// Applies a change of the membership, or says why it changes nothing.
    pub fn apply_change(
        &mut self,
        index: u64,
        term: u64,
        change: &ConfChange,
    ) -> Result<(), Error> {
        assert_eq!(index, self.index + 1, "invariant I3: entries are applied without a gap");
        (self.index, self.term) = (index, term);
        let verdict = self.members().validate(change);
        if verdict.is_ok() {
            self.shared.tables.members_mut().apply(change, self.writer.pending_mut());
        }
        self.record_members();
        self.recorder.publish(&self.shared.tables.digests);
        verdict
    }

    /// Applies entries of any type for which no caller waits, as a tool does outside of a member.
    pub fn replay(&mut self, entries: &[raftpb::Entry]) {
        if let Err(error) = self.try_replay(entries) {
            panic!("invariant I3: entry {} cannot be applied: {error}", self.index + 1);
        }
    }

    /// Like [`replay`](Self::replay), for a state that may be damaged. It stops before an entry
    /// whose effect depends on the damage.
    pub fn try_replay(&mut self, entries: &[raftpb::Entry]) -> io::Result<()> {
        let is_change = |entry: &raftpb::Entry| entry.r#type() == EntryType::EntryConfChange;
        let empty = Bytes::new();
        for run in entries.chunk_by(|a, b| !is_change(a) && !is_change(b)) {
            if let [entry] = run
                && is_change(entry)
            {
                let change = decode(entry.data.as_ref().unwrap_or(&empty));
                // A change that is refused has no effect, as on a running member.
                let _ = self.apply_change(entry.index(), entry.term(), &change);
            } else {
                let run =
                    run.iter().map(|e| (e.index(), e.term(), e.data.as_ref().unwrap_or(&empty)));
                self.apply_awaited(run, &(0..0), u64::MAX, &mut Vec::new());
                self.stall.take().map_or(Ok(()), Err)?;
            }
        }
        Ok(())
    }

    /// Corrects the member table to match raft's configuration, and returns the differences. The next commit stores it.
    pub fn correct_members(&mut self, configuration: &Configuration) -> Vec<(u64, Difference)> {
        let mut members = self.shared.tables.members_mut();
        let found = configuration.compare(&members);
        members.correct(&found, self.writer.pending_mut());
        drop(members);
        self.restart_digests();
        found
    }

    /// Notes raft's configuration after a change.
    pub fn set_conf_state(&mut self, voters: &[u64], learners: &[u64]) {
        let json = conf_state_json(voters, learners);
        self.writer.pending_mut().put(Bucket::Meta, CONF_STATE, json);
    }

    /// True if anything waits to be committed to the B+tree.
    pub fn has_pending(&self) -> bool {
        self.writer.pending_len() > 0 || self.noted != (self.index, self.term)
    }

    /// The number of pending changes.
    pub fn pending_changes(&self) -> usize {
        self.writer.pending_len()
    }

    /// Bytes of the pending changes.
    pub fn pending_bytes(&self) -> usize {
        self.writer.pending_bytes()
    }

    /// Takes the pending changes and the applied index as one batch (invariant I2). Also returns its newest revision.
    pub fn take_commit(&mut self) -> (Batch, i64) {
        let index = self.index;
        let term = self.term;
        let storage = self.members().storage_version();
        let batch = self.writer.pending_mut();
        let mut saves_index = true;
        mutant!(AuthWithoutIndex, saves_index = self.shared.tables.auth.revision() <= 1);
        mutant!(NoopIndexNotSaved, saves_index = !batch.is_empty());
        if saves_index {
            batch.put(Bucket::Meta, CONSISTENT_INDEX, Bytes::copy_from_slice(&index.to_be_bytes()));
            batch.put(Bucket::Meta, TERM, Bytes::copy_from_slice(&term.to_be_bytes()));
        }
        if let Some(stamp) = self.stamp.take() {
            batch.set_stamp(Some(stamp));
        }
        if let Some(version) = storage {
            batch.put(Bucket::Meta, STORAGE_VERSION, version.to_string().into());
        }
        self.noted = (index, term);
        self.committing = self.writer.pending_bytes();
        let pending = self.writer.take_pending();
        mutant!(TailDroppedEarly, self.store.committed(pending.revision));
        (pending.batch, pending.revision)
    }

    /// Records that the B+tree has committed all changes up to this revision.
    pub fn committed(&mut self, revision: i64) {
        self.store.committed(revision);
        self.committing = 0;
        self.measure();
    }

    /// Updates the quota from the file, while no commit runs.
    fn measure(&self) {
        self.tables.quota.measured(self.writer.pending_bytes());
        self.tables.quota.set_reclaiming(self.writer.has_deletes_to_commit());
    }

    /// True while a compaction has steps to do.
    pub fn is_compacting(&self) -> bool {
        self.writer.is_compacting()
    }

    /// Whether the next compaction step works on the in-memory index.
    pub fn compacts_index(&self) -> bool {
        self.writer.compacts_index()
    }

    /// Does one step of the compaction, with batches of `keys` keys or stored changes. After an
    /// error, the compaction continues without computing its hash.
    pub fn compaction_step(&mut self, keys: usize) -> io::Result<Step> {
        // Long reads may delay the compaction until new writes have used half of the quota that was
        // free.
        let quota = &self.shared.tables.quota;
        self.writer.override_holds_if(|written| !quota.allows(written));
        self.writer.compact_step(keys)
    }
}

fn load_leases(
    snapshot: &Snapshot,
    config: &StateConfig,
    keys: &mvcc::Content,
) -> io::Result<Arc<Lessor>> {
    let lessor = Lessor::new(config.leases.clone());
    let mut rows = snapshot.cursor(Bucket::Lease)?;
    while let Some((key, value)) = rows.next()? {
        if key.first().is_some_and(|byte| byte & 0x80 != 0) {
            mutant!(NegativeLeaseLost, continue);
        }
        lessor.load(value).map_err(|e| damaged(format!("a lease's row: {e}")))?;
    }
    keys.for_each_leased(|key, lease| lessor.attach_key(lease, key));
    Ok(lessor)
}
