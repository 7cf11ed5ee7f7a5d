//! Issues and reads certificates.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Result, anyhow, bail};
use etch_tls::certs_dir::Kind;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::KeyUsagePurpose::{CrlSign, DigitalSignature, KeyCertSign};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyIdMethod, KeyPair, SerialNumber,
};
use x509_parser::prelude::{ASN1Time, GeneralName, ParsedExtension, Pem};

/// A day in seconds.
const DAY: i64 = 24 * 60 * 60;
/// The lifetime of a CA.
const CA_DAYS: i64 = 3650;
/// The default lifetime of a user's certificate.
const USER_DAYS: i64 = 365;
/// How far the start of a certificate's validity is backdated, since the clocks of other machines
/// may be behind.
const BACKDATE: i64 = DAY;

/// A certificate's common name and subject alternative names.
#[derive(Clone, Default)]
pub struct Subject {
    pub common_name: String,
    /// DNS names and IP addresses.
    pub hosts: BTreeSet<String>,
}

/// A parsed X.509 certificate.
#[derive(Clone)]
pub struct Certificate {
    pub subject: Subject,
    pub not_after: ASN1Time,
    /// The lifetime in days, as given by `--days` when the certificate was issued.
    pub days: i64,
    pub is_current: bool,
    raw_subject: Vec<u8>,
    raw_issuer: Vec<u8>,
    public_key: Vec<u8>,
    key_id: Option<Vec<u8>>,
}

impl Certificate {
    /// Parses all certificates in PEM text. Fails if there are none.
    pub fn parse_all(text: &str) -> Result<Vec<Self>> {
        let blocks = Pem::iter_from_buffer(text.as_bytes());
        let all: Vec<_> = blocks.map(|block| Self::parse(&block?)).collect::<Result<_>>()?;
        if all.is_empty() { Err(anyhow!("it has no certificate")) } else { Ok(all) }
    }

    fn parse(block: &Pem) -> Result<Self> {
        let cert = block.parse_x509()?;
        let common_name = etch_tls::common_name(cert.subject())?;
        let names = cert.subject_alternative_name()?;
        let hosts = names.iter().flat_map(|n| &n.value.general_names).filter_map(host).collect();
        let key_id = cert.extensions().iter().find_map(|e| match e.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
            _ => None,
        });
        let seconds =
            cert.validity().not_after.timestamp() - cert.validity().not_before.timestamp();
        Ok(Self {
            subject: Subject { common_name, hosts },
            not_after: cert.validity().not_after,
            days: ((seconds - BACKDATE) / DAY).clamp(1, CA_DAYS),
            is_current: cert.validity().is_valid(),
            raw_subject: cert.subject().as_raw().to_vec(),
            raw_issuer: cert.issuer().as_raw().to_vec(),
            public_key: cert.public_key().subject_public_key.data.to_vec(),
            key_id,
        })
    }

    /// Returns whether the certificate's public key belongs to `key`.
    pub fn has_key(&self, key: &KeyPair) -> bool {
        self.public_key == key.public_key_raw()
    }

    /// Whether the certificate names `ca` as its issuer. The signature is not checked.
    pub fn names_issuer(&self, ca: &Self) -> bool {
        self.raw_issuer == ca.raw_subject
    }

    /// Returns a short text that identifies the certificate's key.
    pub fn fingerprint(&self) -> String {
        let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &self.public_key);
        hash.as_ref()[..8].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Returns the certificate's expiry date in UTC.
    pub fn expires(&self) -> String {
        self.not_after.to_datetime().date().to_string()
    }
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            Some(v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    }
}

/// A CA with its key.
pub struct Authority {
    pub cert: Certificate,
    pub key: KeyPair,
}

impl Authority {
    /// The certificate of a new CA. Its name is unique, so that the CAs of two clusters can be told apart.
    pub fn self_signed(key: &KeyPair) -> Result<String> {
        let common_name = format!("etch CA {:08x}", u32::from_le_bytes(random()?));
        let mut params = params(&Subject { common_name, ..Subject::default() }, CA_DAYS)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyCertSign, CrlSign];
        Ok(params.self_signed(key)?.pem())
    }

    /// A certificate that is valid for `days`. By default, a member's certificate lasts as long as the
    /// CA: the certificates of all members would otherwise expire on the same day, and stop the cluster.
    pub fn issue(
        &self,
        kind: Kind,
        subject: &Subject,
        key: &KeyPair,
        days: Option<i64>,
    ) -> Result<String> {
        let mut leaf = params(subject, days.unwrap_or(USER_DAYS))?;
        if kind == Kind::Member && days.is_none() {
            leaf.not_after = self.cert.not_after.to_datetime();
        }
        if leaf.not_after > self.cert.not_after.to_datetime() {
            let end = self.cert.expires();
            bail!("the CA expires on {end}: give fewer --days, or replace it");
        }
        leaf.is_ca = IsCa::ExplicitNoCa;
        leaf.key_usages = vec![DigitalSignature];
        leaf.extended_key_usages = match kind {
            Kind::Member => vec![ServerAuth, ClientAuth],
            Kind::User => vec![ClientAuth],
        };
        let mut ca = params(&self.cert.subject, 0)?;
        if let Some(id) = &self.cert.key_id {
            ca.key_identifier_method = KeyIdMethod::PreSpecified(id.clone());
            leaf.use_authority_key_identifier_extension = true;
        }
        let pem = leaf.signed_by(key, &Issuer::new(ca, &self.key))?.pem();
        if !Certificate::parse_all(&pem)?[0].names_issuer(&self.cert) {
            bail!("the CA's subject must have only a common name, in UTF-8");
        }
        Ok(pem)
    }
}

fn params(subject: &Subject, days: i64) -> Result<CertificateParams> {
    let now = ASN1Time::now().timestamp();
    let mut params = CertificateParams::new(Vec::from_iter(subject.hosts.clone()))?;
    params.distinguished_name.push(DnType::CommonName, subject.common_name.as_str());
    params.not_before = ASN1Time::from_timestamp(now - BACKDATE)?.to_datetime();
    params.not_after = ASN1Time::from_timestamp(now + days * DAY)?.to_datetime();
    // The default serial number is derived from the key, so a renewed certificate would reuse it.
    params.serial_number = Some(SerialNumber::from_slice(&random::<16>()?));
    Ok(params)
}

/// Checks `--days`.
pub fn check_days(days: i64) -> Result<i64> {
    match days {
        1..CA_DAYS => Ok(days),
        _ => Err(anyhow!("--days must be from 1 to {}", CA_DAYS - 1)),
    }
}

/// Returns cryptographically secure random bytes.
pub fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| anyhow!("the system gives no random numbers"))?;
    Ok(bytes)
}
