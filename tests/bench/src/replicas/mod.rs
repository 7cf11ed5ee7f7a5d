//! `--replicas`: what read replicas save three voters, what they cost them, and what a watcher
//! costs a replica.

mod cost;
mod storm;

use std::net::SocketAddr;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};

use self::cost::Meter;
use self::storm::{KEYS, MISSED_MAX, Storm, VALUE_BYTES, WATCHERS};
use crate::catch_up::wait_until_level;
use crate::closed::{self, Lane, Until};
use crate::engine::Engine;
use crate::loads::{self, PUT};
use crate::member::{Member, free_ports};
use crate::options::Options;
use crate::server::{Server, Subject};
use crate::streams::FanOutLoad;
use crate::{requests, streams};

const LIMIT: Duration = Duration::from_secs(60);
/// The pause before a measurement, in which the setup's commits and digest comparisons finish.
const SETTLE: Duration = Duration::from_secs(1);
const PUTS_PER_SECOND: f64 = 1000.0;

/// Running replicas. They are killed on drop.
struct Replicas(Vec<Member>);

impl Replicas {
    /// Starts `count` replicas. Their sources are assigned round-robin, so that runs are
    /// comparable.
    fn start(cluster: &Server, count: usize) -> anyhow::Result<Replicas> {
        let mut all = Replicas(Vec::new());
        for (nth, source) in cluster.members().iter().cycle().take(count).enumerate() {
            let at = cluster.members().len() + nth;
            let ports = free_ports(1)?.0[0];
            let mut replica = Member::new(at, ports, cluster.dir(), Duration::ZERO)?;
            let flags = [format!("--replica-of={}", source.peer_url())];
            replica.launch(Command::new(cluster.program()), &replica.peer(), &flags)?;
            all.0.push(replica);
        }
        all.catch_up(cluster)?;
        thread::sleep(SETTLE);
        Ok(all)
    }

    fn catch_up(&self, cluster: &Server) -> anyhow::Result<()> {
        for addr in self.addrs() {
            if !wait_until_level(addr, cluster.addr(), LIMIT)? {
                bail!("the replica at {addr} has not caught up");
            }
        }
        Ok(())
    }

    fn addrs(&self) -> Vec<SocketAddr> {
        self.0.iter().map(Member::addr).collect()
    }

    /// Returns the sum of the replicas' peak anonymous memory since the last call, in bytes.
    fn peak(&self) -> f64 {
        let running = self.0.iter().filter_map(|replica| replica.running.as_ref());
        running.map(|(_, memory)| memory.take_peak().anonymous as f64).sum()
    }
}

impl Drop for Replicas {
    fn drop(&mut self) {
        self.0.iter_mut().for_each(Member::end);
    }
}

fn meter(processes: &[Member]) -> anyhow::Result<Meter> {
    Meter::start(processes.iter().filter_map(|p| Some(p.running.as_ref()?.0.id())).collect())
}

/// Runs the read replica benchmarks, and prints their three tables.
pub fn run(watchers: usize, [etcd, etch]: &[Subject; 2], options: &Options) -> anyhow::Result<()> {
    let clients = watchers.div_ceil(WATCHERS);
    let time = options.scale.time;
    println!(
        "{clients} clients at once list {KEYS} keys of {VALUE_BYTES} B, and resume {WATCHERS} watches each that have \
         missed up to {MISSED_MAX} puts"
    );
    heading(&["Clients on", "Voters send, MB", "Voters' CPU, ms", "All served after, s"]);
    for (name, subject, has_proxy, replicas) in [
        ("etcd", etcd, false, 0),
        ("etcd's proxy", etcd, true, 0),
        ("etch", etch, false, 0),
        ("three replicas", etch, false, 3),
    ] {
        let mut cluster = prepare(subject, options)?;
        if has_proxy {
            cluster.put_behind("grpc-proxy")?;
        }
        println!("| {name} | {} |", resume(&cluster, replicas, clients)?);
    }
    println!("\n{PUTS_PER_SECOND} puts of {VALUE_BYTES} B a second to the leader; for each put:");
    heading(&["Replicas", "Voters send, B", "Voters' CPU, µs", "One replica's CPU, µs"]);
    for replicas in [0, 1, 3, 10] {
        println!("| {replicas} | {} |", write(&prepare(etch, options)?, replicas, time)?);
    }
    println!("\nWatchers of one key on one replica, and one put at a time");
    heading(&[
        "Connections x watchers",
        "Memory of a watcher, B",
        "With events, B",
        "CPU for an event, µs",
        "Sent for an event, B",
    ]);
    let cluster = prepare(etch, options)?;
    for each in [1, WATCHERS, 10 * WATCHERS] {
        println!("| {clients} x {each} | {} |", watch(&cluster, clients, each, time)?);
    }
    Ok(())
}

fn heading(columns: &[&str]) {
    println!("\n| {} |\n|{}", columns.join(" | "), "---|".repeat(columns.len()));
}

/// Three new members with keys and history.
fn prepare(subject: &Subject, options: &Options) -> anyhow::Result<Server> {
    let mut cluster = Server::start(subject, &options.dir)?;
    if subject.name == "etch" {
        cluster.set_flags(vec!["--replica-feed=any-peer".into()]);
    }
    cluster.begin(3)?;
    loads::fill(&cluster, KEYS, VALUE_BYTES)?;
    let requests = requests::puts(KEYS, VALUE_BYTES, 1);
    let puts = Lane { path: PUT, connections: 1, streams: 20, requests };
    closed::run(&mut Engine::connect(cluster.addr(), 1)?, vec![puts], Until::Calls(MISSED_MAX))?;
    Ok(cluster)
}

fn resume(cluster: &Server, replicas: usize, clients: usize) -> anyhow::Result<String> {
    let replicas = Replicas::start(cluster, replicas)?;
    let addrs = if replicas.0.is_empty() { cluster.addrs() } else { replicas.addrs() };
    let mut storm = Storm::new(clients, cluster.status()?.header.unwrap_or_default().revision);
    let voters = meter(cluster.members())?;
    let began = Instant::now();
    let mut engine = Engine::connect_all(&addrs, clients)?;
    let outcome = engine.run(&mut storm, LIMIT);
    let took = began.elapsed().as_secs_f64();
    let cost = voters.stop()?;
    let rest = match outcome.map_err(|why| anyhow!("only {} were served: {why}", storm.served)) {
        Ok(()) => String::new(),
        Err(why) if cluster.is_etch() => return Err(why),
        // If etcd does not serve all clients, its figures understate its cost.
        Err(why) => format!(" ({why})"),
    };
    let megabytes = cost.sent_bytes as f64 / 1e6;
    Ok(format!("{megabytes:.3} | {} | {took:.2}{rest}", cost.cpu.as_millis()))
}

fn write(cluster: &Server, count: usize, time: Duration) -> anyhow::Result<String> {
    let replicas = Replicas::start(cluster, count)?;
    let mut engine = Engine::connect(cluster.addr(), 20)?;
    let followers = meter(&replicas.0)?;
    let voters = meter(cluster.members())?;
    let requests = requests::puts(KEYS, VALUE_BYTES, 2);
    let puts = closed::run_open(&mut engine, PUT, requests, PUTS_PER_SECOND, time)?.calls as f64;
    replicas.catch_up(cluster)?;
    let voters = voters.stop()?;
    let followers = followers.stop()?;
    Ok(format!(
        "{:.0} | {:.0} | {:.0}",
        voters.sent_bytes as f64 / puts,
        voters.cpu.as_micros() as f64 / puts,
        followers.cpu.as_micros() as f64 / puts / count.max(1) as f64
    ))
}

fn watch(cluster: &Server, clients: usize, each: usize, time: Duration) -> anyhow::Result<String> {
    let replica = Replicas::start(cluster, 1)?;
    // Discard the memory peak of the replica's initial database copy.
    replica.peak();
    let empty = replica.peak();
    let mut begun = None;
    let mut engine = Engine::connect_all(&replica.addrs(), clients + 1)?;
    let begin = || begun = Some((replica.peak(), meter(&replica.0)));
    let events =
        streams::fan_out(&mut engine, FanOutLoad::small(each, 1), time, begin)?.events as f64;
    let (idle, meter) = begun.ok_or_else(|| anyhow!("the watches were not created"))?;
    let cost = meter?.stop()?;
    let [idle, busy] = [idle, replica.peak()].map(|peak| (peak - empty) / (clients * each) as f64);
    let cpu = cost.cpu.as_micros() as f64 / events;
    let sent = cost.sent_bytes as f64 / events;
    Ok(format!("{idle:.0} | {busy:.0} | {cpu:.2} | {sent:.0}"))
}
