//! Benchmarks of three-member clusters. CPU time and memory are summed over all members unless
//! stated otherwise.

use std::time::Duration;

use anyhow::bail;

use crate::catch_up;
use crate::closed::{self, Outcome};
use crate::engine::Engine;
use crate::flush::Flushes;
use crate::kubernetes;
use crate::loads::{self, PUT, Scale};
use crate::measure::{Measure, Sample, Window};
use crate::official;
use crate::pause;
use crate::requests;
use crate::rows::{Aim, Row};
use crate::server::Server;
use crate::slow_disk::SlowDisk;
use crate::usage::Resident;

use Aim::{AtLeast, AtMost, Own};
use Measure::{
    Anonymous, CatchingUp, CaughtUp, Cpu, CutOff, P50, P99, Pause, Rate, SlowFollower, SlowLeader,
};

/// All cluster benchmarks.
pub const ROWS: &[Row] = &[
    Row {
        name: "cluster-put",
        about: "three members: durable put of 256 B, 50 connections x 20 streams to the leader",
        aims: &[(Cpu, AtMost(0.1)), (Rate, AtLeast(4.0))],
        run: |server, scale| {
            server.begin(3)?;
            loads::unary(server, scale, PUT, [50, 20], requests::puts(100_000, 256, 1))
        },
    },
    Row {
        name: "cluster-put-memory",
        about: "three members: `cluster-put` with 100,000 puts on both servers",
        aims: &[(Anonymous, AtMost(1.0))],
        run: |server, scale| {
            server.begin(3)?;
            loads::counted(server, scale.keys, PUT, [50, 20], requests::puts(100_000, 256, 1))
        },
    },
    Row {
        name: "cluster-put-official",
        about: "three members: `cluster-put` by etcd's `benchmark`, 1000 clients on all members",
        aims: &[(Cpu, AtMost(0.1))],
        run: |server, scale| {
            server.begin(3)?;
            official::put(server, [100, 1000], scale)
        },
    },
    Row {
        name: "cluster-put-1",
        about: "three members: durable put of 256 B to the leader, one at a time",
        aims: &[(P50, AtMost(0.5))],
        run: |server, scale| {
            server.begin(3)?;
            loads::unary(server, scale, PUT, [1, 1], requests::puts(100_000, 256, 2))
        },
    },
    Row {
        name: "cluster-get",
        about: "three members: linearizable get of 256 B from the leader, 50 connections x 20 streams",
        aims: &[(Cpu, AtMost(0.1))],
        run: |server, scale| {
            server.begin(3)?;
            loads::gets(server, scale, false)
        },
    },
    Row {
        name: "cluster-get-official",
        about: "three members: linearizable get by etcd's `benchmark`, 1000 clients on all members",
        aims: &[(Cpu, AtMost(0.1))],
        run: |server, scale| {
            server.begin(3)?;
            official::range(server, [100, 1000], scale)
        },
    },
    Row {
        name: "cluster-get-follower",
        about: "three members: linearizable get of 256 B from a follower, 50 connections x 20 streams",
        aims: &[(Cpu, AtMost(0.1))],
        run: |server, scale| {
            server.begin(3)?;
            server.ask_follower();
            loads::gets(server, scale, false)
        },
    },
    Row {
        name: "cluster-reads-under-writes",
        about: "three members: 64 writers at full speed and 4 readers, all at the leader: the reads",
        aims: &[(P99, AtMost(0.25))],
        run: |server, scale| {
            server.begin(3)?;
            loads::reads_under_writes(server, scale)
        },
    },
    Row {
        name: "cluster-fan-out",
        about: "three members: one key, 1,000 watchers spread over all: an operation is an event",
        aims: &[(Cpu, AtMost(0.25))],
        run: |server, scale| {
            server.begin(3)?;
            loads::fan_out(server, scale, 10, 100)
        },
    },
    Row {
        name: "cluster-leader-killed",
        about: "three members: kill -9 of the leader during 200 puts a second through the others",
        aims: &[(Pause, AtMost(1.0))],
        run: leader_killed,
    },
    Row {
        name: "cluster-kubernetes",
        about: "three members: updates on condition and reads, 2 % lists of 500, 2 % leases, 3 watches of all",
        aims: &[(Cpu, AtMost(0.2))],
        run: kubernetes,
    },
    Row {
        name: "cluster-slow-disk",
        about: "three members: 1,000 puts a second through all of them, while the flushes of none, of a follower, or of \
                the leader take 20 times as long",
        aims: &[(SlowFollower, Own(1.2)), (SlowLeader, Own(1.2))],
        run: slow_disk,
    },
    Row {
        name: "cluster-catch-up",
        about: "three members with 1 GB, and a new one that gets it, during 1,000 puts a second",
        aims: &[(CaughtUp, AtMost(0.5)), (CatchingUp, Own(2.0))],
        run: catch_up::run,
    },
    Row {
        name: "cluster-memory",
        about: "three members: the leader's memory with 1M keys, then with a follower cut off for a minute of 2,000 puts \
                of 1 KiB a second",
        aims: &[(Anonymous, AtMost(1.0 / 3.0)), (CutOff, AtMost(1.0 / 3.0))],
        run: memory,
    },
];

fn leader_killed(server: &mut Server, _scale: &Scale) -> anyhow::Result<Sample> {
    server.begin(3)?;
    let mut engine = Engine::connect_all(&server.addrs()[1..], 2)?;
    let requests = requests::puts(1_000, 256, 3);
    let pause = pause::longest(&mut engine, requests, || server.kill_leader())?;
    Ok(vec![(Pause, pause.as_secs_f64() * 1e3)])
}

fn kubernetes(server: &mut Server, scale: &Scale) -> anyhow::Result<Sample> {
    /// The number of watch connections, one per Kubernetes API server.
    const WATCHING: usize = 3;
    server.begin(3)?;
    let keys = scale.keys / 10;
    loads::fill(server, keys, 1024)?;
    let mut engine = Engine::connect_all(&server.addrs(), WATCHING + 30)?;
    let window = Window::open(server)?;
    let outcome = kubernetes::run(&mut engine, WATCHING, keys, scale.time)?;
    loads::summed(window, server, &outcome, outcome.calls)
}

/// The factor by which a p99 measurement runs longer than usual, because a few stalls decide the
/// result.
const LONGER: u32 = 4;
/// The length of one time slice when loads are interleaved.
const PIECE: Duration = Duration::from_millis(200);

/// Interleaves a load over three clusters: healthy, with a slow follower, and with a slow leader.
/// On a shared machine the p99 can double between consecutive loads, which would hide a difference
/// of 20%.
fn slow_disk(server: &mut Server, scale: &Scale) -> anyhow::Result<Sample> {
    server.begin(3)?;
    let flush = Flushes::measure(server.dir())?.median();
    let disk = SlowDisk::new(server.dir(), flush * 19)?;
    let mut follower = server.another("follower")?;
    let mut leader = server.another("leader")?;
    follower.slow_follower_down(&disk)?;
    leader.slow_leader_down(&disk)?;
    let clusters = [&*server, &follower, &leader];
    let mut engines = Vec::new();
    for cluster in clusters {
        engines.push(Engine::connect_all(&cluster.addrs(), 21)?);
    }
    let mut totals = clusters.map(|_| Outcome::new());
    for turn in 0..(scale.time * LONGER).div_duration_f64(PIECE).ceil() as u64 {
        for (engine, total) in engines.iter_mut().zip(&mut totals) {
            let requests = requests::puts(100_000, 256, turn + 1);
            let piece = closed::run_open(engine, PUT, requests, 1_000.0, PIECE)?;
            total.latency.add(piece.latency)?;
        }
    }
    if !follower.asks_leader()? || !leader.asks_leader()? {
        bail!("a leader has changed, so the slow member may have had another role");
    }
    let [healthy, follower, leader] = totals.map(|total| total.percentile(99.0));
    Ok(vec![(P99, healthy), (SlowFollower, follower / healthy), (SlowLeader, leader / healthy)])
}

fn memory(server: &mut Server, scale: &Scale) -> anyhow::Result<Sample> {
    server.begin(3)?;
    loads::fill(server, scale.many_keys, 32)?;
    let filled = server.peak_of_asked();
    server.stop_follower()?;
    let mut engine = Engine::connect(server.addr(), 20)?;
    let requests = requests::puts(100_000, 1024, 6);
    closed::run_open(&mut engine, PUT, requests, 2_000.0, scale.cut_off)?;
    let cut_off = server.peak_of_asked();
    let megabytes = |peak: Resident| peak.anonymous as f64 / 1e6;
    Ok(vec![(Anonymous, megabytes(filled)), (CutOff, megabytes(cut_off))])
}
