//! A new member catches up while the cluster serves: how long it takes, and what it costs the
//! clients.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use etch_api::pb::etcdserverpb as pb;

use crate::call;
use crate::closed::{self, Outcome};
use crate::engine::Engine;
use crate::loads::{self, PUT, Scale};
use crate::measure::Measure::{CatchingUp, CaughtUp, P99};
use crate::measure::Sample;
use crate::requests;
use crate::server::{self, Server};

/// The number of baseline loads, whose median p99 is used. With a single long load, one disk stall
/// would inflate the baseline and hide delays during the catch-up.
const RESTS: usize = 5;
/// The load during the catch-up comes in pieces of this length, until the new member has caught up.
const PIECE: Duration = Duration::from_millis(200);
const LIMIT: Duration = Duration::from_secs(120);

/// Fills three members, and adds a fourth during 1,000 puts a second.
pub fn run(server: &mut Server, scale: &Scale) -> anyhow::Result<Sample> {
    server.begin(3)?;
    loads::fill(server, scale.backlog, 1024)?;
    thread::sleep(scale.after_backlog);
    let leader = server.addr();
    let mut engine = Engine::connect(leader, 20)?;
    let mut seed = 0;
    let mut refused = 0;
    let mut puts = |time| {
        seed += 1;
        let requests = requests::puts(100_000, 256, seed);
        let outcome = closed::offer(&mut engine, PUT, requests, 1_000.0, time);
        outcome.inspect(|outcome| refused += outcome.refused)
    };
    let mut rests = [0.0; RESTS];
    for rest in &mut rests {
        *rest = puts(scale.time)?.percentile(99.0);
    }
    let joiner = server.add_learner()?;
    let began = Instant::now();
    let mut meanwhile = Outcome::new();
    let (level, took) = thread::scope(|scope| {
        let watching = scope.spawn(|| (wait_until_level(joiner, leader, LIMIT), began.elapsed()));
        while !watching.is_finished() {
            meanwhile.latency.add(puts(PIECE)?.latency)?;
        }
        watching.join().map_err(|_| anyhow!("who watched the new member has panicked"))
    })?;
    let seen =
        CatchUp { rests, meanwhile: meanwhile.percentile(99.0), took, level: level?, refused };
    seen.sample(server.is_etch())
}

/// The measurements of one catch-up.
struct CatchUp {
    /// The p99 of each baseline load.
    rests: [f64; RESTS],
    /// The p99 during the catch-up.
    meanwhile: f64,
    took: Duration,
    /// Whether the new member caught up before the timeout.
    level: bool,
    /// The number of refused puts, which the latencies exclude.
    refused: u64,
}

impl CatchUp {
    /// Converts the measurements to a sample. Fails if etch refused puts or its new member did not catch up.
    /// etcd sometimes does either under this load, and its figures are still used: they are then too good,
    /// which can only make etch look worse in comparison.
    fn sample(mut self, is_etch: bool) -> anyhow::Result<Sample> {
        let faults = [
            (!self.level).then(|| format!("the new member has not caught up in {:.0?}", self.took)),
            (self.refused > 0).then(|| format!("{} puts were refused", self.refused)),
        ];
        for fault in faults.into_iter().flatten() {
            if is_etch {
                bail!(fault);
            }
            eprintln!("bench: etcd: {fault}; its figures count all the same");
        }
        self.rests.sort_by(f64::total_cmp);
        let rest = self.rests[RESTS / 2];
        let took = self.took.as_secs_f64() * 1e3;
        Ok(vec![(P99, rest), (CaughtUp, took), (CatchingUp, self.meanwhile / rest)])
    }
}

/// Waits until a member has applied what the leader had applied just before. False if the time is up first.
pub fn wait_until_level(
    member: SocketAddr,
    leader: SocketAddr,
    timeout: Duration,
) -> anyhow::Result<bool> {
    /// The poll interval. Each poll opens two connections, so frequent polls would add load that
    /// the baseline lacks.
    const EVERY: Duration = Duration::from_millis(100);
    /// A new etcd member accepts a call but does not answer until it has data. A late answer would
    /// be compared with an old index of the leader.
    const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);
    let applied = |of, limit| {
        let request = pb::StatusRequest {};
        let status = call::unary_within::<pb::StatusResponse>(of, server::STATUS, &request, limit);
        status.map(|status| status.raft_applied_index)
    };
    let until = Instant::now() + timeout;
    while Instant::now() < until {
        let target = applied(leader, call::LIMIT)?;
        thread::sleep(Duration::from_millis(5));
        // Errors are expected, because the new member does not respond until it has data.
        if applied(member, MEMBER_TIMEOUT).is_ok_and(|applied| applied >= target) {
            return Ok(true);
        }
        thread::sleep(EVERY);
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(level: bool, refused: u64) -> CatchUp {
        let rests = [4.0, 6.0, 900.0, 5.0, 3.0];
        CatchUp { rests, meanwhile: 15.0, took: Duration::from_secs(120), level, refused }
    }

    #[test]
    fn a_stall_at_rest_does_not_hide_a_delay_during_the_catch_up() {
        let sample = seen(true, 0).sample(true).unwrap();
        assert!(sample == [(P99, 5.0), (CaughtUp, 120e3), (CatchingUp, 3.0)]);
    }

    #[test]
    fn only_etcd_may_refuse_puts_or_stay_behind() {
        assert_eq!(seen(true, 64).sample(true).err().unwrap().to_string(), "64 puts were refused");
        let behind = seen(false, 0).sample(true).err().unwrap().to_string();
        assert_eq!(behind, "the new member has not caught up in 120s");
        assert!(seen(false, 64).sample(false).unwrap() == seen(true, 0).sample(false).unwrap());
    }
}
