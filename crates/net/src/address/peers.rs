//! Validation of peer URLs before they are stored in the cluster's membership.

use etch_gotext::quote;

use super::parse_ip;
use crate::Url;

/// Checks that a URL has a usable host and port, or a socket path. etcd also accepts URLs that
/// cannot be dialed, but adding a voter with such a URL can cost the cluster its quorum.
pub fn check_dialable(url: &Url) -> Result<(), String> {
    let Some((host, _)) = url.split_host().filter(|_| !url.is_unix()) else {
        return if url.socket_path().is_empty() {
            Err(format!("URL has no path: {url}"))
        } else {
            Ok(())
        };
    };
    if url.port().is_none() {
        return Err(format!("URL port must be a number from 1 to 65535: {url}"));
    }
    if is_name(host) || parse_ip(host).is_some() { Ok(()) } else { Err(no_host(host, url)) }
}

/// Checks that etcd can parse the URL too. An etcd member panics at every start while the stored
/// membership contains a URL that it cannot parse.
pub fn check_for_etcd(text: &str) -> Result<(), String> {
    let url = Url::parse(text)?;
    match url.host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, _)) if !parse_ip(host).is_some_and(|ip| ip.is_ipv6()) => {
            return Err(no_host(host, &url));
        }
        Some((host, _))
            if host
                .split_once('%')
                .is_some_and(|(_, zone)| !zone.strip_prefix("25").is_some_and(is_name)) =>
        {
            return Err(format!("URL zone must be %25 and the name of an interface: {url}"));
        }
        None if url.host.contains(['[', '%']) => return Err(no_host(&url.host, &url)),
        _ => {}
    }
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let fits_user = |c: char| c.is_ascii_graphic() && !"\"<>[\\]^`{|}".contains(c);
    if text.split('%').skip(1).all(is_escape) && url.user.chars().all(fits_user) {
        return Ok(());
    }
    Err(format!("URL has a character that must be escaped: {url}"))
}

/// Checks that etcd can parse the `new` peer URLs. The check is skipped if a `stored` peer URL
/// already fails it, because no etcd member can be running in such a cluster.
pub fn check_new<'a>(
    new: &[String],
    mut stored: impl Iterator<Item = &'a String>,
) -> Result<(), String> {
    if stored.any(|url| check_for_etcd(url).is_err()) {
        return Ok(());
    }
    new.iter().try_for_each(|url| check_for_etcd(url))
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c))
}

fn no_host(host: &str, url: &Url) -> String {
    format!("URL host {} is neither a host name nor an IP address: {url}", quote(host))
}
