//! Continuous backup in this world: every member runs the archive's uploader and maintainer against
//! one faulty store.
//!
//! The archive's calls block. Each runs the rest of the world until it returns ([`Sim::block_on`]), so other members
//! upload, and faults come, between any two calls.

mod checks;
mod copy;
mod mishaps;
mod store;
mod wrong;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etch_api::internal::RequestKind;
use etch_api::pb::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use etch_archive::{
    Archive, Codec, Error, Figures, Maintainer, Member, Moment, Note, Reason, Settings, Shared,
    Step, Timeline, Trial, Uploader, Workspace,
};
use etch_disk::backend::{Backend as _, Snapshot};
use etch_disk::fs::Disk;
use etch_raft_node::{Identity, Position};
use etch_state::raise::LastRaise;
use prost::Message as _;

use self::checks::Seen;
pub use self::checks::check_at_the_end;
use self::mishaps::Mishaps;
use self::store::{Bucket, Faulty};
use self::wrong::Wrong;
use super::tasks::Sim;
use super::{EPOCH_MS, REQUEST_TIMEOUT_MS, World};
use crate::rng::Rng;
use crate::world::member::{Caller, Command, Process, WAL_DIR};

const WORK_DIR: &str = "/tmp";
const MARK_INTERVAL_MS: u64 = 100;

/// The archive, and what the simulator knows about it. It outlives a world: the next is another cluster at the same URL.
pub struct Backup {
    bucket: Bucket,
    seen: Seen,
    wrong: Wrong,
    mishaps: Mishaps,
    /// The archiving progress of the most recent member on each machine.
    progress: BTreeMap<usize, Arc<Shared>>,
    rng: Rng,
    /// The wall clock at the world's beginning.
    pub epoch_ms: u64,
    /// The cluster token for the first cluster of each simulation, so that these clusters have the
    /// same ID.
    token: u64,
    is_founded: bool,
    segment_bytes: usize,
    base_interval_ms: u64,
    retention_ms: u64,
    verify_interval_ms: u64,
}

impl Backup {
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed, 21);
        Self {
            bucket: Bucket::new(&mut rng),
            seen: Seen::default(),
            wrong: Wrong::default(),
            mishaps: Mishaps::new(seed),
            progress: BTreeMap::new(),
            epoch_ms: EPOCH_MS,
            token: rng.number(),
            is_founded: false,
            segment_bytes: rng.pick(&[200, 2000, 1 << 20]),
            base_interval_ms: rng.pick(&[3000, 15_000, 600_000]),
            retention_ms: rng.pick(&[0, 5000, 30_000]),
            verify_interval_ms: rng.pick(&[10_000, 40_000]),
            rng,
        }
    }

    /// Whether another cluster uses the archive before this seed's own.
    pub fn has_predecessor(&mut self) -> bool {
        self.rng.chance(250) && !self.mishaps.any()
    }

    /// Ends a simulation that ran for `duration_ms`, and prepares the archive for the next cluster.
    pub fn end_world(&mut self, duration_ms: u64) {
        (self.epoch_ms, self.is_founded) = (self.epoch_ms + duration_ms, false);
        self.bucket.end_outage();
        self.seen.retire(&self.bucket);
    }

    /// Returns the fixed cluster token for the first cluster of a simulation, and `None`
    /// afterwards.
    pub fn token(&mut self) -> Option<u64> {
        (!std::mem::replace(&mut self.is_founded, true)).then_some(self.token)
    }

    /// The archive, without faults or delays.
    fn archive(&self) -> Archive {
        Archive::new(Box::new(self.bucket.objects.clone()), Codec::unencrypted())
    }
}

/// Starts the tasks that inject archive faults and check the archive.
pub fn start(sim: &Sim) {
    sim.spawn(store::outages(sim.clone()));
    sim.spawn(checks::run(sim.clone()));
    sim.spawn(mishaps::jump_clocks(sim.clone()));
    sim.spawn(mishaps::lose_objects(sim.clone()));
}

/// Starts the archive's threads in the member that has just started on this machine.
pub fn start_member(sim: &Sim, host: usize) {
    let Some((run, settings)) = sim.with(|w| w.archive_settings(host)) else { return };
    let source = ArchivingMember { sim: sim.clone(), host, run };
    let shared = Arc::<Shared>::default();
    sim.world().backup().progress.insert(host, Arc::clone(&shared));
    let archive = || Archive::new(Box::new(Faulty(source.clone())), Codec::unencrypted());
    let mut uploader = Uploader::new(archive(), settings.clone(), Arc::clone(&shared));
    let mut maintainer = Maintainer::new(archive(), settings, Arc::clone(&shared));
    source.spawn(move |source| uploader.step(source, false));
    source.spawn(move |source| maintainer.step(source));
    source.spawn(move |source| {
        shared.mark(source);
        MARK_INTERVAL_MS
    });
}

impl World {
    fn backup(&mut self) -> &mut Backup {
        self.auto.backup.as_mut().expect("only worlds with an archive get here")
    }

    /// Returns the machine index and archive metrics of each running member.
    fn archive_figures(&mut self) -> Vec<(usize, Figures)> {
        let all = self.backup().progress.clone().into_iter();
        all.filter_map(|(host, shared)| self.running(host).map(|_| (host, shared.figures())))
            .collect()
    }

    fn archive_settings(&self, host: usize) -> Option<(u64, Settings)> {
        let backup = self.auto.backup.as_ref()?;
        let member = self.running(host)?;
        // Creating the directory fails only on a disk that is about to crash, so the error is ignored.
        let _ = self.members[host].disk.create_dir_all(WORK_DIR.as_ref());
        let settings = Settings {
            identity: Identity { member: member.id, cluster: member.cluster },
            disk: self.disk(host),
            wal_dir: WAL_DIR.into(),
            work_dir: WORK_DIR.into(),
            state: self.params.state.clone(),
            interval_ms: 1000,
            segment_bytes: backup.segment_bytes,
            base_interval_ms: backup.base_interval_ms,
            retention_ms: backup.retention_ms,
            is_retention_given: true,
            url: "memory".into(),
            verify_interval_ms: backup.verify_interval_ms,
            is_single_writer: false,
        };
        Some((self.members[host].epoch, settings))
    }

    /// Like `cluster init --from-archive --timeline`, restores the newest archive timeline of this simulation to a
    /// snapshot file on `host`. Returns the path of the file, or `None` if there is no such timeline or lost objects
    /// prevent the restore.
    pub fn restore_latest(&mut self, host: usize) -> Option<PathBuf> {
        let archive = self.auto.backup.as_ref()?.archive();
        let newest = self.own_ranges(&archive).pop()?.timeline.number;
        let to = Workspace { disk: self.disk(host), path: Path::new(WORK_DIR).join("restored") };
        let _ = to.disk.create_dir_all(WORK_DIR.as_ref());
        let target = archive.locate(Moment::Latest, Some(newest));
        let now = Some(self.unix_ms());
        match target.and_then(|t| archive.restore(&t, now, &to, &mut |_: Step<'_>| Ok(()))) {
            Ok(_) => self.stats.count("archive: clusters restored"),
            Err(Error::Local(_)) if self.members[host].doom.is_some() => {}
            // The operator sees the error, and creates the cluster without a restore.
            Err(Error::Damaged(_)) if self.backup().mishaps.has_lost => return None,
            Err(error) => self.violation(format!("timeline {newest} is not restored: {error}")),
        }
        Some(to.path)
    }
}

/// One run of a member, as the archive sees it.
#[derive(Clone)]
struct ArchivingMember {
    sim: Sim,
    host: usize,
    run: u64,
}

impl ArchivingMember {
    fn member<T>(&self, read: impl FnOnce(&Process) -> T) -> Option<T> {
        let world = self.sim.world();
        world.running(self.host).filter(|_| world.members[self.host].epoch == self.run).map(read)
    }

    /// Repeats `step`, which returns the pause after it, while the member serves.
    fn spawn(&self, mut step: impl FnMut(&Self) -> u64 + 'static) {
        let source = self.clone();
        self.sim.spawn(async move {
            while let Some(is_serving) = source.member(|member| member.serving) {
                let pause = if is_serving { step(&source) } else { MARK_INTERVAL_MS };
                source.sim.sleep(pause.max(1)).await;
            }
        });
    }

    fn ask(&self, command: impl FnOnce(Caller) -> Command + 'static) -> bool {
        let Self { sim, host, .. } = self.clone();
        if sim.world().backup().mishaps.is_slow(host) {
            return false;
        }
        let ask = async move { sim.ask(host, REQUEST_TIMEOUT_MS, command).await.is_ok() };
        !self.is_stopping() && self.sim.block_on(ask) && !self.is_stopping()
    }
}

impl Member for ArchivingMember {
    fn now_ms(&self) -> u64 {
        self.sim.world().now_ms()
    }

    fn unix_ms(&self) -> u64 {
        let mut world = self.sim.world();
        let right_ms = world.backup().epoch_ms + world.now_ms();
        right_ms.saturating_add_signed(world.backup().mishaps.offsets_ms[self.host])
    }

    fn random(&self) -> u64 {
        self.sim.world().backup().rng.number()
    }

    fn position(&self) -> Position {
        let position = self.member(|member| member.node.view().position()).unwrap_or_default();
        let now_ms = self.now_ms();
        self.sim.world().backup().mishaps.delay(self.host, now_ms, position)
    }

    fn last_raise(&self) -> LastRaise {
        self.member(|member| member.node.state().members().last_raise().clone()).unwrap_or_default()
    }

    fn linearize(&self) -> bool {
        self.ask(Command::Read)
    }

    fn is_behind(&self) -> bool {
        self.member(|member| member.node.view().leader()) == Some(0)
    }

    fn propose_noop(&self) {
        let Some(Some(us)) = self.member(|m| m.node.state().members().get(m.id).cloned()) else {
            return;
        };
        let member_attributes = Some(Attributes { name: us.name, client_urls: us.client_urls });
        let body =
            ClusterMemberAttrSetRequest { member_id: us.id, member_attributes }.encode_to_vec();
        self.ask(|caller| Command::Propose(RequestKind::ClusterMemberAttrSet, body.into(), caller));
    }

    fn was_damaged(&self) -> bool {
        false
    }

    fn is_alone(&self) -> bool {
        self.member(|member| member.node.state().members().iter().count() == 1) == Some(true)
    }

    fn database(&self) -> Option<Snapshot> {
        let read = || self.member(|m| (m.id, m.committer.backend.snapshot()));
        let (id, database) = self.ask(Command::CommitAll).then(read)??;
        Some(self.sim.world().maybe_wrong(self.host, id, database))
    }

    /// Every cluster uploads, so that the invariants also cover an archive that clusters share.
    fn check_may_upload(&self, _: bool) -> anyhow::Result<()> {
        Ok(())
    }

    fn check_data(&self) -> anyhow::Result<()> {
        Ok(())
    }

    fn is_outvoted(&self) -> bool {
        false
    }

    fn is_compared(&self) -> bool {
        !self.is_alone()
    }

    fn check_room(&self, _: Option<u64>) -> anyhow::Result<()> {
        Ok(())
    }

    fn check_memory(&self) -> anyhow::Result<()> {
        Ok(())
    }

    fn is_stopping(&self) -> bool {
        self.member(|_| ()).is_none()
    }

    fn note(&self, note: Note<'_>) {
        if self.is_stopping() {
            return;
        }
        let mut world = self.sim.world();
        world.note_on(self.host, || format!("archive: {note:?}"));
        let has_wrong = !world.backup().wrong.is_empty();
        let has_lost = world.backup().mishaps.has_lost;
        if let Note::Uploaded(_) = note {
            world.see_archived();
        }
        let counter = match note {
            Note::Began(Timeline { reason: Reason::Unreadable, .. })
            | Note::Trial(Trial { failure: Some(_), .. })
            | Note::Lost(_)
                if has_lost =>
            {
                "archive: losses reported"
            }
            Note::Lost(why) => return world.violation(format!("a false alarm: {why}")),
            Note::Began(timeline) => match timeline.reason {
                Reason::First => "archive: first timelines",
                Reason::Gap => "archive: timelines after a gap",
                Reason::Restore => "archive: timelines after a restore",
                Reason::OtherCluster => "archive: timelines beside another cluster",
                Reason::Unreadable => return world.violation("an end is unreadable".into()),
            },
            Note::Trial(Trial { failure: Some(why), .. })
                if has_wrong && why.contains("does not reach") =>
            {
                match why.contains("two members agree") {
                    true => "archive: bases confirmed by a second member",
                    false => "archive: suspect bases",
                }
            }
            Note::Trial(Trial { failure: Some(why), .. }) => {
                return world.violation(format!("a trial restore fails: {why}"));
            }
            Note::Continues(_) => "archive: timelines continued",
            Note::Uploaded(_) => "archive: uploads",
            Note::Base(_) => "archive: bases",
            Note::Trial(_) => "archive: trial restores",
            Note::Pruned(_) => "archive: prunings",
            Note::Failed(..) => "archive: retries",
        };
        world.stats.count(counter);
    }
}
