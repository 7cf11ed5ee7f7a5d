//! The simulator's [`Machine`]. Each call takes time, and a fault may come before and after each
//! one that changes something.

use anyhow::anyhow;
use etch_api::Error;
use etch_api::pb::raftpb::ConfChangeType;
use etch_cluster::{
    Added, CallError, Command, CommandError, Ended, List, Machine, MemberStatus, ProbeResult,
    Report, Roster, Row, Settings, Start, Stored,
};
use etch_disk::fs::mem::Crash;
use etch_raft_node::{Initiator, RecoverError, Recovery, SnapshotFile};

use super::archive::{self, Backup};
use super::tasks::Sim;
use super::{Agent, Data, Health, NAMES, OBSERVER, World, host_at};
use crate::world::member::Command as NodeCommand;
use crate::world::network::Endpoint;

/// How long a process listens to learn which peers are dialing it.
const LISTEN_MS: u64 = 500;

struct Simulated {
    sim: Sim,
    host: usize,
    settings: Settings,
}

impl Simulated {
    fn agent<T>(&self, act: impl FnOnce(&mut Agent) -> T) -> T {
        act(self.sim.world().auto.hosts[self.host].agent.as_mut().expect("a crash drops the task"))
    }

    /// Takes some time, in which a fault may come. Does not return after a crash.
    async fn step(&self) {
        self.sim.world().fault_at_step(self.host);
        self.sim.delay(10).await;
    }

    /// Runs `change` on the data directory, with a possible fault before and after. On success, increments the
    /// statistics counter `name`.
    async fn on_disk(
        &self,
        name: &'static str,
        change: impl FnOnce(&mut World) -> Result<(), RecoverError>,
    ) -> Result<(), RecoverError> {
        self.step().await;
        let result = self.sim.with(|w| {
            let result = change(w);
            w.note_on(self.host, || format!("{name}: {result:?}"));
            match &result {
                Ok(()) => w.stats.count(name),
                Err(_) if w.members[self.host].doom.is_some() => w.storage_failed(self.host),
                Err(_) => {}
            }
            result
        });
        self.sim.sleep(0).await;
        self.step().await;
        result
    }

    /// Sends a membership change to one of the members in `via`. On success, increments the statistics counter `name`.
    async fn change<T>(
        &self,
        name: &'static str,
        via: &[Row],
        serve: impl AsyncFnOnce(usize) -> Result<T, Error>,
    ) -> Result<T, CallError> {
        let result = self.call(via, serve).await;
        if result.is_ok() {
            self.sim.world().stats.count(name);
            self.step().await;
        }
        result
    }

    async fn call<T>(
        &self,
        via: &[Row],
        serve: impl AsyncFnOnce(usize) -> Result<T, Error>,
    ) -> Result<T, CallError> {
        let hosts: Vec<usize> = via.iter().filter_map(|row| host_at(&row.peer_urls[0])).collect();
        if hosts.is_empty() {
            return Err(CallError::Other("no voter answers".into()));
        }
        let to = self.sim.world().rng.pick(&hosts);
        self.sim.call((self.host, to), async || serve(to).await).await
    }
}

impl Machine for Simulated {
    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn list(&self) -> List {
        self.sim.world().auto.hosts[self.host].list.clone()
    }

    fn now_ms(&self) -> u64 {
        self.sim.world().now_ms()
    }

    fn report(&self, report: Report) {
        let Report { state, reason, .. } = &report;
        let text = || format!("is {}; {}", state.name(), reason.as_deref().unwrap_or("fine"));
        self.sim.world().note_on(self.host, text);
        self.agent(|agent| agent.report = report);
    }

    fn instance(&self) -> u64 {
        self.agent(|agent| agent.instance)
    }

    fn new_instance(&self) {
        let instance = self.sim.world().rng.number();
        self.agent(|agent| agent.instance = instance);
    }

    async fn pause(&self, ms: u64) -> Option<Command> {
        self.sim.wait(ms, |w| w.auto.hosts[self.host].agent.as_mut()?.command.take()).await
    }

    fn answer(&self, result: Result<(), CommandError>) {
        self.agent(|agent| agent.answer = Some(result));
    }

    async fn probe(&self, urls: &[String]) -> Vec<ProbeResult> {
        self.sim.probe(self.host, urls).await
    }

    async fn callers(&self) -> Vec<String> {
        self.sim.sleep(LISTEN_MS).await;
        let world = self.sim.world();
        let calls = |other: &usize| {
            let rows = world.running(*other).map(|m| m.status().members).unwrap_or_default();
            let knows_us = rows.iter().any(|row| row.peer_urls.contains(&self.settings.url));
            knows_us && !world.network.is_cut(Endpoint::Member(*other), Endpoint::Member(self.host))
        };
        (0..NAMES.len()).filter(calls).map(|other| NAMES[other].into()).collect()
    }

    /// Returns no probers, because all simulated member lists overlap.
    fn probers(&self) -> Vec<String> {
        Vec::new()
    }

    async fn members(&self, via: &[Row]) -> Result<Roster, CallError> {
        self.call(via, async |to| self.sim.member_list(to).await).await
    }

    async fn remove(&self, via: &[Row], id: u64) -> Result<(), CallError> {
        self.change("members removed", via, async |to| self.sim.member_remove(to, id).await).await
    }

    async fn add(&self, via: &[Row]) -> Result<Added, CallError> {
        self.change("members added", via, async |to| self.sim.member_add(to, self.host).await).await
    }

    async fn promote(&self, leader: &Row, id: u64) -> Result<(), CallError> {
        let via = std::slice::from_ref(leader);
        self.change("members promoted", via, async |to| self.sim.member_promote(to, id).await).await
    }

    fn is_empty(&self) -> bool {
        self.sim.with(|w| w.directory().is_empty(&w.members[self.host].disk))
    }

    async fn stored(&self) -> Option<Stored> {
        // Inspect a copy of the disk, so that a pending I/O fault is not mistaken for corruption.
        let disk = self.sim.world().members[self.host].disk.crash(Crash::KeepAll);
        self.sim.world().directory().inspect(&disk).map(Stored::from)
    }

    async fn check_room(&self, _: u64) -> anyhow::Result<()> {
        let is_full = self.sim.with(|w| !w.healed && w.rng.chance(50));
        if is_full { Err(anyhow!("has no room")) } else { Ok(()) }
    }

    async fn create_cluster(&self) -> Result<(), CommandError> {
        let found = |w: &mut World| {
            w.check_may_create(self.host);
            let Settings { name, url, .. } = &self.settings;
            let token =
                w.auto.backup.as_mut().and_then(Backup::token).unwrap_or_else(|| w.rng.number());
            let us = Row::new(name, std::slice::from_ref(url), &token.to_string(), None);
            let path = w.restore_latest(self.host).or_else(|| w.upload_snapshot(self.host));
            let unix_ms = w.unix_ms();
            let snapshot = path.map(|path| SnapshotFile { path, unix_ms, ..Default::default() });
            w.directory().create_cluster(&w.disk(self.host), us, snapshot.as_ref(), None)?;
            w.auto.first_disk = Some(w.members[self.host].disk.crash(Crash::KeepAll));
            w.read_directory(self.host);
            Ok(())
        };
        self.on_disk("clusters founded", found).await.map_err(|error| error.to_string().into())
    }

    async fn set_aside(&self) -> anyhow::Result<()> {
        let set_aside = |w: &mut World| {
            w.check_set_aside(self.host);
            w.directory().set_aside(&w.members[self.host].disk)?;
            w.read_directory(self.host);
            Ok(())
        };
        Ok(self.on_disk("directories set aside", set_aside).await?)
    }

    async fn recover(&self, last: (u64, u64)) -> anyhow::Result<()> {
        let Settings { name, url, .. } = &self.settings;
        let new_member = Row::new(name, std::slice::from_ref(url), "", None);
        let recover = |w: &mut World| {
            Recovery { new_member, ..w.directory() }
                .recover_alone(&w.disk(self.host), last, w.unix_ms())
                .map(drop)
        };
        Ok(self.on_disk("clusters recovered", recover).await?)
    }

    async fn start(&self, start: Start) -> Result<(), Ended> {
        let host = self.host;
        if self.sim.world().auto.hosts[host].right_disk.is_some() {
            return Err(Ended::Failed("it starts a member on a wrong disk".into()));
        }
        self.agent(|agent| agent.dialed.clear());
        let damage = match self.on_disk("starts", |w| w.start_member(host, start)).await {
            Ok(()) => {
                archive::start_member(&self.sim, host);
                return Ok(());
            }
            Err(RecoverError::Removed) => return Err(Ended::Removed),
            Err(error) if error.is_damage() => error.to_string(),
            Err(error) => return Err(Ended::Failed(error.to_string())),
        };
        self.sim.with(|w| {
            w.check_is_damaged(host, &damage);
            w.auto.hosts[host].data.iter_mut().for_each(|data| data.health = Health::Damaged);
        });
        Err(Ended::Damaged(damage))
    }

    fn member(&self) -> Result<MemberStatus, Ended> {
        let status = self.sim.world().running(self.host).map(|member| member.status());
        let ended = || self.agent(|agent| agent.ended.clone());
        status.ok_or_else(|| ended().unwrap_or(Ended::Failed("no member runs".into())))
    }

    async fn is_up_to_date(&self) -> bool {
        let timeout_ms = self.sim.world().params.node.election_ms;
        self.sim.ask(self.host, timeout_ms, NodeCommand::Read).await.is_ok()
    }

    fn dial(&self, id: u64, url: &str) {
        self.agent(|agent| agent.dialed.insert((id, url.into())));
    }

    async fn update_url(&self, id: u64, url: &str) -> Result<(), CallError> {
        self.step().await;
        let context =
            Row { id, peer_urls: vec![url.into()], ..Row::default() }.change_context(false);
        let updated = self.sim.change(self.host, ConfChangeType::ConfChangeUpdateNode, id, context);
        updated.await.map_err(|error| CallError::Other(error.message().into()))
    }

    async fn transfer_leadership(&self, to: u64) {
        self.sim
            .world()
            .tell(self.host, NodeCommand::TransferLeader(to, Initiator::Leader, Box::new(drop)));
        self.step().await;
    }

    async fn stop(&self) {
        self.sim.world().stop(self.host);
        while self.sim.world().running(self.host).is_some() {
            self.sim.sleep(5).await;
        }
        self.step().await;
    }
}

impl World {
    /// Starts a process on a machine.
    pub fn boot(&mut self, host: usize) {
        let settings = Settings {
            name: NAMES[host].into(),
            url: self.url(host),
            is_observer: host == OBSERVER,
        };
        let task = self.spawn(async move |sim| {
            let machine = Simulated { sim, host, settings };
            let why = etch_cluster::run(&machine).await;
            machine.sim.world().violation(format!("the process of {} ends: {why}", NAMES[host]));
        });
        let instance = self.rng.number();
        let report = Report::default();
        self.auto.hosts[host].agent = Some(Agent {
            task,
            instance,
            report,
            command: None,
            answer: None,
            ended: None,
            dialed: [].into(),
        });
    }

    fn start_member(&mut self, host: usize, start: Start) -> Result<(), RecoverError> {
        let disk = self.disk(host);
        let is_new = start != Start::Stored;
        let recovered = match start {
            Start::Stored => self.directory().open_existing(&disk)?,
            Start::Joined(Added { cluster, us, .. }) => {
                self.check_new_disk(host, cluster, us.id);
                Recovery { new_member: us, joins: Some(cluster), ..self.directory() }.open(&disk)?
            }
        };
        if is_new {
            self.auto.hosts[host].data =
                Some(Data { identity: recovered.identity, health: Health::Intact });
        }
        self.auto.hosts[host].agent.iter_mut().for_each(|agent| agent.ended = None);
        self.record_start(host, &recovered);
        self.run_process(host, recovered, disk);
        self.record_revisions(host);
        if is_new {
            self.fault_at_join();
        }
        Ok(())
    }
}
