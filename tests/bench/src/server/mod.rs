//! The servers under test: one, or a cluster, started in an empty directory.

mod membership;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use etch_api::pb::etcdserverpb as pb;
use rustix::process::{Pid, Signal, kill_process};

use crate::certs::Certs;
use crate::engine::Engine;
use crate::loads::RANGE;
use crate::member::{self, Member, free_ports, spawn};
use crate::slow_disk::SlowDisk;
use crate::usage::{Memory, Resident, Usage, cpu};
use crate::{call, catch_up};

/// The gRPC path of `Status`.
pub const STATUS: &str = "/etcdserverpb.Maintenance/Status";
const MOVE_LEADER: &str = "/etcdserverpb.Maintenance/MoveLeader";
const SERVE: Duration = Duration::from_secs(60);

/// A server implementation under test: etcd or etch.
#[derive(Clone)]
pub struct Subject {
    /// `etcd` or `etch`.
    pub name: &'static str,
    /// The path of the binary.
    pub program: PathBuf,
}

/// A running server, or a cluster of them. It is killed, and its directory removed, when it goes out of scope.
pub struct Server {
    program: PathBuf,
    is_etch: bool,
    /// Flags besides those that all rows have.
    flags: Vec<String>,
    dir: PathBuf,
    members: Vec<Member>,
    /// The member that clients talk to: in a cluster its leader.
    asked: usize,
    front: Option<Proxy>,
    /// The certificates, if the members use TLS.
    certs: Option<Certs>,
    /// The memory limit of each member in bytes: see [`Self::limit_memory`].
    memory_limit: Option<u64>,
}

/// A proxy in front of the server. Loads and measurements then target the proxy.
struct Proxy {
    port: u16,
    child: Child,
    memory: Memory,
}

impl Drop for Proxy {
    fn drop(&mut self) {
        member::stop(&mut self.child, Signal::KILL);
    }
}

impl Server {
    /// Starts a server on an empty directory and waits until it answers.
    pub fn start(subject: &Subject, under: &Path) -> anyhow::Result<Server> {
        let dir = under.join(subject.name);
        let mut server = Server {
            program: subject.program.clone(),
            is_etch: subject.name == "etch",
            flags: Vec::new(),
            dir,
            members: Vec::new(),
            asked: 0,
            front: None,
            certs: None,
            memory_limit: None,
        };
        server.begin(1)?;
        Ok(server)
    }

    /// Starts another cluster with the same binary and size, in a sibling directory with the
    /// extension `name`.
    pub fn another(&self, name: &str) -> anyhow::Result<Server> {
        let mut other = Server {
            program: self.program.clone(),
            is_etch: self.is_etch,
            flags: self.flags.clone(),
            dir: self.dir.with_extension(name),
            members: Vec::new(),
            asked: 0,
            front: None,
            certs: None,
            memory_limit: None,
        };
        other.begin(self.members.len())?;
        Ok(other)
    }

    /// Discards all data, and starts a new cluster of `members` members.
    pub fn begin(&mut self, members: usize) -> anyhow::Result<()> {
        self.begin_apart(members, Duration::ZERO)
    }

    /// Like [`Self::begin`], with the round-trip time `rtt` between the members.
    pub fn begin_apart(&mut self, members: usize, rtt: Duration) -> anyhow::Result<()> {
        self.members.iter_mut().for_each(Member::end);
        let _ = fs::remove_dir_all(&self.dir);
        let (ports, held) = free_ports(members)?;
        let member = |(at, ports)| Member::new(at, ports, &self.dir, rtt);
        self.members = ports.into_iter().enumerate().map(member).collect::<Result<_, _>>()?;
        if self.certs.is_some() {
            for (member, [port, _]) in self.members.iter_mut().zip(free_ports(members)?.0) {
                member.tls_port = Some(port);
            }
        }
        drop(held);
        self.asked = 0;
        self.launch()?;
        self.wait_serving()?;
        if members > 1 {
            self.find_leader()?;
        }
        Ok(())
    }

    /// Like [`Self::begin`], with TLS for the measured loads and between the members. The program
    /// `etch` creates the certificates.
    pub fn begin_with_tls(&mut self, members: usize, etch: &Path) -> anyhow::Result<()> {
        let certs = Certs::create(etch, self.dir.with_extension("certs"))?;
        self.flags.extend(certs.member_flags());
        self.certs = Some(certs);
        self.begin(members)
    }

    /// Returns the certificates, if the members use TLS.
    pub fn certs(&self) -> Option<&Certs> {
        self.certs.as_ref()
    }

    /// Like [`Self::addrs`], but returns the ports with TLS if the members have them.
    pub fn load_addrs(&self) -> Vec<SocketAddr> {
        if self.certs.is_none() {
            return self.addrs();
        }
        let mut all: Vec<SocketAddr> = self.members.iter().map(Member::load_addr).collect();
        all.swap(0, self.asked);
        all
    }

    /// Opens connections for a measured load, to each of [`Self::load_addrs`] in turn.
    pub fn connect(&self, connections: usize) -> anyhow::Result<Engine> {
        let tls = self.certs().map(Certs::client_config).transpose()?;
        Engine::connect_with(&self.load_addrs(), connections, tls.as_ref())
    }

    /// Restarts etch with an access log. Does nothing for etcd, which has no access log.
    pub fn log_access(&mut self) -> anyhow::Result<()> {
        let path = self.dir.join("access.log");
        self.begin_with(format!("--access-log={}", path.display()))
    }

    /// Restarts etch with these limits. Does nothing for etcd, which has no such limits.
    pub fn limit(&mut self, limits: &str) -> anyhow::Result<()> {
        let path = self.dir.with_extension("limits");
        fs::write(&path, limits).map_err(|e| anyhow!("{}: {e}", path.display()))?;
        self.begin_with(format!("--limits-file={}", path.display()))
    }

    /// Restarts etch without its request counts by key, user and client. Does nothing for etcd.
    pub fn count_no_requests(&mut self) -> anyhow::Result<()> {
        self.begin_with("--usage-depth=0".to_owned())
    }

    /// Gives the members these flags from their next start on.
    pub fn set_flags(&mut self, flags: Vec<String>) {
        self.flags = flags;
    }

    /// Limits the memory of each member from the next [`Self::restart_cold`] on, and of new learners.
    pub fn limit_memory(&mut self, bytes: u64) {
        self.memory_limit = Some(bytes);
    }

    /// Whether the server is etch rather than etcd.
    pub fn is_etch(&self) -> bool {
        self.is_etch
    }

    fn begin_with(&mut self, flag: String) -> anyhow::Result<()> {
        if !self.is_etch {
            return Ok(());
        }
        self.flags.push(flag);
        self.begin(1)
    }

    fn launch(&mut self) -> anyhow::Result<()> {
        let cluster = self.cluster();
        let program = &self.program;
        let flags = &self.flags;
        self.members
            .iter_mut()
            .try_for_each(|member| member.launch(Command::new(program), &cluster, flags))
    }

    /// Returns all members in the format of `--initial-cluster`.
    fn cluster(&self) -> String {
        let members: Vec<String> = self.members.iter().map(Member::peer).collect();
        members.join(",")
    }

    /// Has clients talk to the leader from now on.
    pub fn find_leader(&mut self) -> anyhow::Result<()> {
        let until = Instant::now() + SERVE;
        while Instant::now() < until {
            for (at, member) in self.members.iter().enumerate() {
                if member.leads()? {
                    self.asked = at;
                    return Ok(());
                }
            }
            thread::sleep(Duration::from_millis(20));
        }
        Err(anyhow!("{}: no leader", self.program.display()))
    }

    /// Returns the directory of the member that clients use.
    pub fn dir(&self) -> &Path {
        &self.members[self.asked].dir
    }

    /// Returns the address that clients use: that of the proxy, or else of the selected member (by
    /// default the leader).
    pub fn addr(&self) -> SocketAddr {
        let member = self.members[self.asked].addr();
        self.front.as_ref().map_or(member, |front| SocketAddr::new(member.ip(), front.port))
    }

    /// Returns all members' client addresses with the selected member first, or only the proxy's
    /// address.
    pub fn addrs(&self) -> Vec<SocketAddr> {
        if self.front.is_some() {
            return vec![self.addr()];
        }
        let mut all: Vec<SocketAddr> = self.members.iter().map(Member::addr).collect();
        all.swap(0, self.asked);
        all
    }

    /// Has clients talk to a follower from now on.
    pub fn ask_follower(&mut self) {
        self.asked = self.follower();
    }

    /// Returns the index of a follower.
    fn follower(&self) -> usize {
        (self.asked + 1) % self.members.len()
    }

    /// Restarts a follower with slow disk syncs.
    pub fn slow_follower_down(&mut self, disk: &SlowDisk) -> anyhow::Result<()> {
        let at = self.follower();
        let command = disk.run(&self.program);
        let cluster = self.cluster();
        self.members[at].end();
        self.members[at].launch(command, &cluster, &self.flags)?;
        self.wait_serving()
    }

    /// Restarts a follower with slow disk syncs, and makes it the leader.
    pub fn slow_leader_down(&mut self, disk: &SlowDisk) -> anyhow::Result<()> {
        self.slow_follower_down(disk)?;
        let slow = self.members[self.follower()].status()?;
        let request =
            pb::MoveLeaderRequest { target_id: slow.header.unwrap_or_default().member_id };
        call::unary::<pb::MoveLeaderResponse>(self.addr(), MOVE_LEADER, &request)?;
        self.ask_follower();
        Ok(())
    }

    /// Whether the member that clients use is the leader.
    pub fn asks_leader(&self) -> anyhow::Result<bool> {
        self.members[self.asked].leads()
    }

    /// Pauses a follower with SIGSTOP, which leaves its connections open. Points clients at the
    /// current leader.
    pub fn stop_follower(&mut self) -> anyhow::Result<()> {
        self.find_leader()?;
        let running = self.members[self.follower()].running.as_ref();
        let (child, _) = running.ok_or_else(|| anyhow!("the follower does not run"))?;
        let pid = i32::try_from(child.id())
            .ok()
            .and_then(Pid::from_raw)
            .ok_or_else(|| anyhow!("no process"))?;
        Ok(kill_process(pid, Signal::STOP)?)
    }

    /// Kills the leader with signal 9.
    pub fn kill_leader(&mut self) {
        self.members[self.asked].end();
    }

    /// Starts the same binary as a `gateway` or `grpc-proxy` in front of the server.
    pub fn put_behind(&mut self, proxy: &str) -> anyhow::Result<()> {
        let [port, _] = free_ports(1)?.0[0];
        let mut command = Command::new(&self.program);
        command
            .args([proxy, "start", "--listen-addr", &format!("127.0.0.1:{port}")])
            .args(["--endpoints", &self.addr().to_string()])
            .current_dir(&self.dir);
        let child = spawn(command, &self.dir.join("proxy-log"))?;
        let memory = Memory::watch(child.id());
        self.front = Some(Proxy { port, child, memory });
        self.wait_serving()
    }

    fn wait_serving(&mut self) -> anyhow::Result<()> {
        for addr in self.addrs() {
            let is_serving = poll(SERVE, |timeout| serves(addr, timeout));
            ensure!(is_serving, "{} does not serve at {addr}", self.program.display());
        }
        Ok(())
    }

    /// Waits until all members have applied the entries of the member that clients use.
    pub fn wait_for_followers(&self) -> anyhow::Result<()> {
        for follower in &self.addrs()[1..] {
            let is_level = catch_up::wait_until_level(*follower, self.addr(), SERVE)?;
            ensure!(is_level, "the member at {follower} does not catch up");
        }
        Ok(())
    }

    /// Kills all members and restarts them on their data. Returns the time until they serve.
    pub fn restart(&mut self) -> anyhow::Result<Duration> {
        self.members.iter_mut().for_each(Member::end);
        let start = Instant::now();
        self.launch()?;
        self.wait_serving()?;
        Ok(start.elapsed())
    }

    /// Stops all members, removes their files from the page cache, and starts `subject` on the files.
    /// The members start one after the other, because real members do not share a disk and a page
    /// cache. Points clients at the last member, and returns the time until that member served.
    /// Returns `None`, and kills all members, if the start of one member takes longer than `limit`.
    pub fn restart_cold(
        &mut self,
        subject: &Subject,
        limit: Duration,
    ) -> anyhow::Result<Option<Duration>> {
        self.members.iter_mut().for_each(|member| member.stop(Signal::TERM));
        self.members.iter().try_for_each(Member::evict)?;
        self.program = subject.program.clone();
        self.is_etch = subject.name == "etch";
        self.asked = self.members.len() - 1;
        let cluster = self.cluster();
        let mut took = Duration::ZERO;
        for (at, member) in self.members.iter_mut().enumerate() {
            let began = Instant::now();
            let command = member.command(&self.program, self.is_etch, self.memory_limit)?;
            member.launch(command, &cluster, &self.flags)?;
            let has_started = if at == self.asked {
                poll(limit, |timeout| serves(member.addr(), timeout))
            } else {
                poll(limit, |timeout| member.answers_peers(timeout))
            };
            if !has_started {
                self.members.iter_mut().for_each(Member::end);
                return Ok(None);
            }
            took = began.elapsed();
        }
        self.wait_serving()?;
        Ok(Some(took))
    }

    /// Starts the only member again on its data, with these variables and no others.
    pub fn restart_with(&mut self, variables: Vec<(&str, String)>) -> anyhow::Result<()> {
        let mut command = Command::new(&self.program);
        let cluster = self.cluster();
        command.env_clear().envs(variables);
        self.members[0].end();
        self.members[0].launch(command, &cluster, &self.flags)?;
        self.wait_serving()
    }

    /// Like [`Self::restart_with`], but on an empty data directory.
    pub fn replace_with(&mut self, variables: Vec<(&str, String)>) -> anyhow::Result<()> {
        self.members[0].end();
        fs::remove_dir_all(self.members[0].dir.join("data"))?;
        self.restart_with(variables)
    }

    /// Returns the cluster's members.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns the path of the server binary.
    pub fn program(&self) -> &Path {
        &self.program
    }

    /// Returns the status of the member that clients use.
    pub fn status(&self) -> anyhow::Result<pb::StatusResponse> {
        self.members[self.asked].status()
    }

    /// Returns the total resource use of all members since their start, or the proxy's CPU time if
    /// there is a proxy.
    pub fn usage(&self) -> anyhow::Result<Usage> {
        if let Some(front) = &self.front {
            return Ok(Usage { cpu: cpu(front.child.id())?, ..Usage::default() });
        }
        self.running().try_fold(Usage::default(), |sum, (member, child, _)| {
            Ok(sum.plus(Usage::read(child.id(), member.addr())?))
        })
    }

    /// Returns the bytes that the member that clients use has read from disks since its start.
    pub fn read_bytes_of_asked(&self) -> anyhow::Result<u64> {
        self.members[self.asked].read_bytes()
    }

    /// Evicts the files of the member that clients use from the page cache.
    pub fn evict_asked(&self) -> anyhow::Result<()> {
        self.members[self.asked].evict()
    }

    /// Returns and resets the peak memory: that of the proxy, or else the sum over all members.
    pub fn peak(&self) -> Resident {
        if let Some(front) = &self.front {
            return front.memory.take_peak();
        }
        self.running().fold(Resident::default(), |sum, (_, _, memory)| {
            let peak = memory.take_peak();
            Resident { anonymous: sum.anonymous + peak.anonymous, file: sum.file + peak.file }
        })
    }

    /// Returns and resets the peak memory of the member that clients use.
    pub fn peak_of_asked(&self) -> Resident {
        let running = self.members[self.asked].running.as_ref();
        running.map_or_else(Resident::default, |(_, memory)| memory.take_peak())
    }

    fn running(&self) -> impl Iterator<Item = (&Member, &Child, &Memory)> {
        self.members.iter().filter_map(|member| {
            let (child, memory) = member.running.as_ref()?;
            Some((member, child, memory))
        })
    }

    /// Returns the size of the database file `db`, in bytes.
    pub fn db_len(&self) -> anyhow::Result<u64> {
        let path = self.dir().join("data/member/snap/db");
        fs::metadata(&path).map(|db| db.len()).map_err(|e| anyhow!("{}: {e}", path.display()))
    }
}

/// Whether the server at `addr` answers a linearizable get within `timeout`.
fn serves(addr: SocketAddr, timeout: Duration) -> bool {
    let probe = pb::RangeRequest { key: b"probe".as_slice().into(), ..Default::default() };
    call::unary_within::<pb::RangeResponse>(addr, RANGE, &probe, timeout).is_ok()
}

/// Calls `is_ready` with the remaining time until it returns true. Returns false after `limit`.
fn poll(limit: Duration, is_ready: impl Fn(Duration) -> bool) -> bool {
    let began = Instant::now();
    while let Some(remaining) = limit.checked_sub(began.elapsed()) {
        if is_ready(remaining) {
            return true;
        }
        thread::sleep(Duration::from_millis(2).max(began.elapsed() / 100));
    }
    false
}

impl Drop for Server {
    fn drop(&mut self) {
        self.members.iter_mut().for_each(Member::end);
        let _ = fs::remove_dir_all(&self.dir);
    }
}
