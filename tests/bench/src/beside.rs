//! Measures the latency of small requests while another client lists a gigabyte. Each program
//! serves one list in the same time, because a loop would give the faster program more load.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::anyhow;
use etch_api::pb::etcdserverpb as pb;

use crate::call;
use crate::closed;
use crate::engine::Engine;
use crate::loads::{self, PUT, RANGE, Scale};
use crate::measure::{Measure, Sample};
use crate::requests;
use crate::rows::{Aim, Row};
use crate::server::Server;

/// The `beside-lists` benchmark.
pub const ROW: Row = Row {
    name: "beside-lists",
    about: "1,000 gets and 500 puts a second beside a client that lists 1 GB once",
    aims: &[(Measure::GetBeside, Aim::Own(2.0)), (Measure::PutBeside, Aim::Own(2.0))],
    run,
};

/// Bytes of a value: with the usual number of keys they make a gigabyte.
const VALUE: usize = 10 << 10;
/// Keys of the small requests.
const KEYS: u64 = 1_000;
/// The measurement beside the list takes this many times `--seconds`, so that etcd finishes its list too.
const LIST_TIME_FACTOR: u32 = 5;

fn run(server: &mut Server, scale: &Scale) -> anyhow::Result<Sample> {
    loads::fill(server, scale.keys, VALUE)?;
    small(server, scale.time / 2)?;
    let mut rests = vec![small(server, scale.time)?];
    server.peak();
    let (beside, listed) = beside(server, scale)?;
    let peak = server.peak();
    rests.push(small(server, scale.time)?);
    // Average the baselines from before and after, because a shared machine's speed varies.
    let rest = |at: usize| (rests[0][at] + rests[1][at]) / 2.0;
    Ok(vec![
        (Measure::IdleGet, rest(0)),
        (Measure::IdlePut, rest(1)),
        (Measure::GetBeside, beside[0] / rest(0)),
        (Measure::PutBeside, beside[1] / rest(1)),
        (Measure::Listed, listed as f64 / (LIST_TIME_FACTOR * scale.time).as_secs_f64() / 1e6),
        (Measure::Anonymous, peak.anonymous as f64 / 1e6),
    ])
}

/// Sends small gets and puts at fixed rates for `time`. Returns the p99 latency of the gets and of the puts,
/// in microseconds.
fn small(server: &Server, time: Duration) -> anyhow::Result<[f64; 2]> {
    // Some of etcd's puts can time out beside the list. Leaving them out only favors etcd.
    let send = if server.is_etch() { closed::run_open } else { closed::offer };
    let load = |path, requests: fn() -> closed::Requests, rate| {
        let addr = server.addr();
        move || {
            let mut engine = Engine::connect(addr, 10)?;
            send(&mut engine, path, requests(), rate, time).map(|o| o.percentile(99.0))
        }
    };
    let puts = load(PUT, || requests::puts_elsewhere(KEYS, 256, 11), 500.0);
    let gets = load(RANGE, || requests::gets_elsewhere(KEYS, 12), 1_000.0);
    thread::scope(|scope| {
        let puts = scope.spawn(puts);
        let gets = gets()?;
        Ok([gets, puts.join().map_err(|_| anyhow!("the puts have panicked"))??])
    })
}

/// Runs `small` while another client lists the large values once. Also returns the bytes that were
/// listed in that time.
fn beside(server: &Server, scale: &Scale) -> anyhow::Result<([f64; 2], u64)> {
    let listed = AtomicU64::new(0);
    let request = pb::RangeRequest {
        key: requests::key_of(0).into(),
        range_end: requests::end().into(),
        ..Default::default()
    };
    thread::scope(|scope| {
        let list = scope.spawn(|| call::drain(server.addr(), RANGE, &request, &listed));
        let measured = small(server, LIST_TIME_FACTOR * scale.time);
        let listed = listed.load(Ordering::Relaxed);
        list.join().map_err(|_| anyhow!("the list has panicked"))??;
        Ok((measured?, listed))
    })
}
