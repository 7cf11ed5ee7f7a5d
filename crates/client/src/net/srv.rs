//! Endpoints from the SRV records that etcd's tools use.

use crate::config::address::srv_domain;
use crate::dns::Dns;
use crate::error::{Error, Result};

/// Replaces each `srv:` endpoint by its SRV targets, those with TLS first.
pub(crate) async fn expand(endpoints: &[String]) -> Result<Vec<String>> {
    if !endpoints.iter().any(|endpoint| srv_domain(endpoint).is_some()) {
        return Ok(endpoints.to_vec());
    }
    expand_by(&Dns::system()?, endpoints).await
}

async fn expand_by(dns: &Dns, endpoints: &[String]) -> Result<Vec<String>> {
    let mut out = Vec::with_capacity(endpoints.len());
    for endpoint in endpoints {
        match srv_domain(endpoint) {
            None => out.push(endpoint.clone()),
            Some((domain, name)) => out.extend(lookup(dns, domain, name).await?),
        }
    }
    Ok(out)
}

async fn lookup(dns: &Dns, domain: &str, name: &str) -> Result<Vec<String>> {
    let found = dns.resolver.client_services(domain, name).await;
    let found = found.map_err(|why| Error::NoEndpoint(why.to_string()))?;
    Ok(found
        .iter()
        .map(|(scheme, s)| format!("{scheme}://{}:{}", s.host_without_dot(), s.port))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn dns_names_the_endpoints_secured_ones_first_and_by_priority() {
        let (dns, server) = crate::dns::tests::dns().await;
        let expand = async |endpoint: &str| expand_by(&dns, &[endpoint.to_owned()]).await;
        let all =
            ["https://s.both.test:2379", "http://early.both.test:2", "http://late.both.test:1"];
        assert_eq!(expand("srv:both.test").await.expect("records"), all);
        assert_eq!(
            expand("srv://both.test/blue").await.expect("records"),
            ["http://blue.both.test:7"]
        );
        for domain in ["nowhere.test", "off.test"] {
            let error = expand(&format!("srv:{domain}")).await.expect_err("no endpoint");
            let why = |service: &str| {
                format!("lookup _{service}._tcp.{domain} on {server}: no such host")
            };
            let whys = [why("etcd-client-ssl"), why("etcd-client")].join(" and ");
            assert_eq!(error, Error::NoEndpoint(whys));
        }
        assert_eq!(expand("h:1").await.expect("as it is"), ["h:1"]);
    }
}
