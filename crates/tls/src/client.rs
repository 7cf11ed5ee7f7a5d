//! A client's TLS configuration: the certificate to present, and the certificates to accept.

use std::sync::Arc;

use rustls::ClientConfig;
use rustls::sign::SingleCertAndKey;

use crate::chain::Trusted;
use crate::files::{self, Named};
use crate::identity::{identity, none_spoken, provider, versions};
use crate::options::Options;
use crate::verifier::{Allowed, Servers};
use crate::watched::Event;

/// A client's TLS settings.
#[derive(Clone, Copy, Debug)]
pub struct Client<'t> {
    /// The certificate chain to present, and its key.
    pub identity: Option<(Named<'t>, Named<'t>)>,
    /// The server certificates to accept.
    pub trust: Trust<'t>,
}

/// The server certificates that a client accepts.
#[derive(Clone, Copy, Debug)]
pub enum Trust<'t> {
    /// Certificates issued by one of the system's CAs.
    System,
    /// Certificates that are in this PEM text, or are issued by a CA in it.
    Only(Named<'t>),
    /// Any certificate, without verification.
    Anyone,
}

impl Client<'_> {
    /// Builds the rustls configuration, without ALPN protocols. The error names the invalid input.
    pub fn load(&self) -> anyhow::Result<ClientConfig> {
        self.load_with(&Options::default(), &|_| {}).map(|(config, _)| config)
    }

    /// Like [`load`](Self::load), with the versions, cipher suites and allowed names of these options. Also returns the
    /// trusted certificates.
    pub(crate) fn load_with(
        &self,
        options: &Options,
        tell: &dyn Fn(Event),
    ) -> anyhow::Result<(ClientConfig, Arc<Trusted>)> {
        let provider = provider(&options.cipher_suites);
        let own = match self.identity {
            Some((cert, key)) => Some(identity(cert, key, options, &provider, tell)?),
            None => None,
        };
        let trusted = match self.trust {
            Trust::System => Some(Arc::new(files::trusted_by_system())),
            Trust::Only(pem) => Some(Arc::new(files::trusted(pem, tell)?)),
            Trust::Anyone => None,
        };
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&versions(options.min_version, options.max_version))
            .map_err(|_| none_spoken(&options.cipher_suites))?;
        let servers = Servers::new(trusted.clone(), Allowed::of(options), provider);
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(servers));
        let config = match own {
            Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
            None => builder.with_no_client_auth(),
        };
        Ok((config, trusted.unwrap_or_default()))
    }
}
