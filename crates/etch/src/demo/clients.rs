//! The demo's long-running clients, which give the console a lease and watchers to show.

use std::fs::File;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::member::{Member, Process};

/// The time between two checks for clients that have ended.
const INTERVAL: Duration = Duration::from_secs(1);

/// Keeps one `etch ctl elect` running, and one `etch ctl watch` for each member.
pub struct Clients {
    /// The arguments and the process of each client.
    running: Vec<(Vec<String>, Process)>,
    next: Instant,
}

impl Clients {
    pub fn new() -> Self {
        Self { running: Vec::new(), next: Instant::now() }
    }

    /// Starts the clients that are missing. A client may end, since the user breaks the cluster.
    /// A client is replaced when it needs a login.
    pub fn poll(
        &mut self,
        members: &[Member],
        endpoints: &str,
        user_flag: Option<&str>,
    ) -> Result<()> {
        if Instant::now() < self.next {
            return Ok(());
        }
        self.next = Instant::now() + INTERVAL;
        // Each console plots the watchers of its own member.
        let watches = members.iter().filter(|member| member.is_running()).map(|member| {
            format!("ctl watch --prefix shop/ --endpoints=127.0.0.1:{}", member.client_port)
        });
        let wanted: Vec<Vec<String>> = watches
            .chain([format!("ctl elect shop/leader web-1 --endpoints={endpoints}")])
            .map(|line| line.split(' ').chain(user_flag).map(str::to_owned).collect())
            .collect();
        self.running.retain_mut(|(args, Process(child))| {
            wanted.contains(args) && matches!(child.try_wait(), Ok(None))
        });
        for args in wanted {
            if !self.running.iter().any(|(running, _)| *running == args) {
                let process = Process::spawn(&args, File::create("/dev/null")?)?;
                self.running.push((args, process));
            }
        }
        Ok(())
    }
}
