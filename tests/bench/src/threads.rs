//! How gets scale from one network thread to two.
//!
//! By default, etch starts one network thread for each core that it may use, up to 8. So the servers of this
//! benchmark start on one core and on two cores, and may then use all cores. If the load generator
//! shares two cores with the server, the rate cannot double. The CPU time of a get still shows what
//! the threads lose to each other.

use std::fs;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::closed::{self, Lane, Until};
use crate::loads::{self, RANGE, Scale};
use crate::measure::Measure::{self, Other};
use crate::measure::Sample;
use crate::requests;
use crate::rows::Row;
use crate::server::Server;

/// The rate of gets with one thread and with two threads.
const RATES: [Measure; 2] = [Other("one thread: gets/s"), Other("two threads: gets/s")];
/// The server's CPU time for a get with one thread and with two threads.
const CPU: [Measure; 2] = [Other("one thread: CPU, us/get"), Other("two threads: CPU, us/get")];

const KEYS: u64 = 10_000;
const CONNECTIONS: usize = 50;
/// The servers take the load in turns of this length, because the speed of a machine varies.
const TURN: Duration = Duration::from_millis(250);

/// The benchmark. It has no figures for etcd.
pub const ROW: Row = Row {
    name: "get-threads",
    about: "`get` on an etch with one network thread and on an etch with two, in turns",
    aims: &[],
    run,
};

fn run(server: &mut Server, scale: &Scale) -> anyhow::Result<Sample> {
    if !server.is_etch() {
        return Ok(Sample::new());
    }
    let servers = [start_with_threads(server, 1)?, start_with_threads(server, 2)?];
    let mut engines = Vec::new();
    for server in &servers {
        loads::fill(server, KEYS, 256)?;
        engines.push(server.connect(CONNECTIONS)?);
    }
    let before = [servers[0].usage()?, servers[1].usage()?];
    let mut gets = [0; 2];
    let mut times = [Duration::ZERO; 2];
    for turn in 0..scale.time.div_duration_f64(TURN).ceil() as u64 {
        for (at, engine) in engines.iter_mut().enumerate() {
            let requests = requests::gets(KEYS, false, turn + 1);
            let lane = Lane { path: RANGE, connections: CONNECTIONS, streams: 20, requests };
            let outcome = closed::run(engine, vec![lane], Until::Time(TURN))?.remove(0);
            gets[at] += outcome.calls;
            times[at] += outcome.time;
        }
    }
    let mut rates = [0.0; 2];
    let mut cpu = [0.0; 2];
    for (at, server) in servers.iter().enumerate() {
        rates[at] = gets[at] as f64 / times[at].as_secs_f64();
        cpu[at] = server.usage()?.since(before[at]).cpu.as_secs_f64() * 1e6 / gets[at] as f64;
    }
    Ok(vec![
        (RATES[0], rates[0]),
        (RATES[1], rates[1]),
        (Other("gets/s, two threads / one"), rates[1] / rates[0]),
        (CPU[0], cpu[0]),
        (CPU[1], cpu[1]),
        (Other("CPU, two threads / one"), cpu[1] / cpu[0]),
    ])
}

/// Starts another etch with `count` network threads.
fn start_with_threads(like: &Server, count: usize) -> anyhow::Result<Server> {
    let all_cores = sched_getaffinity(None)?;
    let mut cores = CpuSet::new();
    let allowed = (0..CpuSet::MAX_CPU).filter(|core| all_cores.is_set(*core));
    allowed.take(count).for_each(|core| cores.set(core));
    // A child process inherits the cores of the thread that starts it.
    sched_setaffinity(None, &cores)?;
    let server = like.another(&format!("threads-{count}"));
    sched_setaffinity(None, &all_cores)?;
    let server = server?;
    let running = server.members()[0].running.as_ref();
    let (child, _) = running.ok_or_else(|| anyhow!("the member does not run"))?;
    let mut network_threads = 0;
    for task in fs::read_dir(format!("/proc/{}/task", child.id()))? {
        let task = task?;
        // A thread can end at any time.
        let Ok(name) = fs::read_to_string(task.path().join("comm")) else { continue };
        network_threads += usize::from(name.starts_with("net-"));
        let id = Pid::from_raw(task.file_name().to_string_lossy().parse()?);
        match sched_setaffinity(id, &all_cores) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => {}
            Err(why) => return Err(why.into()),
        }
    }
    ensure!(network_threads == count, "etch has {network_threads} network threads, not {count}");
    Ok(server)
}
