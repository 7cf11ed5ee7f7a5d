//! `cargo xtask bench`: builds etcd and the release binary of etch, then runs `etch-bench` to
//! compare them.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;

use crate::{cargo, dist, finish, program, target_dir};

/// etcd's official programs: the option that overrides the path, the binary name, and the Go
/// package to build.
const OFFICIAL: [(&str, &str, &str); 3] = [
    ("--etcd", "etcd", "go.etcd.io/etcd/server/v3"),
    ("--etcdctl", "etcdctl", "go.etcd.io/etcd/etcdctl/v3"),
    ("--benchmark", "benchmark", "go.etcd.io/etcd/v3/tools/benchmark"),
];

/// Runs the benchmark. Builds each program unless an option gives its path.
pub fn run(root: &Path, mut args: Vec<String>) -> anyhow::Result<()> {
    let target = target_dir(root);
    let asks_only = args.iter().any(|arg| matches!(arg.as_str(), "--help" | "-h" | "--list"));
    let pgo = take_pgo(&mut args)?.as_deref().map(dist::read).transpose()?;
    let loader = if args.iter().any(|arg| arg == "--quick") {
        // `--quick` only checks that the benchmark runs, so reuse the debug build of the tests.
        program(root, "etch-bench")?
    } else {
        optimized_loader(root)?
    };
    if !asks_only {
        if !args.iter().any(|arg| arg == "--etch") {
            option(&mut args, "--etch", &dist::build(root, None, pgo.as_deref())?);
        }
        for (name, program, package) in OFFICIAL {
            if !args.iter().any(|arg| arg == name) {
                option(&mut args, name, &official(root, &target, program, package)?);
            }
        }
        if !args.iter().any(|arg| arg == "--dir") {
            option(&mut args, "--dir", &target.join("bench"));
        }
    }
    let mut bench = Command::new(loader);
    bench.args(args).current_dir(root);
    finish(bench, "etch-bench")
}

/// Builds `etch-bench` with optimizations, and returns its path.
pub fn optimized_loader(root: &Path) -> anyhow::Result<PathBuf> {
    cargo(root, &["build", "--quiet", "--release", "--package", "etch-bench"])?;
    Ok(target_dir(root).join("release").join("etch-bench"))
}

/// Removes `--pgo PATH`, which `etch-bench` does not know, and returns the path.
fn take_pgo(args: &mut Vec<String>) -> anyhow::Result<Option<PathBuf>> {
    let Some(at) = args.iter().position(|arg| arg == "--pgo") else { return Ok(None) };
    ensure!(at + 1 < args.len(), "--pgo needs a value");
    let has_program = args.iter().any(|arg| arg == "--etch");
    ensure!(!has_program, "--etch names a program, and --pgo is for building one");
    Ok(args.drain(at..=at + 1).nth(1).map(PathBuf::from))
}

fn option(args: &mut Vec<String>, name: &str, path: &Path) {
    args.extend([name.to_owned(), path.display().to_string()]);
}

/// One of etcd's programs, built from the version that the tests pin.
fn official(root: &Path, target: &Path, program: &str, package: &str) -> anyhow::Result<PathBuf> {
    let path = target.join("interop").join("bin").join(program);
    let mut go = Command::new("go");
    go.args(["build", "-o"]).arg(&path).arg(package).current_dir(root.join("tests/interop"));
    finish(go, &format!("go build {package}"))?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_profile_is_taken_from_the_arguments_and_never_ignored() {
        let take = |line: &str| {
            let mut args: Vec<String> = line.split(' ').map(String::from).collect();
            take_pgo(&mut args).ok().map(|path| (path, args.join(" ")))
        };
        assert_eq!(
            take("--quick --pgo a --list"),
            Some((Some("a".into()), "--quick --list".into()))
        );
        assert_eq!(take("--etch b"), Some((None, "--etch b".into())));
        assert_eq!((take("--pgo"), take("--pgo a --etch b")), (None, None));
    }
}
