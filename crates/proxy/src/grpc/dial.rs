//! Connections to endpoints: TCP or Unix, with or without TLS.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use etch_client::{Error, Tls};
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
}

impl Dialer {
    /// Loads the files of `tls`, which are `identity` and `ca_file`. Each connection loads them again, on a
    /// background thread. While the files are invalid or hang, the last valid configuration is used.
    pub(super) fn with_tls(
        tls: Tls,
        identity: Option<(String, String)>,
        ca_file: &str,
        log: &Logger,
    ) -> Result<Self, Error> {
        let (own, ca_file, log) = (identity.clone(), ca_file.to_owned(), log.clone());
        let last_good = LastGood::default();
        let mut logged = Vec::new();
        let tls = tls.in_background(move |tls| {
            let cert_file = own.as_ref().map_or("", |(cert, _)| cert.as_str());
            let warnings = skipped_certificates([cert_file, ca_file.as_str()]);
            for warning in warnings.iter().filter(|warning| !logged.contains(*warning)) {
                log_warn!(log, "TLS", "warning" => warning);
            }
            logged = warnings;
            let loaded = last_good.or_last(load(tls, own.as_ref()), |why| {
                log_warn!(log, "failed to reload TLS files; those of before are kept", "error" => why);
            });
            loaded.map_err(|why| Error::Invalid(why.to_string()))
        })?;
        Ok(Self { tls: Some(tls), identity })
    }

    /// Connects to `address`. With TLS, requests `protocol` through ALPN.
    pub(super) async fn dial(
        &self,
        address: &Address,
        protocol: &[u8],
    ) -> io::Result<Box<dyn Stream>> {
        // Renewals and health checks must not wait behind megabytes in the send buffer.
        let tune = |socket: &TcpStream| etch_os::system::limit_unsent(socket);
        let handshake = |socket| async move {
            let loaded = self.tls.clone().unwrap_or_default().reload().await;
            let mut config = Arc::unwrap_or_clone(loaded.map_err(io::Error::other)?);
            config.alpn_protocols = vec![protocol.to_vec()];
            etch_tls::handshake(Arc::new(config), &address.host, socket).await
        };
        let dialing = etch_net::connect_tuned(address, Route::Environment, tune, handshake);
        let dialed = tokio::time::timeout(DIAL_TIMEOUT, dialing).await;
        dialed.map_err(|_| io::Error::other("i/o timeout"))?
    }
}

/// Reads the files of `tls`. `identity` has the paths of the proxy's certificate and key.
fn load(tls: &Tls, identity: Option<&(String, String)>) -> anyhow::Result<Arc<ClientConfig>> {
    let read = |path: &String| {
        etch_tls::read_file(Path::new(path))
            .map_err(|error| anyhow!(etch_gotext::io_error("open", Path::new(path), &error)))
    };
    let build = |tls: &Tls| tls.load().map_err(anyhow::Error::msg);
    let Some((cert_file, key_file)) = identity else { return build(tls) };
    let cert = read(cert_file)?;
    // A member would authenticate every client of the proxy as the user in the Common Name.
    if let Some(name) = common_name(&cert) {
        bail!("cert has non empty Common Name ({name}): {cert_file}");
    }
    // Load from the paths first, so that errors name the files. Then load the certificate bytes
    // that were checked above, in case the file has changed.
    build(tls)?;
    build(&tls.clone().identity_pem(cert, read(key_file)?))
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
