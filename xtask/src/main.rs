//! The project's development tasks, run as `cargo xtask CHORE`.

#![forbid(unsafe_code)]

mod archive;
mod bench;
mod dist;
mod interop;
mod layers;
mod lookups;
mod mutants;
mod platforms;
mod smoke;
mod soak;
mod tidy;

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::anyhow;
// These dependencies only select features: see `Cargo.toml`.
#[cfg(test)]
use {etch_sim as _, loom as _, prost_build as _, tokio as _};

const HELP: &str = "\
cargo xtask CHORE

  gate    what to run before a change is merged: lint, all Rust tests, loom, fuzz targets, simulator
  lint    format, tidy and clippy
  interop builds etch and runs the Go tests against it; see `cargo xtask interop --help`
  dist    what is given to users: tarballs, a Debian package, container images; see
          `cargo xtask dist --help`
  train   makes the profile with which `dist` optimizes a release; see `cargo xtask train --help`
  release what the packages of all processors share: one image, the chart, checksums; see
          `cargo xtask release --help`
  crates  packs and builds the crates that can be published
  platforms  arm64, macOS and Windows, as far as Linux can check them; see `cargo xtask platforms --help`
  smoke   runs a cluster of three on this machine: of the program that follows, or of a new build
  generate  updates generated files: messages from `crates/api/proto`, and the references of flags,
          commands and metrics in docs, and the chart's copy of the alerts
  tidy    the project's own rules, which no compiler checks
  fuzz    parsers with hostile input; see `cargo xtask fuzz --help`
  sim     simulated clusters under faults; see `cargo xtask sim --help`
  loom    the handovers between threads, in many schedules; a filter for test names may follow
  soak    simulator, torture and fuzzing on new seeds; see `cargo xtask soak --help`
  mutants old bugs put back: each must be found; see `cargo xtask mutants --help`
  bench   etcd and etch under the same loads, and their ratios; see `cargo xtask bench --help`
  torture real processes under load, with faults; see `cargo xtask torture --help`
";

/// The loom tests are behind a feature, so that they are not built by default. The lint enables the
/// feature so that clippy checks them.
const LINT_FEATURES: &str = "etch-loom/models";
/// The cargo arguments that build all programs and tests, with the same profile and features as
/// `cargo test --workspace`, so that both share one build.
const BUILD: &[&str] = &["build", "--quiet", "--profile=test", "--workspace", "--all-targets"];

fn main() -> ExitCode {
    let chore = env::args().nth(1).unwrap_or_default();
    let root = root();
    let result = match chore.as_str() {
        "gate" => gate(&root),
        "lint" => lint(&root),
        "interop" => interop::run(&root, &env::args().skip(2).collect::<Vec<_>>()),
        "generate" => generate(&root),
        "tidy" => tidy::run(&root),
        "dist" => dist::run(&root, &env::args().skip(2).collect::<Vec<_>>()),
        "train" => dist::pgo::train(&root, &env::args().skip(2).collect::<Vec<_>>()),
        "release" => dist::release::run(&root, &env::args().skip(2).collect::<Vec<_>>()),
        "crates" => crates(&root),
        "platforms" => platforms::run(&root, &env::args().skip(2).collect::<Vec<_>>()),
        "smoke" => smoke(&root, env::args().nth(2)),
        "sim" => sim(&root, env::args().skip(2)),
        "loom" => loom(&root, env::args().skip(2)),
        "soak" => soak::run(&root, env::args().skip(2)),
        "mutants" => mutants::run(&root, env::args().skip(2).collect()),
        "torture" => torture(&root, env::args().skip(2).collect()),
        "bench" => bench::run(&root, env::args().skip(2).collect()),
        "fuzz" => fuzz(&root, env::args().skip(2)),
        "" | "help" | "--help" | "-h" => {
            print!("{HELP}");
            Ok(())
        }
        other => Err(anyhow!("unknown chore `{other}`\n\n{HELP}")),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("xtask: {why}");
            ExitCode::FAILURE
        }
    }
}

/// The workspace's root: the parent of this crate's directory.
fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask lies in the workspace").into()
}

/// The checks before a merge, the cheap ones first.
fn gate(root: &Path) -> anyhow::Result<()> {
    lint(root)?;
    cargo(root, &["test", "--workspace"])?;
    cargo(root, &["test", "--workspace", "--test", "small", "--", "--ignored"])?;
    loom(root, std::iter::empty())?;
    fuzz(root, ["--seconds", "2"].map(String::from).into_iter())?;
    sim(root, ["--seeds", "100"].map(String::from).into_iter())
}

fn lint(root: &Path) -> anyhow::Result<()> {
    cargo(root, &["fmt", "--all", "--check"])?;
    tidy::run(root)?;
    cargo(
        root,
        &[
            "clippy",
            "--workspace",
            "--all-targets",
            "--features",
            LINT_FEATURES,
            "--",
            "-D",
            "warnings",
        ],
    )
}

/// Regenerates code and documentation. With `ETCH_GENERATE` set, the tests that normally check
/// these files write them.
fn generate(root: &Path) -> anyhow::Result<()> {
    for args in [
        "test --workspace --test generated",
        "unit etch-config page",
        "unit etch-member metrics::reference",
        "test --workspace --bin etch reference",
        "test --workspace --test it manual::the_",
    ] {
        let mut test = cargo_command(root, &[]);
        test.args(args.split(' ')).env("ETCH_GENERATE", "1");
        finish(test, &format!("cargo {args}"))?;
    }
    let alerts =
        (root.join("docs/monitoring/alerts.yaml"), root.join("packaging/chart/files/alerts.yaml"));
    std::fs::copy(alerts.0, alerts.1).map(drop).map_err(|e| anyhow!("the chart's alerts: {e}"))
}

/// Runs `cargo package`, with further arguments, on `etch-client`, `etch-server` and the crates that they use.
fn crates(root: &Path) -> anyhow::Result<()> {
    let metadata = dist::command_output(&mut cargo_command(
        root,
        &["metadata", "--no-deps", "--format-version=1"],
    ))?;
    let metadata: serde_json::Value = serde_json::from_str(&metadata)?;
    let public =
        metadata["packages"].as_array().into_iter().flatten().filter(|p| p["publish"].is_null());
    let mut package = cargo_command(root, &["package", "--locked"]);
    package.args(public.filter_map(|p| p["name"].as_str()).flat_map(|name| ["--package", name]));
    package.args(env::args().skip(2));
    finish(package, "cargo package")
}

fn smoke(root: &Path, program: Option<String>) -> anyhow::Result<()> {
    if let Some(path) = program {
        return smoke::cluster(&std::fs::canonicalize(&path).map_err(|e| anyhow!("{path}: {e}"))?);
    }
    smoke::cluster(&self::program(root, "etch")?)
}

/// Runs the loom tests. Only the two crates that get loom's types are compiled again, without
/// optimization. With `--workspace`, the other crates are those of `cargo test --workspace`.
fn loom(root: &Path, args: impl Iterator<Item = String>) -> anyhow::Result<()> {
    let mut test = cargo_command(root, &["test", "--workspace", "--test", "handovers"]);
    test.arg("--features=etch-loom/models,etch-state/loom");
    for name in ["etch-state", "etch-raft-node"] {
        test.arg(format!("--config=profile.test.package.{name}.opt-level=0"));
    }
    // A failure can abort the process, which would lose the captured message.
    test.args(["--", "--nocapture"]).args(args);
    finish(test, "cargo test --test handovers")
}

/// Runs the fuzz targets.
fn fuzz(root: &Path, args: impl Iterator<Item = String>) -> anyhow::Result<()> {
    run(root, "etch-fuzz", args)
}

/// Runs the simulator.
fn sim(root: &Path, args: impl Iterator<Item = String>) -> anyhow::Result<()> {
    run(root, "etch-sim", args)
}

/// Runs the torture tests. Without `--etch`, they use the debug build of the server.
fn torture(root: &Path, mut args: Vec<String>) -> anyhow::Result<()> {
    let helps = args.iter().any(|arg| arg == "--help" || arg == "-h");
    if !helps && !args.iter().any(|arg| arg == "--etch") {
        args.extend(["--etch".into(), program(root, "etch")?.display().to_string()]);
    }
    run(root, "etch-torture", args.into_iter())
}

fn run(root: &Path, name: &str, args: impl Iterator<Item = String>) -> anyhow::Result<()> {
    let mut command = Command::new(program(root, name)?);
    command.args(args).current_dir(root);
    finish(command, name)
}

/// Builds the whole workspace and returns the path of the binary `name`. Building one package alone
/// would recompile shared dependencies with other features than the tests use.
fn program(root: &Path, name: &str) -> anyhow::Result<PathBuf> {
    cargo(root, BUILD)?;
    Ok(target_dir(root).join("debug").join(name))
}

/// Where cargo puts what it builds.
fn target_dir(root: &Path) -> PathBuf {
    env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from)
}

fn cargo(root: &Path, args: &[&str]) -> anyhow::Result<()> {
    finish(cargo_command(root, args), &format!("cargo {}", args.join(" ")))
}

fn cargo_command(root: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(env::var("CARGO").unwrap_or_else(|_| "cargo".into()));
    command.args(args).current_dir(root);
    command
}

fn finish(mut command: Command, name: &str) -> anyhow::Result<()> {
    println!("xtask: {name}");
    let status = command.status().map_err(|e| anyhow!("{name} did not start: {e}"))?;
    if status.success() { Ok(()) } else { Err(anyhow!("{name} failed")) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Returns each package that the selection needs, with its features.
    fn features(selection: &str) -> BTreeSet<String> {
        let mut tree = cargo_command(&root(), &["tree", "--locked", "--prefix=none"]);
        tree.args(["--color=never", "--format={p} {f}"]).args(selection.split(' '));
        let output = dist::command_output(&mut tree).unwrap();
        output.lines().map(|line| line.trim_end_matches(" (*)").into()).collect()
    }

    #[test]
    fn the_alias_unit_selects_the_features_of_the_workspace() {
        let config = include_str!("../../.cargo/config.toml");
        let packages = config
            .lines()
            .find_map(|line| line.strip_prefix("unit = \"test --lib ")?.strip_suffix(" -p\""));
        let (alias, workspace) = (features(packages.unwrap()), features("--workspace"));
        let others: Vec<_> = alias.difference(&workspace).collect();
        assert!(others.is_empty(), "add the missing features to xtask/Cargo.toml: {others:#?}");
    }
}
