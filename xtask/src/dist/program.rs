//! Builds the static release binary, and splits off its debug information.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{anyhow, bail};

use super::elf::{self, Elf};
use crate::{cargo_command, finish, target_dir};

/// A binary and its separated debug information, ready for packaging.
pub struct Program {
    /// The binary without debug information. It keeps the symbol names for profiles and panic
    /// backtraces.
    pub bytes: Vec<u8>,
    /// The debug line tables. Debuggers, and the program itself when it panics, find them by the
    /// build id.
    pub debug: Vec<u8>,
    pub elf: Elf,
}

impl Program {
    /// Reads the binary at `path`, and splits off its debug information with `objcopy`.
    pub fn of(path: &Path) -> anyhow::Result<Self> {
        let whole = super::read(path)?;
        let elf = elf::read(&whole).map_err(|why| anyhow!("{}: {why}", path.display()))?;
        let dir = tempfile::tempdir()?;
        let part = |name: &str, flags: &[&str]| {
            let part = dir.path().join(name);
            let mut objcopy = Command::new(tool(elf.processor.rust, "objcopy"));
            objcopy.args(flags).arg(path).arg(&part);
            command_output(&mut objcopy)?;
            super::read(&part)
        };
        let bytes = part("program", &["--strip-debug"])?;
        let debug = part("debug", &["--only-keep-debug", "--compress-debug-sections=zlib"])?;
        Ok(Self { bytes, debug, elf })
    }

    /// Returns the path, relative to `/usr`, at which debuggers look for the debug information.
    pub fn debug_path(&self) -> anyhow::Result<String> {
        let id =
            self.elf.build_id.as_deref().ok_or_else(|| anyhow!("the program has no build id"))?;
        let (first, rest) =
            id.split_at_checked(2).ok_or_else(|| anyhow!("the program's build id is too short"))?;
        Ok(format!("lib/debug/.build-id/{first}/{rest}.debug"))
    }
}

/// Builds the program in a Cargo profile and gives its path. Without a target it is for this machine.
/// If there are `rustflags`, all crates get them instead of the user's flags.
pub fn build(
    root: &Path,
    target: Option<&str>,
    profile: &str,
    rustflags: &[&str],
) -> anyhow::Result<PathBuf> {
    let processor = match target {
        None => env::consts::ARCH,
        Some(target) => target
            .strip_suffix("-unknown-linux-gnu")
            .ok_or_else(|| anyhow!("{target}: only PROCESSOR-unknown-linux-gnu is supported"))?,
    };
    let is_own = processor == env::consts::ARCH;
    let compiler = if is_own { "cc".to_owned() } else { tool(processor, "gcc") };
    check(target, processor, &compiler)?;
    let mut build = cargo_command(root, &["rustc", "--profile", profile, "--package", "etch"]);
    build.args(["--bin", "etch", "--locked"]);
    if let Some(target) = target {
        build.args(["--target", target]);
        let linker = format!("CARGO_TARGET_{}_LINKER", target.to_uppercase().replace('-', "_"));
        if !is_own && env::var_os(&linker).is_none() {
            build.env(linker, compiler);
        }
    }
    if !rustflags.is_empty() {
        build.env("CARGO_ENCODED_RUSTFLAGS", rustflags.join("\x1f"));
    }
    // Pass `crt-static` only to the final crate, so that dependencies compile as usual and build
    // scripts stay dynamically linked.
    build.args(["--", "-Ctarget-feature=+crt-static", "-Clink-arg=-Wl,--build-id=sha1"]);
    finish(build, "cargo rustc")?;
    let dir = if profile == "dev" { "debug" } else { profile };
    Ok(target_dir(root).join(target.unwrap_or_default()).join(dir).join("etch"))
}

/// Checks the toolchain for a static build, and reports all missing parts in one error.
fn check(target: Option<&str>, processor: &str, compiler: &str) -> anyhow::Result<()> {
    let mut missing = Vec::new();
    if let Some(target) = target {
        let ask = ["--print", "target-libdir", "--target", target];
        if !Path::new(command_output(Command::new("rustc").args(ask))?.trim()).is_dir() {
            missing.push(format!("Rust's libraries: `rustup target add {target}`"));
        }
    }
    // If the compiler cannot find the file, it prints the bare name instead of failing.
    match command_output(Command::new(compiler).arg("-print-file-name=libc.a")) {
        Err(_) => missing.push(format!(
            "the C compiler `{compiler}`: Debian has it in gcc and, for other processors, gcc-{}-linux-gnu",
            processor.replace('_', "-")
        )),
        Ok(path) if Path::new(path.trim()).is_file() => {}
        Ok(_) => missing.push(format!(
            "libc.a for `{compiler}`: Debian has it in libc6-dev and, for other processors, \
             libc6-dev-{}-cross, Fedora in glibc-static",
            elf::go_name(processor)
        )),
    }
    if missing.is_empty() {
        return Ok(());
    }
    Err(anyhow!(
        "a static program for {} cannot be built here. Missing:\n  {}",
        target.unwrap_or("this machine"),
        missing.join("\n  ")
    ))
}

/// Returns Debian's name for a GNU tool that targets `processor`, such as `aarch64-linux-gnu-gcc`.
fn tool(processor: &str, name: &str) -> String {
    if processor == env::consts::ARCH {
        return name.to_owned();
    }
    format!("{processor}-linux-gnu-{name}")
}

/// Runs a command and returns its standard output, or its standard error if it fails.
pub fn command_output(command: &mut Command) -> anyhow::Result<String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let ran = command.output().map_err(|e| anyhow!("{name}: {e}"))?;
    if !ran.status.success() {
        bail!("{name}: {}", String::from_utf8_lossy(&ran.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&ran.stdout).into_owned())
}
