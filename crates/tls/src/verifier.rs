//! The rustls verifiers of client and server certificates: chain, allowed names and revocation. A
//! client's source address is checked after the handshake, in `san`, because that check needs DNS.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::anchors;
use crate::certificate::Certificate;
use crate::chain::{Purpose, Trusted};
use crate::crl::Revoked;
use crate::handshake::expected_host;
use crate::leaf::Leaf;
use crate::names::{self, stands_for};
use crate::options::Options;
use crate::reasons::{bad_certificate, invalid, refusal};
use crate::signature;

/// An allow list: the remote side's certificate must be trusted and have one of these names. Empty allows any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Allowed {
    pub common_names: Vec<String>,
    pub hostnames: Vec<String>,
}

impl Allowed {
    pub(crate) fn of(options: &Options) -> Allowed {
        Allowed {
            common_names: options.allowed_cns.clone(),
            hostnames: options.allowed_hostnames.clone(),
        }
    }

    fn check(&self, leaf: &Leaf) -> Result<(), Error> {
        let is_allowed = if self.common_names.is_empty() {
            let mut hostnames = self.hostnames.iter();
            self.hostnames.is_empty()
                || hostnames.any(|host| stands_for(host, &leaf.dns_names, &leaf.addresses))
        } else {
            self.common_names.contains(&leaf.common_name)
        };
        if is_allowed {
            Ok(())
        } else {
            // Use etcd's error message, followed by the names that the certificate actually has.
            let name = &leaf.common_name;
            let hosts = leaf.dns_names.join(", ");
            Err(refusal(format!(
                "client certificate authentication failed: common name {name:?}, host names {hosts:?}"
            )))
        }
    }
}

/// Verifies client certificates.
#[derive(Debug)]
pub(crate) struct Clients {
    trusted: Arc<Trusted>,
    hints: Vec<DistinguishedName>,
    revoked: Arc<Revoked>,
    allowed: Allowed,
    provider: Arc<CryptoProvider>,
}

impl Clients {
    /// Accepts clients whose chain leads to a trusted certificate. `with_hints` sends clients the CAs' names.
    pub(crate) fn new(
        trusted: Arc<Trusted>,
        with_hints: bool,
        revoked: Arc<Revoked>,
        allowed: Allowed,
        provider: Arc<CryptoProvider>,
    ) -> Clients {
        let hints = if with_hints { trusted.subjects() } else { Vec::new() };
        Clients { trusted, hints, revoked, allowed, provider }
    }
}

impl ClientCertVerifier for Clients {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let sent = (end_entity, intermediates);
        let leaf = verify(&self.trusted, sent, Purpose::Client, now, &self.provider)?;
        self.allowed.check(&leaf)?;
        let chain = std::iter::once(end_entity).chain(intermediates);
        self.revoked.check(chain, now).map_err(refusal)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signature::tls12(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signature::tls13(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Verifies server certificates.
#[derive(Debug)]
pub(crate) struct Servers {
    /// The certificates that a server's chain must lead to. `None` turns verification off.
    trusted: Option<Arc<Trusted>>,
    allowed: Allowed,
    provider: Arc<CryptoProvider>,
}

impl Servers {
    pub(crate) fn new(
        trusted: Option<Arc<Trusted>>,
        allowed: Allowed,
        provider: Arc<CryptoProvider>,
    ) -> Servers {
        Servers { trusted, allowed, provider }
    }

    /// Verifies the chain that the server at `host` has sent.
    fn check(&self, sent: PresentedChain<'_>, host: &str, now: UnixTime) -> Result<(), Error> {
        let Some(trusted) = &self.trusted else {
            // As in etcd, an allow list of names can be satisfied only by a verified certificate
            // chain.
            if self.allowed != Allowed::default() {
                return Err(refusal("client certificate authentication failed"));
            }
            return Ok(());
        };
        let leaf = verify(trusted, sent, Purpose::Server, now, &self.provider)?;
        if !stands_for(host, &leaf.dns_names, &leaf.addresses) {
            return Err(invalid(names::mismatch(host, &leaf)).into());
        }
        self.allowed.check(&leaf)
    }
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let sent = (end_entity, intermediates);
        self.check(sent, &expected_host(server_name), now).map_err(bad_certificate)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signature::tls12(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signature::tls13(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// The remote side's leaf certificate and intermediates.
type PresentedChain<'s> = (&'s CertificateDer<'s>, &'s [CertificateDer<'s>]);

/// Validates the chain that the remote side has sent.
fn verify(
    trusted: &Trusted,
    (end_entity, intermediates): PresentedChain<'_>,
    purpose: Purpose,
    now: UnixTime,
    provider: &CryptoProvider,
) -> Result<Leaf, Error> {
    let parse = |der| Certificate::parse(der).map_err(refusal);
    let leaf = parse(end_entity)?;
    let others = intermediates.iter().map(|der| parse(der)).collect::<Result<Vec<_>, Error>>()?;
    let algorithms = provider.signature_verification_algorithms.all;
    let anchor = trusted
        .verify(&leaf, &others, purpose, now, algorithms)
        .map_err(|why: CertificateError| Error::from(why))?;
    anchors::found(anchor);
    Leaf::of(&leaf).map_err(refusal)
}
