//! Extracts the names, serial number and public key from a leaf certificate, without verifying it.

use std::net::IpAddr;

use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use crate::certificate::Certificate;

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
    pub(crate) fn parse(der: &[u8]) -> Result<Leaf, String> {
        Leaf::of(&Certificate::parse(der)?)
    }

    /// Extracts the names from a parsed certificate.
    pub(crate) fn of(cert: &Certificate<'_>) -> Result<Leaf, String> {
        let mut leaf = Leaf { common_name: cert.common_name.to_owned(), ..Leaf::default() };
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

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, String> {
    match X509Certificate::from_der(der) {
        Ok(([], cert)) => Ok(cert),
        Ok(_) => Err("x509: trailing data".to_owned()),
        Err(error) => Err(format!("x509: malformed certificate: {error}")),
    }
}

/// The public key in a certificate, as DER.
pub fn public_key(der: &[u8]) -> Result<Vec<u8>, String> {
    Ok(parse(der)?.public_key().raw.to_vec())
}

/// The serial number of a certificate, without leading zeros.
pub(crate) fn serial(der: &[u8]) -> Result<Vec<u8>, String> {
    Ok(bare(parse(der)?.raw_serial()).to_vec())
}

/// Strips the leading zero bytes from a big-endian integer.
pub(crate) fn bare(number: &[u8]) -> &[u8] {
    let zeros = number.iter().take_while(|byte| **byte == 0).count();
    &number[zeros..]
}

fn address(bytes: &[u8]) -> Result<IpAddr, String> {
    if let Ok(four) = <[u8; 4]>::try_from(bytes) {
        return Ok(four.into());
    }
    <[u8; 16]>::try_from(bytes)
        .map(IpAddr::from)
        .map_err(|_| format!("x509: cannot parse IP address of length {}", bytes.len()))
}
