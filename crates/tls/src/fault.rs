//! The causes of a failed connection that callers tell apart. Not here: their texts (`reasons`).

use std::error::Error;
use std::{fmt, io};

/// Why there is no connection to a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DialFault {
    /// The port is closed.
    Refused,
    /// The server's certificate is not accepted.
    Untrusted,
    /// The server has sent a TLS alert, usually about the client's certificate.
    Alert,
    /// The server has closed the connection right after the handshake, which may have overtaken an alert.
    ClosedAfterHandshake,
    /// Only one side speaks TLS, or their settings are incompatible.
    Protocol,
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
            (Some(rustls::Error::InvalidCertificate(_)), _) => Self::Untrusted,
            (Some(rustls::Error::AlertReceived(_)), _) => Self::Alert,
            (Some(_), _) => Self::Protocol,
            (_, Some(io)) if io.kind() == io::ErrorKind::ConnectionRefused => Self::Refused,
            // The `source` of an `io::Error` skips the error that it wraps.
            (_, Some(io)) => io.get_ref().map_or(Self::Other, |inner| Self::of(inner)),
            _ => error.source().map_or(Self::Other, Self::of),
        }
    }

    /// Whether it lasts until a certificate or a setting is changed.
    pub fn is_permanent(self) -> bool {
        matches!(self, Self::Untrusted | Self::Alert | Self::Protocol)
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
