//! The TLS configuration of a port, reloaded when its files change.

use std::fmt;
use std::sync::Arc;

use anyhow::{anyhow, bail};
use rustls::ServerConfig;
use rustls::pki_types::CertificateRevocationListDer;
use rustls::server::NoServerSessionStorage;
use rustls::sign::SingleCertAndKey;

use crate::anchors::{Anchor, AuthorityUse, Connections};
use crate::chain::Trusted;
use crate::ciphers;
use crate::crl::Revoked;
use crate::expiry::{self, Expiry};
use crate::files;
use crate::identity::{identity, none_spoken, provider, versions};
use crate::options::Options;
use crate::own_trust::LostTrust;
use crate::pem_text::skipped;
use crate::revocation::OpenChains;
use crate::verifier::{Allowed, Clients};
use crate::watched::{Event, EventCallback, Texts, Watched};

/// The server side of TLS for one or more ports. Shared by all threads. After [`Acceptor::new`], only a
/// background thread touches the files.
pub struct Acceptor {
    options: Options,
    pub(crate) files: Watched<Loaded>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) chains: Arc<OpenChains>,
}

/// The TLS configuration built from the certificate, key, CA and CRL files.
pub(crate) struct Loaded {
    pub config: Arc<ServerConfig>,
    /// The certificate that the port presents.
    pub own: Option<Anchor>,
    /// The CAs that client certificates are verified against. Empty if the port requests no client certificates.
    trusted: Arc<Trusted>,
    revoked: Arc<Revoked>,
    expiries: Vec<Expiry>,
    lost_trust: Option<LostTrust>,
}

impl fmt::Debug for Acceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acceptor").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Acceptor {
    /// Loads and validates the files. The error names the file and the problem.
    pub fn new(options: Options, tell: EventCallback) -> anyhow::Result<Acceptor> {
        options.check()?;
        ciphers::check(&options.cipher_suites)?;
        let unspoken = ciphers::unspoken(&options.cipher_suites);
        if !unspoken.is_empty() {
            let list = unspoken.join(", ");
            tell(Event::Warning(format!("cipher suites that are not spoken: {list}")));
        }
        let paths = [
            &options.cert_file,
            &options.key_file,
            &options.trusted_ca_file,
            &options.crl_file,
            &options.client_cert_file,
            &options.client_key_file,
        ];
        let own = options.clone();
        let chains = Arc::<OpenChains>::default();
        let open = Arc::clone(&chains);
        let files = Watched::new(
            &paths,
            tell,
            move |texts, previous, tell| reload(&own, texts, previous, tell),
            move |loaded, tell| apply_reload(loaded, &open, tell),
        )?;
        Ok(Acceptor { options, files, connections: Arc::default(), chains })
    }

    /// Returns the options that the acceptor was created with.
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Returns the number of open connections for each CA that client certificates chain to.
    pub fn by_authority(&self) -> Vec<AuthorityUse> {
        self.connections.by_authority(&self.files.latest().trusted)
    }

    /// Returns whether one client certificate could satisfy both acceptors: they trust the same CA,
    /// or one trusts a CA that has issued a CA of the other. Allowed names and revocation lists are
    /// ignored.
    pub fn shares_authority_with(&self, other: &Acceptor) -> bool {
        let algorithms = provider(&[]).signature_verification_algorithms.all;
        let ours = &self.files.latest().trusted;
        let theirs = &other.files.latest().trusted;
        ours.covers_any_of(theirs, algorithms) || theirs.covers_any_of(ours, algorithms)
    }

    /// Returns the expiry times of this member's own certificates and of the certificates in the
    /// trusted CA file. A generated certificate is left out.
    pub fn expiries(&self) -> Vec<Expiry> {
        self.files.latest().expiries.clone()
    }

    /// Whether the last reload has failed or hangs, so that the previous configuration is still in use.
    pub fn has_reload_failed(&self) -> bool {
        self.files.has_failed()
    }

    /// Returns a message while a reloaded CA file refuses a certificate of this port that an earlier
    /// CA file accepts.
    pub fn lost_trust(&self) -> Option<String> {
        self.files.latest().lost_trust.as_ref().map(|lost| lost.why.clone())
    }
}

/// Like [`load`], and compares the trusted CAs with those of the `previous` configuration.
fn reload(
    options: &Options,
    texts: &Texts<'_>,
    previous: Option<&Loaded>,
    tell: &EventCallback,
) -> anyhow::Result<Loaded> {
    let new = load(options, texts, tell)?;
    let Some(previous) = previous else { return Ok(new) };
    let earlier = previous.lost_trust.as_ref().map(|lost| &lost.earlier);
    let mut earlier = earlier.into_iter().chain([&previous.trusted]);
    let lost_trust =
        earlier.find_map(|earlier| LostTrust::find(options, texts, earlier, &new.trusted));
    Ok(Loaded { lost_trust, ..new })
}

/// Ends the connections that a reloaded configuration revokes, and reports the effects of the reload.
fn apply_reload(loaded: &Loaded, chains: &OpenChains, tell: &EventCallback) {
    if let Some(lost) = &loaded.lost_trust {
        tell(Event::LostTrust(lost.why.clone()));
    }
    let count = chains.revoke(&loaded.revoked);
    if count > 0 {
        tell(Event::Warning(format!("closed connections with revoked certificates: {count}")));
    }
}

/// Builds a configuration from the files' contents.
fn load(options: &Options, texts: &Texts<'_>, tell: &EventCallback) -> anyhow::Result<Loaded> {
    let provider = provider(&options.cipher_suites);
    let cert = texts.of(&options.cert_file);
    let key = texts.of(&options.key_file);
    let own = identity(cert, key, options, &provider, tell)?;
    if !options.client_cert_file.is_empty() {
        let cert = texts.of(&options.client_cert_file);
        let key = texts.of(&options.client_key_file);
        identity(cert, key, options, &provider, tell)?;
    }
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&versions(options.min_version, options.max_version))
        .map_err(|_| none_spoken(&options.cipher_suites))?;
    let resolver = Arc::new(SingleCertAndKey::from(own));
    let mut trusted = Arc::default();
    let mut revoked = Arc::<Revoked>::default();
    let mut config = if options.demands_certificates() {
        let file = options.trusted_ca_file.as_str();
        let list = options.crl_file.as_str();
        trusted = Arc::new(if file.is_empty() {
            files::trusted_by_system()
        } else {
            files::trusted(texts.of(file), tell)?
        });
        if trusted.is_empty() {
            bail!(
                "clients must show a certificate, but there is no trusted authority: give --trusted-ca-file"
            );
        }
        if !list.is_empty() {
            if let Some(warning) =
                skipped::<CertificateRevocationListDer>(texts.of(list), "X509 CRL")
            {
                tell(Event::Warning(warning));
            }
            let parsed = Revoked::parse(texts.of(list).text, &trusted);
            revoked = Arc::new(parsed.map_err(|why| anyhow!("{list}: {why}"))?);
        }
        let revoked = Arc::clone(&revoked);
        let trusted = Arc::clone(&trusted);
        let allowed = Allowed::of(options);
        let clients = Clients::new(trusted, !file.is_empty(), revoked, allowed, provider);
        let mut config =
            builder.with_client_cert_verifier(Arc::new(clients)).with_cert_resolver(resolver);
        // Disable session resumption, which would skip the verification of the client certificate.
        // The certificate may have been revoked since the first handshake, or its CA may no longer
        // be trusted.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config
    } else {
        let mut config = builder.with_no_client_auth().with_cert_resolver(resolver);
        config.send_tls13_tickets = 1;
        config
    };
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    if options.prefers_http1 {
        config.alpn_protocols.reverse();
    }
    Ok(Loaded {
        config: Arc::new(config),
        own: Anchor::of_file(cert),
        trusted,
        revoked,
        expiries: expiries(options, texts),
        lost_trust: None,
    })
}

fn expiries(options: &Options, texts: &Texts<'_>) -> Vec<Expiry> {
    let mut files = vec![("client", &options.client_cert_file), ("ca", &options.trusted_ca_file)];
    if !options.is_generated {
        files.push(("server", &options.cert_file));
    }
    // An unset path fails to parse, and so contributes no certificates.
    let of = |(usage, path): (_, &String)| {
        expiry::of(usage, &files::chain(texts.of(path)).unwrap_or_default())
    };
    expiry::distinct(files.into_iter().flat_map(of).collect())
}
