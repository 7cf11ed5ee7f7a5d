//! Parses a certificate into the fields that validation needs: issuer, key, usages and validity.

use std::borrow::Cow;

use x509_parser::asn1_rs::Tag;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{
    FromDer, GeneralName, NameConstraints, X509Certificate, X509Name, X509Version,
};

use crate::constraints;
use crate::policies::Policies;
use crate::signature::{Algorithms, Signature};

/// Why a certificate cannot be parsed or is revoked, with the message of Go or etcd.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum X509Error {
    #[error("x509: trailing data")]
    TrailingData,
    #[error("x509: malformed certificate: {0}")]
    Malformed(String),
    #[error("x509: malformed certificate")]
    MalformedSignature,
    #[error("x509: inner and outer signature algorithm identifiers don't match")]
    AlgorithmMismatch,
    #[error("x509: certificate contains duplicate extensions")]
    DuplicateExtension,
    /// An extension of the certificate cannot be parsed. Holds the extension's object identifier.
    #[error("x509: malformed extension {0}")]
    MalformedExtension(String),
    /// The subject's common name cannot be decoded. Holds the reason.
    #[error("x509: cannot decode the common name: {0}")]
    CommonName(&'static str),
    #[error("x509: cannot parse IP address of length {0}")]
    AddressLength(usize),
    /// The certificate is in the revocation list. Holds its serial number in hexadecimal.
    #[error("transport: certificate serial {0} revoked")]
    Revoked(String),
}

/// Decodes a DER certificate, without checking its fields.
pub(crate) fn decode(der: &[u8]) -> Result<X509Certificate<'_>, X509Error> {
    match X509Certificate::from_der(der) {
        Ok(([], cert)) => Ok(cert),
        Ok(_) => Err(X509Error::TrailingData),
        Err(error) => Err(X509Error::Malformed(error.to_string())),
    }
}

/// Returns the subject's last common name, which is the one that Go uses. The result is empty if the
/// subject has no common name.
///
/// # Errors
/// The name cannot be decoded.
pub fn common_name(subject: &X509Name<'_>) -> anyhow::Result<String> {
    Ok(decode_common_name(subject)?.into_owned())
}

fn decode_common_name<'a>(subject: &X509Name<'a>) -> Result<Cow<'a, str>, X509Error> {
    let Some(name) = subject.iter_common_name().last() else { return Ok("".into()) };
    let bytes = name.attr_value().data;
    let decoded = match name.attr_value().tag() {
        // Go reads a T61String as Latin-1.
        Tag::T61String => Ok(bytes.iter().copied().map(char::from).collect()),
        Tag::BmpString => decode_ucs2(bytes).map(Cow::Owned).ok_or("invalid BMPString"),
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String | Tag::NumericString => {
            std::str::from_utf8(bytes).map(Cow::Borrowed).map_err(|_| "invalid UTF-8 string")
        }
        _ => Err("unsupported string type"),
    };
    decoded.map_err(X509Error::CommonName)
}

/// Decodes a BMPString as Go does: a terminating zero is removed, and surrogates and noncharacters
/// are invalid.
fn decode_ucs2(bytes: &[u8]) -> Option<String> {
    let units = bytes.trim_suffix(&[0, 0]).chunks(2);
    let decode = |unit: &[u8]| match u16::from_be_bytes(unit.try_into().ok()?) {
        0xfdd0..=0xfdef | 0xfffe | 0xffff => None,
        point => char::from_u32(point.into()),
    };
    units.map(decode).collect()
}

/// Strips the leading zero bytes from a big-endian integer.
pub(crate) fn without_leading_zeros(number: &[u8]) -> &[u8] {
    let zeros = number.iter().take_while(|byte| **byte == 0).count();
    &number[zeros..]
}

/// A parsed certificate that borrows from its DER encoding.
#[derive(Debug)]
pub(crate) struct Certificate<'a> {
    /// The whole certificate.
    pub der: &'a [u8],
    /// The subject's name, as DER.
    pub subject: &'a [u8],
    /// The issuer's name, as DER.
    pub issuer: &'a [u8],
    /// The public key with its algorithm (`SubjectPublicKeyInfo`), as DER.
    pub public_key: &'a [u8],
    /// The serial number, without leading zeros.
    pub serial: &'a [u8],
    /// The subject's last common name, which is the one that Go uses. An error matters only where
    /// the name is used, and so not for a CA.
    pub common_name: Result<Cow<'a, str>, X509Error>,
    /// The subject alternative names.
    pub names: Vec<GeneralName<'a>>,
    /// The certificate's `notBefore` and `notAfter` times, in Unix seconds.
    pub validity: (i64, i64),
    /// Whether the certificate is marked as a CA.
    pub authority: Authority,
    /// The maximum number of intermediate CAs below this CA in a chain.
    pub path_length: Option<u32>,
    /// The extended key usages; `None` allows any.
    pub purposes: Option<Purposes>,
    /// The name constraints on the certificates that this CA issues.
    pub constraints: Option<NameConstraints<'a>>,
    /// The policy extensions.
    pub policies: Policies,
    /// Whether the certificate has an unsupported critical extension.
    pub has_unknown_critical: bool,
    signature: Signature<'a>,
}

/// Whether a certificate may sign other certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Authority {
    /// The certificate has `CA:TRUE`, and its key usage does not forbid signing certificates.
    Yes,
    /// The certificate is not a CA, or its key usage forbids signing certificates.
    No,
    /// The certificate does not say whether it is a CA, because certificates before X.509 version 3 have no extensions.
    Unknown,
}

/// The extended key usages that matter for TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Purposes {
    pub client: bool,
    pub server: bool,
}

impl<'a> Certificate<'a> {
    /// Parses a certificate. Fails if a field that validation needs is malformed.
    pub(crate) fn parse(der: &'a [u8]) -> Result<Certificate<'a>, X509Error> {
        let cert = decode(der)?;
        if cert.tbs_certificate.signature != cert.signature_algorithm {
            return Err(X509Error::AlgorithmMismatch);
        }
        let tbs = &cert.tbs_certificate;
        let version3 = tbs.version == X509Version::V3;
        let mut parsed = Certificate {
            der,
            subject: tbs.subject.as_raw(),
            issuer: tbs.issuer.as_raw(),
            public_key: tbs.subject_pki.raw,
            serial: without_leading_zeros(tbs.raw_serial()),
            common_name: decode_common_name(&tbs.subject),
            names: Vec::new(),
            validity: (tbs.validity.not_before.timestamp(), tbs.validity.not_after.timestamp()),
            authority: if version3 { Authority::No } else { Authority::Unknown },
            path_length: None,
            purposes: None,
            constraints: None,
            policies: Policies::default(),
            has_unknown_critical: false,
            signature: Signature::of(der).ok_or(X509Error::MalformedSignature)?,
        };
        parsed.take_extensions(&cert)?;
        Ok(parsed)
    }

    fn take_extensions(&mut self, cert: &X509Certificate<'a>) -> Result<(), X509Error> {
        let mut seen = Vec::new();
        let mut may_sign = true;
        for extension in cert.extensions() {
            if seen.contains(&&extension.oid) {
                return Err(X509Error::DuplicateExtension);
            }
            seen.push(&extension.oid);
            match extension.parsed_extension() {
                ParsedExtension::BasicConstraints(basic) => {
                    if basic.ca {
                        self.authority = Authority::Yes;
                        self.path_length = basic.path_len_constraint;
                    }
                }
                ParsedExtension::KeyUsage(usage) => {
                    may_sign = usage.flags == 0 || usage.key_cert_sign();
                }
                ParsedExtension::ExtendedKeyUsage(usage) => {
                    self.purposes = Some(Purposes {
                        client: usage.any || usage.client_auth,
                        server: usage.any || usage.server_auth,
                    });
                }
                ParsedExtension::SubjectAlternativeName(names) => {
                    self.names.clone_from(&names.general_names);
                }
                ParsedExtension::NameConstraints(constraints) => {
                    self.has_unknown_critical |=
                        extension.critical && !constraints::are_known(constraints);
                    self.constraints = Some(constraints.clone());
                }
                ParsedExtension::CertificatePolicies(policies) => {
                    let ids = policies.iter().map(|policy| policy.policy_id.as_bytes().to_vec());
                    self.policies.asserted = ids.collect();
                }
                ParsedExtension::PolicyConstraints(constraints) => {
                    self.policies.require_explicit = constraints.require_explicit_policy;
                    self.policies.inhibit_mapping = constraints.inhibit_policy_mapping;
                }
                ParsedExtension::PolicyMappings(policies) => {
                    let pairs = policies.mappings.iter().map(|pair| {
                        let from = pair.issuer_domain_policy.as_bytes().to_vec();
                        (from, pair.subject_domain_policy.as_bytes().to_vec())
                    });
                    self.policies.mappings = pairs.collect();
                }
                ParsedExtension::InhibitAnyPolicy(inhibit) => {
                    self.policies.inhibit_any = Some(inhibit.skip_certs);
                }
                ParsedExtension::CRLDistributionPoints(_) => {}
                ParsedExtension::ParseError { .. } => {
                    return Err(X509Error::MalformedExtension(extension.oid.to_string()));
                }
                _ => self.has_unknown_critical |= extension.critical,
            }
        }
        if !may_sign && self.authority == Authority::Yes {
            self.authority = Authority::No;
        }
        Ok(())
    }

    /// Whether the key of `issuer` has signed this certificate.
    pub(crate) fn is_signed_by(&self, issuer: &Certificate<'_>, algorithms: Algorithms) -> bool {
        self.signature.is_of(issuer.public_key, algorithms)
    }
}
