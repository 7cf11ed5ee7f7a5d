//! When the certificates of a port and of its clients expire, for metrics and warnings.

use rustls::pki_types::CertificateDer;

use crate::anchors::Anchor;
use crate::certificate::Certificate;

/// The expiry time of one certificate, with the labels for its metric.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Expiry {
    /// `server` or `client` for a certificate that this member presents, including intermediates,
    /// or `ca` for a trusted certificate.
    pub usage: &'static str,
    /// The certificate's subject, such as `CN=m1`.
    pub subject: String,
    /// The certificate's serial number, as `openssl x509 -serial` shows it.
    pub serial: String,
    /// The certificate's expiry time, in Unix seconds.
    pub not_after: i64,
}

/// The name and the lifetime of a client's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientCertificate {
    /// The certificate's subject, such as `CN=shop`, or its serial number if the subject is empty.
    pub subject: String,
    /// The start of the lifetime, in Unix seconds.
    pub not_before: i64,
    /// The end of the lifetime, in Unix seconds.
    pub not_after: i64,
}

impl ClientCertificate {
    pub(crate) fn of(certificate: &Certificate<'_>) -> Self {
        let id = Anchor::of(certificate);
        let subject = Some(id.name()).filter(|name| !name.is_empty());
        let subject = subject.unwrap_or_else(|| format!("serial={}", id.serial()));
        let (not_before, not_after) = certificate.validity;
        Self { subject, not_before, not_after }
    }
}

/// Returns the expiry time of each certificate, labeled with `usage`.
pub(crate) fn of(usage: &'static str, certificates: &[CertificateDer<'_>]) -> Vec<Expiry> {
    let parsed = certificates.iter().filter_map(|der| Certificate::parse(der).ok());
    let expiry = |certificate: Certificate<'_>| {
        let id = Anchor::of(&certificate);
        Expiry { usage, subject: id.name(), serial: id.serial(), not_after: certificate.validity.1 }
    };
    parsed.map(expiry).collect()
}

/// Sorts the entries, and keeps only the earliest expiry for each combination of usage, subject and
/// serial number. A metric can have only one value per label set.
pub(crate) fn distinct(mut all: Vec<Expiry>) -> Vec<Expiry> {
    all.sort();
    all.dedup_by(|a, b| (a.usage, &a.subject, &a.serial) == (b.usage, &b.subject, &b.serial));
    all
}
