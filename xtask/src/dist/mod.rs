//! `cargo xtask dist`: packages one binary as tarballs, a Debian package, debug information and
//! container images. This module parses the command line and names the output files.

mod elf;
mod image;
mod packages;
pub mod pgo;
mod program;
pub mod release;

use std::cell::RefCell;
use std::env;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{anyhow, bail};

use self::image::{Busybox, Images};
use self::packages::DebMetadata;
use self::program::Program;
pub use self::program::command_output;
use crate::archive::{Packer, Tar};
use crate::{cargo, target_dir};

const HELP: &str = "\
cargo xtask dist [--target TARGET] [--profile NAME | --pgo PATH] [--busybox PATH] [--out DIR]
cargo xtask dist --bin PATH [--busybox PATH] [--out DIR]

  --target TARGET  what to build for, such as aarch64-unknown-linux-gnu (default: this machine)
  --profile NAME   how to build: `dist`, the default, takes long, and `dev` is for trying the packages on x86-64
  --pgo PATH       optimize for x86-64 with this profile of `cargo xtask train`, and copy it beside the packages. It
                   needs llvm-profdata, as `train` does, and ignores RUSTFLAGS
  --bin PATH       pack this program and build none (default: ETCH_BIN, if set and nothing is said of a build). In
                   an image it has to be a static one, as this command builds it
  --busybox PATH   the shell of the second image: static, and for the same processor (default: /bin/busybox,
                   as Debian's package busybox-static has it)
  --out DIR        where the files go (default: target/dist)

It needs Python 3.15. SOURCE_DATE_EPOCH is the time of all files (default: that of the last commit).
";

/// The version of all crates.
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The Cargo profile of the release binary.
const PROFILE: &str = "dist";
const BUSYBOX: &str = "/bin/busybox";

#[derive(Default)]
struct Options {
    target: Option<String>,
    profile: Option<String>,
    pgo: Option<PathBuf>,
    bin: Option<PathBuf>,
    busybox: Option<PathBuf>,
    out: Option<PathBuf>,
}

/// The state that all artifacts of one `dist` run share.
struct Run<'a> {
    /// The workspace root.
    root: &'a Path,
    /// The modification time of every entry in an archive, in seconds since 1970.
    time: u64,
    packer: RefCell<Packer>,
}

impl<'a> Run<'a> {
    fn new(root: &'a Path, time: u64) -> Self {
        Self { root, time, packer: RefCell::default() }
    }

    fn pack(&self, tar: Tar) -> io::Result<Vec<u8>> {
        self.packer.borrow_mut().pack(&tar.finish()?)
    }
}

/// Builds the program that ships, and gives its path. Without a target it is for this machine. `pgo`
/// is the content of a profile of `cargo xtask train`.
pub fn build(root: &Path, target: Option<&str>, pgo: Option<&[u8]>) -> anyhow::Result<PathBuf> {
    match pgo {
        Some(profile) => pgo::build(root, target, profile),
        None => program::build(root, target, PROFILE, &[]),
    }
}

/// Builds all tarballs, packages and images for one architecture.
pub fn run(root: &Path, args: &[String]) -> anyhow::Result<()> {
    let Some(options) = options(args)? else {
        print!("{HELP}");
        return Ok(());
    };
    let target = options.target.as_deref();
    let pgo = options.pgo.as_deref().map(read).transpose()?;
    let bin = match (options.bin, &options.profile) {
        (Some(bin), _) => bin,
        (None, Some(profile)) => program::build(root, target, profile, &[])?,
        (None, None) => build(root, target, pgo.as_deref())?,
    };
    let program = Program::of(&bin)?;
    let processor = program.elf.processor;
    // Generating the manual pages needs a binary that runs on this machine. The pages are the same
    // for all architectures.
    let speaker = if processor.rust == env::consts::ARCH {
        bin
    } else {
        cargo(root, &["build", "--bin", "etch"])?;
        target_dir(root).join("debug").join("etch")
    };
    let out = options.out.unwrap_or_else(|| target_dir(root).join("dist"));
    fs::create_dir_all(&out).map_err(|e| anyhow!("{}: {e}", out.display()))?;
    let run = Run::new(root, time(root));
    let licenses = licenses(root)?;
    let name = format!("etch-{VERSION}-linux-{}", processor.rust);
    let profile_copy = out.join(format!("{name}.profdata"));
    match &pgo {
        Some(profile) => write(&profile_copy, profile)?,
        // The profile of an earlier build does not belong to these packages.
        None => remove(&profile_copy, fs::remove_file)?,
    }
    for (items, about, name) in [
        (
            packages::items(root, &program, &speaker, &licenses)?,
            DebMetadata::program(&program),
            name.clone(),
        ),
        (
            packages::debug_items(root, &program)?,
            DebMetadata::debug(&program),
            format!("{name}-debug"),
        ),
    ] {
        write(&out.join(format!("{name}.tar.gz")), &packages::tarball(&run, &items, &name)?)?;
        write(&out.join(about.file_name()), &packages::deb(&run, &items, &about)?)?;
    }
    let etcd_name = packages::etcd_tarball_name(&speaker, &program)?;
    let tarball = packages::tarball(&run, &packages::etcd_items(&program, &licenses), &etcd_name)?;
    write(&out.join(format!("{etcd_name}.tar.gz")), &tarball)?;
    let busybox = match &options.busybox {
        Some(path) => Some(Busybox::read(path, &program.elf)?),
        None => Busybox::read(Path::new(BUSYBOX), &program.elf)
            .inspect_err(|why| eprintln!("no image with a shell: {why}"))
            .ok(),
    };
    if let Some(loader) = &program.elf.loader {
        eprintln!("the program is not static: in the images it runs only if {loader} is mounted");
    }
    Images { run: &run, program: &program, licenses: &licenses, busybox }.write(&out, &name)
}

/// The files that must accompany every copy of the program, by name.
type Licenses = [(&'static str, Vec<u8>); 3];

fn licenses(root: &Path) -> anyhow::Result<Licenses> {
    let crates = command_output(
        Command::new("python3").arg(root.join("packaging/sbom.py")).arg("--notices"),
    )?;
    Ok([
        ("LICENSE", read(&root.join("LICENSE"))?),
        ("NOTICE", read(&root.join("packaging/NOTICE"))?),
        ("THIRD-PARTY", crates.into_bytes()),
    ])
}

fn options(args: &[String]) -> anyhow::Result<Option<Options>> {
    let mut options = Options::default();
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let mut value = || args.next().ok_or_else(|| anyhow!("{arg} needs a value"));
        match arg.as_str() {
            "--target" => options.target = Some(value()?.clone()),
            "--profile" => options.profile = Some(value()?.clone()),
            "--pgo" => options.pgo = Some(value()?.into()),
            "--bin" => options.bin = Some(value()?.into()),
            "--busybox" => options.busybox = Some(value()?.into()),
            "--out" => options.out = Some(value()?.into()),
            "--help" | "-h" => return Ok(None),
            other => bail!("unknown flag `{other}`\n\n{HELP}"),
        }
    }
    if options.pgo.is_some() && options.profile.is_some() {
        bail!("--pgo fits only the default build, so it cannot be combined with --profile");
    }
    let builds = options.target.is_some() || options.profile.is_some() || options.pgo.is_some();
    if builds && options.bin.is_some() {
        bail!("--bin names a program, and --target, --profile and --pgo are for building one");
    }
    if !builds && options.bin.is_none() {
        options.bin = env::var_os("ETCH_BIN").map(PathBuf::from);
    }
    Ok(Some(options))
}

/// Returns the timestamp for all packaged files: `SOURCE_DATE_EPOCH` or the time of the last
/// commit, so that packages are reproducible.
fn time(root: &Path) -> u64 {
    let given = env::var("SOURCE_DATE_EPOCH").ok();
    let committed = || {
        let mut git = Command::new("git");
        let output = git.args(["log", "-1", "--format=%ct"]).current_dir(root).output().ok()?;
        String::from_utf8(output.stdout).ok()
    };
    given.or_else(committed).and_then(|time| time.trim().parse().ok()).unwrap_or(0)
}

fn write(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    fs::write(path, bytes).map_err(|e| anyhow!("{}: {e}", path.display()))?;
    println!("{} ({} bytes)", path.display(), bytes.len());
    Ok(())
}

/// Reads a file. The error names the file.
pub fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    fs::read(path).map_err(|e| anyhow!("{}: {e}", path.display()))
}

/// Removes `path` with the function `delete`. A path that does not exist is no error.
fn remove<'p>(path: &'p Path, delete: fn(&'p Path) -> io::Result<()>) -> anyhow::Result<()> {
    match delete(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(anyhow!("{}: {e}", path.display())),
        _ => Ok(()),
    }
}
