//! Connections to endpoints: TCP or Unix, with or without TLS.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{anyhow, bail};
use etch_client::Tls;
use etch_net::{Address, Route, Stream, Target};
use etch_os::log_warn;
use etch_os::logging::Logger;
use etch_tls::{LastGood, skipped_certificates};
use rustls::ClientConfig;
use tokio::net::TcpStream;

const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// If the listen address `text` names a Unix socket, returns the socket's path and whether it uses
/// TLS. `unix:2379` is not a Unix socket, but port 2379 of a host named `unix`.
pub(super) fn unix_socket(text: &str) -> Option<(String, bool)> {
    let Address { target, tls, .. } = Address::of_endpoint(text, false).ok()?;
    let is_unix = matches!(target, Target::Unix(_)) && etch_net::split_host_port(text).is_none();
    is_unix.then(|| (target.to_string(), tls))
}

/// Opens connections to the cluster's members, with the proxy's client TLS settings.
#[derive(Default)]
pub(super) struct Dialer {
    pub(super) tls: Option<Tls>,
    /// The files of the proxy's certificate and key.
    pub(super) identity: Option<(String, String)>,
    /// The files of the proxy's certificate and of the trusted CAs.
    pub(super) certificate_files: Vec<String>,
    pub(super) last_good: LastGood<Arc<ClientConfig>>,
    /// The warnings about `certificate_files` at the last load, which are not logged again.
    pub(super) warnings: Mutex<Vec<String>>,
}

impl Dialer {
    /// Loads the TLS files. If they are invalid, returns the last valid configuration.
    pub(super) fn load(&self, log: &Logger) -> anyhow::Result<Arc<ClientConfig>> {
        self.warn_of_skipped_certificates(log);
        self.last_good.or_last(self.read(), |why| {
            log_warn!(log, "failed to reload TLS files; those of before are kept", "error" => why);
        })
    }

    fn warn_of_skipped_certificates(&self, log: &Logger) {
        let found = skipped_certificates(self.certificate_files.iter().map(String::as_str));
        let mut logged = self.warnings.lock().unwrap_or_else(PoisonError::into_inner);
        for warning in found.iter().filter(|warning| !logged.contains(warning)) {
            log_warn!(log, "TLS", "warning" => warning);
        }
        *logged = found;
    }

    fn read(&self) -> anyhow::Result<Arc<ClientConfig>> {
        let read = |path: &String| {
            etch_tls::read_file(Path::new(path))
                .map_err(|error| anyhow!(etch_gotext::io_error("open", Path::new(path), &error)))
        };
        let load = |tls: &Tls| tls.load().map_err(anyhow::Error::msg);
        let tls = self.tls.clone().unwrap_or_default();
        let Some((cert_file, key_file)) = &self.identity else { return load(&tls) };
        let cert = read(cert_file)?;
        // A member would authenticate every client of the proxy as the user in the Common Name.
        if let Some(name) = common_name(&cert) {
            bail!("cert has non empty Common Name ({name}): {cert_file}");
        }
        // Load from the paths first, so that errors name the files. Then load the certificate bytes
        // that were checked above, in case the file has changed.
        load(&tls)?;
        load(&tls.identity_pem(cert, read(key_file)?))
    }

    /// Connects to `address`. With TLS, requests `protocol` through ALPN.
    pub(super) async fn dial(
        &self,
        address: &Address,
        protocol: &[u8],
        log: &Logger,
    ) -> io::Result<Box<dyn Stream>> {
        // Renewals and health checks must not wait behind megabytes in the send buffer.
        let tune = |socket: &TcpStream| etch_os::system::limit_unsent(socket);
        let handshake = |socket| async move {
            let mut config = Arc::unwrap_or_clone(self.load(log).map_err(io::Error::other)?);
            config.alpn_protocols = vec![protocol.to_vec()];
            etch_tls::handshake(Arc::new(config), &address.host, socket).await
        };
        let dialing = etch_net::connect_tuned(address, Route::Environment, tune, handshake);
        let dialed = tokio::time::timeout(DIAL_TIMEOUT, dialing).await;
        dialed.map_err(|_| io::Error::other("i/o timeout"))?
    }
}

/// The common name of the first certificate in a file, which may begin with a key.
fn common_name(file: &[u8]) -> Option<String> {
    let pem = x509_parser::pem::Pem::iter_from_buffer(file)
        .flatten()
        .find(|pem| pem.label == "CERTIFICATE")?;
    let parsed = pem.parse_x509().ok()?;
    let name = parsed
        .subject()
        .iter_common_name()
        .map(|name| name.as_slice())
        .find(|name| !name.is_empty())?;
    Some(String::from_utf8_lossy(name).into_owned())
}
