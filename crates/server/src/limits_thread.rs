//! The thread `limits`, which measures the memory in use. It owns the thread that reloads the limits
//! file, so that a volume that hangs does not stop the measurement.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use etch_config::Config;
use etch_os::log_warn;
use etch_tls::Reloader;

use crate::memory::POLL_INTERVAL;
use crate::shared::Shared;

/// How often the limits file is polled.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the memory is measured while it has no limit.
const UNLIMITED_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the thread looks for a cgroup that has got a memory limit.
const CGROUP_SEARCH_INTERVAL: Duration = Duration::from_secs(5);
/// While less than half of the memory limit is in use, the poll interval for memory is longer by this factor.
const LOW_USAGE_POLL_FACTOR: u32 = 5;

/// Starts the threads. They end with the member.
pub fn start(shared: &Arc<Shared>, config: &Config) -> anyhow::Result<()> {
    if shared.memory.limit() > 0 && !shared.memory.is_measured() {
        log_warn!(
            shared.member.log,
            "the kernel does not report the memory in use apart from mapped files; requests are not refused near the \
             memory limit",
            "memory-limit" => shared.memory.limit(),
        );
    }
    let has_file = shared.usage.budgets.have_a_file();
    let reloader = has_file.then(|| poll_file(shared, &config.limits_file)).transpose()?;
    let own = Arc::clone(shared);
    let follows_cgroup = config.memory_limit == 0;
    let body = move || {
        measure_memory(&own, follows_cgroup);
        drop(reloader);
    };
    shared.member.lifecycle.spawn("limits", body).map(drop)
}

/// Reloads the limits file when it changes, until the result is dropped.
fn poll_file(shared: &Arc<Shared>, path: &str) -> anyhow::Result<Reloader<()>> {
    let shared = Arc::clone(shared);
    let path = path.to_owned();
    let mut was_auth_off = false;
    Reloader::start((), Some(FILE_POLL_INTERVAL), move || {
        let has_changed =
            !is_just_emptied(&path, SystemTime::now()) && shared.usage.budgets.reload();
        // Until the member has caught up, it may not know that authentication is on.
        let is_published = shared.member.lifecycle.progress().is_published;
        let is_auth_off = is_published && !shared.member.auth.is_enabled();
        let has_warned = was_auth_off && !has_changed;
        if is_auth_off && !has_warned {
            warn_of_user_limits(&shared);
        }
        was_auth_off = is_auth_off;
    })
}

fn measure_memory(shared: &Shared, follows_cgroup: bool) {
    let mut searched = Instant::now();
    let memory = &shared.memory;
    for number in 0.. {
        if follows_cgroup && searched.elapsed() >= CGROUP_SEARCH_INTERVAL {
            searched = Instant::now();
            memory.find_cgroup();
        }
        memory.measure(number);
        let pause = match memory.limit() {
            0 => UNLIMITED_POLL_INTERVAL,
            limit if memory.used() < limit / 2 => POLL_INTERVAL * LOW_USAGE_POLL_FACTOR,
            _ => POLL_INTERVAL,
        };
        if shared.member.lifecycle.wait(pause, |progress| progress.is_halted).is_halted {
            return;
        }
    }
}

/// Whether the file may be in the middle of a save: some editors truncate it first, and an empty file would lift all
/// limits until the next poll.
fn is_just_emptied(path: &str, now: SystemTime) -> bool {
    // Lossy: the reload reports a file that cannot be read.
    fs::metadata(path).is_ok_and(|file| {
        let age = file.modified().ok().and_then(|changed| now.duration_since(changed).ok());
        file.len() == 0 && age.is_some_and(|age| age < FILE_POLL_INTERVAL)
    })
}

/// Warns about per-user limits, which have no effect while authentication is off.
fn warn_of_user_limits(shared: &Shared) {
    let count = shared.usage.budgets.count_with_user();
    if count > 0 {
        log_warn!(
            shared.member.log,
            "limits with a user have no effect while authentication is off; select by address or certificate",
            "limits" => count,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_emptied_file_is_ignored_for_one_poll_interval() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("limits.yml");
        let name = path.to_str().expect("UTF-8");
        fs::write(&path, "").expect("written");
        let changed = fs::metadata(&path).and_then(|file| file.modified()).expect("a time");
        assert!(is_just_emptied(name, changed + FILE_POLL_INTERVAL / 2));
        assert!(!is_just_emptied(name, changed + FILE_POLL_INTERVAL));
        fs::write(&path, "limits: []").expect("written");
        assert!(!is_just_emptied(name, changed + FILE_POLL_INTERVAL / 2));
        fs::remove_file(&path).expect("removed");
        assert!(
            !is_just_emptied(name, changed + FILE_POLL_INTERVAL / 2),
            "that is for the reader to say"
        );
    }
}
