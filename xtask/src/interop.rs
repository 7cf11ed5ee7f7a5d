//! `cargo xtask interop`: builds the program, and runs the Go tests of `tests/interop` against it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader};
use std::path::{self, Path};
use std::process::{Command, Stdio};
use std::{env, fs};

use anyhow::{anyhow, ensure};
use regex::bytes::RegexBuilder;
use serde_json::Value;

use crate::{cargo, target_dir};

const HELP: &str = "\
cargo xtask interop [--release | --etch PATH] [PATTERN] [FLAG of go test...]

Builds etch as for the Rust tests, and runs the Go tests that match PATTERN, which is that of `go test -run`. Fails if
no such test has run. The packages with such tests run one after the other. The timeout is one hour for each package,
unless -timeout is given.

  --release      build and test the release build, as measurements need
  --etch PATH    test this program, and do not build etch
";

/// Runs the command with the arguments that follow `interop`.
pub fn run(root: &Path, args: &[String]) -> anyhow::Result<()> {
    let has = |flag: &str| args.iter().any(|arg| arg.split('=').next() == Some(flag));
    if has("--help") || has("-h") {
        print!("{HELP}");
        return Ok(());
    }
    ensure!(!has("-run"), "give the pattern without -run\n\n{HELP}");
    let is_late = args.iter().skip(1).any(|arg| arg == "--release" || arg == "--etch");
    ensure!(!is_late, "--release or --etch comes first\n\n{HELP}");
    ensure!(!has_late_pattern(args), "give one pattern, before the flags of go test\n\n{HELP}");
    let target = root.join(target_dir(root));
    // Cargo's configuration could name another directory, and an old program would be tested.
    let into = format!("--target-dir={}", target.display());
    let (etch, args) = match args {
        [flag, program, rest @ ..] if flag == "--etch" => (path::absolute(program)?, rest),
        [flag, rest @ ..] if flag == "--release" => {
            cargo(root, &["build", &into, "--release", "--bin", "etch"])?;
            (target.join("release/etch"), rest)
        }
        _ => {
            // The example, which some tests need, also selects the features of `cargo test --workspace`.
            let targets = ["--workspace", "--bin=etch", "--example=scenarios"];
            cargo(root, &[&["build", &into, "--profile=test"][..], &targets].concat())?;
            (target.join("debug/etch"), args)
        }
    };
    let (pattern, flags) = match args {
        [pattern, flags @ ..] if !pattern.starts_with('-') => (pattern.as_str(), flags),
        _ => ("", args),
    };

    let module = root.join("tests/interop");
    let packages = packages(&module, pattern)?;
    ensure!(!packages.is_empty(), "no test that matches `{pattern}` has run");
    let mut go = go_test(&module, &packages, &target.join("tools/bin"))?;
    go.env("ETCH_BIN", &etch).args(["-run", pattern]).args(flags).stdout(Stdio::piped());
    let mut go = go.spawn().map_err(|e| anyhow!("go did not start: {e}"))?;
    let mut report = Report { is_verbose: has("-v"), ..Report::default() };
    let wants_json = has("-json");
    for line in BufReader::new(go.stdout.take().expect("the output is piped")).lines() {
        let line = line? + "\n";
        let text = report.read(&line);
        print!("{}", if wants_json { line } else { text });
    }
    ensure!(go.wait()?.success(), "go test failed");
    ensure!(report.deepest >= levels(pattern), "no test that matches `{pattern}` has run");
    Ok(())
}

/// Whether the name of a test stands where Go would ignore it.
fn has_late_pattern(args: &[String]) -> bool {
    let args = match args {
        [flag, _, rest @ ..] if flag == "--etch" => rest,
        [flag, rest @ ..] if flag == "--release" => rest,
        _ => args,
    };
    args.windows(2).any(|pair| pair[1].starts_with("Test") && pair[0] != "-skip")
}

/// Returns the packages that have a test for the pattern. Go would link and start all packages, and
/// each would refuse the flags that only another package defines.
fn packages(module: &Path, pattern: &str) -> anyhow::Result<BTreeSet<String>> {
    let functions: Vec<&str> = alternatives(pattern).iter().map(|levels| levels[0]).collect();
    let wanted = RegexBuilder::new(&functions.join("|")).unicode(false).build()?;
    let mut directories = vec![module.to_owned()];
    for entry in fs::read_dir(module)? {
        directories.push(entry?.path());
    }
    let mut packages = BTreeSet::new();
    for directory in directories.iter().filter(|path| path.is_dir()) {
        for entry in fs::read_dir(directory)? {
            let file = entry?.path();
            if file.to_string_lossy().ends_with("_test.go")
                && tests(&fs::read_to_string(file)?).any(|name| wanted.is_match(name.as_bytes()))
            {
                packages.insert(format!("./{}", directory.strip_prefix(module)?.display()));
            }
        }
    }
    Ok(packages)
}

/// Returns the names of the test functions in a Go file.
fn tests(source: &str) -> impl Iterator<Item = &str> {
    let functions = source.lines().filter_map(|line| line.strip_prefix("func ")?.split('(').next());
    functions.filter(|name| name.starts_with("Test") && *name != "TestMain")
}

/// Returns a `go test` that finds the tools of `.ci/setup`, and never answers from Go's cache.
fn go_test(module: &Path, packages: &BTreeSet<String>, tools: &Path) -> anyhow::Result<Command> {
    let mut go = Command::new("go");
    // With one package at a time, `-parallel` bounds the load, and a serial test runs alone.
    go.arg("test").args(packages).args(["-p=1", "-json", "-count=1", "-timeout=1h"]);
    go.current_dir(module);
    let path = env::var_os("PATH").unwrap_or_default();
    go.env("PATH", env::join_paths([tools.into()].into_iter().chain(env::split_paths(&path)))?);
    for (variable, name) in [("ETCD_3_4_BIN", "etcd-3.4"), ("ETCDCTL_3_4_BIN", "etcdctl-3.4")] {
        if env::var_os(variable).is_none_or(|given| given.is_empty()) && tools.join(name).exists() {
            go.env(variable, tools.join(name));
        }
    }
    Ok(go)
}

/// Reads the events of `go test -json`.
#[derive(Default)]
struct Report {
    is_verbose: bool,
    /// The output of each running test, which is shown unless the test passes.
    output: BTreeMap<String, String>,
    /// The most levels in the name of a test that has passed. Go also passes a test of which no
    /// subtest matches the pattern.
    deepest: usize,
}

impl Report {
    /// Takes one line, and returns the text to show.
    fn read(&mut self, line: &str) -> String {
        let Ok(event) = serde_json::from_str::<Value>(line) else { return line.into() };
        let [action, test, text] =
            ["Action", "Test", "Output"].map(|key| event[key].as_str().unwrap_or_default());
        // A benchmark has no event at its end.
        let is_benchmark = test.starts_with("Benchmark");
        if is_benchmark || action == "pass" && !test.is_empty() {
            self.deepest = self.deepest.max(test.split('/').count());
        }
        match action {
            // After a panic or a timeout, the running tests have no event at their end either.
            "fail" if test.is_empty() => std::mem::take(&mut self.output).into_values().collect(),
            _ if self.is_verbose || is_benchmark || test.is_empty() => text.into(),
            "fail" | "skip" => self.output.remove(test).unwrap_or_default(),
            "pass" => {
                self.output.remove(test);
                String::new()
            }
            _ => {
                if !text.starts_with("=== ") {
                    self.output.entry(test.into()).or_default().push_str(text);
                }
                String::new()
            }
        }
    }
}

/// Counts the levels of tests that a pattern names, in its longest alternative.
fn levels(pattern: &str) -> usize {
    alternatives(pattern).iter().map(Vec::len).max().unwrap_or(1)
}

/// Splits a pattern into its alternatives, and each alternative into its levels. As in Go, a `/` or
/// `|` separates nothing inside brackets or parentheses, or after a backslash.
fn alternatives(pattern: &str) -> Vec<Vec<&str>> {
    let (mut all, mut levels) = (Vec::new(), Vec::new());
    let (mut start, mut groups, mut in_class) = (0, 0, false);
    let mut letters = pattern.char_indices();
    while let Some((at, letter)) = letters.next() {
        match letter {
            '\\' => _ = letters.next(),
            '[' | ']' => in_class = letter == '[',
            _ if in_class => {}
            '(' => groups += 1,
            ')' => groups -= 1,
            '/' | '|' if groups == 0 => {
                levels.push(&pattern[start..at]);
                start = at + 1;
                if letter == '|' {
                    all.push(std::mem::take(&mut levels));
                }
            }
            _ => {}
        }
    }
    levels.push(&pattern[start..]);
    all.push(levels);
    all
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn levels_are_those_of_go() {
        let cases = [("", 1), ("^(A|B)$", 1), ("A$/b/c", 3), ("A/b|C/d", 2), (r"A[/(]\/(/)/b", 2)];
        for (pattern, wanted) in cases {
            assert_eq!(levels(pattern), wanted, "{pattern}");
        }
    }

    #[test]
    fn only_packages_with_a_matching_test_are_run() {
        let module = tempfile::tempdir().unwrap();
        for (package, test) in [("api", "TestPut"), ("tools", "TestCtlPut")] {
            let source =
                format!("func TestMain(m *testing.M) {{}}\nfunc {test}(t *testing.T) {{}}");
            fs::create_dir(module.path().join(package)).unwrap();
            fs::write(module.path().join(package).join("a_test.go"), source).unwrap();
        }
        for (pattern, wanted) in [
            ("", &["./api", "./tools"][..]),
            ("Put$", &["./api", "./tools"]),
            ("TestPut/Ctl", &["./api"]),
            (r"TestOther/a|^(TestCtl\w+|TestB)$/b", &["./tools"]),
            ("TestMain", &[]),
        ] {
            let found = Vec::from_iter(packages(module.path(), pattern).unwrap());
            assert_eq!(found, wanted, "{pattern}");
        }
    }

    #[test]
    fn a_pattern_that_go_would_ignore_is_found() {
        for (line, is_late) in [
            ("--etch path TestA -skip TestB", false),
            ("--release TestA -v", false),
            ("-v TestA", true),
            ("TestA TestB", true),
        ] {
            let args: Vec<String> = line.split(' ').map(String::from).collect();
            assert_eq!(has_late_pattern(&args), is_late, "{line}");
        }
    }

    #[test]
    fn only_passed_tests_count_and_only_their_output_is_hidden() {
        let mut report = Report::default();
        let events = [
            ("output", "TestA/b", "skipped\n"),
            ("skip", "TestA/b", ""),
            ("output", "TestA", "passed\n"),
            ("pass", "TestA", ""),
            ("output", "TestHangs", "=== RUN TestHangs\n"),
            ("output", "TestHangs", "panic\n"),
            ("fail", "", ""),
        ];
        let shown = events.map(|(action, test, text)| {
            report.read(&json!({"Action": action, "Test": test, "Output": text}).to_string())
        });
        assert_eq!((shown.concat().as_str(), report.deepest), ("skipped\npanic\n", 1));
    }
}
