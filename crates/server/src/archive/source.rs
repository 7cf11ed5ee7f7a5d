//! Implements `etch_archive::Member` for the running member, including the archive's logging and
//! metrics.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use etch_archive::{Error, Note, Operation, Reason, Timeline, Trial};
use etch_disk::backend::{Backend as _, Snapshot};
use etch_member::Member;
use etch_member::clock::{Clock, unix_ms};
use etch_member::files::has_room;
use etch_os::logging::Level;
use etch_os::{log_at, log_error, log_info, log_warn};
use etch_raft_node::Position;
use etch_state::raise::LastRaise;
use tokio::runtime::{Builder, Runtime};

use super::{Context, guard};
use crate::memory;
use crate::process::state::random;
use crate::vitals::READ_INTERVAL;

/// The least time between two log lines for failures of one operation.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The fixed part of the estimated memory use of a trial restore, for its buffers.
const TRIAL_BYTES: u64 = 48 << 20;
/// The estimated index memory that a trial restore needs for each key.
const TRIAL_BYTES_PER_KEY: u64 = 250;
/// The estimated index memory that a trial restore needs for each stored revision.
const TRIAL_BYTES_PER_REVISION: u64 = 40;
/// The advice for a member that lacks the memory for a trial restore.
const VERIFY_ELSEWHERE: &str =
    "run `etch archive verify` on another machine, and give --archive-verify-interval=0";

/// An archive thread's weak handle to the member, which does not keep the member's files open.
pub(super) struct MemberHandle<'a> {
    context: &'a Context,
    clock: Clock,
    runtime: Runtime,
    logged: [Cell<Option<Instant>>; Operation::ALL.len()],
}

impl<'a> MemberHandle<'a> {
    pub fn new(context: &'a Context) -> anyhow::Result<Self> {
        let clock =
            context.server.upgrade().map_or_else(Clock::start, |server| server.member.clock);
        let runtime = Builder::new_current_thread().build()?;
        Ok(Self { context, clock, runtime, logged: Default::default() })
    }

    fn member(&self) -> Option<Arc<Member>> {
        self.context.server.upgrade().map(|server| Arc::clone(&server.member))
    }

    /// Blocks on a request to the node. Returns `false` if the request fails or the archiver stops.
    fn ask(&self, work: impl Future<Output = Result<(), etch_api::Error>>) -> bool {
        self.runtime
            .block_on(self.context.cancel.unless_canceled(work))
            .is_some_and(|done| done.is_ok())
    }
}

impl etch_archive::Member for MemberHandle<'_> {
    fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    fn unix_ms(&self) -> u64 {
        unix_ms()
    }

    fn random(&self) -> u64 {
        random()
    }

    fn position(&self) -> Position {
        self.member().map(|member| member.view.position()).unwrap_or_default()
    }

    fn last_raise(&self) -> LastRaise {
        self.member().map(|member| member.members().last_raise().clone()).unwrap_or_default()
    }

    fn linearize(&self) -> bool {
        self.member().is_some_and(|member| self.ask(member.linearize()))
    }

    fn is_behind(&self) -> bool {
        let read_ms = self.context.server.upgrade().map_or(0, |server| server.monitored().read_ms);
        self.now_ms() > read_ms + 2 * READ_INTERVAL.as_millis() as u64
    }

    fn propose_noop(&self) {
        let Some(member) = self.member() else { return };
        self.ask(member.publish_again());
    }

    fn was_damaged(&self) -> bool {
        self.member().is_some_and(|member| member.was_damaged.swap(false, Ordering::Relaxed))
    }

    fn is_alone(&self) -> bool {
        self.member().is_some_and(|member| member.members().len() == 1)
    }

    fn check_may_upload(&self, is_foreign: bool) -> anyhow::Result<()> {
        let server = self.context.server.upgrade().ok_or(Error::Interrupted)?;
        guard::check_may_upload(&server.role.process().config, &server.member, is_foreign)
    }

    fn check_data(&self) -> anyhow::Result<()> {
        let Some(member) = self.member() else { return Ok(()) };
        let integrity = member.integrity();
        let doubt = integrity.difference.as_ref().filter(|_| !integrity.has_majority);
        match integrity.damage.as_ref().or(doubt) {
            Some(why) => Err(anyhow!("this member takes no base: {why}")),
            None => Ok(()),
        }
    }

    fn is_outvoted(&self) -> bool {
        self.member().is_some_and(|member| member.is_outvoted())
    }

    fn is_compared(&self) -> bool {
        self.member().is_some_and(|member| member.integrity().compared_at.is_some())
    }

    fn database(&self) -> Option<Snapshot> {
        self.member()
            .filter(|member| self.ask(member.commit_everything()))
            .map(|member| member.backend.snapshot())
    }

    fn check_room(&self, trial_bytes: Option<u64>) -> anyhow::Result<()> {
        let Some(server) = self.context.server.upgrade() else { return Ok(()) };
        let member = &server.member;
        let store = &server.member.store;
        let Some(trial_bytes) = trial_bytes else {
            let why = || {
                anyhow!(
                    "{} has no room for a compressed copy of the database",
                    member.snap_dir.display()
                )
            };
            return has_room(&member.snap_dir, 0).then_some(()).ok_or_else(why);
        };
        let own = member.sizes().0.max(1);
        let largest = own.max(trial_bytes);
        let size = largest + largest / 2;
        if !has_room(&member.snap_dir, size) {
            return Err(anyhow!(
                "{} has no room for {} more",
                member.snap_dir.display(),
                etch_gotext::size(size)
            ));
        }
        let revisions = store.revision().abs_diff(store.compact_revision().max(0));
        let index =
            store.current_keys() * TRIAL_BYTES_PER_KEY + revisions * TRIAL_BYTES_PER_REVISION;
        // The manifest has no key count, so scale the index estimate by the size of the base
        // snapshot relative to this member's database.
        let needed = TRIAL_BYTES + index.saturating_mul(largest / own);
        if server.memory.limit() == 0 {
            server.memory.measure(0);
        }
        let available = memory::available(self.context.memory_limit);
        if available > 0 && server.memory.used() + needed > available / 4 * 3 {
            return Err(anyhow!(
                "a trial restore needs about {} of memory, which this member cannot spare; {VERIFY_ELSEWHERE}",
                etch_gotext::size(needed)
            ));
        }
        Ok(())
    }

    fn check_memory(&self) -> anyhow::Result<()> {
        ensure!(
            !self.context.server.upgrade().is_some_and(|server| server.memory.is_near()),
            "the trial restore has stopped, because the member is near its memory limit; {VERIFY_ELSEWHERE}"
        );
        Ok(())
    }

    fn is_stopping(&self) -> bool {
        self.context.cancel.is_canceled()
    }

    fn note(&self, note: Note<'_>) {
        let Some(member) = self.member() else { return };
        let (log, Some(metrics)) = (&member.log, &member.metrics.archive) else { return };
        match note {
            Note::Began(&Timeline { number, parent, reason, .. }) => {
                metrics.gaps.add(matches!(reason, Reason::Gap | Reason::Unreadable).into());
                let level = if matches!(reason, Reason::First | Reason::Restore) {
                    Level::Info
                } else {
                    Level::Warn
                };
                log_at!(
                    log,
                    level,
                    "began a timeline in the archive",
                    "timeline" => number,
                    "reason" => reason.name(),
                    "parent" => parent.unwrap_or(0),
                );
            }
            Note::Continues(timeline) => {
                log_info!(log, "continues a timeline of the archive", "timeline" => timeline.number)
            }
            Note::Uploaded(bytes) => metrics.uploaded_bytes.add(bytes),
            Note::Base(base) => {
                log_info!(log, "archived a base", "index" => base.index, "revision" => base.revision)
            }
            Note::Trial(Trial { failure: None, base, findings, .. }) => {
                let is_compared = findings.as_ref().is_some_and(|findings| findings.is_compared);
                log_info!(
                    log,
                    "a trial restore of the archive has passed",
                    "revision" => base.revision,
                    "compared" => is_compared,
                );
            }
            Note::Trial(Trial { failure: Some(why), .. }) => {
                metrics.verify_failures.add(1);
                log_error!(log, "a trial restore of the archive has failed; taking a new base", "error" => why);
            }
            Note::Lost(why) => {
                metrics.verify_failures.add(1);
                log_error!(log, "the archive has lost objects; taking a new base", "error" => why);
            }
            Note::Pruned(objects) => log_info!(log, "pruned the archive", "objects" => objects),
            Note::Failed(_, error) if *error == Error::Interrupted || self.is_stopping() => {}
            Note::Failed(operation, error) => {
                metrics.errors.add([operation.name()], 1);
                let logged = &self.logged[operation as usize];
                if logged.get().is_none_or(|at| at.elapsed() >= FAILURE_LOG_INTERVAL) {
                    logged.set(Some(Instant::now()));
                    log_warn!(
                        log,
                        "failed to archive; retrying",
                        "operation" => operation.name(),
                        "error" => error.to_string(),
                    );
                }
            }
        }
    }
}
