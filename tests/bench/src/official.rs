//! Benchmarks that use etcd's own `benchmark` tool as the load generator.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{anyhow, bail};

use crate::certs::Certs;
use crate::loads::Scale;
use crate::measure::{Measure, Sample, Window};
use crate::server::Server;

/// `benchmark put` with these numbers of connections and clients.
pub fn put(server: &Server, clients: [usize; 2], scale: &Scale) -> anyhow::Result<Sample> {
    measure(server, clients, scale, "put --val-size=256 --key-space-size=100000")
}

/// `benchmark range` of one key.
pub fn range(server: &Server, clients: [usize; 2], scale: &Scale) -> anyhow::Result<Sample> {
    measure(server, clients, scale, "range k")
}

fn measure(
    server: &Server,
    [connections, clients]: [usize; 2],
    scale: &Scale,
    command: &str,
) -> anyhow::Result<Sample> {
    let total = if clients > 1 { scale.official[0] } else { scale.official[1] };
    let command = format!("{command} --conns={connections} --clients={clients} --total={total}");
    let window = Window::open(server)?;
    let speed = run(server, scale, &command)?;
    with_usage(speed, window, server, total)
}

/// Runs `benchmark` with the words of `command` against all members. Returns the rate and the
/// latencies.
pub fn run(server: &Server, scale: &Scale, command: &str) -> anyhow::Result<Sample> {
    let scheme = if server.certs().is_some() { "https://" } else { "" };
    let endpoints: Vec<String> =
        server.load_addrs().iter().map(|addr| format!("{scheme}{addr}")).collect();
    let output = Command::new(&scale.benchmark)
        .args(command.split_whitespace())
        .args(["--endpoints", &endpoints.join(",")])
        .args(server.certs().into_iter().flat_map(Certs::tool_flags))
        .stdin(Stdio::null())
        .output()
        .map_err(|e| anyhow!("{}: {e}", scale.benchmark.display()))?;
    let report = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() || report.contains("Error distribution") {
        let errors = String::from_utf8_lossy(&output.stderr);
        let panic = errors.find("panic:").map_or("", |at| &errors[at..]);
        bail!("benchmark failed:\n{report}{panic}");
    }
    read(&report).ok_or_else(|| anyhow!("benchmark said:\n{report}"))
}

/// Ends a measurement of `total` requests, and adds the server's resource use to the result of [`run`].
pub fn with_usage(
    speed: Sample,
    window: Window,
    server: &Server,
    total: u64,
) -> anyhow::Result<Sample> {
    let time = Duration::from_secs_f64(total as f64 / speed[0].1);
    // The load generator is a separate process here, so its CPU time is not reported.
    let used = window.close(server, total, time)?;
    Ok(speed.into_iter().chain(used.into_iter().filter(|u| u.0 != Measure::LoaderCpu)).collect())
}

/// Parses the rate and latencies from the output of `benchmark`.
fn read(report: &str) -> Option<Sample> {
    let number = |line: &str| line.split_whitespace().find_map(|w| w.parse::<f64>().ok());
    let after = |name: &str| {
        report.lines().find_map(|l| l.trim_start().strip_prefix(name)).and_then(number)
    };
    let mut sample = vec![(Measure::Rate, after("Requests/sec:")?)];
    for (name, measure) in
        [("50% in", Measure::P50), ("99% in", Measure::P99), ("99.9% in", Measure::P999)]
    {
        sample.push((measure, after(name)? * 1e6));
    }
    Some(sample)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tools_report_is_read() {
        let report = "\nSummary:\n  Total:\t0.4 secs.\n  Requests/sec:\t28123.5\n\nLatency distribution:\n  \
                      50% in 0.0010 secs.\n  99% in 0.0020 secs.\n  99.9% in 0.0040 secs.\n";
        let sample = read(report).expect("is whole");
        assert_eq!(sample[0], (Measure::Rate, 28123.5));
        assert_eq!(sample[3], (Measure::P999, 4000.0));
        assert!(read("Summary:\n").is_none());
    }
}
