//! Profile-guided optimization: an instrumented build runs rows of the benchmark, and the compiler lays out and inlines
//! the next build by what was counted. Not here: what a static build needs (`program`).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::program::{self, said};
use super::{PROFILE, elf};
use crate::{bench, finish, target_dir};

/// The training load: each kind of request, light and heavy, on one member and on three. None of these needs etcd.
const ROWS: [&str; 22] = [
    "put",
    "put-1",
    "put-auth",
    "get",
    "get-open",
    "txn-4",
    "fan-out-500",
    "list-32",
    "list-1k",
    "list-pages",
    "lease-grant",
    "keep-alive",
    "proxy-get",
    "many-keys",
    "stalls",
    "cluster-put",
    "cluster-put-1",
    "cluster-get-follower",
    "cluster-reads-under-writes",
    "cluster-fan-out",
    "cluster-kubernetes",
    "cluster-catch-up",
];

/// The benchmark kills its servers, so their counters lie in a mapped file and are not written at the exit. That mode
/// cannot record the targets of indirect calls, and both builds must agree on it.
const COUNT: [&str; 3] =
    ["-Cprofile-generate", "-Cllvm-args=-runtime-counter-relocation", NO_VALUES];
const NO_VALUES: &str = "-Cllvm-args=-disable-vp";

/// Builds the program that ships for this machine, and gives its path. Without `llvm-profdata` it says so, and builds
/// without a profile.
pub fn build(root: &Path) -> Result<PathBuf, String> {
    let compiler = said(Command::new("rustc").arg("-vV"))?;
    let (Some(host), Some(llvm)) = (value(&compiler, "host: "), llvm_major(&compiler)) else {
        return Err(format!("`rustc -vV` names no host or no LLVM:\n{compiler}"));
    };
    let Some(merger) = merger(llvm)? else {
        println!(
            "xtask: building without a profile, which gives a slower program: there is no llvm-profdata {llvm}. \
             `rustup component add llvm-tools` installs it, and Debian has it in llvm-{llvm}"
        );
        return program::build(root, None, PROFILE, &[]);
    };
    // With a target, build scripts and macros are compiled without these flags.
    let instrumented = program::build(root, Some(host), PROFILE, &COUNT)?;
    let id = elf::read(&super::read(&instrumented)?)?.build_id;
    let dir = target_dir(root).join("pgo");
    // Cargo knows a profile by its name alone.
    let profile = dir.join(format!("{}.profdata", id.ok_or("the program has no build id")?));
    if !profile.is_file() {
        let _ = fs::remove_dir_all(&dir);
        train(root, &instrumented, &dir)?;
        merge(&merger, &dir, &profile)?;
    }
    let uses = format!("-Cprofile-use={}", profile.display());
    program::build(root, Some(host), PROFILE, &[&uses, NO_VALUES])
}

/// Leaves the counts of all processes in `dir/counts`.
fn train(root: &Path, instrumented: &Path, dir: &Path) -> Result<(), String> {
    let mut load = Command::new(bench::load_generator(root)?);
    load.args(["--quick", "--seconds", "1"]).args(ROWS.iter().flat_map(|row| ["--row", row]));
    load.arg("--etch").arg(instrumented).arg("--etcd").arg(instrumented);
    load.arg("--dir").arg(dir.join("servers")).stdout(Stdio::null());
    // %m: one file for all processes of a program. %c: kept up to date while they run.
    load.env("LLVM_PROFILE_FILE", dir.join("counts").join("%m%c.profraw"));
    finish(load, "etch-bench, for the profile")
}

fn merge(merger: &Path, dir: &Path, profile: &Path) -> Result<(), String> {
    let unfinished = dir.join("unfinished");
    let mut merge = Command::new(merger);
    // Functions that never ran are left out, and so compiled as usual. With a count of zero they would be made small
    // and slow: the tools, JSON and TLS among them.
    merge.args(["merge", "--sparse", "-o"]).arg(&unfinished).arg(dir.join("counts"));
    finish(merge, "llvm-profdata merge")?;
    fs::rename(unfinished, profile).map_err(|e| format!("{}: {e}", profile.display()))
}

/// The `llvm-profdata` of the compiler's major version: the format of counts changes between them.
fn merger(llvm: &str) -> Result<Option<PathBuf>, String> {
    let libraries = said(Command::new("rustc").args(["--print", "target-libdir"]))?;
    let of_rustup = Path::new(libraries.trim()).with_file_name("bin").join("llvm-profdata");
    let fits = |program: &PathBuf| {
        said(Command::new(program).arg("--version"))
            .is_ok_and(|text| llvm_major(&text) == Some(llvm))
    };
    Ok([of_rustup, format!("llvm-profdata-{llvm}").into(), "llvm-profdata".into()]
        .into_iter()
        .find(fits))
}

/// What follows `name` in its line.
fn value<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| Some(line.split_once(name)?.1))
}

fn llvm_major(text: &str) -> Option<&str> {
    value(text, "LLVM version")?.trim_start_matches([':', ' ']).split('.').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_read_as_each_program_says_them() {
        let compiler = "rustc 1.95.0\nhost: x86_64-unknown-linux-gnu\nLLVM version: 22.1.2\n";
        assert_eq!(value(compiler, "host: "), Some("x86_64-unknown-linux-gnu"));
        assert_eq!(llvm_major(compiler), Some("22"));
        assert_eq!(
            llvm_major("LLVM (http://llvm.org/):\n  LLVM version 21.1.2-rust\n"),
            Some("21")
        );
        assert_eq!(llvm_major("Debian LLVM version 19.1.7\n  Optimized build.\n"), Some("19"));
        assert_eq!(llvm_major("llvm-profdata: Unknown command"), None);
    }

    /// A full build is too long for a test, and would fail at its end over a row that was renamed.
    #[test]
    fn the_benchmark_has_the_rows() {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/bench/src");
        let files = fs::read_dir(source).unwrap().map(|file| file.unwrap().path());
        let text: String = files.filter_map(|path| fs::read_to_string(path).ok()).collect();
        for row in ROWS {
            assert!(text.contains(&format!("name: \"{row}\",")), "{row}");
        }
    }
}
