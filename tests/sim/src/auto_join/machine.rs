//! The simulator's [`Machine`]. Each call takes time, and a fault may come before and after each one that changes
//! something. Not here: the other side of the calls (`calls`).

use etch_api::Error;
use etch_membership::{
    Added, Answer, CallError, Command, Ended, List, Machine, MemberStatus, Report, Roster, Row,
    Settings, Start,
};
use etch_node::{RecoverError, Recovery};

use super::archive::{self, Backup};
use super::member::Command as NodeCommand;
use super::tasks::Sim;
use super::{Data, ELECTION_MS, Health, NAMES, OBSERVER, Process, World, host_at, url};

/// How long a process listens before it knows its callers.
const LISTEN_MS: u64 = 500;

struct Simulated {
    sim: Sim,
    host: usize,
    settings: Settings,
}

/// Starts a process on a machine.
pub fn boot(sim: &Sim, host: usize) {
    let settings =
        Settings { name: NAMES[host].into(), url: url(host), is_observer: host == OBSERVER };
    let machine = Simulated { sim: sim.clone(), host, settings };
    let task = sim.spawn(async move {
        let why = etch_membership::run(&machine).await;
        machine.sim.world().violation(format!("the process of {} ends: {why}", NAMES[host]));
    });
    sim.with(|w| {
        w.hosts[host].process = Some(Process {
            task,
            instance: w.rng.number(),
            report: Report::default(),
            command: None,
            answer: None,
            member: None,
            ended: None,
        });
    });
}

impl Simulated {
    fn process<T>(&self, act: impl FnOnce(&mut Process) -> T) -> T {
        act(self.sim.world().hosts[self.host].process.as_mut().expect("a crash drops the task"))
    }

    /// Takes some time, in which a fault may come. Does not return after a crash.
    async fn step(&self) {
        self.sim.world().fault_at_step(self.host);
        self.sim.delay(10).await;
    }

    /// Changes the data directory, and counts it if that succeeds.
    async fn on_disk(
        &self,
        name: &'static str,
        change: impl FnOnce(&mut World) -> Result<(), RecoverError>,
    ) -> Result<(), RecoverError> {
        self.step().await;
        let result = self.sim.with(|w| {
            let result = change(w);
            w.note(self.host, || format!("{name}: {result:?}"));
            match &result {
                Ok(()) => w.stats.count(name),
                Err(error) if w.hosts[self.host].is_doomed => w.storage_failed(self.host, error),
                Err(_) => {}
            }
            result
        });
        self.sim.sleep(0).await;
        self.step().await;
        result
    }

    /// Makes a call that changes the membership, and counts it if that succeeds.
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
        self.sim.world().hosts[self.host].list.clone()
    }

    fn now_ms(&self) -> u64 {
        self.sim.world().now
    }

    fn report(&self, report: Report) {
        let Report { state, reason, .. } = &report;
        let text = || format!("is {}; {}", state.name(), reason.as_deref().unwrap_or("fine"));
        self.sim.world().note(self.host, text);
        self.process(|process| process.report = report);
    }

    fn instance(&self) -> u64 {
        self.process(|process| process.instance)
    }

    fn new_instance(&self) {
        let instance = self.sim.world().rng.number();
        self.process(|process| process.instance = instance);
    }

    async fn pause(&self, ms: u64) -> Option<Command> {
        self.sim.wait(ms, |w| w.hosts[self.host].process.as_mut()?.command.take()).await
    }

    fn answer(&self, result: Result<(), String>) {
        self.process(|process| process.answer = Some(result));
    }

    async fn probe(&self, urls: &[String]) -> Vec<Answer> {
        self.sim.probe(self.host, urls).await
    }

    async fn callers(&self) -> Vec<String> {
        self.sim.sleep(LISTEN_MS).await;
        let world = self.sim.world();
        let calls = |other: &usize| {
            let rows = world.running(*other).map(|m| m.status().members).unwrap_or_default();
            let knows_us = rows.iter().any(|row| row.peer_urls.contains(&self.settings.url));
            knows_us && world.reaches(*other, self.host)
        };
        (0..NAMES.len()).filter(calls).map(|other| NAMES[other].into()).collect()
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
        self.sim.with(|w| w.recovery.is_empty(&w.hosts[self.host].disk))
    }

    fn stored_cluster(&self) -> Option<u64> {
        self.sim.with(|w| Some(w.recovery.identity(&w.hosts[self.host].disk)?.cluster))
    }

    async fn found(&self) -> Result<(), String> {
        let found = |w: &mut World| {
            w.check_founding(self.host);
            let Settings { name, url, .. } = &self.settings;
            let token = w.backup.as_mut().and_then(Backup::token).unwrap_or_else(|| w.rng.number());
            let us = Row::new(name, std::slice::from_ref(url), &token.to_string(), None);
            let snapshot = w.restore_latest(self.host);
            w.recovery.found(&w.disk(self.host), us, snapshot.as_deref(), None)?;
            w.read_directory(self.host);
            Ok(())
        };
        self.on_disk("clusters founded", found).await.map_err(|error| error.to_string())
    }

    async fn set_aside(&self) -> Result<(), String> {
        let set_aside = |w: &mut World| {
            w.check_set_aside(self.host);
            w.recovery.set_aside(&w.hosts[self.host].disk)?;
            w.read_directory(self.host);
            Ok(())
        };
        self.on_disk("directories set aside", set_aside).await.map_err(|error| error.to_string())
    }

    async fn recover(&self, last: (u64, u64)) -> Result<(), String> {
        let recover = |w: &mut World| w.recovery.recover_alone(&w.disk(self.host), last).map(drop);
        self.on_disk("clusters recovered", recover).await.map_err(|error| error.to_string())
    }

    async fn start(&self, start: Start) -> Result<(), Ended> {
        let host = self.host;
        let marked = self.sim.with(|w| w.recovery.marked(&w.hosts[host].disk));
        let damage = match marked {
            Some(why) => why,
            None => match self.on_disk("starts", |w| w.open(host, start)).await {
                Ok(()) => {
                    archive::start_member(&self.sim, host);
                    return Ok(());
                }
                Err(RecoverError::Removed) => return Err(Ended::Removed),
                Err(error) if error.is_damage() => error.to_string(),
                Err(error) => return Err(Ended::Failed(error.to_string())),
            },
        };
        self.sim.with(|w| {
            w.check_is_damaged(host, &damage);
            w.hosts[host].data.iter_mut().for_each(|data| data.health = Health::Damaged);
        });
        Err(Ended::Damaged(damage))
    }

    fn member(&self) -> Result<MemberStatus, Ended> {
        self.process(|process| match &process.member {
            Some(member) => Ok(member.status()),
            None => Err(process.ended.clone().unwrap_or(Ended::Failed("no member runs".into()))),
        })
    }

    async fn is_up_to_date(&self) -> bool {
        self.sim.ask(self.host, ELECTION_MS, NodeCommand::Read).await.is_ok()
    }

    async fn transfer_leadership(&self, to: u64) {
        self.sim.world().tell(self.host, NodeCommand::TransferLeader(to, Box::new(drop)));
        self.step().await;
    }

    async fn stop(&self) {
        // As in the server, the writes of the log that have begun are completed.
        while self.sim.world().running(self.host).is_some_and(|m| !m.is_log_durable()) {
            self.sim.sleep(1).await;
        }
        self.process(|process| process.member = None);
        self.step().await;
    }
}

impl World {
    fn open(&mut self, host: usize, start: Start) -> Result<(), RecoverError> {
        let (disk, is_new) = (self.disk(host), start != Start::Stored);
        let recovered = match start {
            Start::Stored => self.recovery.open_existing(&disk)?,
            Start::Joined(Added { cluster, us, .. }) => {
                self.check_new_disk(host, cluster, us.id);
                Recovery { new_member: us, joins: Some(cluster), ..self.recovery.clone() }
                    .open(&disk)?
            }
        };
        if is_new {
            self.hosts[host].data =
                Some(Data { identity: recovered.identity, health: Health::Intact });
        }
        self.run_member(host, recovered);
        self.record_start(host);
        Ok(())
    }
}
