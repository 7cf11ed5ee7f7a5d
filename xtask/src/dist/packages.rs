//! The contents of the tarballs and the Debian package: the binary, manual pages, shell completions,
//! the systemd unit and the documentation. Debug information goes into separate packages.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::{anyhow, bail};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc2822;

use super::program::Program;
use super::{Licenses, Run, VERSION, read};
use crate::archive::{Tar, ar, gzip};

/// The names of etcd's programs. They have their own directory, which users can add to `PATH`: a package must not
/// replace the distribution's programs.
const ETCD_NAMES: &[&str] = &["etcd", "etcdctl", "etcdutl"];
const ETCD_DIR: &str = "lib/etch/bin";

const UNIT: &str = "lib/systemd/system/etch.service";

const MAINTAINER: &str = "The etch authors <etch@localhost>";

/// A file or symbolic link in a package, with its path relative to `/usr` or to a tarball's directory.
pub enum Item {
    File { path: String, mode: u32, content: Vec<u8> },
    Link { path: String, target: String },
}

/// Returns the contents of the main package. `speaker` is an etch binary for this machine, which
/// generates the manual pages and completions.
pub fn items(
    root: &Path,
    program: &Program,
    speaker: &Path,
    licenses: &Licenses,
) -> anyhow::Result<Vec<Item>> {
    let mut items = vec![file("bin/etch", 0o755, program.bytes.clone())];
    for name in ["etchctl", "etchutl"] {
        items.push(link(&format!("bin/{name}"), "etch"));
        let asks = |words: &[&str]| output(speaker, name, words);
        items.push(page(name, &asks(&["__man"])?)?);
        for (shell, path) in [
            ("bash", format!("share/bash-completion/completions/{name}")),
            ("zsh", format!("share/zsh/vendor-completions/_{name}")),
            ("fish", format!("share/fish/vendor_completions.d/{name}.fish")),
        ] {
            items.push(file(&path, 0o644, asks(&["completion", shell])?));
        }
    }
    items.push(page("etch", &server_page(&output(speaker, "etch", &["--help"])?))?);
    for name in ETCD_NAMES {
        items.push(link(&format!("{ETCD_DIR}/{name}"), "../../../bin/etch"));
    }
    let unit = read(&root.join("packaging").join("etch.service"))?;
    items.push(file(UNIT, 0o644, unit));
    for (name, text) in licenses {
        items.push(file(&format!("share/doc/etch/{name}"), 0o644, text.clone()));
    }
    pages(root, "", &mut items)?;
    pages(root, "docs", &mut items)?;
    Ok(items)
}

/// Returns the contents of the debug package, with the line tables at the path where debuggers and
/// panic backtraces look for them.
pub fn debug_items(root: &Path, program: &Program) -> anyhow::Result<Vec<Item>> {
    Ok(vec![
        file(&program.debug_path()?, 0o644, program.debug.clone()),
        file("share/doc/etch-dbgsym/LICENSE", 0o644, read(&root.join("LICENSE"))?),
    ])
}

/// Adds the documentation in `folder`: only the Markdown files for the workspace root, otherwise
/// all files recursively. The layout is kept so that relative links work.
fn pages(root: &Path, folder: &str, items: &mut Vec<Item>) -> anyhow::Result<()> {
    let dir = root.join(folder);
    let found = fs::read_dir(&dir).map_err(|e| anyhow!("{}: {e}", dir.display()))?;
    let mut names: Vec<String> =
        found.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    for name in names {
        let path = Path::new(folder).join(&name).display().to_string();
        if root.join(&path).is_dir() {
            if !folder.is_empty() {
                pages(root, &path, items)?;
            }
        } else if name.ends_with(".md") || !folder.is_empty() {
            items.push(file(&format!("share/doc/etch/{path}"), 0o644, read(&root.join(&path))?));
        }
    }
    Ok(())
}

fn file(path: &str, mode: u32, content: Vec<u8>) -> Item {
    Item::File { path: path.to_owned(), mode, content }
}

fn link(path: &str, target: &str) -> Item {
    Item::Link { path: path.to_owned(), target: target.to_owned() }
}

/// Runs the binary through a symbolic link called `name`, and returns its standard output.
fn output(bin: &Path, name: &str, words: &[&str]) -> anyhow::Result<Vec<u8>> {
    let bin = bin.canonicalize().map_err(|e| anyhow!("{}: {e}", bin.display()))?;
    let run = || {
        let dir = tempfile::tempdir()?;
        let called = dir.path().join(name);
        symlink(&bin, &called)?;
        Command::new(&called).args(words).output()
    };
    let ran = run().map_err(|e| anyhow!("{}: {e}", bin.display()))?;
    if !ran.status.success() || ran.stdout.is_empty() {
        bail!("{name} {} says nothing of use: {}", words.join(" "), ran.status);
    }
    Ok(ran.stdout)
}

/// Builds the server's manual page from its `--help` output.
fn server_page(help: &[u8]) -> Vec<u8> {
    let help = String::from_utf8_lossy(help).replace('\\', "\\e").replace('-', "\\-");
    let lines = help.lines().map(|line| {
        if line.starts_with(['.', '\'']) { format!("\\&{line}\n") } else { format!("{line}\n") }
    });
    let about = "a distributed, reliable key\\-value store compatible with etcd";
    let commands = ".SH COMMANDS\netch ctl is etchctl(1), etch utl is etchutl(1). \
        etch gateway start and etch grpc\\-proxy start are proxies; \\-\\-help lists their flags. \
        The manual is in /usr/share/doc/etch.\n";
    let head = format!(
        ".TH ETCH 1\n.SH NAME\netch \\- {about}\n.SH SYNOPSIS\n.B etch\n[flags]\n{commands}"
    );
    format!("{head}.SH OPTIONS\n.nf\n{}.fi\n", lines.collect::<String>()).into_bytes()
}

fn page(name: &str, page: &[u8]) -> anyhow::Result<Item> {
    let packed = gzip(page)?;
    Ok(file(&format!("share/man/man1/{name}.1.gz"), 0o644, packed))
}

fn pack(items: &[Item], below: &str, tar: &mut Tar) -> anyhow::Result<()> {
    for item in items {
        match item {
            Item::File { path, mode, content } => {
                tar.file(&format!("{below}{path}"), *mode, content)?;
            }
            Item::Link { path, target } => tar.symlink(&format!("{below}{path}"), target)?,
        }
    }
    Ok(())
}

/// Builds a tarball whose top-level directory is `name`.
pub fn tarball(run: &Run<'_>, items: &[Item], name: &str) -> anyhow::Result<Vec<u8>> {
    let mut tar = Tar::new(run.time);
    for file in ["LICENSE", "README.md"] {
        let content = read(&run.root.join(file))?;
        tar.file(&format!("{name}/{file}"), 0o644, &content)?;
    }
    pack(items, &format!("{name}/"), &mut tar)?;
    Ok(run.pack(tar)?)
}

/// Returns the name that etcd's tarball would have for the release that `speaker --version` prints.
pub fn etcd_tarball_name(speaker: &Path, program: &Program) -> anyhow::Result<String> {
    let version = String::from_utf8(output(speaker, "etcd", &["--version"])?)?;
    let Some(release) = version.lines().find_map(|line| line.strip_prefix("Release: ")) else {
        bail!("{} --version prints no line `Release`", speaker.display());
    };
    Ok(format!("etcd-v{release}-linux-{}", program.elf.processor.go))
}

/// Returns the contents of the tarball in etcd's layout. The programs are copies, because scripts
/// often extract only one of them, which fails for a link.
pub fn etcd_items(program: &Program, licenses: &Licenses) -> Vec<Item> {
    let programs = ETCD_NAMES.iter().map(|name| file(name, 0o755, program.bytes.clone()));
    // `tarball` adds LICENSE.
    let notices = licenses.iter().filter(|(name, _)| *name != "LICENSE");
    programs.chain(notices.map(|(name, text)| file(name, 0o644, text.clone()))).collect()
}

/// The control metadata of a Debian package.
pub struct DebMetadata {
    name: &'static str,
    processor: &'static str,
    /// Further lines of the control file.
    fields: String,
    /// Scripts that dpkg runs, by name.
    scripts: &'static [&'static str],
}

impl DebMetadata {
    /// Returns the metadata of the main `etch` package.
    pub fn program(program: &Program) -> Self {
        let libc = if program.elf.loader.is_some() { "libc6, " } else { "" };
        // `postinst` calls `useradd`, which is in `passwd`.
        let fields = format!(
            "Depends: {libc}passwd\nSection: database\nPriority: optional\n\
             Description: key-value store compatible with etcd\n \
             The server, etchctl and etchutl in one program, with etcd's API and data files.\n \
             Links in /usr/lib/etch/bin have the names of etcd's own programs.\n"
        );
        let scripts = &["postinst", "prerm", "postrm"];
        Self { name: "etch", processor: program.elf.processor.go, fields, scripts }
    }

    /// Returns the metadata of the `etch-dbgsym` package, which has the debug information.
    pub fn debug(program: &Program) -> Self {
        let fields = format!(
            "Depends: etch (= {VERSION})\nSection: debug\nPriority: optional\n\
             Description: debug information for etch\n \
             With it, debuggers and the reports of panics name files and lines.\n"
        );
        Self { name: "etch-dbgsym", processor: program.elf.processor.go, fields, scripts: &[] }
    }

    /// Returns the package's file name, following Debian's convention.
    pub fn file_name(&self) -> String {
        format!("{}_{VERSION}_{}.deb", self.name, self.processor)
    }
}

/// Returns the files that Debian's policy requires in every package: `copyright` (12.5) and a changelog
/// (12.7). The third file tells lintian where the package deviates from the policy.
fn policy_items(run: &Run<'_>, package: &str) -> anyhow::Result<[Item; 3]> {
    let time = OffsetDateTime::from_unix_timestamp(run.time.cast_signed())?;
    let mut copyright = format!("Copyright {} The etch authors\n\n", time.year()).into_bytes();
    copyright.extend(read(&run.root.join("packaging").join("NOTICE"))?);
    copyright
        .extend(b"\nOn Debian, /usr/share/common-licenses has the texts: Apache-2.0, LGPL-2.1.\n");
    let date = time.format(&Rfc2822)?;
    let changelog = format!(
        "etch ({VERSION}) unstable; urgency=medium\n\n  \
         * The changes are listed in /usr/share/doc/etch/CHANGELOG.md.\n\n -- {MAINTAINER}  {date}\n"
    );
    let changelog = gzip(changelog.as_bytes())?;
    Ok([
        file(&format!("share/doc/{package}/copyright"), 0o644, copyright),
        file(&format!("share/doc/{package}/changelog.gz"), 0o644, changelog),
        file(
            &format!("share/lintian/overrides/{package}"),
            0o644,
            read(&run.root.join("packaging/debian/lintian-overrides"))?,
        ),
    ])
}

/// A Debian package.
pub fn deb(run: &Run<'_>, items: &[Item], about: &DebMetadata) -> anyhow::Result<Vec<u8>> {
    let policy = policy_items(run, about.name)?;
    let sizes = items.iter().chain(&policy).map(|item| match item {
        Item::File { content, .. } => content.len().div_ceil(1024),
        Item::Link { .. } => 1,
    });
    let control = format!(
        "Package: {}\nVersion: {VERSION}\nArchitecture: {}\nMaintainer: {MAINTAINER}\n\
         Installed-Size: {}\n{}",
        about.name,
        about.processor,
        sizes.sum::<usize>(),
        about.fields
    );
    let mut head = Tar::new(run.time);
    let mut add = |name: &str, mode, content: &[u8]| head.file(&format!("./{name}"), mode, content);
    add("control", 0o644, control.as_bytes())?;
    for script in about.scripts {
        add(script, 0o755, &read(&run.root.join("packaging").join("debian").join(script))?)?;
    }
    let mut data = Tar::new(run.time);
    pack(items, "./usr/", &mut data)?;
    pack(&policy, "./usr/", &mut data)?;
    let head = run.pack(head)?;
    let data = run.pack(data)?;
    let parts: [(&str, &[u8]); 3] =
        [("debian-binary", b"2.0\n"), ("control.tar.gz", &head), ("data.tar.gz", &data)];
    Ok(ar(&parts, run.time)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_in_the_servers_page_is_taken_for_an_order() {
        let page = String::from_utf8(server_page(b"Usage:\n.etch --name\n'x\\n")).expect("text");
        assert!(page.ends_with(".nf\nUsage:\n\\&.etch \\-\\-name\n\\&'x\\en\n.fi\n"), "{page}");
    }
}
