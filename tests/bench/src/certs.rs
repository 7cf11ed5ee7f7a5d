//! The certificates of the benchmarks with TLS. As in a cluster from kubeadm, the client ports and
//! the peer ports use TLS and require client certificates.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{anyhow, ensure};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{cipher_suite, default_provider};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

const CA: &str = "ca.crt";
const MEMBER_CERT: &str = "member/member.crt";
const MEMBER_KEY: &str = "member/member.key";
const CLIENT_CERT: &str = "root/user.crt";
const CLIENT_KEY: &str = "root/user.key";

/// A CA, one certificate for all members, and one for clients. The files are deleted on drop.
pub struct Certs {
    dir: PathBuf,
}

impl Certs {
    /// Creates the files in `dir` with `etch certs create`.
    pub fn create(etch: &Path, dir: PathBuf) -> anyhow::Result<Certs> {
        let _ = fs::remove_dir_all(&dir);
        let output = Command::new(etch)
            .args(["certs", "create", "member=https://127.0.0.1:2380", "--dir"])
            .arg(&dir)
            .output()
            .map_err(|e| anyhow!("{}: {e}", etch.display()))?;
        let certs = Certs { dir };
        ensure!(output.status.success(), "etch certs: {}", String::from_utf8_lossy(&output.stderr));
        Ok(certs)
    }

    /// Returns the TLS flags of a member.
    pub fn member_flags(&self) -> Vec<String> {
        let flags = |prefix: &str| {
            [
                self.flag(&format!("{prefix}cert-file"), MEMBER_CERT),
                self.flag(&format!("{prefix}key-file"), MEMBER_KEY),
                self.flag(&format!("{prefix}trusted-ca-file"), CA),
                format!("--{prefix}client-cert-auth=true"),
            ]
        };
        [flags(""), flags("peer-")].concat()
    }

    /// Returns the TLS flags of etcd's `benchmark` tool.
    pub fn tool_flags(&self) -> [String; 3] {
        [self.flag("cacert", CA), self.flag("cert", CLIENT_CERT), self.flag("key", CLIENT_KEY)]
    }

    /// Returns the TLS settings of the load generator.
    pub fn client_config(&self) -> anyhow::Result<Arc<ClientConfig>> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.dir.join(CA))?)?;
        let cert = CertificateDer::from_pem_file(self.dir.join(CLIENT_CERT))?;
        let key = PrivateKeyDer::from_pem_file(self.dir.join(CLIENT_KEY))?;
        // Both servers must use the same cipher. Go's clients prefer this one.
        let cipher_suites = vec![cipher_suite::TLS13_AES_128_GCM_SHA256];
        let provider = CryptoProvider { cipher_suites, ..default_provider() };
        let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![cert], key)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Arc::new(config))
    }

    fn flag(&self, name: &str, file: &str) -> String {
        format!("--{name}={}", self.dir.join(file).display())
    }
}

impl Drop for Certs {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
    }
}
