//! Self-signed certificates for `--auto-tls`, stored in a directory and reused after a restart.

use std::fs::{self, DirBuilder};
use std::io::{self, Write};
#[cfg(unix)]
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType,
};
use x509_parser::time::ASN1Time;

use crate::options::Options;
use crate::reasons::rfc3339;

/// The paths of a certificate and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SelfSigned {
    /// The path of the self-signed certificate.
    pub cert_file: PathBuf,
    /// The path of the certificate's private key.
    pub key_file: PathBuf,
    /// The expiry time, if the certificate was just generated.
    pub made_until: Option<String>,
}

impl SelfSigned {
    /// Makes a port present this certificate.
    pub fn apply_to(&self, options: &mut Options) {
        options.cert_file = self.cert_file.display().to_string();
        options.key_file = self.key_file.display().to_string();
        options.is_generated = true;
    }
}

const YEAR: i64 = 365 * 24 * 60 * 60;

/// Reuses the certificate that etch or etcd left in the directory, or generates one for `hosts` (`host:port`) that is
/// valid for `years` years.
pub fn self_signed(dir: &Path, hosts: &[String], years: u64) -> anyhow::Result<SelfSigned> {
    if years == 0 {
        bail!("selfSignedCertValidity is invalid,it should be greater than 0");
    }
    let failed = |what: &str, error: &dyn std::fmt::Display| anyhow!("{what}: {error}");
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    builder.mode(0o700);
    builder
        .recursive(true)
        .create(dir)
        .map_err(|e| failed(&format!("cannot create {}", dir.display()), &e))?;
    let dir = fs::canonicalize(dir).map_err(|e| failed(&dir.display().to_string(), &e))?;
    let cert_file = dir.join("cert.pem");
    let key_file = dir.join("key.pem");
    let exists =
        |path: &Path| path.try_exists().map_err(|e| failed(&path.display().to_string(), &e));
    if exists(&cert_file)? && exists(&key_file)? {
        return Ok(SelfSigned { cert_file, key_file, made_until: None });
    }
    let now = ASN1Time::now().timestamp();
    let end = now.saturating_add(i64::try_from(years).unwrap_or(i64::MAX).saturating_mul(YEAR));
    let (cert, key) = make(hosts, now, end).map_err(|e| failed("cannot make a certificate", &e))?;
    // The certificate is written last, so that it never exists without its key.
    for (path, text) in [(&key_file, key), (&cert_file, cert)] {
        write(&dir, path, &text)
            .map_err(|e| failed(&format!("cannot write {}", path.display()), &e))?;
    }
    Ok(SelfSigned { cert_file, key_file, made_until: Some(rfc3339(end)) })
}

/// Generates a self-signed certificate and its private key, both as PEM.
fn make(hosts: &[String], begin: i64, end: i64) -> anyhow::Result<(String, String)> {
    let time = |at: i64| ASN1Time::from_timestamp(at).map(|t| t.to_datetime());
    let mut params = CertificateParams::default();
    params.not_before = time(begin)?;
    params.not_after = time(end).map_err(|_| anyhow!("it would be good for too long"))?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "etch");
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    for host in hosts.iter().filter_map(|host| host.rsplit_once(':')).map(|(host, _)| host) {
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        let name = match etch_net::parse_ip(bare) {
            Some(address) => SanType::IpAddress(address),
            None if bare.is_empty() => continue,
            None => SanType::DnsName(bare.try_into()?),
        };
        if !params.subject_alt_names.contains(&name) {
            params.subject_alt_names.push(name);
        }
    }
    // Use P-256. etcd generates a P-521 key, which browsers do not support.
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let cert = params.self_signed(&key)?;
    Ok((cert.pem(), key.serialize_pem()))
}

/// Writes a file in `dir` atomically, readable only by its owner.
fn write(dir: &Path, path: &Path, text: &str) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}
