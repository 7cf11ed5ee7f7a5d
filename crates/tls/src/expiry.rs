//! When the certificates of a port expire, for metrics. Not here: whether a certificate is valid now (`chain`).

use rustls::pki_types::CertificateDer;

use crate::anchors::Anchor;
use crate::certificate::Certificate;

/// The end of one certificate's validity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Expiry {
    /// `server` or `client` for a certificate that this side shows, including intermediates; `ca` for a trusted one.
    pub usage: &'static str,
    /// Its subject, such as `CN=m1`.
    pub subject: String,
    /// Its serial number, as `openssl x509 -serial` shows it.
    pub serial: String,
    /// The last second of its validity, since 1970.
    pub not_after: i64,
}

/// The expiries of certificates that have one usage.
pub(crate) fn of(usage: &'static str, certificates: &[CertificateDer<'_>]) -> Vec<Expiry> {
    let parsed = certificates.iter().filter_map(|der| Certificate::parse(der).ok());
    let expiry = |certificate: Certificate<'_>| {
        let id = Anchor::of(&certificate);
        Expiry { usage, subject: id.name(), serial: id.serial(), not_after: certificate.validity.1 }
    };
    parsed.map(expiry).collect()
}

/// Sorts expiries, and keeps the earliest of those that only differ in their time: a metric has one value for its labels.
pub(crate) fn distinct(mut all: Vec<Expiry>) -> Vec<Expiry> {
    all.sort();
    all.dedup_by(|a, b| (a.usage, &a.subject, &a.serial) == (b.usage, &b.subject, &b.serial));
    all
}
