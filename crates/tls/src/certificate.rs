//! Parses a certificate into the fields that validation needs: issuer, key, usages and validity.

use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{FromDer, GeneralName, NameConstraints, X509Certificate, X509Version};

use crate::constraints;
use crate::leaf::bare;
use crate::signature::{Algorithms, Signature};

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
    /// The subject's last common name, which is the one that Go uses.
    pub common_name: &'a str,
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
    /// Not stated: certificates before version 3 have no extensions.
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
    pub(crate) fn parse(der: &'a [u8]) -> Result<Certificate<'a>, String> {
        let cert = match X509Certificate::from_der(der) {
            Ok(([], cert)) => cert,
            Ok(_) => return Err("x509: trailing data".to_owned()),
            Err(error) => return Err(format!("x509: malformed certificate: {error}")),
        };
        if cert.tbs_certificate.signature != cert.signature_algorithm {
            return Err(
                "x509: inner and outer signature algorithm identifiers don't match".to_owned()
            );
        }
        let tbs = &cert.tbs_certificate;
        let common_name = tbs.subject.iter_common_name().last();
        let version3 = tbs.version == X509Version::V3;
        let mut parsed = Certificate {
            der,
            subject: tbs.subject.as_raw(),
            issuer: tbs.issuer.as_raw(),
            public_key: tbs.subject_pki.raw,
            serial: bare(tbs.raw_serial()),
            common_name: common_name.and_then(|name| name.as_str().ok()).unwrap_or(""),
            names: Vec::new(),
            validity: (tbs.validity.not_before.timestamp(), tbs.validity.not_after.timestamp()),
            authority: if version3 { Authority::No } else { Authority::Unknown },
            path_length: None,
            purposes: None,
            constraints: None,
            has_unknown_critical: false,
            signature: Signature::of(der).ok_or("x509: malformed certificate")?,
        };
        parsed.take_extensions(&cert)?;
        Ok(parsed)
    }

    fn take_extensions(&mut self, cert: &X509Certificate<'a>) -> Result<(), String> {
        let mut seen = Vec::new();
        let mut may_sign = true;
        for extension in cert.extensions() {
            if seen.contains(&&extension.oid) {
                return Err("x509: certificate contains duplicate extensions".to_owned());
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
                // No policy is ever required, so a certificate's policies do not matter.
                ParsedExtension::CertificatePolicies(_)
                | ParsedExtension::CRLDistributionPoints(_) => {}
                ParsedExtension::ParseError { .. } => {
                    return Err(format!("x509: malformed extension {}", extension.oid));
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
