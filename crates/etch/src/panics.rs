//! The panic hook of the server and the proxies.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::{panic, thread};

use etch_os::logging;

/// Makes a panic print the queued log lines and then its message. Rust's default hook would wait
/// forever if standard error is not read, and the process would neither serve nor exit.
pub fn install_hook() {
    panic::set_hook(Box::new(|panic| {
        let backtrace = Backtrace::capture();
        let details: String = match backtrace.status() {
            BacktraceStatus::Captured => format!("stack backtrace:\n{backtrace}"),
            _ => "note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace"
                .into(),
        };
        let thread = thread::current();
        let name = thread.name().unwrap_or("<unnamed>");
        logging::print_error(format_args!("\nthread '{name}' {panic}\n{details}"));
    }));
}

#[cfg(test)]
mod tests {
    use std::env;
    use std::process::{self, Child, Command, Stdio};
    use std::time::{Duration, Instant};

    use etch_os::log_info;

    use super::*;

    const IS_CHILD: &str = "ETCH_TEST_IS_CHILD";
    const PANICKED: i32 = 7;

    fn start_child() -> Child {
        Command::new(env::current_exe().unwrap())
            .args(["--nocapture", "a_panic_follows_the_last_lines_and_survives_a_blocked_log"])
            .env(IS_CHILD, "1")
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    }

    #[test]
    fn a_panic_follows_the_last_lines_and_survives_a_blocked_log() {
        if env::var_os(IS_CHILD).is_some() {
            install_hook();
            let log = logging::Logger::bootstrap();
            // More than a pipe holds.
            (0..200).for_each(|_| log_info!(log, &"x".repeat(10_000)));
            log_info!(log, "the last line");
            let _ = panic::catch_unwind(|| panic!("a broken invariant"));
            process::exit(PANICKED);
        }
        let text = String::from_utf8(start_child().wait_with_output().unwrap().stderr).unwrap();
        let (_, end) = text.split_once("the last line").expect("the last line");
        assert!(end.contains("panicked at") && end.contains("a broken invariant"), "{end}");

        let mut unread = start_child();
        let deadline = Instant::now() + Duration::from_secs(60);
        while unread.try_wait().unwrap().is_none() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(50));
        }
        unread.kill().unwrap();
        assert_eq!(unread.wait().unwrap().code(), Some(PANICKED));
    }
}
