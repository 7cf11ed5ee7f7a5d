//! `--certs-dir`: sets the TLS flags from the files in a certificate directory.

use std::path::Path;

use etch_cli::{Failure, Matches};
use etch_tls::certs_dir::{Kind, Paths};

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
