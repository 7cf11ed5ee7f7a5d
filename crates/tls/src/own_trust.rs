//! Detects a reloaded CA file that has stopped accepting a port's own certificate. The clients and
//! the other members usually have certificates of the same CA, so they cannot connect any more.
//!
//! A CA file need not accept the port's own certificate. Only the change is a sign of a mistake.

use std::sync::Arc;

use rustls::pki_types::UnixTime;

use crate::certificate::Certificate;
use crate::chain::{Purpose, Trusted};
use crate::files::{self, Named};
use crate::identity::provider;
use crate::options::Options;
use crate::watched::Texts;

/// An earlier CA file accepts a certificate of the port, and the current CA file does not.
pub(crate) struct LostTrust {
    /// The CAs of the earlier file. Later reloads compare with these CAs too.
    pub earlier: Arc<Trusted>,
    /// The message for the operator.
    pub why: String,
}

impl LostTrust {
    /// Verifies the port's current certificates with both sets of CAs.
    pub(crate) fn find(
        options: &Options,
        texts: &Texts<'_>,
        earlier: &Arc<Trusted>,
        current: &Trusted,
    ) -> Option<Self> {
        let own = [&options.cert_file, &options.client_cert_file].map(|path| texts.of(path));
        let lost = own.into_iter().find(|own| !accepts(current, *own) && accepts(earlier, *own))?;
        let why = format!(
            "the reloaded CA file {} no longer accepts the certificate {}",
            options.trusted_ca_file, lost.name
        );
        Some(Self { earlier: Arc::clone(earlier), why })
    }
}

fn accepts(trusted: &Trusted, file: Named<'_>) -> bool {
    // An unset path has no certificates.
    let chain = files::chain(file).unwrap_or_default();
    let chain: Vec<_> = chain.iter().filter_map(|der| Certificate::parse(der).ok()).collect();
    let Some((leaf, issuers)) = chain.split_first() else { return false };
    let algorithms = provider(&[]).signature_verification_algorithms.all;
    [Purpose::Server, Purpose::Client]
        .into_iter()
        .any(|purpose| trusted.verify(leaf, issuers, purpose, UnixTime::now(), algorithms).is_ok())
}
