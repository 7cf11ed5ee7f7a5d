//! Certificate revocation lists (CRLs), handled as in etcd: a certificate whose serial number is in
//! the file is refused, whatever its issuer. As in etcd, the signature and expiry of a CRL are not
//! checked; the file is trusted like the certificate files.

use std::collections::HashSet;

use anyhow::{anyhow, bail};
use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{CertificateRevocationList, FromDer};

use crate::certificate::{X509Error, without_leading_zeros};
use crate::leaf::serial;

/// Revoked serial numbers.
#[derive(Debug, Default)]
pub(crate) struct Revoked(HashSet<Vec<u8>>);

impl Revoked {
    /// Parses one DER-encoded CRL, or one or more PEM-encoded CRLs.
    pub(crate) fn parse(bytes: &[u8]) -> anyhow::Result<Revoked> {
        let mut revoked = Revoked::default();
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
        for revoked in list.iter_revoked_certificates() {
            self.0.insert(without_leading_zeros(revoked.raw_serial()).to_vec());
        }
        Ok(())
    }

    /// Returns whether the list has this serial number, which must have no leading zeros.
    pub(crate) fn has(&self, serial: &[u8]) -> bool {
        self.0.contains(serial)
    }

    /// Fails if any certificate in the client's chain is revoked.
    pub(crate) fn check<'a>(
        &self,
        chain: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<(), X509Error> {
        if self.0.is_empty() {
            return Ok(());
        }
        for der in chain {
            let serial = serial(der)?;
            if self.has(&serial) {
                let hex: String = serial.iter().map(|byte| format!("{byte:02x}")).collect();
                return Err(X509Error::Revoked(hex));
            }
        }
        Ok(())
    }
}
