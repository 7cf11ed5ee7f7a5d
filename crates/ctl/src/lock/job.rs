//! The command that runs under a lock, and how it is stopped when the lock is lost.
//!
//! The command stays in the tool's process group, so that Ctrl-C and `timeout` reach it. The group
//! can also contain the caller's shell, so the command's processes are found by their parents.

use std::ffi::OsString;
use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, wait};
use tokio::sync::watch;

use crate::exec::{self, ChildError};

/// The time between SIGTERM and SIGKILL.
const TERM_TIMEOUT: Duration = Duration::from_secs(5);
/// How long SIGKILL is repeated. A process survives it if it belongs to another user, or waits for
/// a hung disk.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often [`Job::stop`] looks for processes that are left.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running command with its descendants.
///
/// A job reaps all children of this process, so nothing else in the process may wait for a child.
pub struct Job {
    command: Pid,
    /// The command's status, once the command has exited.
    status: watch::Receiver<Option<ExitStatus>>,
    /// The descendants that this process had before the command, such as the `tee` of the shell's
    /// `> >(tee log)`.
    inherited: Vec<Pid>,
}

impl Job {
    /// Starts the command in `words` with extra environment variables.
    pub fn start(
        words: &[String],
        variables: Vec<(&'static str, OsString)>,
    ) -> Result<Self, ChildError> {
        // A process whose parent has exited then becomes our child, and can still be found. If a
        // sandbox forbids the call, only such processes are missed.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::set_child_subreaper(Some(getpid()));
        let inherited = descendants(&[]);
        let command = Pid::from_child(&exec::start(words, variables)?);
        let (exited, status) = watch::channel(None);
        tokio::task::spawn_blocking(move || {
            while let Ok(Some((pid, status))) = retry_on_intr(|| wait(WaitOptions::empty())) {
                if pid == command {
                    exited.send_replace(Some(ExitStatus::from_raw(status.as_raw())));
                }
            }
        });
        Ok(Self { command, status, inherited })
    }

    /// Waits until the command exits. Its descendants may keep running.
    pub async fn wait(&mut self) -> Result<(), ChildError> {
        match self.status.wait_for(Option::is_some).await.map(|status| *status) {
            Ok(Some(status)) => exec::judge(status),
            _ => Err(ChildError::new("wait: no child processes")),
        }
    }

    /// Sends SIGTERM to the command and its descendants, and SIGKILL to those that are left after
    /// 5 s. Returns the processes that have survived both signals.
    pub async fn stop(&self) -> Vec<Pid> {
        // SIGTERM is sent only once, so that a signal handler can run commands that clean up.
        signal_all(&self.processes(), Signal::TERM);
        let began = Instant::now();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let left = self.processes();
            let waited = began.elapsed();
            if waited >= TERM_TIMEOUT {
                signal_all(&left, Signal::KILL);
            }
            if left.is_empty() || waited >= TERM_TIMEOUT + KILL_TIMEOUT {
                return left;
            }
        }
    }

    /// Returns the job's processes. Parents come before their children, so that a shell has its
    /// signal before it could start the next step of its script.
    fn processes(&self) -> Vec<Pid> {
        let mut processes = descendants(&self.inherited);
        if self.status.borrow().is_none() && !processes.contains(&self.command) {
            processes.insert(0, self.command);
        }
        processes
    }
}

fn signal_all(processes: &[Pid], signal: Signal) {
    for &pid in processes {
        // The process may have exited. The caller finds those that cannot be signaled again.
        let _ = kill_process(pid, signal);
    }
}

/// Returns the descendants of this process, parents first, without the processes in `except` and
/// their descendants.
fn descendants(except: &[Pid]) -> Vec<Pid> {
    let mut unvisited = parents().unwrap_or_default();
    unvisited.retain(|(pid, _)| !except.contains(pid));
    let mut found = vec![getpid()];
    let mut next = 0;
    while let Some(&parent) = found.get(next) {
        found.extend(unvisited.extract_if(.., |(_, of)| *of == parent).map(|(pid, _)| pid));
        next += 1;
    }
    found.split_off(1)
}

/// Returns each process with its parent, or `None` on a system without Linux's `/proc`.
fn parents() -> Option<Vec<(Pid, Pid)>> {
    let parse = |text: &str| Pid::from_raw(text.parse().ok()?);
    // In the `/proc` of another PID namespace, the numbers mean other processes.
    if parse(fs::read_link("/proc/self").ok()?.to_str()?)? != getpid() {
        return None;
    }
    let with_parent = |entry: fs::DirEntry| {
        let pid = parse(entry.file_name().to_str()?)?;
        // The format is `PID (NAME) STATE PARENT ...`, and the name may contain any bytes.
        let stat = fs::read(entry.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        Some((pid, parse(stat.rsplit_once(')')?.1.split_whitespace().nth(1)?)?))
    };
    // Lossy: a process that has exited meanwhile, or is hidden from us, cannot be signaled anyway.
    Some(fs::read_dir("/proc").ok()?.flatten().filter_map(with_parent).collect())
}
