//! Checks peer URLs before they are sent. Not here: the server's own checks.

use etch_cli::Failure;
use etch_client::EtcdError;
use etch_gotext as go;
use etch_net::Url;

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
        let url = Url::parse(url).map_err(|why| failure(why).because(missing_scheme(url)))?;
        check_address(&url).map_err(failure)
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

/// Checks that host and port can be dialed.
fn check_address(url: &Url) -> Result<(), String> {
    let Some((host, _)) = url.split_host().filter(|_| !url.is_unix()) else { return Ok(()) };
    if url.port().is_none() {
        return Err(format!("URL port must be a number from 1 to 65535: {url}"));
    }
    let is_host = match url.host.starts_with('[') {
        true => etch_net::parse_ip(host).is_some_and(|ip| ip.is_ipv6()),
        false => host.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c)),
    };
    if !is_host {
        let host = go::quote(host);
        return Err(format!("URL host {host} is neither a host name nor an IP address: {url}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_cannot_be_dialed_is_refused() {
        let check = |url: &str| check_new(&[url.to_owned()]);
        for url in
            ["http://Etcd_1.svc.:65535", "https://[fe80::1%25eth0]:1", "unix://a:0", "http://7:1"]
        {
            assert_eq!(check(url), Ok(()), "{url}");
        }
        for url in ["http://h:99999", "http://h:0", "http://h:"] {
            assert!(check(url).is_err_and(|f| f.text.starts_with("URL port")), "{url}");
        }
        for url in ["http://$(IP):1", "http://[x]:1"] {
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
