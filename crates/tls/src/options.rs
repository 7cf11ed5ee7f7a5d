//! The TLS options of a port, and the consistency checks that need no file access.

use anyhow::{anyhow, bail};

/// The TLS options of one port. An empty path means that the option is not set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The path of the certificate chain that the server presents.
    pub cert_file: String,
    /// The path of the private key for `cert_file`.
    pub key_file: String,
    /// Whether auto TLS has generated `cert_file`. The remote side does not verify such a
    /// certificate, so its expiry is not reported.
    pub is_generated: bool,
    /// The path of the certificate to present on outgoing connections. An acceptor only checks that
    /// the file can be loaded.
    pub client_cert_file: String,
    /// The path of the private key for `client_cert_file`.
    pub client_key_file: String,
    /// Whether clients must present a certificate. Setting `trusted_ca_file` also requires client
    /// certificates.
    pub client_cert_auth: bool,
    /// The path of the CA certificates that verify the remote side. If empty, the system's CAs are
    /// used.
    pub trusted_ca_file: String,
    /// The path of a certificate revocation list, in DER or PEM format.
    pub crl_file: String,
    /// The remote certificate must have one of these common names. An empty list allows any name.
    pub allowed_cns: Vec<String>,
    /// The remote certificate must be valid for one of these host names or IP addresses. An empty
    /// list allows any host.
    pub allowed_hostnames: Vec<String>,
    /// The enabled cipher suites, by their Go names. An empty list enables all supported suites.
    pub cipher_suites: Vec<String>,
    /// The minimum TLS version.
    pub min_version: Version,
    /// The maximum TLS version, or `None` for the newest supported version.
    pub max_version: Option<Version>,
    /// Whether ALPN chooses HTTP/1.1 for a client that offers HTTP/2 as well.
    pub prefers_http1: bool,
    /// Whether the certificate is that of a member or replica. A chain that lacks the line break after
    /// its first certificate is then an error, as in etcd, and not only a warning.
    pub is_of_member: bool,
}

/// A supported TLS protocol version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// TLS 1.2.
    #[default]
    Tls12,
    /// TLS 1.3.
    Tls13,
}

impl Version {
    /// Parses a value of `--tls-min-version` or `--tls-max-version`. An empty string gives `None`,
    /// which means the default.
    pub fn parse(text: &str) -> anyhow::Result<Option<Version>> {
        match text {
            "" => Ok(None),
            "TLS1.2" => Ok(Some(Version::Tls12)),
            "TLS1.3" => Ok(Some(Version::Tls13)),
            other => {
                Err(anyhow!("unexpected TLS version {other:?} (must be one of: TLS1.2, TLS1.3)"))
            }
        }
    }
}

impl Options {
    /// True if there is neither a certificate nor a key: etcd takes this for "no TLS".
    pub fn is_empty(&self) -> bool {
        self.cert_file.is_empty() && self.key_file.is_empty()
    }

    /// Returns whether clients must present a certificate.
    pub fn demands_certificates(&self) -> bool {
        self.client_cert_auth || !self.trusted_ca_file.is_empty()
    }

    /// Checks that the options are consistent, without reading any file. The error messages are the
    /// same as etcd's.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        if self.cert_file.is_empty() || self.key_file.is_empty() {
            bail!(
                "KeyFile and CertFile must both be present[key: {}, cert: {}]",
                self.key_file,
                self.cert_file
            );
        }
        if self.client_cert_file.is_empty() != self.client_key_file.is_empty() {
            bail!(
                "ClientKeyFile and ClientCertFile must both be present or both absent: key: {}, cert: {}]",
                self.client_key_file,
                self.client_cert_file
            );
        }
        if !self.allowed_cns.is_empty() && !self.allowed_hostnames.is_empty() {
            bail!(
                "AllowedCNs and AllowedHostnames are mutually exclusive (cns={}, hostnames={})",
                etch_gotext::quote_list(&self.allowed_cns),
                etch_gotext::quote_list(&self.allowed_hostnames)
            );
        }
        Ok(())
    }
}
