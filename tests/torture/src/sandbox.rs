//! Re-executes the program in new network, mount and PID namespaces, with no route to the outside.
//! When that process exits, the kernel removes all its servers, mounts and networks. If namespaces
//! are not permitted, the program runs without them.

use std::env;
use std::ffi::OsString;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use anyhow::anyhow;
use rustix::mount::{MountFlags, mount};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

/// The environment variable that passes the outer process's ID into the sandbox.
const VARIABLE: &str = "ETCH_TORTURE_SANDBOX";
/// The environment variable that passes the scratch directory into the sandbox.
const SCRATCH: &str = "ETCH_TORTURE_SCRATCH";
/// The `unshare` flags that create the namespaces, and tie their lifetime to the process.
const NAMESPACES: &[&str] =
    &["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];
/// Additional `unshare` flags that let an unprivileged user be root in a user namespace.
const OWN_USERS: &[&str] = &["--user", "--map-root-user"];
/// The exit code after an interrupt.
const INTERRUPTED: u8 = 130;

/// Returns the process ID outside the sandbox, from which port numbers are derived.
pub fn id() -> u32 {
    let outside = env::var(VARIABLE).ok().and_then(|id| id.parse().ok());
    outside.unwrap_or_else(std::process::id)
}

/// Whether this process has namespaces of its own.
pub fn is_inside() -> bool {
    env::var_os(VARIABLE).is_some()
}

/// The directory for what runs leave behind: the one that the process outside has made, or a new one. It is not removed
/// on drop, since the files of failed runs are kept.
pub fn scratch() -> anyhow::Result<PathBuf> {
    if let Some(dir) = env::var_os(SCRATCH) {
        return Ok(dir.into());
    }
    let made = tempfile::TempDir::with_prefix("etch-torture-");
    Ok(made.map(tempfile::TempDir::keep)?)
}

/// Runs this program in new namespaces, and returns its exit code. Fails if namespaces are
/// unavailable.
pub fn run() -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut flags = NAMESPACES.to_vec();
        if let Err(why) = try_out(&flags).await {
            flags.splice(0..0, OWN_USERS.iter().copied());
            try_out(&flags).await.map_err(|_| why)?;
        }
        let program = env::current_exe()?;
        let arguments: Vec<OsString> = env::args_os().skip(1).collect();
        let scratch = scratch()?;
        let inside = Command::new("unshare")
            .args(&flags)
            .arg("--")
            .arg(program)
            .args(arguments)
            .env(VARIABLE, std::process::id().to_string())
            .env(SCRATCH, &scratch)
            // EOF on this pipe tells the sandboxed process that its parent has exited.
            .stdin(Stdio::piped())
            // Use a separate process group, so that Ctrl-C reaches only this process and not the child.
            .process_group(0)
            .spawn()?;
        guard(inside, &scratch).await
    })
}

/// Checks that `unshare` works with these flags.
async fn try_out(flags: &[&str]) -> anyhow::Result<()> {
    let mut command = Command::new("unshare");
    command.args(flags).args(["--", "ip", "link", "set", "lo", "up"]).stdin(Stdio::null());
    let output = command.output().await.map_err(|e| anyhow!("unshare: {e}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(anyhow!("{}", String::from_utf8_lossy(&output.stderr).trim())),
    }
}

/// Waits for the sandboxed process, and stops it on SIGINT, SIGTERM or SIGHUP.
async fn guard(mut inside: Child, scratch: &Path) -> anyhow::Result<ExitCode> {
    let life = inside.stdin.take();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    tokio::select! {
        status = inside.wait() => {
            let code = status?.code();
            return Ok(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1).into());
        }
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hang_up.recv() => {}
    }
    drop(life);
    if timeout(Duration::from_secs(10), inside.wait()).await.is_err() {
        inside.kill().await?;
    }
    sweep(scratch);
    Ok(INTERRUPTED.into())
}

/// Removes the files that an interrupted process left behind, except for runs that have a report.
fn sweep(dir: &Path) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.flatten() {
        let path = entry.path();
        if path.is_dir() && !path.join("report.txt").exists() {
            // Errors are ignored, because this is a temporary directory.
            let _ = fs::remove_dir_all(path);
        }
    }
    let reports = fs::read_dir(dir).is_ok_and(|left| left.flatten().any(|e| e.path().is_dir()));
    if !reports {
        let _ = fs::remove_dir_all(dir);
    }
}

/// Sets up mounts and loopback in the sandbox, and makes this process exit when its parent does.
pub fn begin() -> anyhow::Result<()> {
    let scratch = scratch()?;
    std::thread::spawn(move || {
        // Nothing is ever written: the read returns at the end of the input, or fails.
        let _ = std::io::stdin().read(&mut [0]);
        sweep(&scratch);
        std::process::exit(INTERRUPTED.into());
    });
    // Private mounts make named network namespaces and in-memory data disappear with the sandbox.
    for dir in ["/run", "/dev/shm"] {
        mount("tmpfs", dir, "tmpfs", MountFlags::empty(), None)
            .map_err(|e| anyhow!("{dir}: {e}"))?;
    }
    let up = std::process::Command::new("ip").args(["link", "set", "lo", "up"]).status();
    match up {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(anyhow!("ip link set lo up: {status}")),
        Err(e) => Err(anyhow!("ip: {e}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_program_leaves_reports_alone() {
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path().join("scratch");
        for run in ["run-1", "run-2"] {
            fs::create_dir_all(dir.join(run)).expect("is made");
        }
        fs::write(dir.join("run-2/report.txt"), "wrong").expect("is written");
        sweep(&dir);
        assert!(!dir.join("run-1").exists() && dir.join("run-2/report.txt").exists());
        fs::remove_file(dir.join("run-2/report.txt")).expect("is removed");
        sweep(&dir);
        assert!(!dir.exists());
    }
}
