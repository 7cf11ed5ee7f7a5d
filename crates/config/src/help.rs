//! The texts of `--help`, `--version` and an invalid flag.

use std::fmt::Write as _;
use std::sync::OnceLock;

use crate::gates::GATES;
use crate::{Config, ETCD_VERSION, table};

/// How to call the program. Printed on its own after an invalid flag.
pub(super) const USAGE: &str = "Usage:

  etch [flags]            start a server; `etch --help` lists the flags
  etch demo               try a cluster of three in a temporary directory
  etch certs              make, renew and list certificates
  etch ctl                read and write keys, manage members, users and backups
  etch utl                work on the files of a stopped server: restore, verify
  etch archive            list, restore and verify the continuous backup
  etch gateway start      start the TCP gateway
  etch grpc-proxy start   start the gRPC proxy

  etch --version          show the version
  etch --check-config     check the other flags, the environment, and the configuration, limits and TLS
                          files, without starting a server
  etch --config-file F    read the settings from a YAML or JSON file. Other flags and the environment
                          are then ignored. Durations are like 10m, or whole numbers of nanoseconds
";

/// Returns the help text that lists every flag with its default, by group.
pub(super) fn flags() -> String {
    let mut defaults = Config::default();
    let mut out = String::new();
    for (group, flags) in table::GROUPS {
        let _ = writeln!(out, "\n{group}:");
        for flag in *flags {
            let default = match flag.name {
                "data-dir" => "${name}.etcd".to_owned(),
                _ => flag.show(&mut defaults),
            };
            let _ = writeln!(out, "  --{} '{default}'\n    {}", flag.name, flag.help);
            if !flag.has_effect {
                out.push_str("    No effect in etch; accepted for compatibility.\n");
            }
            if flag.name == "feature-gates" {
                for gate in GATES {
                    let _ = writeln!(
                        out,
                        "    {}=true|false ({} - default={})",
                        gate.name, gate.stage, gate.default
                    );
                }
            }
        }
    }
    out.push_str("\nWarning: the unsafe flags can lose or corrupt data.\n");
    out
}

/// Returns the output of `--version`. It has etcd's lines, for scripts that parse them, and etch's own
/// version.
pub(super) fn version() -> String {
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: {}\nGo Version: none (Rust)\nGo OS/Arch: {}/{}\n\
         etch Version: {}\n",
        git_sha(),
        go_os(),
        go_arch(),
        env!("CARGO_PKG_VERSION"),
    )
}

static GIT_SHA: OnceLock<&str> = OnceLock::new();

/// Sets the Git commit that is shown in `--version` and in the log.
pub fn set_git_sha(commit: &'static str) {
    let _ = GIT_SHA.set(commit);
}

pub(super) fn git_sha() -> &'static str {
    GIT_SHA.get().copied().or(option_env!("ETCH_GIT_SHA")).unwrap_or("Not provided")
}

/// Returns the name of the operating system as Go spells it (`GOOS`).
pub(super) fn go_os() -> &'static str {
    match std::env::consts::OS {
        "macos" => "darwin",
        os => os,
    }
}

/// Returns the name of the architecture as Go spells it (`GOARCH`).
pub(super) fn go_arch() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        arch => arch,
    }
}
