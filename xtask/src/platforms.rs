//! `cargo xtask platforms`: checks arm64, macOS and Windows as far as possible from x86-64 Linux.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{anyhow, bail};

use crate::{cargo_command, dist, finish, smoke, target_dir};

const HELP: &str = "\
cargo xtask platforms [arm64] [macos] [windows]      (default: all)

  arm64    builds the static program for Linux on arm64, as `cargo xtask dist` does. Under qemu it runs a cluster
           of three, opens the data of released commits, and runs the tests of `disk`. It needs Debian's
           gcc-aarch64-linux-gnu, libc6-dev-arm64-cross and qemu-user
  macos    type-checks the program and the library for macOS on arm64
  windows  type-checks etch-client for Windows

Each needs Rust's standard library for its target: aarch64-unknown-linux-gnu, aarch64-apple-darwin,
x86_64-pc-windows-msvc.
";

const ARM64: &str = "aarch64-unknown-linux-gnu";
const QEMU: &str = "qemu-aarch64";

/// Checks the platforms that the arguments name.
pub fn run(root: &Path, args: &[String]) -> anyhow::Result<()> {
    let all = ["windows", "macos", "arm64"].map(String::from);
    for platform in if args.is_empty() { &all[..] } else { args } {
        match platform.as_str() {
            "arm64" => arm64(root)?,
            "macos" => type_check(root, "aarch64-apple-darwin", "etch")?,
            "windows" => type_check(root, "x86_64-pc-windows-msvc", "etch-client")?,
            "--help" | "-h" => print!("{HELP}"),
            other => bail!("unknown platform `{other}`\n\n{HELP}"),
        }
    }
    Ok(())
}

/// Compiles the Rust code of a package and its dependencies, without linking. Their C and C++ code would need the system's
/// SDK, so the compiler is one that writes empty files.
fn type_check(root: &Path, target: &str, package: &str) -> anyhow::Result<()> {
    let stub = target_dir(root).join(target).join("cc");
    script(&stub, include_str!("platforms/cc.sh"))?;
    let mut check = cargo_command(root, &["clippy", "--target", target, "--package", package]);
    check.args(["--", "-D", "warnings"]);
    for tool in ["CC", "CXX", "AR"] {
        check.env(format!("{tool}_{}", target.replace('-', "_")), &stub);
    }
    check.env("AWS_LC_SYS_PREBUILT_NASM", "1");
    finish(check, &format!("cargo clippy --target {target}"))
}

/// Tests the shipped program. A faster profile cannot be linked statically: an unoptimized program has more entries in
/// its global offset table than the static glibc for arm64 can address.
fn arm64(root: &Path) -> anyhow::Result<()> {
    // Report a missing emulator before the long build.
    dist::command_output(Command::new(QEMU).arg("--version"))?;
    let program = dist::build(root, Some(ARM64), None)?;

    // The qemu wrapper preserves `argv[0]`, by which etch selects the tool to run.
    let emulated = target_dir(root).join(ARM64).join("qemu").join("etch");
    script(
        &emulated,
        &format!("#!/bin/sh\nexec {QEMU} -0 \"$0\" '{}' \"$@\"\n", program.display()),
    )?;
    smoke::cluster(&emulated)?;
    for name in ["open.sh", "archive.sh", "export.sh"] {
        let mut open = Command::new(root.join("tests/compat").join(name));
        open.env("ETCH_BIN", &emulated);
        finish(open, &format!("tests/compat/{name} under qemu"))?;
    }

    // The tests' own profile optimizes `disk`. The tests are linked dynamically, so qemu needs the libraries.
    let mut test = cargo_command(root, &["test", "--locked", "--package", "etch-disk"]);
    test.args(["--target", ARM64])
        .env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER", "aarch64-linux-gnu-gcc")
        .env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER", QEMU)
        .env("QEMU_LD_PREFIX", "/usr/aarch64-linux-gnu");
    finish(test, "the tests of disk under qemu")
}

fn script(path: &Path, text: &str) -> anyhow::Result<()> {
    let write = || {
        fs::create_dir_all(path.parent().unwrap_or(path))?;
        fs::write(path, text)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o755))
    };
    write().map_err(|e| anyhow!("{}: {e}", path.display()))
}
