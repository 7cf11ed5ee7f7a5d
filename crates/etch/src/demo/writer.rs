//! The demo's own writes, which give the console's plots something to show.

use std::fs::File;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::member::{Member, Process};

/// The key whose value counts the attempted writes.
const KEY: &str = "shop/visits";
const INTERVAL: Duration = Duration::from_millis(200);
/// The writes end after this time, so that the archive of a forgotten demo does not fill the disk.
const DURATION: Duration = Duration::from_secs(3600);

/// Runs one `etch ctl put` at a time, and never waits for it.
pub struct Writer {
    put: Option<Process>,
    count: usize,
    next: Instant,
    end: Instant,
}

impl Writer {
    pub fn new() -> Self {
        let now = Instant::now();
        Self { put: None, count: 0, next: now, end: now + DURATION }
    }

    /// Starts the next put if it is due. The running members take turns, because each console
    /// plots the requests of its own member. A put may fail, since the user breaks the cluster.
    pub fn poll(&mut self, members: &[Member], user_flag: Option<String>) -> Result<()> {
        if let Some(Process(child)) = &mut self.put
            && child.try_wait()?.is_none()
        {
            return Ok(());
        }
        let now = Instant::now();
        let running: Vec<_> = members.iter().filter(|member| member.is_running()).collect();
        if running.is_empty() || !(self.next..self.end).contains(&now) {
            return Ok(());
        }
        self.next = now + INTERVAL;
        self.count += 1;
        let port = running[self.count % running.len()].client_port;
        let line = format!("ctl put {KEY} {} --endpoints=127.0.0.1:{port}", self.count);
        let args: Vec<_> = line.split(' ').map(str::to_owned).chain(user_flag).collect();
        self.put = Some(Process::spawn(&args, File::create("/dev/null")?)?);
        Ok(())
    }
}
