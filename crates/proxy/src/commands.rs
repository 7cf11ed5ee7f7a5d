//! The command lines of `gateway` and `grpc-proxy`, with etcd's flags, defaults and texts.

use std::io::{self, Write};

use etch_cli::{Command, Flag, Program, Streams};
use etch_os::logging;

use crate::{gateway, grpc};

/// Runs `gateway` or `grpc-proxy` and returns the exit status. `words` are the arguments after the program's `name`.
pub fn run(name: &'static str, words: &[String]) -> u8 {
    let mut out = io::stdout();
    let mut err = RecordedStderr::default();
    let code = etch_cli::run(program(name), words, &mut Streams { out: &mut out, err: &mut err });
    logging::flush();
    if code != 0 {
        err.repeat();
    }
    code
}

fn program(name: &'static str) -> Program {
    let gateway = Command::parent(
        "gateway <subcommand>",
        "gateway related command",
        vec![Command::new("start", "start the gateway", gateway::start).flags(gateway_flags())],
    );
    let grpc_proxy = Command::parent(
        "grpc-proxy <subcommand>",
        "grpc-proxy related command",
        vec![Command::new("start", "start the grpc proxy", grpc::start).flags(grpc::flags())],
    );
    Program::new(name, Command::parent(name, "etcd server", vec![gateway, grpc_proxy]))
}

fn gateway_flags() -> Vec<Flag> {
    vec![
        Flag::text("listen-addr", "127.0.0.1:23790", "listen address"),
        Flag::text("discovery-srv", "", "DNS domain used to bootstrap initial cluster"),
        Flag::text("discovery-srv-name", "", "service name to query when using DNS discovery"),
        Flag::switch("insecure-discovery", "accept insecure SRV records"),
        Flag::text(
            "trusted-ca-file",
            "",
            "path to the client server TLS CA file for verifying the discovered endpoints when discovery-srv is provided.",
        ),
        Flag::list("endpoints", &["127.0.0.1:2379"], "comma separated etcd cluster endpoints"),
        Flag::duration(
            "retry-delay",
            1_000_000_000,
            "duration of delay before retrying failed endpoints",
        ),
        crate::stop::drain_flag(),
        threads_flag().own(),
    ]
}

/// Returns the flag `--threads`.
pub(crate) fn threads_flag() -> Flag {
    let help =
        "threads that serve clients (default one for each core up to 8, or GOMAXPROCS up to 16)";
    Flag::uint("threads", 0, help)
}

/// A writer to standard error that keeps a copy of the first line. The copy is needed because etcd
/// prints a usage error a second time at the end, without a newline.
#[derive(Default)]
struct RecordedStderr {
    first: Vec<u8>,
    whole: bool,
}

impl RecordedStderr {
    fn repeat(&self) {
        if let Some(why) = self.first.strip_prefix(b"Error: ") {
            // A failed write cannot be reported.
            let _ = io::stderr().write_all(why);
        }
    }
}

impl Write for RecordedStderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.whole {
            let line = bytes.split(|byte| *byte == b'\n').next().unwrap_or_default();
            self.first.extend_from_slice(line);
            self.whole = line.len() < bytes.len();
        }
        logging::flush();
        io::stderr().write_all(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// The command line for the log, without passwords. `--user` takes only a name, but the flag of that name in `etchctl` also
/// takes a password.
pub(crate) fn shown_args() -> Vec<String> {
    let mut is_user = false;
    let shown = |arg: std::ffi::OsString| {
        let arg = arg.to_string_lossy();
        if std::mem::replace(&mut is_user, arg == "--user") {
            return "***".to_owned();
        }
        etch_cli::redact::assignments(&etch_net::urls::without_password(&arg))
    };
    std::env::args_os().map(shown).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn called(words: &[&str]) -> (u8, String, String) {
        let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
        let mut out = Vec::new();
        let mut err = Vec::new();
        let code =
            etch_cli::run(program("etcd"), &words, &mut Streams { out: &mut out, err: &mut err });
        let text = |bytes| String::from_utf8(bytes).expect("UTF-8");
        (code, text(out), text(err))
    }

    #[test]
    fn help_is_etcds() {
        let (code, out, err) = called(&["gateway", "start", "--help"]);
        assert_eq!((code, err.as_str()), (0, ""));
        let want = "start the gateway\n\nUsage:\n  etcd gateway start [flags]\n\nFlags:\n      --discovery-srv string        DNS domain used to bootstrap initial cluster\n";
        assert!(out.starts_with(want), "{out}");
        assert!(out.contains("--retry-delay duration        duration of delay before retrying failed endpoints (default 1s)\n"), "{out}");
        let (code, out, _) = called(&["gateway"]);
        assert_eq!(code, 0);
        assert!(
            out.starts_with("gateway related command\n\nUsage:\n  etcd gateway [command]\n"),
            "{out}"
        );
    }

    #[test]
    fn a_wrong_call_is_told_twice() {
        let mut told = RecordedStderr::default();
        told.write_all(b"Error: unknown flag: --foo\nUsage:\n").expect("written");
        told.write_all(b"more\n").expect("written");
        assert_eq!(told.first, b"Error: unknown flag: --foo");
        let (code, _, err) = called(&["gateway", "start", "--foo"]);
        assert_eq!(code, 1);
        assert!(
            err.starts_with("Error: unknown flag: --foo\nUsage:\n  etcd gateway start"),
            "{err}"
        );
    }
}
