//! Keeps the memory of a server or proxy small: returns freed memory to the system when a burst is
//! over. The allocator returns memory only during later allocations, so an idle server would keep
//! the memory of its busiest second.
//!
//! Each thread releases its own free pages to the allocator's shared pool (`etch_os::allocator`).
//! The purge thread returns that pool to the system.

use std::ffi::c_long;
use std::thread;
use std::time::Duration;

/// The time between two purges, which return freed memory to the operating system. It is long enough that the
/// page faults after a purge do not slow a busy server.
const PURGE_INTERVAL: Duration = Duration::from_secs(2);
/// The value of mimalloc's option `purge_delay`. The default of a second keeps twice the memory under
/// load and after it, and saves no CPU time.
const PURGE_DELAY_MS: c_long = 100;

/// Allows transparent huge pages again, for a tool that runs the user's commands.
///
/// The allocator turns them off for the process before `main`, and child processes inherit that setting.
pub fn allow_huge_pages() {
    // A sandbox that forbids the call has forbidden the allocator's call too.
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(false);
}

/// Lowers the purge delay and starts the purge thread. The server works without that thread, so a failure to
/// start it is ignored.
pub fn give_back() {
    lower_purge_delay();
    etch_os::allocator::set_release(|| collect(false));
    let _ = thread::Builder::new().name("memory".into()).spawn(|| {
        loop {
            thread::sleep(PURGE_INTERVAL);
            collect(true);
        }
    });
}

#[allow(unsafe_code, reason = "the allocator's crate has no safe call for it")]
fn lower_purge_delay() {
    // SAFETY: `mi_option_set` only stores an integer, and may be called from any thread at any
    // time.
    unsafe {
        libmimalloc_sys::mi_option_set(libmimalloc_sys::mi_option_purge_delay, PURGE_DELAY_MS)
    };
}

/// Releases the calling thread's free pages. With `purges`, also purges the shared pool at once.
#[allow(unsafe_code, reason = "the allocator's crate has no safe call for it")]
fn collect(purges: bool) {
    // SAFETY: `mi_collect` may be called by any thread at any time. Blocks in use are not touched.
    unsafe { libmimalloc_sys::mi_collect(purges) };
}

#[cfg(test)]
mod tests {
    use super::*;

    fn anonymous_kib() -> u64 {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find(|line| line.starts_with("RssAnon:")).unwrap();
        line.split_whitespace().nth(1).unwrap().parse().unwrap()
    }

    /// One thread allocates and another frees, as with requests. No allocation follows the burst.
    #[test]
    fn a_burst_is_given_back() {
        // The test measures the whole process, so it runs in a child process without other tests.
        const IS_CHILD: &str = "ETCH_TEST_IS_CHILD";
        if std::env::var_os(IS_CHILD).is_none() {
            let child = std::process::Command::new(std::env::current_exe().unwrap())
                .args(["--exact", "memory::tests::a_burst_is_given_back"])
                .env(IS_CHILD, "1")
                .output()
                .unwrap();
            let report = String::from_utf8_lossy(&child.stdout);
            assert!(child.status.success() && report.contains(" 1 passed"), "{report}");
            return;
        }
        let blocks: Vec<Vec<u8>> =
            thread::spawn(|| (0..2_000).map(|_| vec![1; 64 << 10]).collect()).join().unwrap();
        let full = anonymous_kib();
        assert!(full > 100 << 10, "{full} KiB");
        drop(blocks);
        give_back();
        let patience = std::time::Instant::now();
        while anonymous_kib() > full / 4 {
            assert!(patience.elapsed() < Duration::from_secs(60), "{} KiB", anonymous_kib());
            thread::sleep(Duration::from_millis(50));
        }
    }
}
