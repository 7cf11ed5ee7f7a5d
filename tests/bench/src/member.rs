//! One process of a server under test.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use etch_api::pb::etcdserverpb as pb;
use rustix::fs::{Advice, fadvise};
use rustix::process::{Pid, Signal, kill_process};

use crate::memory_limit::MemoryLimit;
use crate::relay::Relay;
use crate::server::STATUS;
use crate::usage::{self, Memory};
use crate::{call, device};

/// How long a process may take to end after a signal.
const STOP: Duration = Duration::from_secs(60);

/// A member, which may be running.
pub struct Member {
    /// The number in the member's name.
    pub number: usize,
    name: String,
    /// The directory of its data and its log.
    pub dir: PathBuf,
    /// The client port and the peer port.
    ports: [u16; 2],
    /// The client port with TLS. If it is set, the peer port has TLS too. The other client port
    /// remains, for the setup and the metrics.
    pub tls_port: Option<u16>,
    /// The relay that delays the traffic on this member's peer port in both directions.
    relay: Option<Relay>,
    /// The control group of the member, if its memory is limited.
    memory_limit: Option<MemoryLimit>,
    /// The running process and its memory sampler.
    pub running: Option<(Child, Memory)>,
}

impl Member {
    /// Creates member number `at`, which its peers reach with the round-trip time `rtt`.
    pub fn new(at: usize, ports: [u16; 2], under: &Path, rtt: Duration) -> anyhow::Result<Member> {
        let dir = under.join(format!("m{at}"));
        fs::create_dir_all(&dir).map_err(|e| anyhow!("{}: {e}", dir.display()))?;
        let relay = (!rtt.is_zero()).then(|| Relay::start(ports[1], rtt / 2));
        let relay = relay.transpose().map_err(|e| anyhow!("a relay: {e}"))?;
        Ok(Member {
            number: at,
            name: format!("m{at}"),
            dir,
            ports,
            tls_port: None,
            relay,
            memory_limit: None,
            running: None,
        })
    }

    /// Returns the member's client address.
    pub fn addr(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.ports[0]))
    }

    /// Returns the address for measured loads: the client port with TLS, if there is one.
    pub fn load_addr(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.tls_port.unwrap_or(self.ports[0])))
    }

    /// Calls the `Status` RPC on this member.
    pub fn status(&self) -> anyhow::Result<pb::StatusResponse> {
        call::unary(self.addr(), STATUS, &pb::StatusRequest {})
    }

    /// Whether this member is the leader.
    pub fn leads(&self) -> anyhow::Result<bool> {
        let status = self.status()?;
        Ok(status.leader != 0 && status.leader == status.header.unwrap_or_default().member_id)
    }

    /// Whether the peer port answers within `timeout`. It answers once the member has loaded its
    /// data, even without a quorum.
    pub fn answers_peers(&self, timeout: Duration) -> bool {
        let ask = || {
            let mut socket = TcpStream::connect(("127.0.0.1", self.ports[1]))?;
            socket.set_read_timeout(Some(timeout))?;
            socket.write_all(b"GET /version HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")?;
            let mut status = [0; 12];
            socket.read_exact(&mut status).map(|()| status.ends_with(b"200"))
        };
        ask().unwrap_or(false)
    }

    /// Returns the advertised peer URL, which is the relay's if there is a relay.
    pub fn peer_url(&self) -> String {
        self.peer_url_at(self.relay.as_ref().map_or(self.ports[1], Relay::port))
    }

    fn peer_url_at(&self, port: u16) -> String {
        let scheme = if self.tls_port.is_some() { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{port}")
    }

    /// Returns the member's `name=URL` entry for `--initial-cluster`.
    pub fn peer(&self) -> String {
        format!("{}={}", self.name, self.peer_url())
    }

    /// Returns the command for [`Self::launch`] that runs `program` with at most `memory` bytes. The
    /// member must not be running.
    pub fn command(
        &mut self,
        program: &Path,
        is_etch: bool,
        memory: Option<u64>,
    ) -> anyhow::Result<Command> {
        // The new group has the same name.
        self.memory_limit = None;
        let Some(bytes) = memory else { return Ok(Command::new(program)) };
        Ok(self
            .memory_limit
            .insert(MemoryLimit::new(self.number, bytes)?)
            .command(program, is_etch))
    }

    /// Returns the bytes that the running process has read from disks.
    pub fn read_bytes(&self) -> anyhow::Result<u64> {
        let running = self.running.as_ref();
        let (child, _) = running.ok_or_else(|| anyhow!("{} does not run", self.name))?;
        usage::read_bytes(child.id())
    }

    /// Appends the standard member flags and `flags` to `command`, and starts the process.
    pub fn launch(
        &mut self,
        mut command: Command,
        cluster: &str,
        flags: &[String],
    ) -> anyhow::Result<()> {
        let peer = self.peer_url_at(self.ports[1]);
        let client = match self.tls_port {
            Some(_) => format!("https://{},http://{}", self.load_addr(), self.addr()),
            None => format!("http://{}", self.addr()),
        };
        command
            .arg("--data-dir")
            .arg(self.dir.join("data"))
            .args(["--name", &self.name, "--quota-backend-bytes", "8589934592"])
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &self.peer_url()])
            .args(["--initial-cluster", cluster])
            .args(flags);
        let child = spawn(command, &self.dir.join("log"))?;
        let memory = Memory::watch(child.id());
        self.running = Some((child, memory));
        Ok(())
    }

    /// Kills the member's process.
    pub fn end(&mut self) {
        self.stop(Signal::KILL);
    }

    /// Signals the member's process, and waits for it to exit.
    pub fn stop(&mut self, signal: Signal) {
        if let Some((mut child, _)) = self.running.take() {
            stop(&mut child, signal);
        }
    }

    /// Evicts the member's files from the page cache. For a running member, this needs root.
    pub fn evict(&self) -> anyhow::Result<()> {
        if let Some((child, _)) = &self.running {
            device::evict_mapped_database(Pid::from_child(child))?;
        }
        let evict = |dir: &str| -> std::io::Result<()> {
            for entry in fs::read_dir(self.dir.join("data/member").join(dir))? {
                let file = File::open(entry?.path())?;
                file.sync_all()?;
                fadvise(&file, 0, None, Advice::DontNeed)?;
            }
            Ok(())
        };
        evict("snap").and(evict("wal")).map_err(|e| anyhow!("{}: {e}", self.dir.display()))
    }
}

/// Sends a signal and waits for the process to exit. Kills the process if it does not exit in time.
pub fn stop(child: &mut Child, signal: Signal) {
    let Some(pid) = i32::try_from(child.id()).ok().and_then(Pid::from_raw) else { return };
    for signal in [signal, Signal::KILL] {
        let _ = kill_process(pid, signal);
        let until = Instant::now() + STOP;
        while Instant::now() < until {
            if !matches!(child.try_wait(), Ok(None)) {
                return;
            }
            thread::sleep(Duration::from_millis(5));
        }
    }
}

/// Starts a process that writes to a log.
pub fn spawn(mut command: Command, log: &Path) -> anyhow::Result<Child> {
    let log = File::create(log)?;
    let copy = log.try_clone()?;
    command.stdin(Stdio::null()).stdout(log).stderr(copy);
    command.spawn().map_err(|e| anyhow!("{}: {e}", command.get_program().display()))
}

/// Pairs of ports that are free, all different. They stay reserved until the listeners are dropped.
pub fn free_ports(pairs: usize) -> anyhow::Result<(Vec<[u16; 2]>, Vec<TcpListener>)> {
    let bind = || TcpListener::bind(("127.0.0.1", 0));
    let held: Vec<TcpListener> = (0..2 * pairs).map(|_| bind()).collect::<Result<_, _>>()?;
    let port = |l: &TcpListener| l.local_addr().map(|a| a.port());
    let ports = held.as_chunks().0.iter().map(|[first, second]| Ok([port(first)?, port(second)?]));
    Ok((ports.collect::<anyhow::Result<_>>()?, held))
}
