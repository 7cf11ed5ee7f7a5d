//! `cargo xtask mutants`: runs the simulator with each mutant (the program `etch-mutants`), then
//! the tests that must catch the remaining mutants. A mutant is a deliberately reintroduced bug.
//! Not here: the list of mutants (`etch_mutant`).

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{anyhow, bail};
use serde_json::Value;

/// The simulator's program for mutants.
const PROGRAM: &str = "etch-mutants";

/// Runs `etch-mutants` with `args`. Without arguments, also checks the mutants that tests must
/// catch.
pub fn run(root: &Path, args: Vec<String>) -> anyhow::Result<()> {
    let runs_tests = args.is_empty();
    let worlds = super::run(root, PROGRAM, args.into_iter());
    if !runs_tests {
        return worlds;
    }
    let tests = tests(root);
    worlds.and(tests)
}

/// Checks that the tests of each remaining mutant pass without it and fail with it.
fn tests(root: &Path) -> anyhow::Result<()> {
    let program = super::program(root, PROGRAM)?;
    let output = Command::new(program).arg("--tests").output();
    let output = output.map_err(|e| anyhow!("{PROGRAM}: {e}"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if !output.status.success() {
        bail!("{PROGRAM} --tests failed");
    }
    let executables = executables(root)?;
    let mut missed = Vec::new();
    let mut sound = Vec::new();
    for line in text.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        let &[bug, package, filter] = words.as_slice() else { continue };
        let matching = matching(&executables, package, filter)?;
        if !sound.contains(&(package, filter)) {
            if !pass(&matching, filter, None)? {
                bail!("{package}: {filter} fails without any bug put back");
            }
            sound.push((package, filter));
        }
        let seen = !pass(&matching, filter, Some(bug))?;
        let verdict = if seen { "seen" } else { "NOT SEEN" };
        println!(
            "{bug}: {verdict} by a test\n  ETCH_MUTANT={bug} cargo test --workspace {filter} -- --include-ignored"
        );
        if !seen {
            missed.push(bug);
        }
    }
    if missed.is_empty() { Ok(()) } else { Err(anyhow!("no test sees {}", missed.join(", "))) }
}

/// A test executable of the workspace.
#[derive(Debug, PartialEq, Eq)]
struct Executable {
    package: String,
    /// The package's directory, in which cargo would run it.
    directory: PathBuf,
    path: PathBuf,
}

impl Executable {
    /// The test executable that a line of cargo's JSON output names, if any.
    fn parse(line: &str) -> Option<Self> {
        let artifact: Value = serde_json::from_str(line).ok()?;
        if !artifact["profile"]["test"].as_bool()? {
            return None;
        }
        // `URL#name@version`, or `URL#version` if the directory has the package's name.
        let (url, fragment) = artifact["package_id"].as_str()?.rsplit_once('#')?;
        let package = match fragment.split_once('@') {
            Some((name, _)) => name,
            None => url.rsplit_once('/')?.1,
        };
        Some(Self {
            package: package.into(),
            directory: Path::new(artifact["manifest_path"].as_str()?).parent()?.into(),
            path: artifact["executable"].as_str()?.into(),
        })
    }

    fn run(&self, args: &[&str], bug: Option<&str>) -> anyhow::Result<Output> {
        let mut command = Command::new(&self.path);
        command.args(args).current_dir(&self.directory);
        match bug {
            Some(bug) => command.env("ETCH_MUTANT", bug),
            None => command.env_remove("ETCH_MUTANT"),
        };
        command.output().map_err(|e| anyhow!("{}: {e}", self.path.display()))
    }
}

/// Builds the workspace and returns its test executables.
fn executables(root: &Path) -> anyhow::Result<Vec<Executable>> {
    let mut build = super::cargo_command(root, super::BUILD);
    build.arg("--message-format=json-render-diagnostics").stderr(Stdio::inherit());
    let output = build.output().map_err(|e| anyhow!("cargo: {e}"))?;
    if !output.status.success() {
        bail!("the workspace does not build");
    }
    Ok(String::from_utf8_lossy(&output.stdout).lines().filter_map(Executable::parse).collect())
}

/// The executables of a package with a test that matches the filter. It is an error if there is none.
fn matching<'a>(
    all: &'a [Executable],
    package: &str,
    filter: &str,
) -> anyhow::Result<Vec<&'a Executable>> {
    let mut found = Vec::new();
    for executable in all.iter().filter(|executable| executable.package == package) {
        let list = executable.run(&["--list", filter], None)?.stdout;
        if String::from_utf8_lossy(&list).lines().any(|line| line.ends_with(": test")) {
            found.push(executable);
        }
    }
    if found.is_empty() {
        bail!("{package}: no test matches `{filter}`");
    }
    Ok(found)
}

/// Whether the tests pass, with this mutant or with none.
fn pass(executables: &[&Executable], filter: &str, bug: Option<&str>) -> anyhow::Result<bool> {
    for executable in executables {
        if !executable.run(&[filter, "--include-ignored"], bug)?.status.success() {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_test_executables_are_taken_from_cargos_output() {
        let package = |id: &str, is_test: bool| {
            let artifact = serde_json::json!({
                "package_id": id,
                "manifest_path": "/etch/sim/Cargo.toml",
                "profile": { "test": is_test },
                "executable": "/etch/target/sim",
            });
            Executable::parse(&artifact.to_string()).map(|executable| executable.package)
        };
        assert_eq!(
            package("path+file:///etch/sim#etch-sim@0.1.0", true).as_deref(),
            Some("etch-sim")
        );
        assert_eq!(package("path+file:///etch/sim#0.1.0", true).as_deref(), Some("sim"));
        assert_eq!(package("path+file:///etch/sim#0.1.0", false), None);
    }

    #[test]
    fn a_filter_that_matches_no_test_is_an_error() {
        let path = std::env::current_exe().unwrap();
        let all = [Executable { package: "xtask".into(), directory: ".".into(), path }];
        assert_eq!(matching(&all, "xtask", "a_filter_that_matches").unwrap(), [&all[0]]);
        let error = matching(&all, "xtask", "i0_").unwrap_err();
        assert_eq!(error.to_string(), "xtask: no test matches `i0_`");
        assert!(matching(&all, "etch-sim", "a_filter_that_matches").is_err());
    }
}
