//! Finds the Git commit for `--version`. No crate depends on this crate, so a new commit rebuilds
//! only the binary. `ETCH_GIT_SHA` takes precedence, for builds from a source archive.

use std::path::Path;
use std::process::Command;

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok().filter(|out| out.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn commit() -> Option<String> {
    // The source may be unpacked within another repository.
    git(&["rev-parse", "--show-prefix"]).filter(|prefix| prefix == "crates/etch/")?;
    let branch = git(&["symbolic-ref", "HEAD"]);
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let path = git(&["rev-parse", "--git-path", name])?;
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=8", "HEAD"])
}

fn main() {
    println!("cargo::rerun-if-env-changed=ETCH_GIT_SHA");
    if let Some(commit) = std::env::var("ETCH_GIT_SHA").ok().or_else(commit) {
        println!("cargo::rustc-env=ETCH_GIT_SHA={commit}");
    }
}
