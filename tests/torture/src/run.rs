//! Executes one run: starts the cluster and the load, injects faults, heals the cluster, and checks
//! the history.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use etch_sim::history::{History, Observation, Operation, Outcome};
use etch_sim::judge::{self, Checked};
use etch_sim::rng::Rng;
use tokio::task::{JoinSet, block_in_place};
use tokio::time::{sleep, timeout};

use crate::bench::{Environment, RunDirs};
use crate::client::Client;
use crate::cluster::Cluster;
use crate::cluster_faults::ClusterFaults;
use crate::faults::Saboteur;
use crate::locks::LockState;
use crate::network::{Host, Network};
use crate::plan::{Plan, Profile};
use crate::proxy::Proxy;
use crate::replicas::ReplicaFaults;
use crate::shim::Counters;
use crate::world::{Phase, World};
use crate::{abandon, dump, kube, lists, locks, log, settle, traffic, watcher};

/// How long the load runs before the first fault.
const WARM_UP: Duration = Duration::from_millis(1000);
/// The minimum number of successful requests per second before the first fault for a run to count.
/// A cluster needs half, because its clients pause longer.
const RATE: u64 = 100;
/// How long the load continues after the last fault.
const AFTERWARDS: Duration = Duration::from_millis(700);
/// The timeout of a whole run.
const RUN: Duration = Duration::from_secs(150);
/// How long clients may take to finish their last requests.
const CLIENTS_END: Duration = Duration::from_secs(20);

/// How a run went.
#[derive(Debug, Default)]
pub struct Report {
    /// The number of successful requests.
    pub answered: usize,
    /// The number of refused requests.
    pub refused: usize,
    /// The number of requests of unknown outcome.
    pub unknown: usize,
    /// The number of events that watchers received.
    pub events: usize,
    /// Entries of the log.
    pub entries: usize,
    /// The number of snapshots that members received from their peers.
    pub snapshots: usize,
    /// The rise of the raft term under load, which counts the elections.
    pub elections: u64,
    /// The elections before the first fault.
    pub needless_elections: u64,
    /// The statistics of the history checkers.
    pub checked: Checked,
    /// How often the server was started.
    pub lives: u32,
    /// The counters of the disk fault injection.
    pub shim: Counters,
    /// Descriptions of the injected faults, and other notes for the report.
    pub notes: Vec<String>,
    /// The sum of all jumps of monotonic clocks.
    pub leapt: Duration,
    /// Whether any fault took effect.
    pub struck: bool,
    /// Whether the run does not count, because it had too little load before the first fault.
    pub void: bool,
    /// The violations found.
    pub violations: Vec<String>,
    /// The duration of the run.
    pub took: Duration,
    /// The run's directory, if it was kept.
    pub dir: Option<PathBuf>,
}

impl Report {
    fn reached(&mut self, what: &str, world: &World) {
        self.notes.push(format!("{what} at {:.1} s", world.now_ns() as f64 / 1e9));
    }
}

/// Executes a plan. Later attempts warm up for longer, in case the machine is busy.
pub async fn run(bench: &Environment, network: &mut Network, plan: Plan, attempt: u32) -> Report {
    let began = Instant::now();
    let mut report = Report::default();
    match RunDirs::make(bench, &plan) {
        Err(why) => report.violations.push(why.to_string()),
        Ok(mut dirs) => {
            let made = timeout(RUN, make(bench, &plan, &dirs, network, attempt, &mut report)).await;
            match made {
                Err(_) => report.violations.push(format!("the run has not ended within {RUN:?}")),
                Ok(Err(why)) => report.violations.push(why.to_string()),
                Ok(Ok(())) => {}
            }
            if report.violations.is_empty() && !bench.keep {
                dirs.remove();
            } else {
                dirs.gather();
                report.dir = Some(dirs.dir.clone());
            }
        }
    }
    report.took = began.elapsed();
    report
}

async fn make(
    bench: &Environment,
    plan: &Plan,
    dirs: &RunDirs,
    network: &mut Network,
    attempt: u32,
    report: &mut Report,
) -> anyhow::Result<()> {
    let limit = if plan.profile == Profile::Large { 1000 } else { 200 };
    let urls = |hosts: &[Host]| hosts.iter().map(|host| host.client_url.clone()).collect();
    let pause = if plan.members == 1 { 9 } else { 25 };
    let world = World::new(urls(&network.hosts), Duration::from_millis(limit), pause);
    let world = Arc::new(world.with_replicas(urls(&network.replicas)));
    let mut cluster = Cluster::new(bench, plan, dirs, network, &world)?;
    let usual = if plan.members == 1 { WARM_UP } else { WARM_UP / 2 };
    let warm_up = bench.warm_up.unwrap_or(usual * attempt);
    let lived = live(plan, dirs, &mut cluster, warm_up, report).await;
    report.lives = cluster.lives();
    report.shim = cluster.counters();
    report.struck |= report.shim.hits > 0;
    // Clean up, because the next run reuses the hosts.
    cluster.close().await;
    if report.void && lived.is_ok() {
        return Ok(());
    }
    let history = conclude(&mut cluster, lived, report).await;
    report.violations.extend(cluster.complaints());
    if bench.keep || !report.violations.is_empty() {
        dump::write(&dirs.dir, plan, report, &history).map_err(|e| anyhow!("dump: {e}"))?;
    }
    Ok(())
}

/// The results of a completed run, before they are checked.
struct RunResults {
    /// When the faults began.
    warmed_up: u64,
    /// When the faults ended.
    healed: u64,
    /// The members' keys and hashes at the end.
    seen: Vec<Observation>,
    /// The state of the lock workload.
    shared: Arc<LockState>,
}

/// Starts the cluster, runs the load and the faults, reads the final state, and stops the cluster.
async fn live(
    plan: &Plan,
    dirs: &RunDirs,
    cluster: &mut Cluster<'_>,
    warm_up: Duration,
    report: &mut Report,
) -> anyhow::Result<RunResults> {
    let rng = &mut plan.rng.clone();
    let world = Arc::clone(&cluster.world);
    cluster.found().await?;
    let proxy = cluster.proxy().await?;
    cluster.start_replicas().await?;
    report.reached("load", &world);
    let mut clients = JoinSet::new();
    let mut watchers = JoinSet::new();
    let shared = populate(plan, &world, rng, &mut clients, &mut watchers);
    let began = Instant::now();
    sleep(warm_up).await;
    let warmed_up = world.now_ns();
    let rate = world.answered() * 1000 / began.elapsed().as_millis().max(1) as u64;
    report.void = rate < if plan.members == 1 { RATE } else { RATE / 2 };
    if report.void {
        return Ok(RunResults { warmed_up, healed: 0, seen: Vec::new(), shared });
    }
    report.notes.push(format!("{rate} requests/s"));
    sabotage(plan, dirs, cluster, rng.fork(), report).await?;
    let restarted = cluster.lives() > plan.members as u32;
    report.struck = restarted || plan.faults.iter().any(|kind| kind.is_certain());
    let healed = world.now_ns();
    report.reached("no more faults", &world);
    sleep(if plan.members == 1 { AFTERWARDS } else { AFTERWARDS / 2 }).await;
    world.phase.send_replace(Phase::Rest);
    timeout(CLIENTS_END, clients.join_all()).await.map_err(|_| anyhow!("a client hangs"))?;
    let last = settle::last_write(&world, rng.fork()).await?;
    report.reached("no more requests", &world);
    world.phase.send_replace(Phase::Drain(last));
    timeout(Duration::from_secs(45), watchers.join_all())
        .await
        .map_err(|_| anyhow!("a watcher hangs"))?;
    report.reached("no more events", &world);
    proxy.map_or(Ok(()), Proxy::check)?;
    let mut seen = cluster.observe().await?;
    seen.extend(cluster.finish_replicas().await?);
    seen.extend(cluster.restore(last).await?);
    let orderly = rng.percent(50);
    // Restart to check that the files match the state in memory. Clusters start slowly, so only
    // some of their runs do this.
    if plan.members == 1 || rng.percent(25) {
        if orderly {
            cluster.terminate().await?
        } else {
            cluster.kill().await?
        }
        cluster.revive().await?;
        seen.extend(cluster.observe().await?);
    }
    cluster.terminate().await?;
    report.reached("no more members", &world);
    Ok(RunResults { warmed_up, healed, seen, shared })
}

/// Injects the plan's faults, and then clears them.
async fn sabotage(
    plan: &Plan,
    dirs: &RunDirs,
    cluster: &mut Cluster<'_>,
    rng: Rng,
    report: &mut Report,
) -> anyhow::Result<()> {
    let mut replicas = std::mem::take(&mut cluster.replicas);
    let is_over = AtomicBool::new(false);
    let mut faults = ReplicaFaults {
        hosts: plan.members + replicas.len(),
        replicas: &mut replicas,
        chain: cluster.network.replica_chain(),
        // The members' faults of a seed are the same with and without replicas.
        rng: rng.clone().fork(),
        notes: Vec::new(),
    };
    let of_members = async {
        let made = sabotage_members(plan, dirs, cluster, rng, report).await;
        is_over.store(true, Ordering::Relaxed);
        made
    };
    let (of_members, of_replicas) = tokio::join!(of_members, faults.all(&is_over));
    report.notes.extend(faults.notes);
    cluster.replicas = replicas;
    of_members.and(of_replicas)
}

async fn sabotage_members(
    plan: &Plan,
    dirs: &RunDirs,
    cluster: &mut Cluster<'_>,
    rng: Rng,
    report: &mut Report,
) -> anyhow::Result<()> {
    let notes = std::mem::take(&mut report.notes);
    let leapt = Duration::ZERO;
    if plan.members > 1 {
        let victim = (plan.victim, dirs.is_small());
        let mut faults = ClusterFaults { cluster, rng, notes, victim, leapt };
        let made = faults.all(&plan.faults).await;
        (report.notes, report.leapt) = (faults.notes, faults.leapt);
        return made;
    }
    let server = &mut cluster.members[0];
    let small_disk = dirs.is_small();
    let mut saboteur = Saboteur { server, rng, notes, small_disk, leapt, pace: 100 };
    let made = saboteur.all(&plan.faults).await;
    (report.notes, report.leapt) = (saboteur.notes, saboteur.leapt);
    made?;
    cluster.revive().await
}

/// Starts all clients and watchers.
fn populate(
    plan: &Plan,
    world: &Arc<World>,
    rng: &mut Rng,
    clients: &mut JoinSet<()>,
    watchers: &mut JoinSet<()>,
) -> Arc<LockState> {
    let kube = plan.profile == Profile::Kubernetes;
    let cache = kube::Cache::default();
    let shared = Arc::new(LockState::default());
    for nth in 0..plan.clients {
        let mut client = Client::new(world, rng.fork());
        // Pin one client to each member, so that an isolated member's responses are checked too.
        client.home = world.entries().nth(nth as usize).filter(|_| plan.members > 1);
        match plan.profile {
            Profile::Kubernetes => clients.spawn(kube::run(client, cache.clone(), nth % 2 == 0)),
            Profile::Append => clients.spawn(lists::run(client)),
            Profile::Lock => clients.spawn(locks::run(client, Arc::clone(&shared))),
            profile => clients.spawn(traffic::run(client, profile, !plan.etcds.is_empty())),
        };
    }
    clients.spawn(traffic::compact(Client::new(world, rng.fork())));
    clients.spawn(traffic::maintain(Client::new(world, rng.fork())));
    let prefix = if kube { kube::PREFIX } else { traffic::PREFIX };
    for _ in 0..plan.watchers {
        watchers.spawn(watcher::run(Arc::clone(world), rng.fork(), prefix));
    }
    // etcd's proposals can enter the log in any term, and a proxy hides the member of a put.
    if plan.members > 1 && plan.etcds.is_empty() && !plan.proxy {
        let mut rng = rng.clone();
        for host in world.entries() {
            clients.spawn(abandon::run(Client::new(world, rng.fork()), host));
        }
    }
    shared
}

/// Merges the members' WALs, and runs the history checkers.
fn verdict(cluster: &Cluster<'_>, history: &mut History, report: &mut Report) {
    let merged = cluster.logs().and_then(|(current, former)| {
        report.snapshots = current.iter().chain(&former).map(|log| log.installed).sum();
        log::merge(&current, &former)
    });
    match merged {
        Err(why) => return report.violations.push(why.to_string()),
        Ok(entries) => history.log = entries,
    }
    report.violations.extend(lists::judge(history));
    report.violations.extend(abandon::judge(&cluster.world, &history.log));
    match judge::check(history) {
        Ok(checked) => report.checked = checked,
        Err(broken) => report.violations.extend(broken.iter().map(ToString::to_string)),
    }
}

/// Returns by how much the term has risen in the responses that arrived before `until_ns`.
fn elections(operations: &[Operation], until_ns: u64) -> u64 {
    let term = |operation: &Operation| match &operation.outcome {
        Outcome::Ok(response) if operation.ended_ns < until_ns => {
            Some(response.header()?.raft_term)
        }
        _ => None,
    };
    // Some responses have no term.
    let terms = || operations.iter().filter_map(term).filter(|term| *term > 0);
    terms().max().unwrap_or(0) - terms().min().unwrap_or(0)
}

/// Collects the history of the run, and checks it for violations.
async fn conclude(
    cluster: &mut Cluster<'_>,
    lived: anyhow::Result<RunResults>,
    report: &mut Report,
) -> History {
    let world = Arc::clone(&cluster.world);
    let (operations, watches, complaints) = world.take();
    let clock_ahead_ns = u64::try_from(report.leapt.as_nanos()).unwrap_or(u64::MAX);
    let starts = world.starts();
    let mut history = History { operations, watches, clock_ahead_ns, starts, ..History::default() };
    report.violations.extend(complaints);
    let count = |which: fn(&Outcome) -> bool| {
        history.operations.iter().filter(|o| which(&o.outcome)).count()
    };
    report.answered = count(|o| matches!(o, Outcome::Ok(_)));
    report.refused = count(|o| matches!(o, Outcome::Refused(_)));
    report.unknown = count(|o| matches!(o, Outcome::Unknown));
    report.events =
        history.watches.iter().flat_map(|w| &w.responses).map(|(_, r)| r.events.len()).sum();
    match lived {
        Err(why) => report.violations.push(why.to_string()),
        Ok(life) => {
            report.elections = elections(&history.operations, u64::MAX);
            report.needless_elections = elections(&history.operations, life.warmed_up);
            history.healed_ns = Some(life.healed);
            history.observations = life.seen;
            report.notes.extend(life.shared.note());
            report.violations.extend(life.shared.judge());
            report.violations.extend(cluster.check_files().await);
            // The check is slow, and must not block the tasks of other runs.
            block_in_place(|| verdict(cluster, &mut history, report));
        }
    }
    report.entries = history.log.len();
    history
}

#[cfg(test)]
mod tests {
    use etch_api::pb::etcdserverpb as pb;
    use etch_sim::history::{Request, Response};

    use super::*;

    #[test]
    fn elections_are_counted_up_to_a_time() {
        let operations = [(10, 2), (20, 0), (30, 3), (40, 6)].map(|(ended_ns, raft_term)| {
            let header = Some(pb::ResponseHeader { raft_term, ..Default::default() });
            let response = Response::Put(pb::PutResponse { header, ..Default::default() });
            let request = Request::Put(pb::PutRequest::default());
            let outcome = Outcome::Ok(response);
            Operation { client: 1, member: 1, sent_ns: 0, ended_ns, request, outcome }
        });
        assert_eq!([5, 25, 35, u64::MAX].map(|until| elections(&operations, until)), [0, 0, 1, 4]);
    }
}
