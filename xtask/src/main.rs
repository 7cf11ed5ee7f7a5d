//! The project's chores, run as `cargo xtask CHORE`. Here: which chores there are and how they are
//! called. Not here: what tidy looks at (`tidy`).

#![forbid(unsafe_code)]

mod archive;
mod bench;
mod dist;
mod layers;
mod mutants;
mod tidy;

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

const HELP: &str = "\
cargo xtask CHORE

  gate    everything that must pass before a change is merged: format, tidy, clippy, tests, fuzz
          targets, simulator; with `--no-run` only the checks that run no program
  dist    what is given to users: a tarball, a Debian package, container images; see
          `cargo xtask dist --help`
  generate  updates generated files: messages from `crates/api/proto`, docs/configuration.md from the
          table of flags
  tidy    the project's own rules, which no compiler checks
  fuzz    parsers with hostile input; see `cargo xtask fuzz --help`
  sim     simulated clusters under faults; see `cargo xtask sim --help`
  mutants old bugs put back: each must be found; see `cargo xtask mutants --help`
  bench   etcd and etch under the same loads, and their ratios; see `cargo xtask bench --help`
  torture real processes under load, with faults; see `cargo xtask torture --help`
";

/// Seconds that each fuzz target is given before a change lands.
const GATE_FUZZ: &str = "2";
/// Seeds that must pass before a change lands.
const GATE_SEEDS: &str = "1000";
/// Old bugs as switches, which are all off unless a test or `ETCH_MUTANT` says otherwise. In all builds for tests, so that
/// there is one such build.
const MUTANTS: &str = "etch-sim/mutants";
/// The same, and the micro-benchmarks: they are behind a feature, so that nobody builds what they need unasked. Clippy reads
/// them.
const ALL_FEATURES: &str = "etch-sim/mutants,etch-bench/micro";
/// The one build of all programs and tests.
const BUILD: &[&str] = &["build", "--quiet", "--workspace", "--all-targets", "--features", MUTANTS];

fn main() -> ExitCode {
    let chore = env::args().nth(1).unwrap_or_default();
    let root = root();
    let result = match chore.as_str() {
        "gate" => gate(&root, &env::args().skip(2).collect::<Vec<_>>()),
        "generate" => generate(&root),
        "tidy" => tidy::run(&root),
        "dist" => dist::run(&root, &env::args().skip(2).collect::<Vec<_>>()),
        "sim" => sim(&root, env::args().skip(2)),
        "mutants" => mutants::run(&root, env::args().skip(2).collect()),
        "torture" => torture(&root, env::args().skip(2).collect()),
        "bench" => bench::run(&root, env::args().skip(2).collect()),
        "fuzz" => fuzz(&root, env::args().skip(2)),
        "" | "help" | "--help" | "-h" => {
            print!("{HELP}");
            Ok(())
        }
        other => Err(format!("unknown chore `{other}`\n\n{HELP}")),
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

/// Everything that must be green, the cheap checks first. With `--no-run` it ends where programs would run: what
/// comes before needs no server, so that one may be built beside it.
fn gate(root: &Path, args: &[String]) -> Result<(), String> {
    let run = match args {
        [] => true,
        [flag] if flag == "--no-run" => false,
        _ => return Err(format!("gate: unknown arguments `{}`", args.join(" "))),
    };
    cargo(root, &["fmt", "--all", "--check"])?;
    tidy::run(root)?;
    let features = ["--workspace", "--all-targets", "--features", ALL_FEATURES];
    cargo(root, &[&["clippy"], &features[..], &["--", "-D", "warnings"]].concat())?;
    let server = program(root, "etch")?;
    if !run {
        return Ok(());
    }
    let mut tests = cargo_command(root, &["test", "--workspace", "--features", MUTANTS]);
    if env::var_os("ETCH_BIN").is_none() {
        tests.env("ETCH_BIN", server);
    }
    finish(tests, "cargo test --workspace")?;
    fuzz(root, ["--seconds", GATE_FUZZ].map(String::from).into_iter())?;
    sim(root, ["--seeds", GATE_SEEDS].map(String::from).into_iter())
}

/// Writes generated code and documentation: by the tests that compare them otherwise.
fn generate(root: &Path) -> Result<(), String> {
    for args in [
        ["-p", "etch-api", "--test", "generated"],
        ["-p", "etch-config", "--lib", "page"],
        ["-petch-client", "--test", "it", "manual::the_"],
    ] {
        let mut test = cargo_command(root, &["test"]);
        test.args(args).env("ETCH_GENERATE", "1");
        finish(test, &format!("cargo test {}", args.join(" ")))?;
    }
    Ok(())
}

/// Runs the fuzz targets.
fn fuzz(root: &Path, args: impl Iterator<Item = String>) -> Result<(), String> {
    run(root, "etch-fuzz", args)
}

/// Runs the simulator.
fn sim(root: &Path, args: impl Iterator<Item = String>) -> Result<(), String> {
    run(root, "etch-sim", args)
}

/// Runs the driver of real processes; without `--etch`, on the server built as everyday tests build it.
fn torture(root: &Path, mut args: Vec<String>) -> Result<(), String> {
    let helps = args.iter().any(|arg| arg == "--help" || arg == "-h");
    if !helps && !args.iter().any(|arg| arg == "--etch") {
        args.extend(["--etch".into(), program(root, "etch")?.display().to_string()]);
    }
    run(root, "etch-torture", args.into_iter())
}

fn run(root: &Path, name: &str, args: impl Iterator<Item = String>) -> Result<(), String> {
    let mut command = Command::new(program(root, name)?);
    command.args(args).current_dir(root);
    finish(command, name)
}

/// A program of the workspace, from the one build that the tests come from as well: a build of one package
/// alone would compile what many depend on anew, for its own set of features.
fn program(root: &Path, name: &str) -> Result<PathBuf, String> {
    cargo(root, BUILD)?;
    Ok(target_dir(root).join("debug").join(name))
}

/// Where cargo puts what it builds.
fn target_dir(root: &Path) -> PathBuf {
    env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from)
}

fn cargo(root: &Path, args: &[&str]) -> Result<(), String> {
    finish(cargo_command(root, args), &format!("cargo {}", args.join(" ")))
}

fn cargo_command(root: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(env::var("CARGO").unwrap_or_else(|_| "cargo".into()));
    command.args(args).current_dir(root);
    command
}

fn finish(mut command: Command, name: &str) -> Result<(), String> {
    println!("xtask: {name}");
    let status = command.status().map_err(|e| format!("{name} did not start: {e}"))?;
    if status.success() { Ok(()) } else { Err(format!("{name} failed")) }
}
