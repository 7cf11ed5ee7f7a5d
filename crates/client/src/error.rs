//! The client's errors.

use std::fmt;

use etch_api::Code;
pub use etch_api::Error as EtcdError;
use etch_tls::DialFault;

/// The result of a call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a call has failed.
///
/// Dropping a future cancels its call without an error. A canceled write may still be applied.
///
/// ```
/// use etch_client::{Error, EtcdError};
///
/// fn what_to_do(error: &Error) -> &'static str {
///     match error {
///         Error::Refused(_) if error.is(EtcdError::Compacted) => "read again from the newest revision",
///         Error::NoEndpoint(_) => "nothing was sent; try later",
///         error if error.may_have_happened() => "read the key before writing again",
///         Error::Refused(_) => "fix the request",
///         _ => "give up",
///     }
/// }
/// assert_eq!(what_to_do(&Error::Deadline { sent: true }), "read the key before writing again");
/// assert_eq!(what_to_do(&Error::Deadline { sent: false }), "give up");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// The server has returned an error, or a message exceeds a size limit of the [`Config`](crate::Config).
    Refused(Refusal),
    /// No endpoint was reached within the dial timeout or the call's timeout, or none serves clients.
    /// The request was not processed.
    NoEndpoint(String),
    /// The call has timed out.
    Deadline {
        /// Whether the request was sent. If so, a write may have happened.
        sent: bool,
    },
    /// The connection was lost between request and response. A write may have happened, so it is not retried. A read
    /// fails with this only after its last retry.
    Unknown(String),
    /// The client was closed.
    Closed,
    /// An endpoint belongs to another cluster. Sessions, lease renewals and watches also end with this
    /// error when their cluster gets a new ID. If the revision was not raised too, all calls fail with
    /// it until the program restarts: see [`Client`](crate::Client#the-cluster-id).
    ClusterMismatch {
        /// The cluster ID in earlier responses.
        expected: u64,
        /// The other cluster ID.
        found: u64,
    },
    /// The history that a watch needs was compacted.
    Compacted {
        /// The oldest revision from which a watch can start.
        revision: i64,
    },
    /// A resumed watch has found that the cluster's revision is lower than before, although the cluster
    /// has the same ID. The cluster has lost data, or was restored. Read the keys again before you watch them.
    RevisionFell {
        /// The highest revision that the watch has seen.
        seen: i64,
        /// The revision of a later linearizable read.
        found: i64,
    },
    /// The buffer of a watch with [`crate::Overflow::Fail`] has overflowed.
    SlowConsumer,
    /// The lease has expired, was revoked, or could not be renewed in time.
    LeaseLost(i64),
    /// The configuration or an argument is invalid; nothing was sent.
    Invalid(String),
    /// `reject_old_cluster` is set, and the cluster has this older version.
    OldCluster(String),
    /// Another session or task holds the lock, or a barrier is held or full.
    Locked,
    /// The election has no leader, or this candidate is not the leader.
    NotLeading,
    /// A response is older than an earlier one ([`crate::Client::ordered`]), or an STM transaction has used up its
    /// attempts.
    OutOfOrder,
    /// A stored key or a response does not have the expected form.
    Malformed(String),
    /// Like `NoEndpoint`, but with a typed cause for each endpoint. Only a client from
    /// `Client::connect_internal` returns this variant.
    #[doc(hidden)]
    Unreachable { why: String, faults: Vec<DialFault> },
}

/// A gRPC error status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The gRPC code.
    pub code: Code,
    /// The status message, as the server sent it.
    pub message: String,
    /// The etcd error that has this message, if any.
    pub error: Option<EtcdError>,
}

impl Refusal {
    /// Creates a refusal, and recognizes etcd's errors by their text.
    pub fn new(code: Code, message: impl Into<String>) -> Refusal {
        let message = message.into();
        let error = EtcdError::from_message(&message);
        Refusal { code, message, error }
    }
}

impl Error {
    /// Returns whether this error is the given etcd error.
    pub fn is(&self, error: EtcdError) -> bool {
        self.etcd() == Some(error)
    }

    /// Returns the etcd error that this error represents, if any.
    pub fn etcd(&self) -> Option<EtcdError> {
        match self {
            Error::Refused(refusal) => refusal.error,
            Error::Compacted { .. } => Some(EtcdError::Compacted),
            _ => None,
        }
    }

    /// Returns the gRPC code that etcd's Go client would report for this error.
    pub fn code(&self) -> Code {
        match self {
            Error::Refused(refusal) => refusal.code,
            Error::NoEndpoint(_) | Error::Unreachable { .. } | Error::Unknown(_) => {
                Code::Unavailable
            }
            Error::Deadline { .. } => Code::DeadlineExceeded,
            Error::Closed => Code::Canceled,
            Error::Compacted { .. } | Error::RevisionFell { .. } => Code::OutOfRange,
            Error::LeaseLost(_) => Code::NotFound,
            Error::Invalid(_) => Code::InvalidArgument,
            Error::ClusterMismatch { .. } | Error::OldCluster(_) => Code::FailedPrecondition,
            Error::Locked | Error::NotLeading | Error::OutOfOrder => Code::FailedPrecondition,
            Error::SlowConsumer => Code::ResourceExhausted,
            Error::Malformed(_) => Code::DataLoss,
        }
    }

    /// Whether a write that has failed with this error may have been applied, or may still be.
    ///
    /// This is true after a lost connection, a timeout or a change of leader. It is also true for
    /// [`EtcdError::NoSpace`], since a member of etcd stores the write that reaches the quota, and for a response that
    /// is too large or cannot be read.
    pub fn may_have_happened(&self) -> bool {
        match self {
            Error::Unknown(_) | Error::Deadline { sent: true } | Error::Malformed(_) => true,
            // The write succeeded, although on a different cluster.
            Error::ClusterMismatch { .. } => true,
            Error::Refused(refusal) => match refusal.error {
                Some(error) => matches!(
                    error,
                    EtcdError::Timeout
                        | EtcdError::TimeoutDueToLeaderFail
                        | EtcdError::TimeoutDueToConnectionLost
                        | EtcdError::TimeoutWaitAppliedIndex
                        | EtcdError::LeaderChanged
                        | EtcdError::NoSpace
                        | EtcdError::Stopped
                        | EtcdError::Canceled
                        | EtcdError::DeadlineExceeded
                ),
                None => match refusal.code {
                    Code::Unavailable | Code::Internal | Code::Unknown | Code::Canceled => true,
                    // The write may have been applied although its response has failed: the
                    // response exceeds the client's receive limit, or would contain a value that is
                    // damaged on the server.
                    Code::OutOfRange | Code::DataLoss => true,
                    // A proxy refuses a large response, after the write, with the same status that
                    // a server uses for a large request. Only the `grpc: ` prefix distinguishes
                    // these two cases from the client's send limit and the server's rate limits,
                    // which refuse a write before it is applied.
                    Code::ResourceExhausted => refusal.message.starts_with("grpc: "),
                    _ => false,
                },
            },
            _ => false,
        }
    }

    /// If the error means that no endpoint is available, returns its message and the known causes
    /// of the connection failures.
    #[doc(hidden)]
    pub fn unreachable(&self) -> Option<(&str, &[DialFault])> {
        match self {
            Error::NoEndpoint(why) => Some((why, &[])),
            Error::Unreachable { why, faults } => Some((why, faults)),
            _ => None,
        }
    }

    /// Like [`Error::is`], but also for the other forms in which etcd sends this error.
    #[doc(hidden)]
    pub fn reports(&self, error: EtcdError) -> bool {
        matches!(self, Error::Refused(refusal) if EtcdError::within(&refusal.message) == Some(error))
    }

    /// Whether a retry of a read or a stream may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Error::NoEndpoint(_) | Error::Unreachable { .. } | Error::Unknown(_) => true,
            Error::Refused(refusal) => matches!(refusal.code, Code::Unavailable | Code::Internal),
            _ => false,
        }
    }

    /// Returns whether logging in again may fix this error. If so, the request had no effect.
    pub(crate) fn wants_token(&self) -> bool {
        matches!(
            self.etcd(),
            Some(EtcdError::InvalidAuthToken | EtcdError::UserEmpty | EtcdError::AuthOldRevision)
        )
    }

    /// Converts a status from the server.
    pub(crate) fn from_status(status: &tonic::Status) -> Error {
        let code = Code::from_u32(status.code() as i32 as u32);
        if code == Code::DeadlineExceeded {
            return Error::Deadline { sent: true };
        }
        let unprocessed = etch_api::Status::NOT_PROCESSED;
        if code == unprocessed.code && status.message() == unprocessed.message {
            return Error::NoEndpoint(NOT_SERVING.into());
        }
        Error::Refused(Refusal::new(code, status.message()))
    }
}

/// The error message for a request that a member has rejected because it is not serving clients.
pub(crate) const NOT_SERVING: &str = "the member has had no quorum since its start, has not joined its cluster yet, was removed, or has damaged data";

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Refused(refusal) if refusal.error.is_some() => f.write_str(&refusal.message),
            Error::Refused(refusal) => {
                write!(f, "rpc error: code = {:?} desc = {}", refusal.code, refusal.message)
            }
            Error::NoEndpoint(why) if why.is_empty() => f.write_str("no endpoint is available"),
            Error::NoEndpoint(why) | Error::Unreachable { why, .. } => {
                write!(f, "no endpoint is available: {why}")
            }
            Error::Deadline { .. } => f.write_str("context deadline exceeded"),
            Error::Unknown(why) => {
                write!(f, "the connection was lost before the answer came: {why}")
            }
            Error::Closed => f.write_str("the client is closed"),
            Error::ClusterMismatch { expected, found } => write!(
                f,
                "cluster {found:x} answered where cluster {expected:x} did before; \
                 if calls keep failing after a restore, restart the program"
            ),
            Error::Compacted { .. } => f.write_str(EtcdError::Compacted.message()),
            Error::RevisionFell { seen, found } => write!(
                f,
                "the cluster's revision has fallen from {seen} to {found}: it has lost data, or was restored"
            ),
            Error::SlowConsumer => f.write_str("the watch's reader fell behind"),
            Error::LeaseLost(id) => write!(f, "lease {id:x} is lost"),
            Error::Invalid(why) => f.write_str(why),
            Error::OldCluster(version) => write!(f, "old cluster version {version}"),
            Error::Locked => f.write_str("the lock is held by another session"),
            Error::NotLeading => f.write_str("no leader, or not this candidate"),
            Error::OutOfOrder => f.write_str("the answer is older than one before it"),
            Error::Malformed(what) => write!(f, "unexpected content: {what}"),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Error::Refused(Refusal { error: Some(error), .. }) => Some(error),
            Error::Compacted { .. } => Some(&EtcdError::Compacted),
            _ => None,
        }
    }
}

impl From<EtcdError> for Error {
    fn from(error: EtcdError) -> Error {
        Error::Refused(Refusal {
            code: error.nominal_code(),
            message: error.message().to_owned(),
            error: Some(error),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_of_the_table_is_told_by_its_text() {
        for &error in EtcdError::ALL {
            let refused = Error::Refused(Refusal::new(error.code(), error.message()));
            assert!(refused.is(error), "{error:?}");
            assert_eq!(refused.to_string(), error.message());
            let source = std::error::Error::source(&refused);
            assert_eq!(source.and_then(|source| source.downcast_ref()), Some(&error));
        }
    }

    #[test]
    fn a_write_that_may_be_in_the_log_is_told_from_one_that_is_not() {
        let refused = |error: EtcdError| Error::from(error).may_have_happened();
        assert!(refused(EtcdError::Timeout));
        assert!(refused(EtcdError::LeaderChanged));
        assert!(!refused(EtcdError::NoLeader));
        assert!(refused(EtcdError::NoSpace));
        let exhausted = |text| Error::Refused(Refusal::new(Code::ResourceExhausted, text));
        assert!(exhausted("grpc: received message larger than max (9 vs. 8)").may_have_happened());
        assert!(!exhausted("etcdserver: the memory limit is near").may_have_happened());
        assert!(!refused(EtcdError::InvalidAuthToken));
        assert!(Error::Unknown(String::new()).may_have_happened());
        assert!(!Error::NoEndpoint(String::new()).may_have_happened());
        assert!(!Error::Deadline { sent: false }.may_have_happened());
    }
}
