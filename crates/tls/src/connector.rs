//! The client side of TLS between members: the certificate to present, and the certificates to
//! accept.

use std::fmt;
use std::io;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::client::Resumption;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::client::TlsStream;

use crate::anchors::{Anchor, AuthorityUse, Connections, Tracked, with_anchor};
use crate::chain::Trusted;
use crate::ciphers;
use crate::client::{Client, Trust};
use crate::handshake::handshake;
use crate::options::Options;
use crate::watched::{EventCallback, Texts, Watched};

/// The TLS options for a member's outgoing connections to its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerClientOptions {
    /// The options of this member's peer port. Its client certificate is presented, or else its server certificate.
    /// Trusted certificates, allowed names, versions and cipher suites apply in both directions; the revocation list is
    /// ignored here, as in etcd. With empty options, no certificate is presented and the system's CAs are trusted.
    pub tls: Options,
    /// The name that the other member's certificate must have. If empty, the dialed host.
    pub server_name: String,
    /// Accept any certificate, as `--peer-auto-tls` does.
    pub skip_verify: bool,
}

/// Performs the TLS handshakes of outgoing peer connections. Shared by all threads.
pub struct Connector {
    options: PeerClientOptions,
    files: Watched<Loaded>,
    connections: Arc<Connections>,
}

/// The TLS configuration built from the certificate, key and CA files.
struct Loaded {
    config: Arc<ClientConfig>,
    trusted: Arc<Trusted>,
    /// The certificate that this member presents, if any.
    own: Option<Anchor>,
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Connector {
    /// Loads and validates the files. The error names the file and the problem.
    pub fn new(options: PeerClientOptions, tell: EventCallback) -> anyhow::Result<Connector> {
        if !options.tls.is_empty() {
            options.tls.check()?;
        }
        ciphers::check(&options.tls.cipher_suites)?;
        let (cert, key) = shown(&options.tls);
        let paths = [cert, key, &options.tls.trusted_ca_file];
        let own = options.clone();
        let files =
            Watched::new(&paths, tell, move |texts, _, tell| load(&own, texts, tell), |_, _| {})?;
        Ok(Connector { options, files, connections: Arc::default() })
    }

    /// Returns the number of open connections for each CA that the peers' certificates chain to.
    pub fn by_authority(&self) -> Vec<AuthorityUse> {
        self.connections.by_authority(&self.files.latest().trusted)
    }

    /// Runs the handshake with the member at `host`: a name or an IP address, without a port. The caller sets the
    /// timeout. The error names the host.
    pub async fn connect<S>(&self, host: &str, stream: S) -> io::Result<Tracked<TlsStream<S>>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name =
            if self.options.server_name.is_empty() { host } else { &self.options.server_name };
        let bare = name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(name);
        let loaded = self.files.fresh().await;
        let config = Arc::clone(&loaded.config);
        let (done, anchor) = with_anchor(handshake(config, bare, stream)).await;
        let stream =
            done.map_err(|error| etch_net::with_context(format_args!("TLS to {host}"), error))?;
        Ok(Tracked::new(stream, &self.connections, anchor, loaded.own.as_ref()))
    }
}

/// The paths of the certificate to present and of its key.
fn shown(options: &Options) -> (&String, &String) {
    if options.client_cert_file.is_empty() {
        (&options.cert_file, &options.key_file)
    } else {
        (&options.client_cert_file, &options.client_key_file)
    }
}

/// Builds a configuration from the files' contents.
fn load(
    options: &PeerClientOptions,
    texts: &Texts<'_>,
    tell: &EventCallback,
) -> anyhow::Result<Loaded> {
    let tls = &options.tls;
    let (cert, key) = shown(tls);
    let client = Client {
        identity: (!cert.is_empty()).then(|| (texts.of(cert), texts.of(key))),
        trust: match tls.trusted_ca_file.as_str() {
            _ if options.skip_verify => Trust::Anyone,
            "" => Trust::System,
            file => Trust::Only(texts.of(file)),
        },
    };
    let (mut config, trusted) = client.load_with(tls, tell)?;
    // Disable session resumption, so that every connection verifies the peer's certificate against
    // the current CA file.
    config.resumption = Resumption::disabled();
    Ok(Loaded { config: Arc::new(config), trusted, own: Anchor::of_file(texts.of(cert)) })
}
