//! `cargo xtask mutants`: checks that the simulator finds each mutant, which is a deliberate bug. The
//! program `etch-mutants` runs the default worlds, and the simulator's tests run the other worlds.
//! Not here: the list of mutants (`etch_mutant`).

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{anyhow, ensure};

use crate::dist::command_output;

/// The simulator's program for mutants.
const PROGRAM: &str = "etch-mutants";

/// Runs `etch-mutants` with `args`. Without arguments, also checks the mutants that need other worlds.
pub fn run(root: &Path, args: Vec<String>) -> anyhow::Result<()> {
    let checks_all = args.is_empty();
    let default_worlds = super::run(root, PROGRAM, args.into_iter());
    if checks_all { default_worlds.and(other_worlds(root)) } else { default_worlds }
}

/// Checks that the test of each remaining mutant passes without the mutant and fails with it.
fn other_worlds(root: &Path) -> anyhow::Result<()> {
    let list = command_output(Command::new(super::program(root, PROGRAM)?).arg("--tests"))?;
    let mut passing = BTreeSet::new();
    let mut missed = Vec::new();
    for (mutant, test) in list.lines().filter_map(|line| line.split_once(' ')) {
        if passing.insert(test) {
            ensure!(passes(root, test, None)?, "the test `{test}` fails without a mutant");
        }
        let is_seen = !passes(root, test, Some(mutant))?;
        println!("{mutant}: {}", if is_seen { "seen" } else { "NOT SEEN" });
        println!("  ETCH_MUTANT={mutant} cargo test --workspace --test worlds {test}");
        if !is_seen {
            missed.push(mutant);
        }
    }
    ensure!(missed.is_empty(), "not seen: {}", missed.join(", "));
    Ok(())
}

/// Returns whether a test of the simulator passes, with this mutant or with none.
fn passes(root: &Path, test: &str, mutant: Option<&str>) -> anyhow::Result<bool> {
    let mut command =
        super::cargo_command(root, &["test", "--workspace", "--test", "worlds", test]);
    command.env("ETCH_MUTANT", mutant.unwrap_or_default());
    Ok(command.output().map_err(|e| anyhow!("cargo did not start: {e}"))?.status.success())
}
