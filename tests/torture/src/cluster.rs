//! Creates, starts, inspects, replaces and stops the members of a run.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use etch_sim::history::Observation;
use rustix::process::Signal;

use crate::bench::{Environment, RunDirs};
use crate::faults::ballast;
use crate::log::Log;
use crate::members::Operator;
use crate::network::Network;
use crate::plan::{Kind, Plan};
use crate::process::{ExpectedExit, Server, Setup};
use crate::shim::{Counters, Shim};
use crate::world::World;
use crate::{archive, proxy, replicas, settle};

/// The members and read replicas of a run, with their configuration.
pub struct Cluster<'a> {
    bench: &'a Environment,
    /// The plan of the run.
    pub plan: &'a Plan,
    dirs: &'a RunDirs,
    /// The network between the members.
    pub network: &'a mut Network,
    /// The state shared with the run's clients.
    pub world: Arc<World>,
    /// The current members, indexed by host.
    pub members: Vec<Server>,
    /// The read replicas.
    pub replicas: Vec<Server>,
    /// The members that were removed or wiped.
    former: Vec<Server>,
}

impl<'a> Cluster<'a> {
    /// Creates the members that the plan describes, without starting them.
    pub fn new(
        bench: &'a Environment,
        plan: &'a Plan,
        dirs: &'a RunDirs,
        network: &'a mut Network,
        world: &Arc<World>,
    ) -> anyhow::Result<Self> {
        let members = Vec::new();
        let former = Vec::new();
        let world = Arc::clone(world);
        let mut cluster =
            Self { bench, plan, dirs, network, world, members, replicas: Vec::new(), former };
        let all = cluster.network.hosts.iter();
        let all: Vec<_> = all.map(|s| format!("{}={}", name(s.number, 0), s.advertised)).collect();
        for host in 0..all.len() {
            let server = cluster.make(host, name(host, 0), all.join(","), false)?;
            cluster.members.push(server);
        }
        Ok(cluster)
    }

    fn make(&self, host: usize, name: String, all: String, joins: bool) -> anyhow::Result<Server> {
        let bench = self.bench;
        let plan = self.plan;
        let home = self.dirs.home(&name)?;
        let is_etcd = plan.etcds.contains(&host);
        let full = plan.has(Kind::FullDisk) && !self.dirs.is_small() && host == plan.victim;
        let shimmed = !is_etcd && (full || plan.faults.iter().any(|kind| kind.needs_shim()));
        let tracking = plan.faults.iter().any(|kind| kind.loses_writes());
        let shim = || Shim::new(&bench.library, &home.dir, &home.base, tracking);
        let shim = shimmed.then(shim).transpose()?;
        let program = if is_etcd { &bench.etcd } else { &bench.program };
        let archive = if plan.archive { archive::prepare(self.dirs)? } else { Vec::new() };
        let users =
            if plan.proxy { proxy::member_flags(&self.dirs.dir)?.to_vec() } else { Vec::new() };
        // With `--auto-join`, the member list never changes. A replacement therefore keeps the name of the
        // host's first member, and only its directory gets a new name.
        let name = if plan.auto_join { self::name(host, 0) } else { name };
        let setup = Setup {
            program: program.clone(),
            flags: [&plan.flags[..], &bench.more_flags, &archive, &users].concat(),
            name,
            host: self.network.hosts[host].clone(),
            cluster: all,
            joins,
            data_dir: home.base.join("data"),
            dir: home.dir,
            shim,
        };
        Ok(Server::new(setup, &self.world))
    }

    /// Whether the member on `host` runs etch, and so supports disk and clock faults.
    pub fn is_own(&self, host: usize) -> bool {
        !self.plan.etcds.contains(&host)
    }

    /// Starts the proxy, if the run has one.
    pub async fn proxy(&self) -> anyhow::Result<Option<proxy::Proxy>> {
        if !self.plan.proxy {
            return Ok(None);
        }
        let members = self.operator(None).endpoints;
        proxy::Proxy::start(&self.bench.program, &self.dirs.dir, &members, &self.world)
            .await
            .map(Some)
    }

    /// Starts the read replicas, and waits until they serve.
    pub async fn start_replicas(&mut self) -> anyhow::Result<()> {
        for (nth, host) in self.network.replicas.iter().enumerate() {
            let name = format!("r{nth}");
            let home = self.dirs.home(&name)?;
            let setup = Setup {
                program: self.bench.program.clone(),
                flags: replicas::flags(self.plan, self.network, nth),
                cluster: format!("{name}={}", host.advertised),
                name,
                host: host.clone(),
                joins: false,
                data_dir: home.base.join("data"),
                dir: home.dir,
                shim: None,
            };
            self.replicas.push(Server::new(setup, &self.world));
            self.replicas[nth].start().await?;
        }
        Ok(())
    }

    /// Reads each replica's keys and hash, and then stops the replica.
    pub async fn finish_replicas(&mut self) -> anyhow::Result<Vec<Observation>> {
        let mut seen = Vec::new();
        // Go in reverse, because the last replica replicates from the other replicas.
        for replica in self.replicas.iter_mut().rev() {
            replica.serves().await?;
            seen.push(settle::observe(&self.world, replica.setup().host.number).await?);
            replica.terminate().await?;
        }
        Ok(seen)
    }

    /// Returns an admin client that uses all hosts except `but`.
    pub fn operator(&self, but: Option<usize>) -> Operator<'_> {
        let hosts = self.network.hosts.iter().filter(|host| Some(host.number) != but);
        Operator { world: &self.world, endpoints: hosts.map(|host| &*host.client_url).collect() }
    }

    /// The host of the leader, if a member knows one.
    pub async fn leader(&self) -> Option<usize> {
        let leader = self.operator(None).leader().await?;
        (0..self.members.len()).find(|host| self.world.member(*host) == leader)
    }

    /// Starts the members for the first time, and waits until all serve.
    pub async fn found(&mut self) -> anyhow::Result<()> {
        if self.plan.auto_join {
            self.members.iter_mut().try_for_each(Server::launch)?;
            let url = &self.network.hosts[0].peer_url;
            self.bench
                .tool(&["ctl", "cluster", "init", "--wait-timeout=90s", "--peer-url", url])
                .await?;
        }
        self.revive().await
    }

    /// Kills a member, and starts it with the same settings on an empty disk.
    pub async fn wipe(&mut self, host: usize) -> anyhow::Result<()> {
        self.members[host].kill().await?;
        let all = self.members[host].setup().cluster.clone();
        let server = self.make(host, name(host, self.former.len() + 1), all, false)?;
        self.former.push(std::mem::replace(&mut self.members[host], server));
        self.members[host].launch()
    }

    /// Restores `revision` from the archive and returns its hash. Returns `None` if the run has no
    /// archive.
    pub async fn restore(&self, revision: i64) -> anyhow::Result<Option<Observation>> {
        if !self.plan.archive {
            return Ok(None);
        }
        archive::restore(self.bench, self.dirs, &self.world, revision).await.map(Some)
    }

    /// Clears all disk faults, starts the stopped members, and waits until all members serve.
    pub async fn revive(&mut self) -> anyhow::Result<()> {
        for server in &mut self.members {
            if let Some(shim) = server.shim() {
                shim.disarm()?;
            }
            let ballast = ballast(server);
            if ballast.exists() {
                fs::remove_file(&ballast)?;
            }
            if !server.is_running() {
                server.launch()?;
            }
        }
        for server in &mut self.members {
            server.serves().await?;
        }
        Ok(())
    }

    /// Removes a member, and starts another one without data on its host. The old one may be dead already.
    pub async fn replace(&mut self, host: usize, is_learner: bool) -> anyhow::Result<()> {
        let operator = self.operator(Some(host));
        operator.remove(self.world.member(host)).await?;
        let url = self.network.hosts[host].advertised.clone();
        let name = name(host, self.former.len() + 1);
        let members = operator.add(&url, is_learner).await?;
        let id = members.iter().find(|m| m.peer_ur_ls.contains(&url)).map(|m| m.id);
        let id = id.ok_or_else(|| anyhow!("a member that was added is not in the list"))?;
        let entry = |m: &etch_api::pb::etcdserverpb::Member| {
            let name = if m.id == id { &name } else { &m.name };
            m.peer_ur_ls.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>()
        };
        let all = members.iter().flat_map(entry).collect::<Vec<_>>().join(",");
        let server = self.make(host, name, all, true)?;
        let mut old = std::mem::replace(&mut self.members[host], server);
        // The old member exits by itself if it learns of its removal.
        if !old.await_end(Duration::from_millis(300), ExpectedExit::Removed).await? {
            old.kill().await?;
        }
        self.former.push(old);
        self.members[host].launch()?;
        if is_learner {
            self.operator(Some(host)).promote(id).await?;
        }
        self.members[host].serves().await
    }

    /// Reads each member's keys and hash. Fails unless every member lists exactly the current
    /// members, all as voters.
    pub async fn observe(&self) -> anyhow::Result<Vec<Observation>> {
        let mut seen = Vec::new();
        for host in 0..self.members.len() {
            seen.push(settle::observe(&self.world, host).await?);
            let mut members =
                Operator { world: &self.world, endpoints: vec![self.world.endpoint(host)] }
                    .list()
                    .await?;
            members.sort_by_key(|member| member.id);
            let mut due: Vec<u64> = (0..self.members.len()).map(|h| self.world.member(h)).collect();
            due.sort_unstable();
            let voters: Vec<u64> = members.iter().filter(|m| !m.is_learner).map(|m| m.id).collect();
            if voters != due || members.len() != due.len() {
                bail!("member {host} has the members {members:?}, not {due:x?}");
            }
        }
        Ok(seen)
    }

    /// Kills all members at once with SIGKILL, and waits for them to exit.
    pub async fn kill(&mut self) -> anyhow::Result<()> {
        let all: Vec<usize> = (0..self.members.len()).collect();
        self.end(&all, Signal::KILL, ExpectedExit::Killed).await
    }

    /// Stops the members with SIGTERM one at a time, so that a leader can hand over to a running
    /// member.
    pub async fn terminate(&mut self) -> anyhow::Result<()> {
        for server in &mut self.members {
            server.terminate().await?;
        }
        Ok(())
    }

    /// Kills all remaining processes, and removes the members' partitions.
    pub async fn close(&mut self) {
        for server in self.members.iter_mut().chain(&mut self.replicas) {
            if server.is_running() {
                // If the kill fails, the next run reports that its port is taken.
                let _ = server.kill().await;
            }
        }
        let _ = self.network.heal().await;
    }

    /// Sends a signal to the members on `hosts`, and waits for them to exit.
    pub async fn end(
        &mut self,
        hosts: &[usize],
        signal: Signal,
        expected: ExpectedExit,
    ) -> anyhow::Result<()> {
        for host in hosts {
            self.members[*host].signal(signal)?;
        }
        for host in hosts {
            self.members[*host].ends(expected).await?;
        }
        Ok(())
    }

    /// Reads the WALs of the current members, which must have stopped gracefully, and of the former
    /// members.
    pub fn logs(&self) -> anyhow::Result<(Vec<Log>, Vec<Log>)> {
        let read = |server: &Server, in_order| {
            let setup = server.setup();
            Log::read(&setup.name, &setup.data_dir, in_order)
        };
        let current = self.members.iter().map(|server| read(server, true));
        let former = self.former.iter().map(|server| read(server, false));
        Ok((current.collect::<Result<_, _>>()?, former.collect::<Result<_, _>>()?))
    }

    /// Runs `bbolt check` on each database, and checks that no member has set its data aside.
    /// Returns the problems.
    pub async fn check_files(&self) -> Vec<String> {
        let mut wrong = Vec::new();
        for server in &self.members {
            wrong.extend(settle::check_file(server).await);
            // No fault damages synced data, so no member should have moved its data to
            // `member.old`.
            if server.setup().data_dir.join("member.old").exists() {
                wrong.push(format!("{} has set intact data aside", server.setup().name));
            }
        }
        wrong
    }

    /// Returns the total number of process starts of all current and former members.
    pub fn lives(&self) -> u32 {
        self.members.iter().chain(&self.former).map(Server::starts).sum()
    }

    /// Returns the sum of all members' fault injection counters.
    pub fn counters(&self) -> Counters {
        let shims = self.members.iter().chain(&self.former).filter_map(Server::shim);
        shims.filter_map(|shim| shim.counters().ok()).sum()
    }

    /// Returns the panics and unexpected exits of all server processes.
    pub fn complaints(&mut self) -> Vec<String> {
        let mut all = Vec::new();
        for server in self.members.iter_mut().chain(&mut self.former).chain(&mut self.replicas) {
            all.extend(server.panics());
            all.append(&mut server.complaints);
        }
        all
    }
}

/// Returns the name of a member on `host`: `m2` for the first member of host 2 (`nth` is 0), and `m2-1` if
/// `nth` is 1, for a member that joins later.
fn name(host: usize, nth: usize) -> String {
    if nth == 0 { format!("m{host}") } else { format!("m{host}-{nth}") }
}
