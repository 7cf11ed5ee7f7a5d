//! How the server's process ends: its exit status, its last log line, and its messages to systemd.

use std::io::{BufRead as _, BufReader, Lines};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, ChildStderr, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, prlimit};
use tempfile::TempDir;

const ETCH: &str = env!("CARGO_BIN_EXE_etch");

struct Process {
    child: Child,
    log: Lines<BufReader<ChildStderr>>,
    systemd: UnixDatagram,
    dir: TempDir,
}

impl Process {
    /// Starts a server, and reads its log up to a line with this text.
    fn start(flags: &[&str], line: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let systemd = UnixDatagram::bind(dir.path().join("systemd")).unwrap();
        let url = format!("unix://{}/clients", dir.path().display());
        let mut child = Command::new(ETCH)
            .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
            .args(["--listen-peer-urls=http://127.0.0.1:0", "--data-dir=data"])
            .args(flags)
            .current_dir(dir.path())
            .env("NOTIFY_SOCKET", dir.path().join("systemd"))
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut log = BufReader::new(child.stderr.take().unwrap()).lines();
        assert!(log.any(|logged| logged.unwrap().contains(line)), "it has ended before `{line}`");
        Self { child, log, systemd, dir }
    }

    fn ready() -> Self {
        let server = Self::start(&[], "ready to serve client requests");
        assert!(server.message().starts_with("READY=1"));
        server
    }

    fn message(&self) -> String {
        let mut buffer = [0; 256];
        let length = self.systemd.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    }

    fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    fn move_data_away(&self) {
        let dir = self.dir.path();
        std::fs::rename(dir.join("data"), dir.join("elsewhere")).unwrap();
    }

    /// Checks that the process closes its port and its files, and exits with 1 only after a signal.
    fn waits_for_a_signal(&mut self) {
        assert!(self.log.any(|line| line.unwrap().contains("waiting for a signal")));
        let dir = self.dir.path();
        let deadline = Instant::now() + Duration::from_secs(60);
        let database = std::fs::File::open(dir.join("elsewhere/member/snap/db")).unwrap();
        while UnixStream::connect(dir.join("clients")).is_ok() || database.try_lock().is_err() {
            assert!(Instant::now() < deadline, "the port or the database is still open");
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(!dir.join("data").exists(), "a new file would block a restore");
        kill_process(self.pid(), Signal::TERM).unwrap();
        let (status, log) = self.end();
        assert_eq!(status.code(), Some(1));
        assert!(log.iter().any(|line| line.contains("exiting without the data")), "{log:?}");
    }

    /// The exit status, and the rest of the log.
    fn end(&mut self) -> (ExitStatus, Vec<String>) {
        let log = self.log.by_ref().map(Result::unwrap).collect();
        (self.child.wait().unwrap(), log)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_signal_stops_it_gracefully_and_is_its_exit_status() {
    for (signal, name) in [(Signal::TERM, "terminated"), (Signal::INT, "interrupt")] {
        let mut server = Process::ready();
        kill_process(server.pid(), signal).unwrap();
        let (status, log) = server.end();
        assert_eq!(status.signal(), Some(signal.as_raw()));
        assert!(log.iter().any(|line| line.contains(&format!(r#""signal":"{name}""#))), "{log:?}");
        assert!(log.last().unwrap().contains("closed etcd server"), "{log:?}");
        assert!(server.message().starts_with("STOPPING=1"));
    }
}

#[test]
fn a_signal_ends_it_at_once_while_it_has_no_quorum() {
    let cluster = "--initial-cluster=default=http://localhost:2380,absent=unix://absent:1";
    let mut server = Process::start(&[cluster], "now serving peer/client/metrics");
    kill_process(server.pid(), Signal::TERM).unwrap();
    let (status, log) = server.end();
    assert_eq!(status.signal(), Some(Signal::TERM.as_raw()));
    assert!(!log.iter().any(|line| line.contains("closed etcd server")), "{log:?}");
}

#[test]
fn a_failed_write_is_not_acknowledged_and_ends_it_with_etcds_line() {
    let mut server = Process::ready();
    let one_byte = Rlimit { current: Some(1), maximum: Some(1) };
    prlimit(Some(server.pid()), Resource::Fsize, one_byte).unwrap();
    let endpoint = format!("--endpoints=unix://{}/clients", server.dir.path().display());
    let put = Command::new(ETCH).args(["ctl", &endpoint, "put", "a", "b"]).output().unwrap();
    assert!(!put.status.success());
    let (status, log) = server.end();
    assert_eq!(status.code(), Some(1));
    // The backend may commit the entries from startup before the put arrives, so either write can
    // be the first to fail.
    let lines = ["failed to save Raft hard state and entries", "failed to commit tx"];
    let is_fatal = |line: &String| line.contains("fatal") && lines.iter().any(|l| line.contains(l));
    assert!(log.iter().any(is_fatal), "{log:?}");
    assert!(!log.iter().any(|line| line.contains("closed etcd server")), "{log:?}");
}

#[test]
fn after_its_directory_is_moved_it_waits_for_a_signal() {
    let no_quorum = "--initial-cluster=default=http://localhost:2380,absent=unix://absent:1";
    for mut server in
        [Process::ready(), Process::start(&[no_quorum], "now serving peer/client/metrics")]
    {
        server.move_data_away();
        server.waits_for_a_signal();
    }
}

#[test]
fn it_also_waits_if_a_write_notices_the_moved_directory_first() {
    let mut server = Process::start(&["--snapshot-count=1"], "ready to serve client requests");
    server.move_data_away();
    let endpoint = format!("--endpoints=unix://{}/clients", server.dir.path().display());
    let put = ["ctl", &endpoint, "--command-timeout=1s", "put", "a", "b"];
    while Command::new(ETCH).args(put).output().unwrap().status.success() {}
    server.waits_for_a_signal();
}
