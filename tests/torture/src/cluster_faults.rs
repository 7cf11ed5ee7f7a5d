//! Injects cluster faults under load: partitions, failures of several members, membership changes
//! and leadership transfers.

use std::time::Duration;

use anyhow::{anyhow, bail};
use etch_sim::rng::Rng;
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::faults::Saboteur;
use crate::partition;
use crate::plan::{Kind, SHORT_LOG, choose};
use crate::process::ExpectedExit;
use crate::shim::{Action, CrashPoint, DiskFault, Loss, calls, files};

/// The duration of a single-member fault in a cluster, in percent of its duration in a
/// single-member run.
const PACE: u64 = 30;

/// Injects faults into a cluster.
pub struct ClusterFaults<'c, 'a> {
    /// The members.
    pub cluster: &'c mut Cluster<'a>,
    /// The random number generator for the faults.
    pub rng: Rng,
    /// Descriptions of the injected faults, for the report.
    pub notes: Vec<String>,
    /// The host that gets disk faults, and whether its data is on a small tmpfs.
    pub victim: (usize, bool),
    /// The sum of all jumps of monotonic clocks.
    pub leapt: Duration,
}

impl ClusterFaults<'_, '_> {
    /// Injects the faults one after another, and then heals the cluster.
    pub async fn all(&mut self, kinds: &[Kind]) -> anyhow::Result<()> {
        for kind in kinds {
            self.make(*kind).await?;
        }
        self.heal().await
    }

    /// Injects one fault, and waits until it is over.
    async fn make(&mut self, kind: Kind) -> anyhow::Result<()> {
        self.cluster.revive().await?;
        let several = self.rng.percent(50);
        match kind {
            Kind::Partition => self.partitions().await,
            Kind::Snapshot => self.fall_behind().await,
            Kind::Replace if self.cluster.plan.auto_join => self.wipe().await,
            Kind::Replace => self.replace().await,
            Kind::Transfer => self.transfer().await,
            Kind::Kill if several => self.end_several(Signal::KILL, ExpectedExit::Killed).await,
            Kind::Terminate if several => {
                self.end_several(Signal::TERM, ExpectedExit::Orderly).await
            }
            Kind::Pause if several => self.pause_several().await,
            Kind::PowerCut => self.power_cut().await,
            _ => self.of_one(kind).await,
        }
    }

    /// Removes all partitions and disk faults, and waits until all members serve.
    async fn heal(&mut self) -> anyhow::Result<()> {
        let began = Instant::now();
        self.cluster.network.heal().await?;
        self.cluster.revive().await?;
        self.note(format!("all served after {} ms", began.elapsed().as_millis()));
        Ok(())
    }

    fn note(&mut self, what: String) {
        self.notes.push(what);
    }

    async fn ms(&mut self, from: u64, to: u64) {
        sleep(Duration::from_millis(self.rng.between(from, to))).await;
    }

    fn members(&self) -> usize {
        self.cluster.members.len()
    }

    fn any(&mut self) -> usize {
        let last = self.members() as u64 - 1;
        self.rng.between(0, last) as usize
    }

    /// Picks a random member, with a bias toward the leader.
    async fn target(&mut self) -> usize {
        let any = self.any();
        let leader = if self.rng.percent(50) { self.cluster.leader().await } else { None };
        leader.unwrap_or(any)
    }

    /// Injects a single-member fault into one member of the cluster.
    async fn of_one(&mut self, kind: Kind) -> anyhow::Result<()> {
        let (victim, small_disk) = self.victim;
        let mut host = self.target().await;
        // Disk and clock faults cannot be injected into etcd, so use the designated etch member.
        if kind == Kind::FullDisk || (kind.needs_shim() && !self.cluster.is_own(host)) {
            host = victim;
        }
        self.note(format!("member {host}"));
        let mut saboteur = Saboteur {
            server: &mut self.cluster.members[host],
            rng: self.rng.fork(),
            notes: std::mem::take(&mut self.notes),
            small_disk,
            leapt: Duration::ZERO,
            pace: PACE,
        };
        let made = saboteur.make(kind).await;
        self.notes = saboteur.notes;
        self.leapt += saboteur.leapt;
        made
    }

    async fn partitions(&mut self) -> anyhow::Result<()> {
        for _ in 0..self.rng.between(1, 2) {
            let leader = self.cluster.leader().await;
            let members = self.members();
            let cut = partition::draw(&mut self.rng, members, leader);
            self.cluster.network.cut(&cut.routes).await?;
            let ms = self.rng.between(200, 1200);
            sleep(Duration::from_millis(ms)).await;
            self.note(format!("{} for {ms} ms", cut.name));
            if self.rng.percent(25) {
                // Restart a member during the partition, when it may be unable to learn the commit
                // index.
                let host = self.any();
                self.cluster.end(&[host], Signal::KILL, ExpectedExit::Killed).await?;
                self.cluster.members[host].launch()?;
                self.ms(0, 300).await;
                self.note(format!("and {host} was killed"));
            }
            self.cluster.network.heal().await?;
            self.ms(50, 300).await;
        }
        Ok(())
    }

    /// Kills, pauses or isolates a member until it is so far behind that it needs a snapshot.
    async fn fall_behind(&mut self) -> anyhow::Result<()> {
        let host = self.target().await;
        let way = self.rng.between(0, 2);
        match way {
            0 => self.cluster.end(&[host], Signal::KILL, ExpectedExit::Killed).await?,
            1 => self.cluster.members[host].signal(Signal::STOP)?,
            _ => {
                let others: Vec<usize> = (0..self.members()).filter(|s| *s != host).collect();
                self.cluster.network.cut(&partition::both(&[host], &others)).await?;
            }
        }
        // Each revision takes at least one log entry, so revisions are a lower bound on the lag.
        let from = self.cluster.world.newest();
        let until = Instant::now() + Duration::from_secs(4);
        let ahead = |newest: i64| newest - from;
        while ahead(self.cluster.world.newest()) < SHORT_LOG * 2 && Instant::now() < until {
            sleep(Duration::from_millis(10)).await;
        }
        let behind = ahead(self.cluster.world.newest());
        self.note(format!("{host} was {behind} revisions behind"));
        match way {
            0 => self.cluster.members[host].launch()?,
            1 => self.cluster.members[host].signal(Signal::CONT)?,
            _ => self.cluster.network.heal().await?,
        }
        if self.rng.percent(40) {
            // Try to kill the member while it installs the snapshot.
            self.ms(0, 250).await;
            self.cluster.end(&[host], Signal::KILL, ExpectedExit::Killed).await?;
            self.cluster.members[host].launch()?;
            self.note("and was killed soon after".into());
        }
        self.cluster.members[host].serves().await
    }

    async fn replace(&mut self) -> anyhow::Result<()> {
        let host = self.target().await;
        let is_dead = self.rng.percent(50);
        if is_dead {
            self.cluster.end(&[host], Signal::KILL, ExpectedExit::Killed).await?;
            self.ms(0, 200).await;
        }
        let is_learner = self.rng.percent(50);
        self.cluster.replace(host, is_learner).await?;
        let old = if is_dead { "dead" } else { "alive" };
        let new = if is_learner { "a learner" } else { "a voter" };
        self.note(format!("member {host}, {old}, was replaced by {new}"));
        Ok(())
    }

    /// Restarts a member on an empty disk, and checks that the member rejoins under a new member ID. In half
    /// of the cases, also kills that member or another member during the repair.
    async fn wipe(&mut self) -> anyhow::Result<()> {
        let host = self.target().await;
        let old = self.cluster.world.member(host);
        self.cluster.wipe(host).await?;
        self.note(format!("{host} was wiped"));
        if self.rng.percent(50) {
            self.ms(0, 1500).await;
            let killed = self.target().await;
            self.cluster.end(&[killed], Signal::KILL, ExpectedExit::Killed).await?;
            self.note(format!("and {killed} was killed"));
        }
        self.cluster.revive().await?;
        if self.cluster.world.member(host) == old {
            bail!("member {host} serves under its old id without its data");
        }
        Ok(())
    }

    async fn transfer(&mut self) -> anyhow::Result<()> {
        for _ in 0..self.rng.between(2, 5) {
            let target = self.any();
            let leader = self.cluster.leader().await.filter(|leader| *leader != target);
            let Some(leader) = leader else { continue };
            let endpoint = self.cluster.world.endpoint(leader).to_owned();
            let id = self.cluster.world.member(target);
            let done = self.cluster.operator(None).transfer(&endpoint, id).await;
            let how = done.err().map(|why| format!(": {why}")).unwrap_or_default();
            self.note(format!("{leader} was to let {target} lead{how}"));
            self.ms(20, 200).await;
        }
        Ok(())
    }

    /// Picks a random minority, a majority, or all of the members.
    fn several(&mut self) -> Vec<usize> {
        let members = self.members();
        let count = self.rng.pick(&[members / 2, members / 2 + 1, members, members]);
        choose(&mut self.rng, members, count)
    }

    async fn end_several(&mut self, signal: Signal, expected: ExpectedExit) -> anyhow::Result<()> {
        self.ms(0, 200).await;
        let hosts = self.several();
        self.cluster.end(&hosts, signal, expected).await?;
        self.ms(0, 200).await;
        let how = if signal == Signal::KILL { "killed" } else { "ended in order" };
        self.note(format!("{hosts:?} {how}"));
        self.cluster.revive().await
    }

    async fn pause_several(&mut self) -> anyhow::Result<()> {
        let hosts = self.several();
        for host in &hosts {
            self.cluster.members[*host].signal(Signal::STOP)?;
        }
        let ms = self.rng.between(200, 1200);
        sleep(Duration::from_millis(ms)).await;
        for host in &hosts {
            self.cluster.members[*host].signal(Signal::CONT)?;
            self.ms(0, 50).await;
        }
        self.note(format!("{hosts:?} stopped for {ms} ms"));
        Ok(())
    }

    /// Cuts the power of a majority or of all members, which lose some unsynced writes. The leader
    /// fails last, so it may still acknowledge writes based on the followers' last responses. It
    /// may also restart last, after the others have moved on.
    async fn power_cut(&mut self) -> anyhow::Result<()> {
        self.ms(0, 200).await;
        let leader = self.cluster.leader().await;
        let members = self.members();
        let count = self.rng.pick(&[members / 2 + 1, members, members]);
        let mut hosts = choose(&mut self.rng, members, count);
        hosts.sort_by_key(|host| Some(*host) == leader);
        let (last, others) = hosts.split_last().ok_or_else(|| anyhow!("nobody loses power"))?;
        let fault = self.no_power();
        for host in others {
            self.cut_power(*host, &fault)?;
        }
        self.ms(0, 40).await;
        self.cut_power(*last, &fault)?;
        for host in &hosts {
            let member = &mut self.cluster.members[*host];
            if !member.await_end(Duration::from_millis(500), ExpectedExit::Killed).await? {
                // The crash did not trigger, because the member made no matching disk call.
                member.kill().await?;
            }
            if let Some(shim) = member.shim() {
                shim.disarm().and_then(|()| shim.sweep())?;
            }
        }
        self.note(format!("{hosts:?} had no power, {:?} lost", fault.loss));
        if self.rng.percent(50) {
            for host in others {
                self.cluster.members[*host].launch()?;
            }
            for host in others {
                self.cluster.members[*host].serves().await?;
            }
            self.note(format!("{last} came back last"));
        }
        self.cluster.revive().await
    }

    /// Returns a fault that crashes the process at its next disk call or sync, and loses unsynced
    /// writes.
    fn no_power(&mut self) -> DiskFault {
        let moment = self.rng.pick(&[CrashPoint::Before, CrashPoint::After, CrashPoint::Within]);
        DiskFault {
            files: files::ANY,
            calls: self.rng.pick(&[calls::ANY, calls::FLUSH]),
            action: Action::Crash(moment),
            after: 0,
            times: u64::MAX,
            loss: self.rng.pick(&[Loss::All, Loss::Sectors, Loss::Sectors, Loss::Suffix]),
            seed: self.rng.number(),
        }
    }

    fn cut_power(&mut self, host: usize, fault: &DiskFault) -> anyhow::Result<()> {
        let member = &mut self.cluster.members[host];
        member.is_troubled = true;
        match member.shim() {
            Some(shim) => Ok(shim.arm(fault)?),
            None => member.signal(Signal::KILL),
        }
    }
}
