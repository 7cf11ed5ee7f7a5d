//! The texts of `--help`, `--version` and an invalid flag.

use std::fmt::Write as _;
use std::sync::OnceLock;

use crate::gates::GATES;
use crate::{Config, ETCD_VERSION, table};

/// The width of the help text, in columns.
const WIDTH: usize = 100;

/// How to call the program. Printed on its own after an invalid flag.
pub(super) const USAGE: &str = "Usage:

  etch [flags]            start a server; `etch --help` lists the flags
  etch demo               run a cluster of three members in a temporary directory
  etch certs              create, renew and list certificates
  etch ctl                read and write keys, and manage members, users and backups (etchctl)
  etch utl                restore and verify snapshots and the files of a stopped server (etchutl)
  etch archive            list, restore and verify the continuous backup
  etch gateway start      start the TCP gateway
  etch grpc-proxy start   start the gRPC proxy

  etch --version          show the version
  etch --check-config     check the given flags, the ETCD_* variables and the files that they name,
                          without starting a server
  etch --check-config --env-file F
                          also check the variables in F, such as /etc/default/etcd, as systemd
                          reads them
  etch --config-file F    read the settings from the YAML or JSON file F, and not from other flags
                          and variables

Each subcommand has its own --help. Each flag of the server also has a variable: for example, you
can set ETCD_DATA_DIR instead of --data-dir.
";

/// Returns the output of `--help`: the subcommands, and then every flag with its default, by group.
pub(super) fn text() -> String {
    let mut defaults = Config::default();
    let mut out = USAGE.to_owned();
    for (group, flags) in table::GROUPS {
        let _ = writeln!(out, "\n{group}:");
        for flag in *flags {
            let default = match flag.name {
                "data-dir" => "${name}.etcd".to_owned(),
                _ => flag.show(&mut defaults),
            };
            let _ = writeln!(out, "  --{} '{default}'", flag.name);
            push_wrapped(&mut out, flag.help);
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

/// Appends a flag's description as indented lines of at most [`WIDTH`] columns.
fn push_wrapped(out: &mut String, description: &str) {
    const INDENT: &str = "   ";
    let mut line = INDENT.to_owned();
    let mut rest = description;
    while !rest.is_empty() {
        // No line may begin with a flag, because scripts take such lines for the list of flags.
        let mut spaces = rest.match_indices(' ').map(|(at, _)| at);
        let end = spaces.find(|at| !rest[at + 1..].starts_with('-')).unwrap_or(rest.len());
        if line.len() + 1 + end > WIDTH && line != INDENT {
            let _ = writeln!(out, "{line}");
            line.truncate(INDENT.len());
        }
        let _ = write!(line, " {}", &rest[..end]);
        rest = rest.get(end + 1..).unwrap_or_default();
    }
    let _ = writeln!(out, "{line}");
}

/// Returns the output of `--version`. It has etcd's lines, for scripts that parse them, and etch's own
/// version. The line `Release` has the version under which installers for etcd know this release:
/// Kubespray restarts a member unless the output contains that text.
pub(super) fn version() -> String {
    let etch_version = env!("CARGO_PKG_VERSION");
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: {}\nGo Version: none (Rust)\nGo OS/Arch: {}/{}\n\
         Release: {ETCD_VERSION}_etch.{etch_version}\netch Version: {etch_version}\n",
        git_sha(),
        go_os(),
        go_arch(),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_is_wrapped_and_loses_no_word() {
        let text = text();
        // A flag stays on one line with its default.
        let is_wide = |line: &&str| line.len() > WIDTH && !line.starts_with("  --");
        assert_eq!(text.lines().find(is_wide), None);
        let joined = text.replace("\n    ", " ");
        for flag in table::GROUPS.iter().flat_map(|(_, flags)| *flags) {
            assert!(joined.contains(flag.help), "--{}", flag.name);
        }
    }

    #[test]
    fn the_version_for_installers_comes_before_the_last_line() {
        let etch = env!("CARGO_PKG_VERSION");
        let end = format!("\nRelease: {ETCD_VERSION}_etch.{etch}\netch Version: {etch}\n");
        assert!(version().ends_with(&end), "{}", version());
    }
}
