//! Checks peer URLs before they are sent. Not here: the server's own checks.

use std::net::Ipv6Addr;

use etch_cli::Failure;
use etch_client::EtcdError;
use etch_gotext as go;

use crate::{bad_args, exit};

/// Splits the value of `--peer-urls`.
pub fn split(list: &str) -> Result<Vec<String>, Failure> {
    match list {
        "" => Err(bad_args("member peer urls not provided")),
        list => Ok(list.split(',').map(str::to_owned).collect()),
    }
}

/// Checks the URLs of a new member. etcd accepts some that cannot be dialed; a voter with one can cost the quorum.
pub fn check_new(urls: &[String]) -> Result<(), Failure> {
    urls.iter().map(|url| url.trim()).try_for_each(|url| {
        let failure = |why| Failure::new(exit::ERROR, why);
        check_form(url).map_err(|why| failure(why).because(missing_scheme(url)))?;
        check_address(url).map_err(failure)
    })
}

/// The same for an update. There etcdctl leaves the check to the server, so the text is the server's.
pub fn check_update(urls: &[String]) -> Result<(), Failure> {
    check_new(urls).map_err(|Failure { code, text, cause }| {
        let cause = if cause.is_empty() { text } else { cause };
        Failure::new(code, EtcdError::MemberBadUrls.message()).because(cause)
    })
}

fn missing_scheme(url: &str) -> String {
    match !url.contains("://") && url.contains(':') {
        true => format!("http:// or https:// is missing, as in http://{url}"),
        false => String::new(),
    }
}

/// Checks host and port of a URL that has passed [`check_form`].
fn check_address(url: &str) -> Result<(), String> {
    if !url.to_ascii_lowercase().starts_with("http") {
        return Ok(());
    }
    let rest = url.split_once("://").map_or("", |(_, rest)| rest);
    let address = rest.split(['?', '#']).next().unwrap_or(rest);
    let address = address.rsplit_once('@').map_or(address, |(_, address)| address);
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    if port.starts_with('+') || !matches!(port.parse::<u16>(), Ok(1..)) {
        return Err(format!("URL port must be a number from 1 to 65535: {url}"));
    }
    let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(ip) => ip.split_once('%').map_or(ip, |(ip, _zone)| ip).parse::<Ipv6Addr>().is_ok(),
        None => host.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c)),
    };
    if !is_host {
        return Err(format!(
            "URL host {} is neither a host name nor an IP address: {url}",
            go::quote(host)
        ));
    }
    Ok(())
}

/// The checks of Go's client, with its texts.
fn check_form(url: &str) -> Result<(), String> {
    let has_scheme_chars = |scheme: &&str| {
        scheme.starts_with(|c: char| c.is_ascii_alphabetic())
            && scheme.bytes().all(|b| b.is_ascii_alphanumeric() || b"+-.".contains(&b))
    };
    let scheme = match url.split_once(':') {
        Some(("", _)) => return Err(format!("parse {}: missing protocol scheme", go::quote(url))),
        Some((scheme, _)) if has_scheme_chars(&scheme) => scheme.to_ascii_lowercase(),
        Some((first, _)) if !first.contains('/') => {
            let why = "first path segment in URL cannot contain colon";
            return Err(format!("parse {}: {why}", go::quote(url)));
        }
        _ => String::new(),
    };
    match scheme.as_str() {
        "http" | "https" => {
            let rest = &url[scheme.len() + 1..];
            let rest = rest.strip_prefix("//").unwrap_or_default();
            let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
            let (host, rest) = rest.split_at(end);
            let host = host.rsplit_once('@').map_or(host, |(_, host)| host);
            let name = host.rsplit_once(':').map(|(name, _)| name);
            if !name.is_some_and(|n| !n.contains(':') || (n.starts_with('[') && n.ends_with(']'))) {
                return Err(format!("URL address does not have the form \"host:port\": {url}"));
            }
            if rest.starts_with('/') {
                return Err(format!("URL must not contain a path: {url}"));
            }
            Ok(())
        }
        "unix" | "unixs" => Ok(()),
        _ => Err(format!("URL scheme must be http, https, unix, or unixs: {url}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_looked_at_before_anybody_is_asked() {
        for url in ["http://127.0.0.1:1", "https://[::1]:2380", "unix://x", "HTTP://h:1"] {
            assert_eq!(check_form(url), Ok(()), "{url}");
        }
        for (url, why) in [
            ("nonsense", "URL scheme must be http, https, unix, or unixs: nonsense"),
            ("", "URL scheme must be http, https, unix, or unixs: "),
            ("localhost:2380", "URL scheme must be http, https, unix, or unixs: localhost:2380"),
            (
                "127.0.0.1:1",
                "parse \"127.0.0.1:1\": first path segment in URL cannot contain colon",
            ),
            (":1", "parse \":1\": missing protocol scheme"),
            ("http://host", "URL address does not have the form \"host:port\": http://host"),
            ("http://::1:2", "URL address does not have the form \"host:port\": http://::1:2"),
            ("http://h:1/", "URL must not contain a path: http://h:1/"),
        ] {
            assert_eq!(check_form(url), Err(why.to_owned()));
        }
    }

    #[test]
    fn an_address_that_cannot_be_dialed_is_refused() {
        let check = |url: &str| check_new(&[url.to_owned()]);
        for url in
            ["http://Etcd_1.svc.:65535", "https://[fe80::1%25eth0]:1", "unix://a:0", "http://7:1"]
        {
            assert_eq!(check(url), Ok(()), "{url}");
        }
        for url in ["http://h:99999", "http://h:0", "http://h:", "http://h:$PORT", "http://h:+1"] {
            assert!(check(url).is_err_and(|f| f.text.starts_with("URL port")), "{url}");
        }
        for url in ["http://$(IP):1", "http://${IP}:1", "http://a b:1", "http://[x]:1"] {
            assert!(check(url).is_err_and(|f| f.text.starts_with("URL host")), "{url}");
        }
        for url in ["127.0.0.1:2380", "m3:2380"] {
            assert!(
                check(url).is_err_and(|f| f.cause.ends_with(&format!("http://{url}"))),
                "{url}"
            );
        }
    }
}
