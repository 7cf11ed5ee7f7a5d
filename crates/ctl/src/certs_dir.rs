//! `--certs-dir`: sets the TLS flags and the endpoints from the files in a certificate directory.

use std::path::Path;

use etch_cli::{Failure, Matches};
use etch_tls::certs_dir::{ENDPOINTS, Kind, Paths, has_entry};
use etch_tls::text_file::{self, is_blank};

use crate::bad_args;

/// Sets `--cacert`, `--cert` and `--key` from `--certs-dir`. If the directory has both a user and a
/// member certificate, the member certificate is used for peer ports.
pub fn apply(matches: &mut Matches) -> Result<(), Failure> {
    if !matches.is_given("certs-dir") {
        return Ok(());
    }
    let dir = matches.text("certs-dir").to_owned();
    if dir.is_empty() {
        return Err(bad_args("empty string is passed to --certs-dir option"));
    }
    if !matches.is_given("endpoints") && matches.text("discovery-srv").is_empty() {
        set_endpoints(matches, &Path::new(&dir).join(ENDPOINTS))
            .map_err(|why| bad_args(format!("--certs-dir: {why}")))?;
    }
    let is_plain = |endpoint: &&String| {
        etch_net::Address::of_endpoint(endpoint, true).is_ok_and(|address| !address.tls)
    };
    if let Some(endpoint) = matches.list("endpoints").iter().find(is_plain) {
        return Err(bad_args(format!("--certs-dir needs TLS, but {endpoint} has none")));
    }
    let find = |kinds: &[Kind]| Paths::find(Path::new(&dir), kinds).map(|(_, paths)| paths);
    let own =
        find(&[Kind::User, Kind::Member]).map_err(|why| bad_args(format!("--certs-dir: {why}")))?;
    for (flag, path) in [("cacert", own.ca), ("cert", own.cert), ("key", own.key)] {
        // Refuse a conflict instead of giving one setting precedence. Otherwise a forgotten
        // environment variable could decide which user logs in.
        if matches.is_given(flag) && matches.text(flag) != path {
            return Err(bad_args(format!(
                "--certs-dir replaces --{flag}: give only one of them, as a flag or a variable"
            )));
        }
        matches.set(flag, &path).map_err(bad_args)?;
    }
    let has_peer =
        matches.flags.iter().any(|f| f.given && matches!(f.name, "peer-cert" | "peer-key"));
    if !has_peer && let Ok(member) = find(&[Kind::Member]) {
        matches.set("peer-cert", &member.cert).map_err(bad_args)?;
        matches.set("peer-key", &member.key).map_err(bad_args)?;
    }
    Ok(())
}

/// Sets `--endpoints` from a file, if the file exists. Commas or blanks separate the endpoints, and
/// `#` begins a comment.
fn set_endpoints(matches: &mut Matches, path: &Path) -> anyhow::Result<()> {
    if !has_entry(path)? {
        return Ok(());
    }
    let path = path.display().to_string();
    let mut endpoints = Vec::new();
    let text = text_file::read(&path)?;
    for (line, number) in text.lines().zip(1..) {
        let words = line.split('#').next().unwrap_or_default().split(|c| c == ',' || is_blank(c));
        for endpoint in words.filter(|word| !word.is_empty()) {
            etch_net::Address::of_endpoint(endpoint, true)
                .map_err(|why| anyhow::anyhow!("{path}: line {number}: {why}"))?;
            endpoints.push(endpoint);
        }
    }
    anyhow::ensure!(!endpoints.is_empty(), "{path} has no endpoints");
    matches.set("endpoints", &endpoints.join(","))
}
