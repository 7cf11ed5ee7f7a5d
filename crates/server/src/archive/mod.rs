//! The threads of continuous backup, which run the logic of `etch_archive`. They read the member's
//! files and block on the object store. Client requests never wait for them.

pub mod guard;
mod source;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Weak};
use std::thread::{self, Builder, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use etch_archive::{Archive, Error, Maintainer, Member as _, Operation, Settings, Uploader};
use etch_archive_store::{Access, Cancel};
use etch_cluster::health;
use etch_config::Config;
use etch_disk::fs::RealDisk;
use etch_member::start;
use etch_os::{log_error, log_info};
use etch_raft_node::{MemoryShares, Recovery};

use self::source::MemberHandle;
use crate::shared::Shared;
use crate::vitals::READ_INTERVAL;

/// The interval at which the log position is recorded with a timestamp (a mark). This is the
/// precision of a point-in-time restore.
const MARK_INTERVAL: Duration = Duration::from_millis(100);
/// An archive segment is closed once its entries reach this size.
const SEGMENT_BYTES: usize = 8 << 20;
/// How long a member that stops tries to upload its last entries.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);
const FINISH_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long shutdown waits for the archive threads to exit. A thread that hangs, for example in a
/// network file system, is detached.
const JOIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before a thread that has failed begins again.
const RESTART_PAUSE: Duration = Duration::from_secs(30);
/// The maximum length of the error text in the vitals.
const ERROR_CHARS_MAX: usize = 500;

/// The handle of the archive threads. Dropping the handle stops the threads.
pub struct Archiver {
    context: Arc<Context>,
    threads: Vec<Worker>,
}

struct Context {
    server: Weak<Shared>,
    access: Access,
    settings: Settings,
    progress: Arc<etch_archive::Shared>,
    memory_limit: u64,
    is_finishing: AtomicBool,
    cancel: Cancel,
}

struct Worker {
    handle: JoinHandle<()>,
    /// Disconnected when the thread ends.
    running: Receiver<()>,
}

impl Archiver {
    /// Starts the archive threads if the flags configure an archive. Sends no request to the object store.
    pub fn start(config: &Config, server: &Arc<Shared>) -> anyhow::Result<Option<Self>> {
        if !config.archive.is_on() {
            return Ok(None);
        }
        let member = &server.member;
        let progress = Arc::<etch_archive::Shared>::default();
        let files = start::recovery(config, MemoryShares::UNLIMITED)?;
        let context = Arc::new(Context {
            server: Arc::downgrade(server),
            access: Access::new(&config.archive.store)?,
            settings: settings(config, server, files),
            progress: Arc::clone(&progress),
            memory_limit: config.memory_limit,
            is_finishing: AtomicBool::new(false),
            cancel: Cancel::default(),
        });
        let message = match config.archive.store.is_unencrypted {
            false => {
                "archiving; keep a copy of the key outside of this cluster, since nothing can be restored without it"
            }
            true => "archiving without encryption",
        };
        log_info!(member.log, message, "url" => config.archive.store.url.as_str());
        add_gauges(server, Arc::clone(&progress));
        let is_multi_writer = !config.archive.store.is_single_writer;
        let _ = server.vitals.archive.set(Box::new(move |now_ms, read_ms| {
            vitals(&progress, is_multi_writer, now_ms, read_ms)
        }));
        let mut archiver = Self { context, threads: Vec::new() };
        archiver.spawn("archive", upload)?;
        archiver.spawn("archive-base", maintain)?;
        // Timestamps are recorded on a separate thread, because the uploader may block on the
        // object store.
        archiver.spawn("archive-marks", |context, source| {
            while !context.cancel.is_canceled() {
                context.progress.mark(source);
                thread::park_timeout(MARK_INTERVAL);
            }
            Ok(())
        })?;
        Ok(Some(archiver))
    }

    fn spawn(
        &mut self,
        name: &str,
        work: fn(&Context, &MemberHandle<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (context, (sender, running)): (_, (Sender<()>, _)) =
            (Arc::clone(&self.context), mpsc::channel());
        let body = move || {
            let _running = sender;
            // Restart after a panic: a single bad object or response may have caused it, and the
            // thread can reload all of its state.
            let run = || MemberHandle::new(&context).and_then(|source| work(&context, &source));
            while !context.cancel.is_canceled()
                && let Err(why) = catch_unwind(AssertUnwindSafe(run))
                    .unwrap_or_else(|_| Err(anyhow!("its thread has panicked")))
            {
                if let Some(server) = context.server.upgrade() {
                    log_error!(server.member.log, "the archive cannot be written", "error" => why);
                }
                thread::park_timeout(RESTART_PAUSE);
            }
        };
        let handle = Builder::new().name(name.into()).spawn(body)?;
        self.threads.push(Worker { handle, running });
        Ok(())
    }

    /// Waits up to [`FINISH_TIMEOUT`] for the remaining entries to be uploaded.
    pub fn finish(self) {
        self.context.is_finishing.store(true, Ordering::Release);
        let uploader = &self.threads[0];
        uploader.handle.thread().unpark();
        let _ = uploader.running.recv_timeout(FINISH_TIMEOUT);
    }
}

impl Drop for Archiver {
    fn drop(&mut self) {
        self.context.cancel.cancel();
        self.threads.iter().for_each(|worker| worker.handle.thread().unpark());
        let deadline = Instant::now() + JOIN_TIMEOUT;
        for Worker { handle, running } in self.threads.drain(..) {
            let left = deadline.saturating_duration_since(Instant::now());
            if running.recv_timeout(left) == Err(RecvTimeoutError::Disconnected) {
                let _ = handle.join();
            }
        }
    }
}

impl Context {
    /// Opens the archive once the member has published its attributes, since that log entry
    /// identifies the member's history. Returns `None` if the archiver stops first.
    fn open(&self) -> anyhow::Result<Option<Archive>> {
        let is_published = |server: Arc<Shared>| server.member.lifecycle.progress().is_published;
        while !self.server.upgrade().is_some_and(is_published) {
            if self.cancel.is_canceled() || self.is_finishing.load(Ordering::Acquire) {
                return Ok(None);
            }
            thread::park_timeout(MARK_INTERVAL);
        }
        self.access.open(&self.cancel).map(Some)
    }
}

/// Runs the uploader.
fn upload(context: &Context, source: &MemberHandle<'_>) -> anyhow::Result<()> {
    let Some(archive) = context.open()? else { return Ok(()) };
    let mut uploader =
        Uploader::new(archive, context.settings.clone(), Arc::clone(&context.progress));
    while !context.is_finishing.load(Ordering::Acquire) && !source.is_stopping() {
        thread::park_timeout(Duration::from_millis(uploader.step(source, false)));
        etch_os::allocator::release_if_due();
    }
    let last = source.position().index;
    while context.progress.figures().archived < last && !source.is_stopping() {
        uploader.step(source, true);
        thread::park_timeout(FINISH_POLL_INTERVAL);
    }
    Ok(())
}

fn maintain(context: &Context, source: &MemberHandle<'_>) -> anyhow::Result<()> {
    let Some(archive) = context.open()? else { return Ok(()) };
    let mut maintainer =
        Maintainer::new(archive, context.settings.clone(), Arc::clone(&context.progress));
    while !source.is_stopping() {
        thread::park_timeout(Duration::from_millis(maintainer.step(source)));
        etch_os::allocator::release_if_due();
    }
    Ok(())
}

fn settings(config: &Config, server: &Shared, files: Recovery) -> Settings {
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    Settings {
        identity: server.member.identity,
        url: config.archive.store.url.clone(),
        disk: Arc::new(RealDisk::without_flush().piecewise()),
        wal_dir: files.wal_dir,
        work_dir: files.snap_dir,
        state: files.state,
        interval_ms: ms(config.archive.interval),
        segment_bytes: SEGMENT_BYTES,
        base_interval_ms: ms(config.archive.base_interval),
        retention_ms: ms(config.archive.retention),
        is_retention_given: config.given.contains("archive-retention"),
        verify_interval_ms: ms(config.archive.verify_interval),
        is_single_writer: config.archive.store.is_single_writer,
    }
}

fn add_gauges(server: &Arc<Shared>, progress: Arc<etch_archive::Shared>) {
    let member = &server.member;
    let server = Arc::downgrade(server);
    member.metrics.add_source(move |metrics| {
        let (Some(to), Some(server)) = (&metrics.archive, server.upgrade()) else { return };
        let figures = progress.figures();
        let now_ms = server.member.clock.now_ms();
        let read_ms = server.monitored().read_ms;
        to.lag.set_size(archive_lag_ms(&progress, now_ms, read_ms) / 1000);
        let failing_ms = progress.outage().map(|outage| now_ms.saturating_sub(outage.since_ms));
        to.failing.set_size(failing_ms.unwrap_or(0).div_ceil(1000));
        to.overdue.set_size(figures.overdue_ms(now_ms) / 1000);
        to.prune_failing.set_size(figures.prune_failing_ms(now_ms) / 1000);
        to.holes.set_size(figures.holes as u64);
        to.index.set_size(figures.archived);
        to.is_uploader.set(figures.is_uploader.into());
        to.last_base.set_size(figures.last_base_ms / 1000);
        to.last_verified.set_size(figures.last_verified_ms / 1000);
        to.oldest.set_size(figures.oldest_ms / 1000);
        to.suspect_bases.set_size(figures.suspect_bases as u64);
        to.foreign_timelines.set_size(figures.foreign_timelines as u64);
        Operation::ALL.iter().for_each(|operation| to.errors.add([operation.name()], 0));
    });
}

fn vitals(
    progress: &etch_archive::Shared,
    is_multi_writer: bool,
    now_ms: u64,
    read_ms: u64,
) -> health::Archive {
    let figures = progress.figures();
    let error = progress.outage().map(|outage| outage.error);
    health::Archive {
        lag_ms: archive_lag_ms(progress, now_ms, read_ms),
        overdue_ms: figures.overdue_ms(now_ms),
        prune_failing_ms: figures.prune_failing_ms(now_ms),
        has_holes: figures.holes > 0,
        oldest: figures.oldest_ms,
        last_trial: figures.last_verified_ms,
        last_failure: figures.last_failure_ms,
        is_shared: figures.foreign_timelines > 0,
        is_suspect: figures.suspect_bases > 0,
        is_multi_writer,
        is_refused: matches!(error, Some(Error::Refused(_))),
        error: error.map(|error| public_text(&error.to_string())),
    }
}

/// Shortens an error text for the vitals, which need no login. After the error code, a response of
/// S3 can quote the request with its session token.
fn public_text(error: &str) -> String {
    let up_to_code = error.split_inclusive("</Code>").next().unwrap_or_default();
    let words: Vec<&str> = up_to_code.split_whitespace().collect();
    words.join(" ").chars().take(ERROR_CHARS_MAX).collect()
}

/// The age of the oldest write that may not be archived. A lagging member may not know of that
/// write, so the time by which its periodic linearizable read is overdue also counts as lag.
fn archive_lag_ms(progress: &etch_archive::Shared, now_ms: u64, read_ms: u64) -> u64 {
    let read_due_ms = read_ms + READ_INTERVAL.as_millis() as u64;
    now_ms.saturating_sub(progress.waiting_since_ms().unwrap_or(u64::MAX).min(read_due_ms))
}
