//! Measures CPU time and bytes sent with the kernel's precise counters. The 10 ms ticks of `usage`
//! are too coarse for nearly idle voters.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{anyhow, bail};

/// The resource use of a group of processes.
pub struct Cost {
    /// User and system CPU time.
    pub cpu: Duration,
    /// TCP payload to clients, peers and replicas.
    pub sent_bytes: u64,
}

/// Counter values, keyed by thread or by connection.
type Counters = BTreeMap<String, u64>;

/// A running measurement. It misses threads and connections that end before it does.
pub struct Meter {
    pids: Vec<u32>,
    sent: Counters,
    cpu: Counters,
}

impl Meter {
    /// Begins to measure these processes.
    pub fn start(pids: Vec<u32>) -> anyhow::Result<Meter> {
        Ok(Meter { sent: sent(&sockets()?, &pids), cpu: cpu_ns(&pids)?, pids })
    }

    /// The cost since the start.
    pub fn stop(self) -> anyhow::Result<Cost> {
        let cpu = Duration::from_nanos(growth(&self.cpu, &cpu_ns(&self.pids)?));
        let sent_bytes = growth(&self.sent, &sent(&sockets()?, &self.pids));
        if !self.pids.is_empty() && (cpu.is_zero() || sent_bytes == 0) {
            bail!("the kernel has no counters for `ss -i`, or no /proc/PID/schedstat");
        }
        Ok(Cost { cpu, sent_bytes })
    }
}

fn growth(before: &Counters, after: &Counters) -> u64 {
    after.iter().map(|(key, now)| now.saturating_sub(*before.get(key).unwrap_or(&0))).sum()
}

fn cpu_ns(pids: &[u32]) -> anyhow::Result<Counters> {
    let mut all = Counters::new();
    for dir in pids.iter().map(|pid| format!("/proc/{pid}/task")) {
        for thread in fs::read_dir(&dir).map_err(|e| anyhow!("{dir}: {e}"))?.flatten() {
            let text = fs::read_to_string(thread.path().join("schedstat")).unwrap_or_default();
            let ns = text.split(' ').next().and_then(|ns| ns.parse().ok());
            all.insert(thread.path().display().to_string(), ns.unwrap_or(0));
        }
    }
    Ok(all)
}

/// One line for each TCP connection on loopback.
fn sockets() -> anyhow::Result<String> {
    let output = Command::new("ss").args(["-tinpOH", "src", "127.0.0.1"]).output();
    let output = output.map_err(|e| anyhow!("ss, of iproute2: {e}"))?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn sent(sockets: &str, pids: &[u32]) -> Counters {
    let counter = |line: &str| {
        let number = |name: &str| -> Option<u64> {
            line.split_once(name)?.1.split([' ', ',']).next()?.parse().ok()
        };
        let addresses = line.split_whitespace().skip(3).take(2).collect::<String>();
        let bytes = number("bytes_sent:")?.saturating_sub(number("bytes_retrans:").unwrap_or(0));
        pids.contains(&(number("pid=")? as u32)).then_some((addresses, bytes))
    };
    sockets.lines().filter_map(counter).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_bytes_of_these_processes_count() {
        let line = |port: u16, pid: u32, rest: &str| {
            format!(
                "ESTAB 0 0 127.0.0.1:1 127.0.0.1:{port} users:((\"e\",pid={pid},fd=9)) {rest}\n"
            )
        };
        let before = line(2, 7, "bytes_sent:100") + &line(3, 7, "bytes_sent:9000");
        let after = line(2, 7, "bytes_sent:150 bytes_retrans:10")
            + &line(4, 7, "bytes_sent:2")
            + &line(5, 77, "bytes_sent:500");
        assert_eq!(growth(&sent(&before, &[7]), &sent(&after, &[7])), 42);
    }
}
