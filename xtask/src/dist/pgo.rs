//! Profile-guided optimization: `cargo xtask train` makes a profile, and [`build`] uses one.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{anyhow, bail, ensure};
use regex::Regex;

use super::{PROFILE, command_output, image, program, read, remove, write};
use crate::{bench, finish, target_dir};

const HELP: &str = "\
cargo xtask train [STAGE...]

Makes target/pgo/etch.profdata, the profile for `cargo xtask dist --pgo`. It runs only on x86-64. Without arguments, all
stages run. Each stage keeps its result in target/pgo, so a stage can be repeated alone.

  build      builds a program that counts its branches, and discards the counts of earlier loads
  quiet      runs an ordinary day on that program. It needs Go
  saturated  runs rows and routine jobs of `cargo xtask bench` on that program
  merge      makes the profile, in which both loads have the same weight

`merge` needs the llvm-profdata of rustc's version of LLVM: run `rustup component add llvm-tools`, or set LLVM_PROFDATA.
";

/// The only target with a profile. Both builds must name it: the symbols depend on whether a target
/// is named, and without a target the flags would also apply to build scripts.
const TARGET: &str = "x86_64-unknown-linux-gnu";
/// Turns off the profiling of values, which the continuous mode lacks. Both builds need this flag.
const NO_VALUES: &str = "-Cllvm-args=-disable-vp";
/// The first bytes of a merged profile.
const MAGIC: &[u8] = b"\xfflprofi\x81";

/// The rows of the saturated load.
const ROWS: &[&str] = &[
    "put",
    "put-1",
    "put-auth",
    "get",
    "txn-4",
    "fan-out-1000",
    "watch-catch-up-50",
    "list-1k",
    "list-pages",
    "lease-grant",
    "keep-alive",
    "many-keys",
    "12k-tls-list",
    "12k-tls-watch",
    "gateway-get",
    "proxy-put",
    "proxy-get",
    "proxy-fan-out-10000",
    "cluster-put",
    "cluster-get-follower",
    "cluster-kubernetes",
    "steady-1000",
];

const STAGES: [&str; 4] = ["build", "quiet", "saturated", "merge"];
/// The stages that run a load. Each keeps its counts in a directory of its name.
const LOADS: [&str; 2] = ["quiet", "saturated"];

/// Builds the program that ships, optimized with `profile`, and returns the program's path.
pub fn build(root: &Path, target: Option<&str>, profile: &[u8]) -> anyhow::Result<PathBuf> {
    let is_supported = target.map_or(env::consts::ARCH == "x86_64", |target| target == TARGET);
    ensure!(is_supported, "--pgo is only for {TARGET}");
    // With a wrong or damaged file, rustc would at most warn, and build without the profile.
    ensure!(profile.starts_with(MAGIC), "--pgo: the file is no profile of `cargo xtask train`");
    // Cargo repeats a build if its flags change, so the name follows from the contents.
    let name = format!("{}.profdata", image::digest(profile).trim_start_matches("sha256:"));
    let copy = directory(root)?.join(name);
    if !fs::read(&copy).is_ok_and(|copied| copied == profile) {
        write(&copy, profile)?;
    }
    command_output(Command::new(find_profdata()?).arg("show").arg(&copy))
        .map_err(|why| anyhow!("--pgo: the profile cannot be read: {why}"))?;
    let used = format!("-Cprofile-use={}", copy.display());
    let built = program::build(root, Some(TARGET), PROFILE, &[&used, NO_VALUES])?;
    check_fit(profile, &read(&built)?)?;
    Ok(built)
}

/// Fails unless the profile has the symbol of the program's `main`. That symbol contains a hash of
/// the versions of the compiler and of all crates. rustc silently ignores counts of other symbols.
fn check_fit(profile: &[u8], program: &[u8]) -> anyhow::Result<()> {
    let main = regex::bytes::Regex::new("_RNvCs[0-9A-Za-z]+_4etch4main")?;
    let symbol = |file| main.find(file).map(|found| found.as_bytes());
    let built = symbol(program).ok_or_else(|| anyhow!("the program has no symbol of `main`"))?;
    ensure!(
        symbol(profile) == Some(built),
        "--pgo: the profile was trained with other versions of the crates or of the compiler. \
         Use those versions, or run `cargo xtask train`"
    );
    Ok(())
}

/// Runs `cargo xtask train` with the arguments that follow `train`.
pub fn train(root: &Path, args: &[String]) -> anyhow::Result<()> {
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        print!("{HELP}");
        return Ok(());
    }
    if let Some(unknown) = args.iter().find(|arg| !STAGES.contains(&arg.as_str())) {
        bail!("unknown stage `{unknown}`\n\n{HELP}");
    }
    ensure!(env::consts::ARCH == "x86_64", "only {TARGET} can be trained");
    let is_due = |stage: &str| args.is_empty() || args.iter().any(|arg| arg == stage);
    // Report a missing tool before the long build.
    let profdata = is_due("merge").then(find_profdata).transpose()?;
    let dir = directory(root)?;
    let etch = dir.join("etch");
    // If a stage fails, `dist` must not find the profile of an earlier training.
    remove(&dir.join("etch.profdata"), fs::remove_file)?;
    if is_due("build") {
        instrument(root, &dir, &etch)?;
    }
    if is_due("quiet") || is_due("saturated") {
        fs::metadata(&etch)
            .map_err(|e| anyhow!("{}: {e}; run the stage `build` first", etch.display()))?;
    }
    if is_due("quiet") {
        record(&dir, "quiet", quiet(&etch)?)?;
    }
    if is_due("saturated") {
        record(&dir, "saturated", saturated(root, &etch)?)?;
    }
    profdata.map_or(Ok(()), |profdata| merge(&profdata, &dir))
}

/// Creates the directory of all stages, and returns its absolute path.
fn directory(root: &Path) -> anyhow::Result<PathBuf> {
    let dir = root.join(target_dir(root)).join("pgo");
    fs::create_dir_all(&dir).map_err(|e| anyhow!("{}: {e}", dir.display()))?;
    Ok(dir)
}

/// Builds the program that counts its branches in `dir/running`, and copies it to `etch`.
fn instrument(root: &Path, dir: &Path, etch: &Path) -> anyhow::Result<()> {
    // The loads kill their servers, and even a graceful stop ends with a signal, so nothing can be
    // written at the exit. `%c` selects the continuous mode, which keeps the counters in a mapped
    // file, and which needs their relocation. The loads also clear LLVM_PROFILE_FILE.
    let generate = format!("-Cprofile-generate={}%c", dir.join("running").display());
    let flags = [&generate, "-Cllvm-args=-runtime-counter-relocation", NO_VALUES];
    remove(etch, fs::remove_file)?;
    LOADS.iter().try_for_each(|load| remove(&dir.join(load), fs::remove_dir_all))?;
    let built = program::build(root, Some(TARGET), PROFILE, &flags)?;
    fs::copy(&built, etch).map(drop).map_err(|e| anyhow!("{}: {e}", etch.display()))
}

/// Returns the command of the quiet load.
fn quiet(etch: &Path) -> anyhow::Result<Command> {
    let mut day = Command::new(env::current_exe()?);
    day.args(["interop", "--etch"]).arg(etch).arg("^TestOrdinaryDay$").env("ETCH_MEASURE", "1");
    day.args(["-ordinary-programs=etch", "-ordinary-clients=1000"]);
    day.arg("-ordinary-routes=direct,proxy");
    Ok(day)
}

/// Returns the command of the saturated load.
fn saturated(root: &Path, etch: &Path) -> anyhow::Result<Command> {
    let mut bench = Command::new(bench::optimized_loader(root)?);
    bench.args(["--quick", "--seconds", "1", "--jobs", "1", "--without-etcd"]);
    bench.args(ROWS.iter().flat_map(|row| ["--row", row]));
    // A row always runs on two programs.
    bench.arg("--etch").arg(etch).arg("--etcd").arg(etch);
    bench.arg("--dir").arg(target_dir(root).join("bench")).current_dir(root);
    Ok(bench)
}

/// Runs a load, and keeps its counts in `dir/name`. A load that fails leaves no counts there, because
/// [`merge`] would give even the counts of a failed start half of the weight.
fn record(dir: &Path, name: &str, load: Command) -> anyhow::Result<()> {
    let (running, kept) = (dir.join("running"), dir.join(name));
    remove(&running, fs::remove_dir_all)?;
    remove(&kept, fs::remove_dir_all)?;
    finish(load, &format!("the {name} load"))?;
    fs::rename(&running, &kept)
        .map_err(|e| anyhow!("the program has left no counts in {}: {e}", running.display()))
}

/// Merges the counts of the loads into `dir/etch.profdata`.
fn merge(profdata: &Path, dir: &Path) -> anyhow::Result<()> {
    // A sparse profile omits the functions that never ran. The compiler then optimizes them as usual,
    // and does not take them for cold.
    let merge_into = |output: &Path| {
        let mut merge = Command::new(profdata);
        merge.args(["merge", "--sparse", "--output"]).arg(output);
        merge
    };
    let mut loads = Vec::new();
    for load in LOADS {
        ensure!(dir.join(load).is_dir(), "the {load} load has no counts; run the stage `{load}`");
        let merged = dir.join(format!("{load}.profdata"));
        command_output(merge_into(&merged).arg(dir.join(load)))?;
        let summary = command_output(Command::new(profdata).arg("show").arg(&merged))?;
        let total = number_after("Total count:", &summary)?;
        ensure!(total > 0, "the {load} load has counted nothing");
        println!("xtask: the {load} load has counted {total} branches");
        loads.push((total, merged));
    }
    // Without weights, the code of the quiet load would be too rare to count as hot.
    let most = loads.iter().map(|(total, _)| *total).max().unwrap_or_default();
    let profile = dir.join("etch.profdata");
    let mut all = merge_into(&profile);
    for (total, merged) in loads {
        all.arg(format!("--weighted-input={},{}", most / total, merged.display()));
    }
    command_output(&mut all)?;
    println!("{} ({} bytes)", profile.display(), read(&profile)?.len());
    Ok(())
}

/// Returns the path of `llvm-profdata`, which reads only the counts of its own version of LLVM.
fn find_profdata() -> anyhow::Result<PathBuf> {
    let rustc = |flag: &str| command_output(Command::new("rustc").arg(flag));
    let path = match env::var_os("LLVM_PROFDATA") {
        Some(path) => PathBuf::from(path),
        None => Path::new(rustc("--print=target-libdir")?.trim()).join("../bin/llvm-profdata"),
    };
    let needed = number_after("LLVM version:", &rustc("-vV")?)?;
    let remedy = format!(
        "run `rustup component add llvm-tools`, or set LLVM_PROFDATA to the tool of LLVM {needed}"
    );
    let version = command_output(Command::new(&path).arg("--version"));
    let found = number_after("LLVM version", &version.map_err(|why| anyhow!("{why}; {remedy}"))?)?;
    ensure!(found == needed, "{} belongs to LLVM {found}; {remedy}", path.display());
    Ok(path)
}

/// Returns the integer that follows `label` in the output of a tool.
fn number_after(label: &str, output: &str) -> anyhow::Result<u64> {
    let found = Regex::new(&format!("{label} ([0-9]+)"))?.captures(output);
    Ok(found.ok_or_else(|| anyhow!("`{label}` is missing in: {output}"))?[1].parse()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dist::release::entries;
    use crate::root;

    /// Only a release trains, so no other test would find a row that has been renamed.
    #[test]
    fn the_rows_of_the_training_exist() {
        let files = entries(&root().join("tests/bench/src")).unwrap();
        let source: String =
            files.values().filter_map(|file| fs::read_to_string(file).ok()).collect();
        for row in ROWS {
            assert!(source.contains(&format!("\"{row}\"")), "{row}");
        }
    }

    #[test]
    fn another_target_and_a_file_that_is_no_profile_are_refused() {
        let empty = tempfile::tempdir().unwrap();
        let why = |target, profile| build(empty.path(), Some(target), profile).unwrap_err();
        assert!(why("aarch64-unknown-linux-gnu", MAGIC).to_string().contains("only for x86_64"));
        assert!(why(TARGET, b"\x81rforpl\xff").to_string().contains("no profile"));
    }

    #[test]
    fn a_profile_fits_only_the_program_with_the_same_symbols() {
        let program = b"\0_start\0_RNvCs8uYu7SMjPuf_4etch4main\0";
        check_fit(b"\x01_RNvCs8uYu7SMjPuf_4etch4main\x02", program).unwrap();
        for other in [&b"\x01_RNvCsjz52pv5b3bX_4etch4main\x02"[..], b"foo"] {
            assert!(check_fit(other, program).unwrap_err().to_string().contains("other versions"));
        }
    }

    #[test]
    fn a_load_that_fails_leaves_no_counts_to_merge() {
        let dir = tempfile::tempdir().unwrap();
        let load = |status| {
            let mut load = Command::new("sh");
            load.args(["-c", &format!("mkdir running && exit {status}")]).current_dir(&dir);
            record(dir.path(), "quiet", load)
        };
        load(0).unwrap();
        assert!(dir.path().join("quiet").is_dir());
        load(1).unwrap_err();
        let why = merge(Path::new("false"), dir.path()).unwrap_err().to_string();
        assert!(why.contains("run the stage `quiet`"), "{why}");
    }
}
