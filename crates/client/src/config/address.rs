//! Parses the client's endpoints: the address forms of `etch_net`, and `srv:` names for DNS
//! discovery.

pub(crate) use etch_net::Address;
pub(crate) use etch_net::urls::without_password;

use crate::error::{Error, Result};

/// Parses an endpoint. An endpoint without a scheme uses TLS if the client has TLS settings.
pub(crate) fn parse(text: &str, has_tls: bool) -> Result<Address> {
    Address::of_endpoint(text, has_tls)
        .map_err(|why| Error::Invalid(format!("endpoint {:?}: {why}", without_password(text))))
}

/// Splits a `srv:domain` or `srv:domain/name` endpoint into the domain and the service name suffix,
/// which may be empty. Returns `None` for other endpoints.
pub(crate) fn srv_domain(text: &str) -> Option<(&str, &str)> {
    let rest = text.strip_prefix("srv:")?;
    let rest = rest.trim_prefix("//");
    Some(rest.split_once('/').unwrap_or((rest, "")))
}
