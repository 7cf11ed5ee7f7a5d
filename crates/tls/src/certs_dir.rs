//! Locates and validates the files in a `--certs-dir`, which `etch certs` creates.

use std::path::Path;
use std::{fs, io};

use anyhow::anyhow;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::certificate::Certificate;
use crate::leaf::Leaf;
use crate::{Client, Named, Trust, names};

/// The file with the trusted CAs.
pub const CA_CERT: &str = "ca.crt";
/// The file with the CA's key, which only `etch certs` needs.
pub const CA_KEY: &str = "ca.key";
/// The file in a user's directory that lists the cluster's client URLs.
pub const ENDPOINTS: &str = "endpoints";
/// The common name in every member certificate. With `--certs-dir`, peer ports accept no other
/// common name.
pub const MEMBER_NAME: &str = "member";

/// Whether a certificate belongs to a member or to a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A server, which may connect to peer ports.
    Member,
    /// A client. The certificate's common name is the user name.
    User,
}

impl Kind {
    /// Returns the base name of the `.crt` and `.key` files for this kind.
    pub fn name(self) -> &'static str {
        match self {
            Self::Member => "member",
            Self::User => "user",
        }
    }
}

/// The paths of the TLS files of one member or user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Paths {
    /// The path of the trusted CA certificates.
    pub ca: String,
    /// The path of the member's or user's certificate.
    pub cert: String,
    /// The path of the certificate's private key.
    pub key: String,
}

/// Whether there is a file, a directory or a link at `path`. A link to nothing counts too.
///
/// # Errors
/// The lookup has failed with another error than `NotFound`.
pub fn has_entry(path: &Path) -> anyhow::Result<bool> {
    match fs::symlink_metadata(path) {
        Ok(_) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(anyhow!(etch_gotext::io_error("stat", path, &e))),
    }
}

impl Paths {
    /// The paths in `dir`, whether or not the files exist.
    pub fn new(dir: &Path, kind: Kind) -> Self {
        let path = |name: &str| dir.join(name).display().to_string();
        let own = |extension| path(&format!("{}.{extension}", kind.name()));
        Self { ca: path(CA_CERT), cert: own("crt"), key: own("key") }
    }

    /// Returns the first of `kinds` (member or user) that has a certificate or key file in `dir`, with the paths of its
    /// files. Fails if there is none.
    pub fn find(dir: &Path, kinds: &[Kind]) -> anyhow::Result<(Kind, Self)> {
        fs::metadata(dir.join(".")).map_err(|e| anyhow!(etch_gotext::io_error("open", dir, &e)))?;
        for kind in kinds {
            let paths = Self::new(dir, *kind);
            if has_entry(paths.cert.as_ref())? || has_entry(paths.key.as_ref())? {
                return Ok((*kind, paths));
            }
        }
        let names: Vec<_> = kinds.iter().map(|kind| kind.name()).collect();
        Err(anyhow!(
            "{} has no {}.crt: give the directory that `etch certs` has made for one {}",
            dir.display(),
            names.join(".crt or "),
            names.join(" or ")
        ))
    }

    /// Checks that the files can be loaded, and that the certificate is a member certificate, is
    /// signed by a trusted CA, and is valid for all `hosts`.
    pub fn check_member(&self, hosts: &[&str]) -> anyhow::Result<()> {
        let read = |path: &str| {
            fs::read(path).map_err(|e| anyhow!(etch_gotext::io_error("open", Path::new(path), &e)))
        };
        let ca = read(&self.ca)?;
        let cert = read(&self.cert)?;
        let key = read(&self.key)?;
        let identity =
            (Named { name: &self.cert, text: &cert }, Named { name: &self.key, text: &key });
        let trust = Trust::Only(Named { name: &self.ca, text: &ca });
        Client { identity: Some(identity), trust }.load()?;

        let invalid = |why: String| anyhow!("{}: {why}", self.cert);
        let der = CertificateDer::from_pem_slice(&cert).map_err(|e| invalid(e.to_string()))?;
        let leaf = Leaf::parse(&der).map_err(|e| invalid(e.to_string()))?;
        if leaf.common_name != MEMBER_NAME {
            let name = &leaf.common_name;
            return Err(invalid(format!("the common name is {name:?}, not {MEMBER_NAME:?}")));
        }
        if !is_signed(&cert, &ca) {
            return Err(invalid(format!("no certificate of {} has signed it", self.ca)));
        }
        let has = |host: &str| names::stands_for(host, &leaf.dns_names, &leaf.addresses);
        match hosts.iter().map(|host| without_zone(host)).find(|host| !has(host)) {
            Some(host) => Err(invalid(format!(
                "{}; copy this member's own files, or run `etch certs renew NAME --host {host}`",
                names::mismatch(host, &leaf)
            ))),
            None => Ok(()),
        }
    }
}

/// Returns whether one of `authorities` has signed a certificate in `chain`. Validity dates are not
/// checked, because a running member picks up a renewed certificate without a restart.
fn is_signed(chain: &[u8], authorities: &[u8]) -> bool {
    let algorithms =
        rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms.all;
    let ders = [chain, authorities]
        .map(|pem| Vec::from_iter(CertificateDer::pem_slice_iter(pem).flatten()));
    let [chain, authorities] = ders
        .each_ref()
        .map(|ders| Vec::from_iter(ders.iter().flat_map(|der| Certificate::parse(der))));
    chain.iter().any(|own| authorities.iter().any(|issuer| own.is_signed_by(issuer, algorithms)))
}

/// Returns the user that a certificate file stands for: the common name of its first certificate.
pub fn user_of(cert: &str) -> anyhow::Result<String> {
    let der = CertificateDer::from_pem_slice(&crate::read_file(Path::new(cert))?)?;
    Ok(Leaf::parse(&der).map_err(|why| anyhow!("{cert}: {why}"))?.common_name)
}

/// A host as it appears in certificates: an IPv6 address loses its brackets and zone.
pub fn without_zone(host: &str) -> &str {
    host.trim_matches(['[', ']']).split('%').next().unwrap_or_default()
}
