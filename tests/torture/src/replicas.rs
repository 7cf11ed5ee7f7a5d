//! `--replicas`: read replicas that serve all clients, and their faults.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use etch_sim::rng::Rng;
use rustix::process::Signal;
use tokio::time::sleep;

use crate::network::{Chain, Network};
use crate::partition;
use crate::plan::{Plan, choose};
use crate::process::Server;

/// Returns the flags of read replica number `nth`. If there are several replicas, the last replica follows
/// the other replicas. Every other replica follows the members that run etch.
pub fn flags(plan: &Plan, network: &Network, nth: usize) -> Vec<String> {
    let is_leaf = nth > 0 && nth + 1 == network.replicas.len();
    let hosts = if is_leaf { &network.replicas[..nth] } else { &network.hosts[..] };
    let sources = hosts.iter().filter(|host| !plan.etcds.contains(&host.number));
    let urls: Vec<&str> = sources.map(|host| &*host.advertised).collect();
    let shared = plan.flags.iter().filter(|flag| *flag != "--auto-join").cloned();
    shared.chain([format!("--replica-of={}", urls.join(","))]).collect()
}

/// Injects faults into the read replicas.
pub struct ReplicaFaults<'a> {
    /// All read replicas.
    pub replicas: &'a mut [Server],
    /// The nftables chain for partitioning replicas, if available.
    pub chain: Option<Chain>,
    /// The number of members and replicas.
    pub hosts: usize,
    /// The random number generator for the faults.
    pub rng: Rng,
    /// Descriptions of the injected faults, for the report.
    pub notes: Vec<String>,
}

impl ReplicaFaults<'_> {
    /// Makes faults until `is_over`, and at least two. Then all replicas must serve.
    pub async fn all(&mut self, is_over: &AtomicBool) -> anyhow::Result<()> {
        if self.replicas.is_empty() {
            return Ok(());
        }
        while self.notes.len() < 2 || !is_over.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(self.rng.between(100, 1000))).await;
            self.one().await?;
        }
        for replica in &mut *self.replicas {
            replica.serves().await?;
        }
        Ok(())
    }

    async fn one(&mut self) -> anyhow::Result<()> {
        let nth = self.rng.between(0, self.replicas.len() as u64 - 1) as usize;
        let replica = &mut self.replicas[nth];
        let time = Duration::from_millis(self.rng.between(200, 1500));
        let what = match (self.rng.between(0, 5), self.chain) {
            (0, _) => {
                replica.kill().await?;
                replica.launch()?;
                "killed".to_owned()
            }
            (1, _) => {
                // A process that has just started has no signal handler yet.
                replica.serves().await?;
                replica.terminate().await?;
                replica.launch()?;
                "terminated".to_owned()
            }
            (2, _) | (_, None) => {
                replica.signal(Signal::STOP)?;
                sleep(time).await;
                replica.signal(Signal::CONT)?;
                format!("paused for {time:?}")
            }
            (_, Some(chain)) => {
                let count = self.rng.pick(&[self.hosts / 2, self.hosts]);
                let others = choose(&mut self.rng, self.hosts, count);
                chain.cut(&partition::both(&[replica.setup().host.number], &others)).await?;
                sleep(time).await;
                chain.heal().await?;
                format!("cut off from {others:?} for {time:?}")
            }
        };
        self.notes.push(format!("r{nth} {what}"));
        Ok(())
    }
}
