//! Chooses every thread count that depends on the machine, for the server and the proxies.
//!
//! Each network thread has its own memory and file descriptors, and in the gRPC proxy its own
//! connections to the members. So the default counts stop growing on a machine with many cores.
//!
//! No thread uses `SCHED_BATCH`. That policy saves CPU time under full load, but beside programs that
//! use all cores, as in Kubernetes' control plane, a single put takes several times as long.

use std::num::NonZero;
use std::sync::OnceLock;
use std::{env, thread};

/// The most threads of one kind without any setting.
const DEFAULT_MAX: usize = 8;
/// The most threads of one kind that `GOMAXPROCS` selects. Pods often copy the variable from their
/// CPU limit, and get the number of the node's cores if they have no such limit.
const GOMAXPROCS_MAX: usize = 16;
/// The most network threads that `--threads` selects.
const FLAG_MAX: u64 = 1024;

static GOMAXPROCS: OnceLock<usize> = OnceLock::new();

/// Makes all counts follow the variable `GOMAXPROCS`. Only the program calls this function, because
/// an embedded server does not take settings from the environment.
pub fn read_environment() {
    if let Some(count) = env::var("GOMAXPROCS").ok().as_deref().and_then(parse_gomaxprocs) {
        let _ = GOMAXPROCS.set(count);
    }
}

/// As in Go, any value other than a positive 32-bit integer is ignored.
fn parse_gomaxprocs(text: &str) -> Option<usize> {
    text.parse::<i32>().ok().filter(|count| *count > 0).map(|count| count as usize)
}

/// The number of cores that the CPU affinity and the cgroup's CPU quota allow.
pub fn available_cores() -> usize {
    thread::available_parallelism().map_or(1, NonZero::get)
}

/// The value of `GOMAXPROCS`, or else the number of available cores.
pub fn configured_cores() -> usize {
    GOMAXPROCS.get().copied().unwrap_or_else(available_cores)
}

/// The number of threads that serve clients. `flag` is `--threads`, where 0 selects the default.
pub fn network(flag: u64) -> usize {
    choose(flag, GOMAXPROCS.get().copied(), available_cores())
}

/// The number of jobs that one background pool runs at a time.
pub fn background() -> usize {
    network(0)
}

/// The number of passwords that are hashed at a time. A crowd of logins may use all cores, as in
/// etcd: a hash takes only a few KiB, and its thread ends afterwards.
pub fn password_hashing() -> usize {
    configured_cores().min(available_cores())
}

fn choose(flag: u64, gomaxprocs: Option<usize>, cores: usize) -> usize {
    match (flag, gomaxprocs) {
        (1.., _) => flag.min(FLAG_MAX) as usize,
        (0, Some(count)) => count.min(GOMAXPROCS_MAX),
        (0, None) => cores.min(DEFAULT_MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_flag_selects_many_threads() {
        for (flag, variable, cores, expected) in [
            (0, "", 2, 2),
            (0, "", 96, 8),
            (0, "3", 96, 3),
            (0, "16", 2, 16),
            (0, "96", 96, 16),
            (0, "0", 4, 4),
            (0, "-1", 4, 4),
            (0, "500m", 4, 4),
            (32, "3", 2, 32),
            (u64::MAX, "", 2, 1024),
        ] {
            let chosen = choose(flag, parse_gomaxprocs(variable), cores);
            assert_eq!(chosen, expected, "{flag}, {variable:?}, {cores}");
        }
    }
}
