//! Settings that clients and servers share: certificate and key, cipher suites and protocol
//! versions.

use std::sync::Arc;

use anyhow::{anyhow, bail};
use rustls::SupportedProtocolVersion;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use x509_parser::time::ASN1Time;

use crate::certificate::Certificate;
use crate::ciphers;
use crate::files::{self, Named};
use crate::options::{Options, Version};
use crate::pem_text::spoils_first;
use crate::reasons::rfc3339;
use crate::watched::Event;

/// Loads a certificate chain and its matching private key.
pub(crate) fn identity(
    cert: Named<'_>,
    key: Named<'_>,
    options: &Options,
    provider: &CryptoProvider,
    tell: &dyn Fn(Event),
) -> anyhow::Result<CertifiedKey> {
    let cert_file = cert.name;
    let key_file = key.name;
    if let Some(warning) = cert.skipped_certificates() {
        if options.is_of_member && spoils_first(cert) {
            bail!("{warning}");
        }
        tell(Event::Warning(warning));
    }
    let chain = files::chain(cert)?;
    let key = files::key(key)?;
    let key = provider
        .key_provider
        .load_private_key(key)
        .map_err(|error| anyhow!("{key_file}: tls: failed to parse private key: {error}"))?;
    let leaf = Certificate::parse(&chain[0]).map_err(|why| anyhow!("{cert_file}: {why}"))?;
    if let Err(why) = &leaf.common_name {
        bail!("{cert_file}: {why}");
    }
    if key.public_key().is_some_and(|own| own.as_ref() != leaf.public_key) {
        bail!("{key_file}: tls: private key does not match public key of {cert_file}");
    }
    let end = leaf.validity.1;
    if end < ASN1Time::now().timestamp() {
        let end = rfc3339(end);
        tell(Event::Warning(format!("{cert_file}: the certificate has expired at {end}")));
    }
    Ok(CertifiedKey::new(chain, key))
}

/// A crypto provider restricted to these cipher suites.
pub(crate) fn provider(cipher_suites: &[String]) -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        cipher_suites: ciphers::chosen(cipher_suites),
        ..aws_lc_rs::default_provider()
    })
}

/// The protocol versions between a minimum and a maximum.
pub(crate) fn versions(
    min: Version,
    max: Option<Version>,
) -> Vec<&'static SupportedProtocolVersion> {
    let mut versions = Vec::new();
    if max.is_none_or(|max| max >= Version::Tls13) {
        versions.push(&TLS13);
    }
    if min <= Version::Tls12 {
        versions.push(&TLS12);
    }
    versions
}

/// The error for cipher suites that fit no enabled protocol version.
pub(crate) fn none_spoken(cipher_suites: &[String]) -> anyhow::Error {
    anyhow!(
        "none of the cipher suites is spoken, and TLS 1.3 is switched off: {}",
        cipher_suites.join(", ")
    )
}
