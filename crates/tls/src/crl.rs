//! Certificate revocation lists (CRLs). A serial number is unique only for its issuer (RFC 5280), so
//! a list revokes the certificates that name the list's issuer. As in etcd, the signature and expiry
//! of a CRL are not checked; the file is trusted like the certificate files.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use anyhow::{anyhow, bail};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Name};

use crate::certificate::{Certificate, X509Error, without_leading_zeros};
use crate::chain::{Purpose, Trusted};
use crate::identity::provider;

/// The revocation lists of a port.
#[derive(Debug, Default)]
pub(crate) struct Revoked {
    /// The revoked serial numbers without leading zeros, by the name of the list's issuer as DER.
    serials: HashMap<Vec<u8>, HashSet<Vec<u8>>>,
    /// The CAs of the port.
    trusted: Arc<Trusted>,
}

impl Revoked {
    /// Parses one DER-encoded CRL, or one or more PEM-encoded CRLs.
    pub(crate) fn parse(bytes: &[u8], trusted: &Arc<Trusted>) -> anyhow::Result<Revoked> {
        let mut revoked = Revoked { serials: HashMap::new(), trusted: Arc::clone(trusted) };
        let pem: Vec<_> = CertificateRevocationListDer::pem_slice_iter(bytes)
            .collect::<Result<_, _>>()
            .unwrap_or_default();
        if pem.is_empty() {
            revoked.add(bytes)?;
        }
        for list in &pem {
            revoked.add(list)?;
        }
        Ok(revoked)
    }

    fn add(&mut self, der: &[u8]) -> anyhow::Result<()> {
        let (rest, list) =
            CertificateRevocationList::from_der(der).map_err(|_| anyhow!("x509: malformed crl"))?;
        if !rest.is_empty() {
            bail!("x509: malformed crl: trailing data");
        }
        let serials = self.serials.entry(list.issuer().as_raw().to_vec()).or_default();
        for revoked in list.iter_revoked_certificates() {
            serials.insert(without_leading_zeros(revoked.raw_serial()).to_vec());
        }
        Ok(())
    }

    /// Fails if a certificate of the client's chain is revoked. The chain begins with the client's own
    /// certificate.
    ///
    /// A list always concerns the certificates that name its issuer. If that issuer is unknown, the
    /// client's own certificate is also compared by its number alone, as in etcd.
    pub(crate) fn check<'a>(
        &self,
        chain: impl IntoIterator<Item = &'a CertificateDer<'a>>,
        now: UnixTime,
    ) -> Result<(), X509Error> {
        if self.serials.is_empty() {
            return Ok(());
        }
        let chain = chain.into_iter().map(|der| Certificate::parse(der));
        let chain = chain.collect::<Result<Vec<_>, _>>()?;
        for (issuer, serials) in &self.serials {
            let mut listed = chain.iter().enumerate().filter(|(_, it)| serials.contains(it.serial));
            let revoked = listed.find(|(place, cert)| {
                is_same_name(cert.issuer, issuer)
                    || (*place == 0 && !self.knows(issuer, &chain[1..], now))
            });
            if let Some((_, cert)) = revoked {
                let hex = cert.serial.iter().map(|byte| format!("{byte:02x}")).collect();
                return Err(X509Error::Revoked(hex));
            }
        }
        Ok(())
    }

    /// Whether the CA with this name is in the CA file, or among the CAs that the client has `sent`. A
    /// client can send any certificate, so such a CA counts only if a trusted CA vouches for it.
    fn knows(&self, name: &[u8], sent: &[Certificate<'_>], now: UnixTime) -> bool {
        let is_valid = |ca| {
            let algorithms = provider(&[]).signature_verification_algorithms.all;
            self.trusted.verify(ca, sent, Purpose::Client, now, algorithms).is_ok()
        };
        self.trusted.has_subject(name)
            || sent.iter().find(|ca| ca.subject == name).is_some_and(is_valid)
    }
}

/// Whether two names in DER are equal, apart from their string types and the case of their letters.
fn is_same_name(one: &[u8], other: &[u8]) -> bool {
    fn text(der: &[u8]) -> Option<String> {
        let (_, name) = X509Name::from_der(der).ok()?;
        Some(name.to_string().to_lowercase())
    }
    one == other || text(one).is_some_and(|name| Some(name) == text(other))
}
