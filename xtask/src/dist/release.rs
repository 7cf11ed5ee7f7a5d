//! `cargo xtask release`: adds the artifacts that all architectures share to the output of `dist`.
//! It publishes nothing.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{anyhow, bail};

use super::{VERSION, command_output, image, read, time, write};
use crate::target_dir;

const HELP: &str = "\
cargo xtask release [--dir DIR] [--tag TAG]

Adds to the files of `cargo xtask dist` in DIR (default: target/dist): one image for all their processors, the Helm
chart, a bill of materials, and SHA256SUMS. It needs helm and python3.

  --tag TAG  fail unless this is v and the version
";

/// Builds the multi-architecture image, the Helm chart, the bill of materials and `SHA256SUMS`.
pub fn run(root: &Path, args: &[String]) -> anyhow::Result<()> {
    let mut dir = target_dir(root).join("dist");
    for pair in args.chunks(2) {
        match pair {
            [flag, value] if flag == "--dir" => dir = value.into(),
            [flag, tag] if flag == "--tag" && *tag == format!("v{VERSION}") => {}
            [flag, tag] if flag == "--tag" => {
                bail!("the tag is {tag}, and the version {VERSION}");
            }
            [flag, ..] if flag == "--help" || flag == "-h" => {
                print!("{HELP}");
                return Ok(());
            }
            _ => {
                bail!("unknown flag or missing value in `{}`\n\n{HELP}", pair.join(" "));
            }
        }
    }
    let is_layout = |name: &String| {
        name.starts_with(&format!("etch-{VERSION}-linux-")) && name.ends_with("-image")
    };
    let layouts: Vec<PathBuf> = entries(&dir)?
        .into_iter()
        .filter(|(name, _)| is_layout(name))
        .map(|(_, path)| path)
        .collect();
    if layouts.is_empty() {
        bail!("{} has no image of {VERSION}: run `cargo xtask dist` first", dir.display());
    }
    write(&dir.join(format!("etch-{VERSION}-image.tar")), &image::merge(&layouts, time(root))?)?;

    let mut helm = Command::new("helm");
    helm.arg("package").arg(root.join("packaging/chart"));
    print!(
        "{}",
        command_output(
            helm.args(["--version", VERSION, "--app-version", VERSION, "--destination"]).arg(&dir)
        )?
    );
    let materials = command_output(Command::new("python3").arg(root.join("packaging/sbom.py")))?;
    write(&dir.join(format!("etch-{VERSION}.cdx.json")), materials.as_bytes())?;

    let mut sums = String::new();
    for (name, path) in
        entries(&dir)?.iter().filter(|(name, path)| path.is_file() && *name != "SHA256SUMS")
    {
        sums += &format!("{}  {name}\n", image::digest(&read(path)?).trim_start_matches("sha256:"));
    }
    write(&dir.join("SHA256SUMS"), sums.as_bytes())
}

/// The paths in a directory, by name.
pub(super) fn entries(dir: &Path) -> anyhow::Result<BTreeMap<String, PathBuf>> {
    let found = fs::read_dir(dir).map_err(|e| anyhow!("{}: {e}", dir.display()))?;
    Ok(found
        .flatten()
        .map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()))
        .collect())
}
