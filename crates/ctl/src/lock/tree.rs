//! A child process with its descendants, and how they are found and signaled.
//!
//! The command of a lock stays in the tool's process group, so that Ctrl-C and `timeout` reach it. The
//! group can also contain the caller's shell, so the command's processes are found by their parents.

use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use rustix::io::{Errno, retry_on_intr};
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, getpid, kill_process, wait, waitid,
};

use crate::exec::ChildError;

/// How long SIGKILL is repeated. A process survives it if it belongs to another user, or waits for
/// a hung disk.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often [`Tree::kill`] looks for processes that are left.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A child process, the *root*, with its descendants.
///
/// A tree reaps all children of this process, so nothing else in the process may wait for a child.
pub struct Tree {
    root: Pid,
    has_root_exited: Arc<AtomicBool>,
    /// The descendants that this process had before the root, such as the `tee` of the shell's
    /// `> >(tee log)`.
    inherited: Vec<Pid>,
}

/// What has exited in a [`Tree`].
pub enum Exit {
    /// The root has exited with this status.
    Root(ExitStatus),
    /// This process has no children any more.
    All,
}

impl Tree {
    /// Starts the root with `spawn`, and a thread that reports exits to `notify`.
    pub fn start(
        spawn: impl FnOnce() -> Result<Child, ChildError>,
        notify: impl Fn(Exit) + Send + 'static,
    ) -> Result<Self, ChildError> {
        // A process whose parent has exited then becomes our child, and can still be found. If a
        // sandbox forbids the call, only such processes are missed.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::set_child_subreaper(Some(getpid()));
        let inherited = if has_children() { descendants(&[]) } else { Vec::new() };
        let root = Pid::from_child(&spawn()?);
        let tree = Self { root, has_root_exited: Arc::default(), inherited };
        let has_root_exited = Arc::clone(&tree.has_root_exited);
        let reap = move || {
            while let Ok(Some((pid, status))) = retry_on_intr(|| wait(WaitOptions::empty())) {
                if pid == root && !has_root_exited.swap(true, Ordering::SeqCst) {
                    notify(Exit::Root(ExitStatus::from_raw(status.as_raw())));
                }
            }
            notify(Exit::All);
        };
        if let Err(error) = thread::Builder::new().name("children".into()).spawn(reap) {
            tree.signal_all(Signal::KILL);
            return Err(ChildError::new(error));
        }
        Ok(tree)
    }

    /// Sends a signal to the root, or to the remaining processes if the root has exited.
    pub fn signal(&self, signal: Signal) {
        if self.has_root_exited.load(Ordering::SeqCst) {
            self.signal_all(signal);
        } else {
            let _ = kill_process(self.root, signal);
        }
    }

    /// Sends a signal to all processes, and returns them. This reads every process of the machine.
    ///
    /// Parents come before their children, so that a shell has its signal before it could start the
    /// next step of its script.
    pub fn signal_all(&self, signal: Signal) -> Vec<Pid> {
        let mut processes = descendants(&self.inherited);
        if !self.has_root_exited.load(Ordering::SeqCst) && !processes.contains(&self.root) {
            processes.insert(0, self.root);
        }
        for &pid in &processes {
            // The process may have exited. `kill` finds those that cannot be signaled again.
            let _ = kill_process(pid, signal);
        }
        processes
    }

    /// Sends SIGKILL until all processes have ended. Returns the IDs of those that have survived.
    pub fn kill(&self) -> Vec<i32> {
        let began = Instant::now();
        loop {
            let left = self.signal_all(Signal::KILL);
            if left.is_empty() || began.elapsed() >= KILL_TIMEOUT {
                return left.iter().map(|pid| pid.as_raw_nonzero().get()).collect();
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Returns whether this process has a child, without reading `/proc` or reaping the child.
fn has_children() -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    !matches!(waitid(WaitId::All, options), Err(Errno::CHILD))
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
