//! Classifies failed connection attempts, so that callers can react to the cause.

use std::error::Error;
use std::io;

pub use rustls::AlertDescription;

use crate::reasons::is_issuer_unknown;

/// Why connecting to a server failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DialFault {
    /// The port is closed.
    Refused,
    /// No trusted CA has signed the server's certificate.
    UnknownIssuer,
    /// The server's certificate is not accepted for another reason.
    Untrusted,
    /// The server has sent a TLS alert, usually about the client's certificate.
    Alert(AlertDescription),
    /// The server closed the connection right after the handshake. A TLS alert may have been lost
    /// because of the close.
    ClosedAfterHandshake,
    /// The port speaks another protocol, or the TLS settings are incompatible.
    Protocol,
    /// The member answers that it serves no clients, and closes the connection.
    NotServing,
    /// Any other cause.
    #[default]
    Other,
}

impl DialFault {
    /// Classifies an error by inspecting it and its chain of sources.
    pub fn of(error: &(dyn Error + 'static)) -> Self {
        if let Some(DialError(fault, _)) = error.downcast_ref() {
            return *fault;
        }
        match (error.downcast_ref(), error.downcast_ref::<io::Error>()) {
            (Some(tls), _) if is_issuer_unknown(tls) => Self::UnknownIssuer,
            (Some(rustls::Error::InvalidCertificate(_)), _) => Self::Untrusted,
            (Some(rustls::Error::AlertReceived(alert)), _) => Self::Alert(*alert),
            (Some(_), _) => Self::Protocol,
            (_, Some(io)) if io.kind() == io::ErrorKind::ConnectionRefused => Self::Refused,
            // The `source` of an `io::Error` skips the error that it wraps.
            (_, Some(io)) => io.get_ref().map_or(Self::Other, |inner| Self::of(inner)),
            _ => error.source().map_or(Self::Other, Self::of),
        }
    }

    /// Returns whether the failure will persist until a certificate or a setting is changed.
    pub fn is_permanent(self) -> bool {
        matches!(self, Self::UnknownIssuer | Self::Untrusted | Self::Alert(_) | Self::Protocol)
    }

    /// Creates an I/O error with the message `text`, from which [`DialFault::of`] recovers this
    /// fault.
    pub fn error(self, kind: io::ErrorKind, text: String) -> io::Error {
        io::Error::new(kind, DialError(self, text))
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{1}")]
struct DialError(DialFault, String);
