//! `cargo xtask bench`: builds etcd and the release binary of etch, then runs `etch-bench` to
//! compare them.

use std::path::{Path, PathBuf};
use std::process::Command;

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
    let loader = if args.iter().any(|arg| arg == "--quick") {
        // `--quick` only checks that the benchmark runs, so reuse the debug build of the tests.
        program(root, "etch-bench")?
    } else {
        cargo(root, &["build", "--quiet", "--release", "--package", "etch-bench"])?;
        target.join("release").join("etch-bench")
    };
    if !asks_only {
        if !args.iter().any(|arg| arg == "--etch") {
            option(&mut args, "--etch", &dist::build(root, None)?);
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
