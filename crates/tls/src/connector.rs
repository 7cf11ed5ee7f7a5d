//! The client's end of TLS between members: which certificate is shown, and which ones of other members are taken.
//! Not here: sockets, and HTTP.

use std::fmt;
use std::io;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::client::Resumption;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::client::TlsStream;

use crate::anchors::{AuthorityUse, Connections, Tracked, with_anchor};
use crate::chain::Trusted;
use crate::ciphers;
use crate::client::{Client, Trust};
use crate::handshake::handshake;
use crate::options::Options;
use crate::watched::{Tell, Texts, Watched};

/// How a member connects to others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerClientOptions {
    /// The options of this member's own peer port. The client certificate is shown, or the server's certificate if
    /// there is none. The trusted certificates, allowed names, versions and cipher suites hold in both directions;
    /// the list of revoked certificates does not count here, as in etcd. All of it may be empty: then no
    /// certificate is shown and the system's authorities are trusted.
    pub tls: Options,
    /// The name that the other member's certificate must have; the host that is connected to if it is empty.
    pub server_name: String,
    /// Take any certificate, as `--peer-auto-tls` does.
    pub skip_verify: bool,
}

/// Connects to other members. Shared by all threads.
pub struct Connector {
    options: PeerClientOptions,
    tell: Tell,
    files: Watched<Loaded>,
    connections: Arc<Connections>,
}

/// What the files say.
struct Loaded {
    config: Arc<ClientConfig>,
    trusted: Arc<Trusted>,
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Connector {
    /// Reads and checks everything. The error names the file and what is wrong with it.
    pub fn new(options: PeerClientOptions, tell: Tell) -> Result<Connector, String> {
        if !options.tls.is_empty() {
            options.tls.check()?;
        }
        ciphers::check(&options.tls.cipher_suites)?;
        let (cert, key) = shown(&options.tls);
        let paths = [cert, key, &options.tls.trusted_ca_file];
        let files = Watched::new(&paths, |texts| load(&options, texts, &tell))?;
        Ok(Connector { options, tell, files, connections: Arc::default() })
    }

    /// What it was made of.
    pub fn options(&self) -> &PeerClientOptions {
        &self.options
    }

    /// The open connections, by the authority of the other member's certificate.
    pub fn by_authority(&self) -> Vec<AuthorityUse> {
        self.connections.by_authority(&self.current().trusted)
    }

    /// Shakes hands over `stream` with the member at `host`: a name or an address, without a port. The time limit is
    /// the caller's. The error names the host.
    pub async fn connect<S>(&self, host: &str, stream: S) -> io::Result<Tracked<TlsStream<S>>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name =
            if self.options.server_name.is_empty() { host } else { &self.options.server_name };
        let bare = name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(name);
        let config = Arc::clone(&self.current().config);
        let (done, anchor) = with_anchor(handshake(config, bare, stream)).await;
        let stream =
            done.map_err(|error| etch_net::with_context(format_args!("TLS to {host}"), error))?;
        Ok(Tracked::new(stream, &self.connections, anchor))
    }

    /// What counts now, after a look at the files.
    fn current(&self) -> Arc<Loaded> {
        let (loaded, event) = self.files.current(|texts| load(&self.options, texts, &self.tell));
        if let Some(event) = event {
            (self.tell)(event);
        }
        loaded
    }
}

/// The files of the certificate that is shown, and of its key.
fn shown(options: &Options) -> (&String, &String) {
    if options.client_cert_file.is_empty() {
        (&options.cert_file, &options.key_file)
    } else {
        (&options.client_cert_file, &options.client_key_file)
    }
}

/// Makes a configuration of the files' texts.
fn load(options: &PeerClientOptions, texts: &Texts<'_>, tell: &Tell) -> Result<Loaded, String> {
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
    // A member's certificate is looked at each time: its file may have changed.
    config.resumption = Resumption::disabled();
    Ok(Loaded { config: Arc::new(config), trusted })
}
