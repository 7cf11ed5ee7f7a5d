//! The list of the routine jobs, and what each job does.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::AtomicU64;
use std::thread;

use anyhow::{anyhow, ensure};
use etch_api::pb::etcdserverpb as pb;
use prost::Message;

use super::limited_disk::LimitedDisk;
use crate::large::objects;
use crate::loads::{COMPACT, RANGE, SNAPSHOT};
use crate::options::Options;
use crate::server::{Server, Subject};
use crate::{call, catch_up};

const DEFRAGMENT: &str = "/etcdserverpb.Maintenance/Defragment";
const HASH_KV: &str = "/etcdserverpb.Maintenance/HashKV";

/// What a job works on.
pub struct Context<'a> {
    /// The cluster that holds the store.
    pub server: &'a mut Server,
    /// The program that is measured.
    pub subject: &'a Subject,
    /// The limited disk, if the members run on it.
    pub disk: Option<&'a LimitedDisk>,
    /// The command-line options.
    pub options: &'a Options,
}

type Step = fn(&mut Context<'_>) -> anyhow::Result<()>;

/// A routine job, and the puts that run beside it.
pub struct Job {
    /// The name for `--job`.
    pub name: &'static str,
    /// The text of the table's first column.
    pub label: &'static str,
    /// The rate of the steady puts.
    pub puts_per_second: f64,
    /// The size of their values.
    pub put_bytes: usize,
    /// Whether the job needs the store's history, and compacts it.
    pub removes_history: bool,
    /// Runs before the measurement.
    pub prepare: Step,
    /// The measured work.
    pub run: Step,
    /// Runs after the measurement.
    pub clean_up: Step,
}

const fn job(name: &'static str, label: &'static str, run: Step) -> Job {
    Job {
        name,
        label,
        puts_per_second: 500.0,
        put_bytes: 1000,
        removes_history: false,
        prepare: |_| Ok(()),
        run,
        clean_up: |_| Ok(()),
    }
}

/// All jobs, in the order in which they run.
pub const JOBS: &[Job] = &[
    job("none", "no job", |context| wait(context, 1)),
    job("snapshot", "snapshot, discarded", |context| download(context.server.addr())),
    Job {
        clean_up: |context| Ok(fs::remove_file(backup_path(context))?),
        ..job("save", "`snapshot save` to the member's disk", save)
    },
    job("hashkv", "`hashkv`", |context| {
        drain(context.server.addr(), HASH_KV, &pb::HashKvRequest::default())
    }),
    job("list", "list of 10,000 keys", |context| {
        drain(context.server.addr(), RANGE, &objects::list(10_000))
    }),
    Job {
        clean_up: |context| context.server.remove_learner(),
        ..job("catch-up", "a new member catches up", add_member)
    },
    Job {
        removes_history: true,
        ..job("snapshot-compaction", "snapshot that meets a compaction", download_and_compact)
    },
    Job { removes_history: true, ..job("compaction", "compaction", compact_physically) },
    Job {
        prepare: compact_physically,
        ..job("defrag", "`defrag`", |context| {
            drain(context.server.addr(), DEFRAGMENT, &pb::DefragmentRequest {})
        })
    },
    // This load lasts longer, so that it meets the deletion of log segments.
    Job {
        puts_per_second: 3000.0,
        put_bytes: 12_000,
        ..job("12k", "no job, 3,000 puts of 12 kB a second", |context| wait(context, 4))
    },
];

/// Waits for a multiple of `--seconds`.
fn wait(context: &Context<'_>, factor: u32) -> anyhow::Result<()> {
    thread::sleep(context.options.scale.time * factor);
    Ok(())
}

fn drain(addr: SocketAddr, path: &'static str, request: &impl Message) -> anyhow::Result<()> {
    call::drain(addr, path, request, &AtomicU64::new(0))
}

/// Reads a snapshot at full speed, and fails unless the whole database has arrived.
fn download(addr: SocketAddr) -> anyhow::Result<()> {
    let size = status(addr)?.db_size;
    let received = AtomicU64::new(0);
    call::drain(addr, SNAPSHOT, &pb::SnapshotRequest {}, &received)?;
    let received = received.into_inner();
    ensure!(received >= size.unsigned_abs(), "the snapshot ended after {received} of {size} bytes");
    Ok(())
}

fn status(addr: SocketAddr) -> anyhow::Result<pb::StatusResponse> {
    call::unary(addr, crate::server::STATUS, &pb::StatusRequest {})
}

fn compact(addr: SocketAddr, physical: bool) -> anyhow::Result<()> {
    let revision = status(addr)?.header.unwrap_or_default().revision;
    drain(addr, COMPACT, &pb::CompactionRequest { revision, physical })
}

fn compact_physically(context: &mut Context<'_>) -> anyhow::Result<()> {
    compact(context.server.addr(), true)
}

/// Kubernetes compacts every five minutes, so some backups meet a compaction.
fn download_and_compact(context: &mut Context<'_>) -> anyhow::Result<()> {
    let addr = context.server.addr();
    thread::scope(|scope| {
        let download = scope.spawn(|| download(addr));
        thread::sleep(context.options.scale.time / 5);
        compact(addr, false)?;
        download.join().map_err(|_| anyhow!("the download has panicked"))?
    })
}

fn backup_path(context: &Context<'_>) -> PathBuf {
    context.server.dir().join("backup.db")
}

/// Saves a snapshot with the measured program's own tool.
fn save(context: &mut Context<'_>) -> anyhow::Result<()> {
    let is_etch = context.server.is_etch();
    let tool = if is_etch { &context.subject.program } else { &context.options.etcdctl };
    let child = Command::new(tool)
        .args(is_etch.then_some("ctl"))
        .args(["--endpoints", &context.server.addr().to_string(), "snapshot", "save"])
        .arg(backup_path(context))
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|e| anyhow!("{}: {e}", tool.display()))?;
    let limited = context.disk.map_or(Ok(()), |disk| disk.add(&child));
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    limited
}

fn add_member(context: &mut Context<'_>) -> anyhow::Result<()> {
    let learner = context.server.add_learner()?;
    let limit = context.options.limit;
    let is_level = catch_up::wait_until_level(learner, context.server.addr(), limit)?;
    ensure!(is_level, "the new member has not caught up within {limit:?} (--limit)");
    Ok(())
}
