//! Prompts for a password.

use std::io::Read as _;

use etch_cli::stdio::stdin;
use etch_cli::{Failure, print};

use crate::exit;
use crate::terminal::{Input, Silence};

/// Prints `prompt` and reads a password, with the terminal's echo turned off.
pub fn ask(prompt: &str) -> Result<String, Failure> {
    let silence = Silence::begin(Input::Lines);
    // The password can be entered even if the prompt is not shown.
    let _ = print(prompt.as_bytes());
    let mut line = Vec::new();
    for byte in stdin().bytes() {
        match byte.map_err(|e| Failure::new(exit::ERROR, e.to_string()))? {
            b'\n' => break,
            key if silence.as_ref().is_some_and(|s| s.interrupts().contains(&key)) => {
                return Err(Failure::silent(u8::MAX));
            }
            byte => line.push(byte),
        }
    }
    drop(silence);
    let _ = print(b"\n");
    secret(line)
}

/// Converts an input line to the password. Unlike etcdctl, keeps surrounding spaces, because
/// passwords that were set at this prompt may include them.
fn secret(line: Vec<u8>) -> Result<String, Failure> {
    let line = String::from_utf8(line).map_err(|e| Failure::new(exit::ERROR, e.to_string()))?;
    Ok(line.trim_end_matches('\r').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};
    use std::time::Duration;

    use rustix::fs::{Mode, OFlags, open};
    use rustix::process::{Pid, Signal, kill_process};
    use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
    use rustix::termios::{LocalModes, tcgetattr};

    #[test]
    fn spaces_around_a_secret_count() {
        assert_eq!(secret(b" a b \r".to_vec()), Ok(" a b ".to_owned()));
    }

    /// The environment variable that makes the test run as the child process that prompts.
    const ASKS: &str = "ETCH_TEST_ASKS";

    #[test]
    fn after_a_signal_the_terminal_shows_again_what_is_typed() {
        if std::env::var_os(ASKS).is_some() {
            let _ = ask("Password: ");
            return;
        }
        let screen = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a terminal");
        grantpt(&screen).expect("its owner");
        unlockpt(&screen).expect("its lock");
        let name = ptsname(&screen, Vec::<u8>::new()).expect("its name");
        let keys = open(name, OFlags::RDWR | OFlags::NOCTTY, Mode::empty()).expect("it opens");
        let shows = || tcgetattr(&keys).expect("modes").local_modes.contains(LocalModes::ECHO);
        for signal in [Signal::INT, Signal::TERM] {
            assert!(shows());
            let mut asking = Command::new(std::env::current_exe().expect("a path"))
                .args(["--exact", "--nocapture"])
                .arg("password::tests::after_a_signal_the_terminal_shows_again_what_is_typed")
                .env(ASKS, "")
                .stdin(keys.try_clone().expect("one more"))
                .stdout(Stdio::null())
                .spawn()
                .expect("it starts");
            for _ in 0..2000 {
                if !shows() {
                    break;
                }
                std::thread::sleep(Duration::from_millis(10));
            }
            kill_process(Pid::from_child(&asking), signal).expect("it runs");
            assert_eq!(asking.wait().expect("it ends").code(), Some(u8::MAX.into()));
        }
        assert!(shows());
    }
}
