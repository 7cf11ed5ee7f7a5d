//! `cargo xtask soak`: the simulator, real processes and fuzzing in turn, on seeds that no run had
//! before.

use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};

use crate::{BUILD, cargo, target_dir};

const HELP: &str = "\
cargo xtask soak [OPTIONS]

Runs the simulator, torture and fuzzing in turn on new seeds. It goes on after a failure, keeps its output in
target/soak, and prints the command that replays it.

  --minutes N    begin no batch after this time (60); one of each kind runs in any case
  --etch PATH    the server for torture, linked dynamically (target/debug/etch)
";

/// The `xtask` commands to run and their options. The seed is appended as the value of the last
/// option. Each batch runs for under a minute.
const BATCHES: &[(&str, &str)] = &[
    ("sim", "--seeds 40 --no-shrink --first"),
    ("torture", "--members 3 --runs 4 --jobs 2 --seed"),
    ("fuzz", "--seconds 1 --seed"),
    ("sim", "--auto-join --seeds 10 --no-shrink --first"),
    ("torture", "--members 3 --auto-join --archive --runs 2 --jobs 2 --seed"),
    ("sim", "--archive --seeds 10 --no-shrink --first"),
    ("torture", "--runs 4 --seed"),
    ("torture", "--members 5 --runs 1 --jobs 1 --seed"),
];

/// Runs batches until the time is over.
pub fn run(root: &Path, mut args: impl Iterator<Item = String>) -> anyhow::Result<()> {
    let target = target_dir(root);
    let mut minutes = 60_u32;
    let mut etch = target.join("debug/etch").display().to_string();
    while let Some(arg) = args.next() {
        match (arg.as_str(), args.next()) {
            ("--minutes", Some(n)) => {
                minutes = n.parse().map_err(|e| anyhow!("--minutes {n}: {e}"))?
            }
            ("--etch", Some(path)) => {
                let found = fs::canonicalize(&path).map_err(|e| anyhow!("--etch {path}: {e}"))?;
                etch = found.display().to_string();
            }
            ("--help" | "-h", _) => {
                print!("{HELP}");
                return Ok(());
            }
            _ => bail!("`{arg}` is unknown or lacks its value\n\n{HELP}"),
        }
    }
    cargo(root, BUILD)?;
    soak(&target, &etch, Duration::from_secs(60) * minutes)
}

fn soak(target: &Path, etch: &str, time: Duration) -> anyhow::Result<()> {
    let began = Instant::now();
    let random = RandomState::new();
    let logs = target.join("soak");
    fs::create_dir_all(&logs).map_err(|e| anyhow!("{}: {e}", logs.display()))?;
    let mut count = 0;
    let mut failures = Vec::new();
    while count < BATCHES.len() || began.elapsed() < time {
        let (chore, options) = BATCHES[count % BATCHES.len()];
        count += 1;
        // Use 40 bits, so that the seed is short enough to type and consecutive seeds do not
        // overflow.
        let seed = (random.hash_one(count) >> 24).to_string();
        let mut args: Vec<&str> = options.split(' ').chain([seed.as_str()]).collect();
        if chore == "torture" {
            args.extend(["--etch", etch]);
        }
        let replay = format!("cargo xtask {chore} {}", args.join(" "));
        println!("{:5} s  {replay}", began.elapsed().as_secs());
        let log = logs.join(format!("{chore}-{seed}.log"));
        let program = target.join(format!("debug/etch-{chore}"));
        if !passes(&program, &args, &log).map_err(|e| anyhow!("{replay}: {e}"))? {
            println!("         FAILED: see {}", log.display());
            failures.push(format!("  {replay}  # {}", log.display()));
        }
    }
    println!("soak: {count} batches, {} failed", failures.len());
    if failures.is_empty() {
        return Ok(());
    }
    Err(anyhow!(
        "to replay the failures (each log names the seed or input):\n{}",
        failures.join("\n")
    ))
}

/// Runs a batch, and keeps its output only if it fails.
fn passes(program: &Path, args: &[&str], log: &Path) -> std::io::Result<bool> {
    let file = File::create(log)?;
    let status =
        Command::new(program).args(args).stdout(file.try_clone()?).stderr(file).status()?;
    if status.success() {
        fs::remove_file(log)?;
    }
    Ok(status.success())
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_kept_with_its_command_and_each_run_has_new_seeds() {
        let target = tempfile::tempdir().unwrap();
        fs::create_dir(target.path().join("debug")).unwrap();
        for (chore, program) in [("sim", "true"), ("torture", "true"), ("fuzz", "false")] {
            let link = target.path().join(format!("debug/etch-{chore}"));
            std::os::unix::fs::symlink(format!("/usr/bin/{program}"), link).unwrap();
        }
        let [first, second] =
            [(); 2].map(|()| soak(target.path(), "etch", Duration::ZERO).unwrap_err().to_string());
        assert!(first.contains("cargo xtask fuzz --seconds 1 --seed "), "{first}");
        assert_ne!(first, second);
        assert_eq!(fs::read_dir(target.path().join("soak")).unwrap().count(), 2);
    }
}
