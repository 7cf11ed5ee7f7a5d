//! Validation of peer URLs before they are stored in the cluster's membership.

use super::parse_ip;
use crate::{Url, UrlError};

/// Checks that a URL has a usable host and port, or a socket path. etcd also accepts URLs that
/// cannot be dialed, but adding a voter with such a URL can cost the cluster its quorum.
pub fn check_dialable(url: &Url) -> Result<(), UrlError> {
    let Some((host, _)) = url.split_host().filter(|_| !url.is_unix()) else {
        return if url.socket_path().is_empty() {
            Err(UrlError::NoSocketPath(url.to_string()))
        } else {
            Ok(())
        };
    };
    if url.port().is_none() {
        return Err(UrlError::Port(url.to_string()));
    }
    if is_name(host) || parse_ip(host).is_some() { Ok(()) } else { Err(no_host(host, url)) }
}

/// Checks that etcd can parse the URL too. An etcd member panics at every start while the stored
/// membership contains a URL that it cannot parse.
pub fn check_for_etcd(text: &str) -> Result<(), UrlError> {
    let url = Url::parse(text)?;
    match url.host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, _)) if !parse_ip(host).is_some_and(|ip| ip.is_ipv6()) => {
            return Err(no_host(host, &url));
        }
        Some((host, _)) if has_invalid_zone(host) => {
            return Err(UrlError::Zone(url.to_string()));
        }
        None if url.host.contains(['[', '%']) => return Err(no_host(&url.host, &url)),
        _ => {}
    }
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let fits_user = |c: char| c.is_ascii_graphic() && !"\"<>[\\]^`{|}".contains(c);
    if text.split('%').skip(1).all(is_escape) && url.user.chars().all(fits_user) {
        return Ok(());
    }
    Err(UrlError::Unescaped(url.to_string()))
}

/// Checks that etcd can parse the `new` peer URLs. The check is skipped if a `stored` peer URL
/// already fails it, because no etcd member can be running in such a cluster.
pub fn check_new<'a>(
    new: &[String],
    mut stored: impl Iterator<Item = &'a String>,
) -> Result<(), UrlError> {
    if stored.any(|url| check_for_etcd(url).is_err()) {
        return Ok(());
    }
    new.iter().try_for_each(|url| check_for_etcd(url))
}

/// Whether an IPv6 address has a zone that is not `%25` followed by an interface name.
fn has_invalid_zone(host: &str) -> bool {
    let Some((_, zone)) = host.split_once('%') else { return false };
    !zone.strip_prefix("25").is_some_and(is_name)
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c))
}

fn no_host(host: &str, url: &Url) -> UrlError {
    UrlError::Host { host: host.to_owned(), url: url.to_string() }
}
