//! The error of a DNS lookup or a connection attempt, with the same messages as Go.

use std::{fmt, io};

/// Why a host was not found or not reached.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Error {
    text: String,
    cause: Cause,
}

/// The category of an [`Error`], for callers that handle failures differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// A name server has answered that the name has no such record.
    NoSuchHost,
    /// A name server has not answered in time.
    SilentNameServer,
    /// A name server has answered with an error, such as SERVFAIL.
    FailedQuery,
    /// The process has no file descriptor left.
    OutOfFiles,
    /// Connecting to the target host itself failed, as opposed to a name server or proxy.
    Connect(io::ErrorKind),
    Other,
}

impl Error {
    pub(crate) fn new(cause: Cause, text: impl Into<String>) -> Error {
        Error { text: text.into(), cause }
    }

    pub(crate) fn other(text: impl Into<String>) -> Error {
        Error::new(Cause::Other, text)
    }

    pub(crate) fn no_such_host() -> Error {
        Error::new(Cause::NoSuchHost, "no such host")
    }

    pub(crate) fn timeout() -> Error {
        Error::new(Cause::Connect(io::ErrorKind::TimedOut), "i/o timeout")
    }

    /// The error of a system call.
    pub(crate) fn os(call: &str, error: &io::Error) -> Error {
        let cause = match error.raw_os_error() {
            // ENFILE and EMFILE have these numbers on all of Unix.
            Some(23 | 24) if cfg!(unix) => Cause::OutOfFiles,
            _ => Cause::Connect(error.kind()),
        };
        Error::new(cause, format!("{call}: {}", etch_gotext::os_error_text(error)))
    }

    /// Prefixes the error message with `context`.
    pub(crate) fn within(self, context: impl fmt::Display) -> Error {
        Error::new(self.cause, format!("{context}: {}", self.text))
    }

    /// Prefixes the error of a name server or proxy with `context`, and clears a
    /// [`Cause::Connect`]. A connection that such a server refuses must not look as if the target
    /// host had refused it, which members take as a sign that the leader's process has ended.
    pub(crate) fn via(self, context: impl fmt::Display) -> Error {
        let cause = if matches!(self.cause, Cause::Connect(_)) { Cause::Other } else { self.cause };
        Error { cause, ..self }.within(context)
    }

    pub(crate) fn cause(&self) -> Cause {
        self.cause
    }

    /// Whether the process has no file descriptor left, which says nothing about the host.
    pub fn is_out_of_files(&self) -> bool {
        self.cause == Cause::OutOfFiles
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        match error.cause {
            Cause::Connect(kind) => io::Error::new(kind, error),
            _ => io::Error::other(error),
        }
    }
}

/// Wraps `error` in an error of the same kind whose message is prefixed with `context`. The
/// original error remains available as the source.
pub fn with_context(context: impl fmt::Display, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), Context(context.to_string(), error))
}

#[derive(Debug, thiserror::Error)]
#[error("{0}: {1}")]
struct Context(String, #[source] io::Error);
