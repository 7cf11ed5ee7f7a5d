//! Certificate validation without a handshake or files, for the fuzz target.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier as _;

use crate::chain::Trusted;
use crate::crl::Revoked;
use crate::verifier::{Allowed, Clients, Servers};

/// The role of the certificate's owner.
#[derive(Clone, Copy, Debug)]
pub enum Role<'a> {
    /// A client, checked against this revocation list unless it is empty.
    Client(&'a [u8]),
    /// A server, whose certificate must be valid for this host.
    Server(&'a str),
}

/// Validates a certificate chain, leaf first, against the trusted certificate `root`. `now` is the
/// time since the Unix epoch.
pub fn verify(root: &[u8], chain: &[Vec<u8>], role: Role<'_>, now: Duration) -> anyhow::Result<()> {
    let mut trusted = Trusted::default();
    trusted.add(root.to_vec().into())?;
    let trusted = Arc::new(trusted);
    let now = UnixTime::since_unix_epoch(now);
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let chain: Vec<CertificateDer<'_>> = chain.iter().map(|der| der.as_slice().into()).collect();
    let (leaf, others) = chain.split_first().ok_or_else(|| anyhow!("no certificate"))?;
    let verdict = match role {
        Role::Client(crl) => {
            let revoked =
                if crl.is_empty() { Revoked::default() } else { Revoked::parse(crl, &trusted)? };
            let clients =
                Clients::new(trusted, false, revoked.into(), Allowed::default(), provider);
            clients.verify_client_cert(leaf, others, now).map(drop)
        }
        Role::Server(host) => {
            let host = ServerName::try_from(host)?;
            let servers = Servers::new(Some(trusted), Allowed::default(), provider);
            servers.verify_server_cert(leaf, others, &host, &[], now).map(drop)
        }
    };
    verdict.map_err(|error| anyhow!(crate::reasons::of_server(&std::io::Error::other(error))))
}
