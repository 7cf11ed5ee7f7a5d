//! The causes of a failed connection that callers tell apart. Not here: their texts (`reasons`).

use std::error::Error;
use std::{fmt, io};

pub use rustls::AlertDescription;

use crate::reasons::is_issuer_unknown;

/// Why there is no connection to a server.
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
    /// The server has closed the connection right after the handshake, which may have overtaken an alert.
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
    /// The fault in an error or its sources.
    pub fn of(error: &(dyn Error + 'static)) -> Self {
        if let Some(Described(fault, _)) = error.downcast_ref() {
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

    /// Whether it lasts until a certificate or a setting is changed.
    pub fn is_permanent(self) -> bool {
        matches!(self, Self::UnknownIssuer | Self::Untrusted | Self::Alert(_) | Self::Protocol)
    }

    /// An error that has this fault and text.
    pub fn error(self, kind: io::ErrorKind, text: String) -> io::Error {
        io::Error::new(kind, Described(self, text))
    }
}

#[derive(Debug)]
struct Described(DialFault, String);

impl fmt::Display for Described {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.1)
    }
}

impl Error for Described {}
