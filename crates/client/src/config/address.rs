//! The client's endpoints: those of `etch_net`, and `srv:`. Not here: lookups (`net::srv`, `net::dial`).

pub(crate) use etch_net::urls::without_password;
pub(crate) use etch_net::{Address, Target};

use crate::error::{Error, Result};

/// Parses an endpoint. One without a scheme uses TLS if the client has TLS settings.
pub(crate) fn parse(text: &str, has_tls: bool) -> Result<Address> {
    Address::of_endpoint(text, has_tls)
        .map_err(|why| Error::Invalid(format!("endpoint {:?}: {why}", without_password(text))))
}

/// The domain, and the service's suffix if one is given, of a `srv:domain` or `srv:domain/name` endpoint.
pub(crate) fn srv_domain(text: &str) -> Option<(&str, &str)> {
    let rest = text.strip_prefix("srv:")?;
    let rest = rest.strip_prefix("//").unwrap_or(rest);
    Some(rest.split_once('/').unwrap_or((rest, "")))
}
