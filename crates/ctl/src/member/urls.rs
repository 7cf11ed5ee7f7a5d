//! Checks peer URLs before they are sent.

use etch_cli::Failure;
use etch_client::EtcdError;
use etch_net::Url;
use etch_net::peer_urls::{check_dialable, check_for_etcd};

use crate::{bad_args, exit};

/// Splits the value of `--peer-urls`.
pub fn split(list: &str) -> Result<Vec<String>, Failure> {
    match list {
        "" => Err(bad_args("member peer urls not provided")),
        list => Ok(list.split(',').map(str::to_owned).collect()),
    }
}

/// Checks the URLs of a new member.
pub fn check_new(urls: &[String]) -> Result<(), Failure> {
    urls.iter().map(|url| url.trim()).try_for_each(|url| {
        let failure = |why| Failure::new(exit::ERROR, why);
        let parsed = Url::parse(url).map_err(|why| failure(why).because(missing_scheme(url)))?;
        check_dialable(&parsed).and(check_for_etcd(url)).map_err(failure)
    })
}

/// Like [`check_new`], for `member update`. etcdctl leaves this check to the server, so the error
/// has the server's message.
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
        for url in ["http://$(IP):1", "http://[x]:1", "http://:1"] {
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
