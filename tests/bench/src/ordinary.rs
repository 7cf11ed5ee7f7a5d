//! The rows of ordinary loads on three members: fixed rates far below saturation, also with delay
//! between the members, and no load at all. Latency counts from when a request was due.

use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::Duration;

use anyhow::anyhow;

use crate::closed::{self, Lane, Pace, Until};
use crate::engine::Engine;
use crate::loads::{self, PUT, Scale, TXN};
use crate::lock;
use crate::measure::Measure::{self, P50, P99};
use crate::measure::{Sample, Window};
use crate::requests;
use crate::rows::Aim::{self, AtMost};
use crate::rows::Row;
use crate::server::Server;

/// The processor time of an idle cluster.
pub const IDLE_CPU: Measure = Measure::Other("CPU of all members, ms/s");
/// The anonymous memory of a follower in an idle cluster.
pub const FOLLOWER_MEMORY: Measure = Measure::Other("a follower's anonymous, MB");

const NEAR: &[(Measure, Aim)] = &[(P50, AtMost(0.6)), (P99, AtMost(0.6))];
const APART: &[(Measure, Aim)] = &[(P50, AtMost(1.0)), (P99, AtMost(1.0))];

/// Defines the steady-load benchmarks for a given round-trip time between members.
macro_rules! rows {
    ($suffix:literal, $place:literal, $rtt_ms:literal, $aims:ident) => {
        [
            rows!(@ "steady-100", $suffix, "100 puts a second", $place, $rtt_ms, $aims, |s, scale| steady(s, scale.time * 2, 100.0)),
            rows!(@ "steady-1000", $suffix, "1,000 puts a second", $place, $rtt_ms, $aims, |s, scale| steady(s, scale.time, 1000.0)),
            rows!(@ "steady-5000", $suffix, "5,000 puts a second", $place, $rtt_ms, $aims, |s, scale| steady(s, scale.time, 5000.0)),
            rows!(@ "steady-bursts", $suffix, "200 puts a second beside 8 bursts of 250", $place, $rtt_ms, $aims.split_at(1).0, beside_bursts),
            rows!(@ "steady-lock", $suffix, "the hand-over of a lock", $place, $rtt_ms, $aims.split_at(1).0, lock),
        ]
    };
    (@ $name:literal, $suffix:literal, $load:literal, $place:literal, $rtt_ms:literal, $aims:expr, $run:expr) => {
        Row {
            name: concat!($name, $suffix),
            about: concat!("three members", $place, ", clients on all: ", $load),
            aims: $aims,
            run: |server, scale| {
                server.begin_apart(3, Duration::from_millis($rtt_ms))?;
                let run: fn(&Server, &Scale) -> anyhow::Result<Sample> = $run;
                run(server, scale)
            },
        }
    };
}

const STEADY: [[Row; 5]; 3] = [
    rows!("", "", 0, NEAR),
    rows!("-1ms", " with a round trip of 1 ms", 1, APART),
    rows!("-10ms", " with a round trip of 10 ms", 10, APART),
];

const IDLE: Row = Row {
    name: "idle",
    about: "three members with 100 MB of values, and no clients",
    aims: &[(IDLE_CPU, AtMost(0.25)), (FOLLOWER_MEMORY, AtMost(0.5))],
    run: idle,
};

/// Returns the steady-load and idle benchmarks.
pub fn rows() -> impl Iterator<Item = &'static Row> {
    STEADY.iter().flatten().chain([&IDLE])
}

fn steady(server: &Server, time: Duration, rate: f64) -> anyhow::Result<Sample> {
    let mut engine = Engine::connect_all(&server.addrs(), 21)?;
    let window = Window::open(server)?;
    let outcome = closed::run_open(&mut engine, PUT, requests::puts(100_000, 256, 3), rate, time)?;
    loads::summed(window, server, &outcome, outcome.calls)
}

/// Measures the latency of steady puts while other clients send bursts.
fn beside_bursts(server: &Server, scale: &Scale) -> anyhow::Result<Sample> {
    let addrs = server.addrs();
    let bursts = || {
        let pace = Pace { rate: 2000.0, burst: 250, time: scale.time };
        let requests = requests::puts(100_000, 256, 4);
        let stop = AtomicBool::new(false);
        closed::offer_paced(&mut Engine::connect_all(&addrs, 21)?, PUT, requests, pace, &stop)
    };
    let mut engine = Engine::connect_all(&addrs, 3)?;
    let window = Window::open(server)?;
    thread::scope(|scope| {
        let bursts = scope.spawn(bursts);
        let requests = requests::puts_elsewhere(1000, 256, 5);
        let steady = closed::run_open(&mut engine, PUT, requests, 200.0, scale.time)?;
        let bursts = bursts.join().map_err(|_| anyhow!("the bursts have panicked"))??;
        loads::summed(window, server, &steady, steady.calls + bursts.calls)
    })
}

fn lock(server: &Server, scale: &Scale) -> anyhow::Result<Sample> {
    let window = Window::open(server)?;
    let outcome = lock::hand_overs(server, scale.time)?;
    loads::summed(window, server, &outcome, outcome.calls)
}

fn idle(server: &mut Server, scale: &Scale) -> anyhow::Result<Sample> {
    server.begin(3)?;
    // Write each key in its own raft entry, as ordinary clients do.
    let requests = requests::txns(scale.keys, 1, 1000);
    let lane = Lane { path: TXN, connections: 20, streams: 10, requests };
    closed::run(&mut Engine::connect(server.addr(), 20)?, vec![lane], Until::Calls(scale.keys))?;
    server.ask_follower();
    thread::sleep(scale.time);
    server.peak();
    // Measure for longer, because the kernel counts CPU time in ticks of 10 ms.
    let before = server.usage()?;
    let time = scale.time * 3;
    thread::sleep(time);
    let cpu = server.usage()?.since(before).cpu;
    let memory = server.peak_of_asked().anonymous as f64 / 1e6;
    Ok(vec![(IDLE_CPU, 1e3 * cpu.div_duration_f64(time)), (FOLLOWER_MEMORY, memory)])
}
