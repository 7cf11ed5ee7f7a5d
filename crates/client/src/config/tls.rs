//! The TLS settings, and their conversion for rustls.

use std::path::PathBuf;
use std::sync::Arc;

use etch_tls::{Named, Reloader, Trust};
use rustls::ClientConfig;

use crate::error::{Error, Result};

/// Certificates or a key, in a file or as PEM text. `Debug` hides the text.
///
/// Files are read again for each new connection, so that renewed certificates and new CAs need no
/// restart. While a file is missing or invalid, the last valid TLS configuration is used. A pipe is read
/// only once.
#[derive(Clone, PartialEq, Eq)]
pub enum Pem {
    /// The path of a PEM file.
    File(PathBuf),
    /// PEM text in memory.
    Text(Vec<u8>),
}

impl std::fmt::Debug for Pem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Pem::File(path) => f.debug_tuple("File").field(path).finish(),
            Pem::Text(text) => f.debug_tuple("Text").field(&crate::debug::redact(text)).finish(),
        }
    }
}

impl Pem {
    fn read(&self) -> Result<Vec<u8>> {
        match self {
            Pem::Text(text) => Ok(text.clone()),
            Pem::File(path) => etch_tls::read_file(path)
                .map_err(|e| Error::Invalid(format!("cannot read {}: {e}", path.display()))),
        }
    }

    fn name(&self) -> String {
        match self {
            Pem::Text(_) => "the given PEM text".into(),
            Pem::File(path) => path.display().to_string(),
        }
    }
}

/// The TLS settings of a client.
///
/// The default trusts the system's CAs, and has no client certificate.
///
/// ```
/// use etch_client::{Config, Tls};
///
/// let tls = Tls::new().ca_file("ca.pem").identity_files("client.pem", "client-key.pem");
/// let config = Config::new(["https://10.0.0.1:2379"]).tls(tls);
/// assert!(config.tls.is_some());
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tls {
    /// The CAs to trust. `None` means the system's CAs.
    pub ca: Option<Pem>,
    /// The client's own certificate chain and its key.
    pub identity: Option<(Pem, Pem)>,
    /// The name to verify in the server's certificate; by default the endpoint's host.
    pub server_name: Option<String>,
    skip_verify: bool,
    background: Option<Background>,
}

/// The thread that loads the files of a [`Tls`] and of its clones.
#[derive(Debug, Clone)]
struct Background(Arc<Reloader<Result<Arc<ClientConfig>>>>);

impl PartialEq for Background {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Background {}

impl Tls {
    /// Creates settings that trust the system's CAs and have no client certificate.
    pub fn new() -> Tls {
        Tls::default()
    }

    /// Trusts the CAs in this file, and no other.
    #[must_use]
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Tls {
        self.ca = Some(Pem::File(path.into()));
        self
    }

    /// Trusts the CAs in this PEM text, and no other.
    #[must_use]
    pub fn ca_pem(mut self, text: impl Into<Vec<u8>>) -> Tls {
        self.ca = Some(Pem::Text(text.into()));
        self
    }

    /// Presents the client certificate in these files.
    #[must_use]
    pub fn identity_files(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Tls {
        self.identity = Some((Pem::File(cert.into()), Pem::File(key.into())));
        self
    }

    /// Presents the client certificate in these PEM texts.
    #[must_use]
    pub fn identity_pem(mut self, cert: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Tls {
        self.identity = Some((Pem::Text(cert.into()), Pem::Text(key.into())));
        self
    }

    /// Expects this name in the server's certificate, whatever the endpoint's host is.
    #[must_use]
    pub fn server_name(mut self, name: impl Into<String>) -> Tls {
        self.server_name = Some(name.into());
        self
    }

    /// Accepts any server certificate. Only for tests: an attacker on the network can then read and change all traffic.
    #[must_use]
    pub fn dangerously_skip_verify(mut self) -> Tls {
        self.skip_verify = true;
        self
    }

    /// Whether [`Tls::dangerously_skip_verify`] was called.
    pub fn skips_verify(&self) -> bool {
        self.skip_verify
    }

    /// For etch's servers, whose threads must not wait for a file system: calls `load` now, and from
    /// then on only on a background thread. Later changes of the files' paths have no effect.
    #[doc(hidden)]
    pub fn in_background(
        self,
        mut load: impl FnMut(&Tls) -> Result<Arc<ClientConfig>> + Send + 'static,
    ) -> Result<Tls> {
        let files = self.clone();
        let reloader = Reloader::start(Ok(load(&files)?), None, move || load(&files));
        let reloader = reloader.map_err(|why| Error::Invalid(why.to_string()))?;
        Ok(Tls { background: Some(Background(Arc::new(reloader))), ..self })
    }

    /// Like [`Tls::load`], but first lets the thread of [`Tls::in_background`] read the files again.
    #[doc(hidden)]
    pub async fn reload(&self) -> Result<Arc<ClientConfig>> {
        match &self.background {
            Some(Background(reloader)) => reloader.fresh().await,
            None => self.load(),
        }
    }

    /// Reads the files, and builds a rustls configuration for HTTP/2.
    ///
    /// # Errors
    /// [`Error::Invalid`] if a file is missing or invalid.
    pub fn load(&self) -> Result<Arc<ClientConfig>> {
        if let Some(Background(reloader)) = &self.background {
            return reloader.latest();
        }
        let read = |pem: &Pem| Ok::<_, Error>((pem.name(), pem.read()?));
        let ca = self.ca.as_ref().filter(|_| !self.skip_verify).map(read).transpose()?;
        let identity = match &self.identity {
            Some((cert, key)) => Some((read(cert)?, read(key)?)),
            None => None,
        };
        for pem in identity.iter().map(|(cert, _)| cert).chain(&ca) {
            if let Some(warning) = named(pem).skipped_certificates() {
                tracing::warn!("{warning}");
            }
        }
        let client = etch_tls::Client {
            identity: identity.as_ref().map(|(cert, key)| (named(cert), named(key))),
            trust: match &ca {
                _ if self.skip_verify => Trust::Anyone,
                Some(ca) => Trust::Only(named(ca)),
                None => Trust::System,
            },
        };
        let mut config = client.load().map_err(|why| Error::Invalid(why.to_string()))?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Arc::new(config))
    }
}

fn named((name, text): &(String, Vec<u8>)) -> Named<'_> {
    Named { name, text }
}
