//! The members and users that a command line asks for, checked before a file is written.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::{Result, anyhow, bail};
use etch_cli::Matches;
use etch_config::Url;
use etch_tls::certs_dir::{CA_CERT, CA_KEY, Kind, MEMBER_NAME, without_zone};

use super::store::{ISSUED, PASSWORD};
use super::x509::Subject;

/// The requested certificates, keyed by the name of the member's or user's directory.
pub type Requests = BTreeMap<String, (Kind, Subject)>;

/// Collects certificate requests for `members`, and for the users in `--user` and `more_users`.
pub fn requests(
    matches: &Matches,
    members: &[(String, String)],
    more_users: &[&str],
) -> Result<Requests> {
    let mut all = Requests::new();
    for (name, url) in members {
        let url = Url::parse(url)?;
        let mut hosts = extra_hosts(matches)?;
        hosts.extend(["localhost", "127.0.0.1", "::1"].map(String::from));
        if let Some((own, _)) = url.split_host().filter(|_| !url.is_unix()) {
            hosts.insert(host(own)?);
        }
        all.insert(
            name.clone(),
            (Kind::Member, Subject { common_name: MEMBER_NAME.into(), hosts }),
        );
    }
    if all.is_empty() && matches.is_given("host") {
        bail!("--host is only for members");
    }
    for name in matches.list("user").iter().map(String::as_str).chain(more_users.iter().copied()) {
        if name.eq_ignore_ascii_case(MEMBER_NAME) {
            bail!("no user can be called {name}: peer ports accept that name");
        }
        let subject = Subject { common_name: name.into(), ..Subject::default() };
        if let Some((Kind::Member, _)) = all.insert(name.into(), (Kind::User, subject)) {
            bail!("{name} cannot be both a member and a user");
        }
    }
    all.keys().try_for_each(|name| check_name(name))?;
    Ok(all)
}

/// Returns the name and the peer URL of each member in the arguments or in `--members-file`.
pub fn members(matches: &Matches) -> Result<Vec<(String, String)>> {
    let list = match (matches.text("members-file"), matches.args.as_slice()) {
        ("", []) => return Ok(Vec::new()),
        ("", args) => etch_config::parse_member_list(&args.join(","))?,
        (path, []) => etch_config::read_member_list("--members-file", path)?,
        _ => bail!("give the members as arguments or in --members-file, not both"),
    };
    Ok(list.entries().iter().map(|entry| (entry.name.clone(), entry.url.clone())).collect())
}

/// Checks that `name` is valid both as a directory name and as a certificate's common name.
pub fn check_name(name: &str) -> Result<()> {
    let is_valid = name.len() <= 64
        && name.starts_with(char::is_alphanumeric)
        && name.chars().all(|c| c.is_alphanumeric() || "-_.@".contains(c));
    if !is_valid {
        let rule = "a letter or digit, then also - _ . @, and at most 64 bytes";
        bail!("invalid name {name:?}: expected {rule}");
    }
    if [CA_CERT, CA_KEY, ISSUED, PASSWORD].contains(&name) {
        bail!("invalid name {name:?}: it is one of the CA's files");
    }
    Ok(())
}

/// The values of `--host`.
pub fn extra_hosts(matches: &Matches) -> Result<BTreeSet<String>> {
    matches.list("host").iter().map(|text| host(text)).collect()
}

fn host(text: &str) -> Result<String> {
    if let Ok(address) = without_zone(text).parse::<IpAddr>() {
        return Ok(address.to_canonical().to_string());
    }
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    let is_label = |label: &str| {
        !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    match name.trim_prefix("*.").split('.').all(is_label) {
        true => Ok(name),
        false => Err(anyhow!("{text:?} is neither a DNS name nor an IP address")),
    }
}
