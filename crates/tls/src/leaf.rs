//! Extracts the names and the public key from a leaf certificate, without verifying it.

use std::net::IpAddr;

use x509_parser::prelude::GeneralName;

use crate::certificate::{Certificate, X509Error, decode};

/// The names in a certificate that access checks use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Leaf {
    /// The last common name, which is the one that Go uses.
    pub common_name: String,
    /// The DNS SANs.
    pub dns_names: Vec<String>,
    /// The IP SANs.
    pub addresses: Vec<IpAddr>,
}

impl Leaf {
    /// Parses a DER certificate.
    pub(crate) fn parse(der: &[u8]) -> Result<Leaf, X509Error> {
        Leaf::of(&Certificate::parse(der)?)
    }

    /// Extracts the names from a parsed certificate.
    pub(crate) fn of(cert: &Certificate<'_>) -> Result<Leaf, X509Error> {
        let common_name = cert.common_name.clone()?.into_owned();
        let mut leaf = Leaf { common_name, ..Leaf::default() };
        for name in &cert.names {
            match name {
                GeneralName::DNSName(name) => leaf.dns_names.push((*name).to_owned()),
                GeneralName::IPAddress(bytes) => leaf.addresses.push(address(bytes)?),
                _ => {}
            }
        }
        Ok(leaf)
    }
}

/// The public key in a certificate, as DER.
pub fn public_key(der: &[u8]) -> anyhow::Result<Vec<u8>> {
    Ok(decode(der)?.public_key().raw.to_vec())
}

fn address(bytes: &[u8]) -> Result<IpAddr, X509Error> {
    if let Ok(four) = <[u8; 4]>::try_from(bytes) {
        return Ok(four.into());
    }
    <[u8; 16]>::try_from(bytes).map(IpAddr::from).map_err(|_| X509Error::AddressLength(bytes.len()))
}
