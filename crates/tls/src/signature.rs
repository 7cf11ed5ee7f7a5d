//! Verifies the signatures of certificates and handshakes with the crypto provider's algorithms.
//! rustls' own functions cannot be used, because they refuse X.509 version 1 certificates.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer};
use rustls::{CertificateError, DigitallySignedStruct, Error, PeerMisbehaved};

use crate::certificate::Certificate;

/// The signature algorithms that a provider supports.
pub(crate) type Algorithms = &'static [&'static dyn SignatureVerificationAlgorithm];

/// The signature of a certificate.
#[derive(Debug)]
pub(crate) struct Signature<'a> {
    message: &'a [u8],
    /// The DER content of the signature's `AlgorithmIdentifier`.
    algorithm: &'a [u8],
    value: &'a [u8],
}

impl<'a> Signature<'a> {
    /// Splits a certificate into the signed data, the algorithm and the signature value.
    pub(crate) fn of(certificate: &'a [u8]) -> Option<Signature<'a>> {
        // Check the outer DER tags here, because `x509_parser` ignores them and the signature does
        // not cover them.
        let (SEQUENCE, parts, []) = element(certificate)? else { return None };
        let (_, _, rest) = element(parts)?;
        let message = &parts[..parts.len() - rest.len()];
        let (SEQUENCE, algorithm, rest) = element(rest)? else { return None };
        let (BIT_STRING, bits, []) = element(rest)? else { return None };
        Some(Signature { message, algorithm, value: bits.strip_prefix(&[0])? })
    }

    /// Verifies the signature with this key (`SubjectPublicKeyInfo`).
    pub(crate) fn is_of(&self, public_key: &[u8], algorithms: Algorithms) -> bool {
        algorithms
            .iter()
            .filter(|known| known.signature_alg_id().as_ref() == self.algorithm)
            .any(|known| verifies(*known, public_key, self.message, self.value))
    }
}

const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 3;

/// Splits off the first DER element, and returns its tag, its content and the remaining input.
pub(crate) fn element(der: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (&tag, rest) = der.split_first()?;
    let (&first, rest) = rest.split_first()?;
    let (length, rest) = match first {
        0..=0x7f => (usize::from(first), rest),
        0x81..=0x84 => {
            let (bytes, rest) = rest.split_at_checked(usize::from(first & 0x7f))?;
            (bytes.iter().fold(0, |length, byte| length << 8 | usize::from(*byte)), rest)
        }
        _ => return None,
    };
    let (content, rest) = rest.split_at_checked(length)?;
    Some((tag, content, rest))
}

fn verifies(
    algorithm: &dyn SignatureVerificationAlgorithm,
    public_key: &[u8],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let parts = || {
        let (_, parts, _) = element(public_key)?;
        let (_, kind, rest) = element(parts)?;
        let (_, bits, _) = element(rest)?;
        Some((kind, bits.strip_prefix(&[0])?))
    };
    parts().is_some_and(|(kind, key)| {
        algorithm.public_key_alg_id().as_ref() == kind
            && algorithm.verify_signature(key, message, signature).is_ok()
    })
}

/// Verifies a TLS 1.2 handshake signature with the certificate's key.
pub(crate) fn tls12(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate = parse(certificate)?;
    let (_, fitting) = algorithms
        .mapping
        .iter()
        .find(|(scheme, _)| *scheme == signed.scheme)
        .ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
    let is_good = fitting
        .iter()
        .any(|known| verifies(*known, certificate.public_key, message, signed.signature()));
    if is_good {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        Err(CertificateError::BadSignature.into())
    }
}

/// Verifies a TLS 1.3 handshake signature with the certificate's key.
pub(crate) fn tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate = parse(certificate)?;
    let key = SubjectPublicKeyInfoDer::from(certificate.public_key);
    verify_tls13_signature_with_raw_key(message, &key, signed, algorithms)
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<Certificate<'a>, Error> {
    Certificate::parse(certificate).map_err(|_| CertificateError::BadEncoding.into())
}
