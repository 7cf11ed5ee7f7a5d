//! Checks that a client certificate's SANs match its source address, as etcd does on its peer and
//! metrics ports: by IP address, reverse lookup or forward lookup.

use std::net::IpAddr;

use etch_gotext::quote_list;
use etch_net::Resolver;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt as _};

use crate::leaf::Leaf;
use crate::names::stands_for;

/// How many lookups for one certificate run at a time. Each takes a few file descriptors.
const CONCURRENT_LOOKUPS: usize = 16;

/// Why a certificate does not match the client's source address, with etcd's message.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SanError {
    /// The certificate has only IP SANs, and none is the source address.
    #[error("x509: certificate is valid for {addresses}, not {host}")]
    OtherAddress { host: String, addresses: String },
    /// No DNS SAN resolves to the source address, or from it.
    #[error("tls: {host:?} does not match any of DNSNames {names}")]
    OtherName { host: String, names: String },
    /// No DNS SAN has matched, and at least one lookup has failed.
    #[error("tls: {host:?} does not match any of DNSNames {names} ({why})")]
    Lookup { host: String, names: String, why: etch_net::Error },
}

/// Checks the SANs against `remote`.
pub(crate) async fn check(leaf: &Leaf, remote: IpAddr) -> Result<(), SanError> {
    let names = &leaf.dns_names;
    let addresses = &leaf.addresses;
    let host = remote.to_canonical().to_string();
    if names.is_empty() && addresses.is_empty() {
        return Ok(());
    }
    if stands_for(&host, &[], addresses) {
        return Ok(());
    }
    if names.is_empty() {
        let own: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        return Err(SanError::OtherAddress { host, addresses: own.join(", ") });
    }
    match is_in_dns(remote.to_canonical(), names).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(SanError::OtherName { host, names: quote_list(names) }),
        Err(why) => Err(SanError::Lookup { host, names: quote_list(names), why }),
    }
}

/// Whether a reverse or forward lookup links the address to one of the names. The lookups run
/// concurrently and the first match wins, so an unresponsive reverse DNS zone does not delay the
/// handshake. The future is boxed, so that it is not compiled again in each crate that accepts
/// connections.
fn is_in_dns(remote: IpAddr, dns_names: &[String]) -> BoxFuture<'_, Result<bool, etch_net::Error>> {
    Box::pin(async move {
        let resolver = &Resolver::system();
        let mut lookups: Vec<BoxFuture<'_, Result<bool, etch_net::Error>>> =
            vec![Box::pin(async move {
                Ok(resolver.names(remote).await?.iter().any(|name| is_named(name, dns_names)))
            })];
        for name in dns_names.iter().filter(|name| !name.starts_with("*.")) {
            lookups.push(Box::pin(async move {
                Ok(resolver.addresses(name, 0).await?.iter().any(|address| address.ip() == remote))
            }));
        }
        let mut results = stream::iter(lookups).buffer_unordered(CONCURRENT_LOOKUPS);
        let mut outcome = Ok(false);
        while let Some(result) = results.next().await {
            match result {
                Ok(true) => return Ok(true),
                Ok(false) => {}
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    })
}

/// Whether the result of a reverse lookup matches a DNS SAN. Here `*` matches any number of labels, as in etcd.
fn is_named(name: &str, dns_names: &[String]) -> bool {
    let normal = |name: &str| name.trim_end_matches('.').to_ascii_lowercase();
    let name = normal(name);
    dns_names.iter().map(|own| normal(own)).any(|own| match own.strip_prefix('*') {
        Some(end) if end.starts_with('.') => name.ends_with(end),
        _ => own == name,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leaf(names: &[&str], addresses: &[&str]) -> Leaf {
        Leaf {
            dns_names: names.iter().map(|name| (*name).to_owned()).collect(),
            addresses: addresses.iter().map(|text| text.parse().expect("an address")).collect(),
            ..Leaf::default()
        }
    }

    #[tokio::test]
    async fn i8268_an_address_must_be_in_the_certificate_or_be_named_by_it() {
        let remote: IpAddr = "127.0.0.1".parse().expect("an address");
        assert_eq!(check(&leaf(&[], &[]), remote).await, Ok(()));
        assert_eq!(check(&leaf(&["x.invalid"], &["127.0.0.1"]), remote).await, Ok(()));
        assert_eq!(
            check(&leaf(&[], &["10.0.0.1", "10.0.0.2"]), remote).await.unwrap_err().to_string(),
            "x509: certificate is valid for 10.0.0.1, 10.0.0.2, not 127.0.0.1"
        );
        // Resolved through the hosts file.
        assert_eq!(check(&leaf(&["localhost"], &["10.0.0.1"]), remote).await, Ok(()));
    }

    #[test]
    fn a_star_stands_for_any_number_of_labels() {
        let names = ["*.example.com".to_owned(), "B.example.".to_owned()];
        for (name, is) in [
            ("a.example.com.", true),
            ("x.y.Example.com", true),
            ("example.com", false),
            ("b.example", true),
            ("a.b.example", false),
        ] {
            assert_eq!(is_named(name, &names), is, "{name}");
        }
    }
}
