//! Formats handshake errors with the messages that etcd logs.

use std::io;
use std::net::Ipv4Addr;

use rustls::pki_types::ServerName;
use rustls::{AlertDescription, CertificateError, Error, InvalidMessage, PeerIncompatible};
use x509_parser::time::ASN1Time;

/// A custom error that is passed through rustls.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Reason(pub(crate) String);

/// Rejects a client's certificate with a custom message.
pub(crate) fn refusal(why: impl std::fmt::Display) -> Error {
    let other = rustls::OtherError(std::sync::Arc::new(Reason(why.to_string())));
    Error::InvalidCertificate(CertificateError::Other(other))
}

/// Creates the error for a certificate that fails verification, with Go's message prefix.
pub(crate) fn invalid(why: String) -> CertificateError {
    let why = Reason(format!("{NOT_VERIFIED}{why}"));
    CertificateError::Other(rustls::OtherError(std::sync::Arc::new(why)))
}

/// Wraps an error so that rustls rejects the server's certificate with a `bad_certificate` alert.
/// Go's clients send that alert for every certificate problem; etcd logs it, and scripts search for
/// it.
///
/// rustls chooses the alert by the error variant. `NotValidForNameContext` maps to the right alert,
/// and its `presented` field can carry the real error message.
pub(crate) fn bad_certificate(error: Error) -> Error {
    let mark = if is_issuer_unknown(&error) { UNKNOWN_ISSUER } else { Ipv4Addr::UNSPECIFIED };
    let expected = ServerName::from(mark);
    let presented = vec![of_tls(&error)];
    Error::InvalidCertificate(CertificateError::NotValidForNameContext { expected, presented })
}

/// A sentinel that [`bad_certificate`] stores as the error's `expected` name, to record that the
/// real cause was an unknown issuer.
const UNKNOWN_ISSUER: Ipv4Addr = Ipv4Addr::BROADCAST;

/// Whether a certificate was refused because no trusted CA has signed it.
pub(crate) fn is_issuer_unknown(error: &Error) -> bool {
    let Error::InvalidCertificate(why) = error else { return false };
    match why {
        CertificateError::NotValidForNameContext { expected, .. } => {
            *expected == UNKNOWN_ISSUER.into()
        }
        _ => matches!(why, CertificateError::UnknownIssuer | CertificateError::BadSignature),
    }
}

const NOT_VERIFIED: &str = "tls: failed to verify certificate: x509: ";

/// Whether the remote side closed the connection, which needs no warning.
pub(crate) fn hung_up(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe | ConnectionAborted)
}

/// The message for a failed handshake.
pub(crate) fn of_io(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(tls) => of_tls(tls),
        None if error.kind() == io::ErrorKind::UnexpectedEof => "EOF".to_owned(),
        None => error.to_string(),
    }
}

/// Go's message for a failed handshake with a server.
pub(crate) fn of_server(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(Error::PeerIncompatible(PeerIncompatible::ServerDoesNotSupportTls12Or13)) => {
            "tls: server selected unsupported protocol version".to_owned()
        }
        Some(Error::InvalidMessage(_)) => {
            "tls: first record does not look like a TLS handshake: the server does not speak TLS"
                .to_owned()
        }
        None if hung_up(error) => {
            format!("the server ended the handshake, as one does that does not speak TLS: {error}")
        }
        _ => of_io(error),
    }
}

fn of_tls(error: &Error) -> String {
    match error {
        Error::NoCertificatesPresented => "tls: client didn't provide a certificate".to_owned(),
        Error::InvalidCertificate(CertificateError::Other(rustls::OtherError(why)))
            if why.downcast_ref::<Reason>().is_some() =>
        {
            why.to_string()
        }
        Error::InvalidCertificate(CertificateError::NotValidForNameContext {
            presented, ..
        }) => presented.join(", "),
        Error::InvalidCertificate(why) => {
            format!("{NOT_VERIFIED}{}", of_certificate(why))
        }
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "tls: first record does not look like a TLS handshake".to_owned()
        }
        Error::PeerIncompatible(
            PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled
            | PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig
            | PeerIncompatible::ServerDoesNotSupportTls12Or13
            | PeerIncompatible::SupportedVersionsExtensionRequired
            // A client that omits the signature algorithms extension is older than TLS 1.2.
            | PeerIncompatible::SignatureAlgorithmsExtensionRequired,
        ) => "tls: client offered only unsupported versions".to_owned(),
        Error::PeerIncompatible(PeerIncompatible::NoCipherSuitesInCommon) => {
            "tls: no cipher suite supported by both client and server".to_owned()
        }
        Error::PeerMisbehaved(rustls::PeerMisbehaved::ServerNameMustContainOneHostName) => {
            "tls: the client asks for an invalid host name, such as one whose last label is all digits; connect by IP address".to_owned()
        }
        Error::NoApplicationProtocol => {
            "tls: client requested unsupported application protocols".to_owned()
        }
        Error::AlertReceived(alert) => format!("remote error: tls: {}", of_alert(*alert)),
        other => format!("tls: {other}"),
    }
}

fn of_certificate(why: &CertificateError) -> String {
    const TIME: &str = "certificate has expired or is not yet valid";
    match why {
        CertificateError::UnknownIssuer => "certificate signed by unknown authority".to_owned(),
        CertificateError::BadSignature => {
            "certificate signed by unknown authority (one of the same name is trusted, with another key)"
                .to_owned()
        }
        CertificateError::Expired | CertificateError::NotValidYet => TIME.to_owned(),
        CertificateError::ExpiredContext { time, not_after: end } => {
            format!("{TIME}: current time {} is after {}", date(time), date(end))
        }
        CertificateError::NotValidYetContext { time, not_before: begin } => {
            format!("{TIME}: current time {} is before {}", date(time), date(begin))
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "certificate specifies an incompatible key usage".to_owned()
        }
        CertificateError::BadEncoding => "malformed certificate".to_owned(),
        CertificateError::UnhandledCriticalExtension => "unhandled critical extension".to_owned(),
        other => other.to_string(),
    }
}

fn date(time: &rustls::pki_types::UnixTime) -> String {
    rfc3339(i64::try_from(time.as_secs()).unwrap_or(i64::MAX))
}

/// Formats Unix seconds as RFC 3339, as Go does.
pub(crate) fn rfc3339(seconds: i64) -> String {
    match ASN1Time::from_timestamp(seconds) {
        Ok(time) => {
            let time = time.to_datetime();
            format!(
                "{:04}-{:02}-{:02}T{:02}:{:02}:{:02}Z",
                time.year(),
                u8::from(time.month()),
                time.day(),
                time.hour(),
                time.minute(),
                time.second()
            )
        }
        Err(_) => format!("second {seconds}"),
    }
}

fn of_alert(alert: AlertDescription) -> String {
    let text = match alert {
        AlertDescription::BadCertificate => "bad certificate",
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateRevoked => "revoked certificate",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::UnsupportedCertificate => "unsupported certificate",
        AlertDescription::HandshakeFailure => "handshake failure",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        AlertDescription::InsufficientSecurity => "insufficient security level",
        AlertDescription::NoApplicationProtocol => "no application protocol",
        AlertDescription::UserCanceled => "user canceled",
        AlertDescription::DecryptError => "error decrypting message",
        AlertDescription::InternalError => "internal error",
        other => return format!("{other:?}"),
    };
    text.to_owned()
}
