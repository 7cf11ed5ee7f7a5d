//! The table of etcd's request errors, with the gRPC code and exact message of each error.
//!
//! etcd clients recognise an error by its message, so the message matters even more than the code.
//! Operational errors, such as a full disk or an unreachable peer, do not belong in this table.

use std::borrow::Cow;

/// A gRPC status code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
#[allow(missing_docs)] // The names are gRPC's own.
pub enum Code {
    Ok = 0,
    Canceled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

impl Code {
    /// All codes, indexed by their numeric value.
    pub const ALL: [Code; 17] = [
        Code::Ok,
        Code::Canceled,
        Code::Unknown,
        Code::InvalidArgument,
        Code::DeadlineExceeded,
        Code::NotFound,
        Code::AlreadyExists,
        Code::PermissionDenied,
        Code::ResourceExhausted,
        Code::FailedPrecondition,
        Code::Aborted,
        Code::OutOfRange,
        Code::Unimplemented,
        Code::Internal,
        Code::Unavailable,
        Code::DataLoss,
        Code::Unauthenticated,
    ];

    /// The code with this number; numbers that gRPC does not know are `Unknown`.
    pub fn from_u32(number: u32) -> Code {
        let known = usize::try_from(number).ok().and_then(|n| Code::ALL.get(n));
        known.copied().unwrap_or(Code::Unknown)
    }

    /// The name that gRPC's metrics and logs use: `OK`, `NotFound`, ...
    pub const fn name(self) -> &'static str {
        match self {
            Code::Ok => "OK",
            Code::Canceled => "Canceled",
            Code::Unknown => "Unknown",
            Code::InvalidArgument => "InvalidArgument",
            Code::DeadlineExceeded => "DeadlineExceeded",
            Code::NotFound => "NotFound",
            Code::AlreadyExists => "AlreadyExists",
            Code::PermissionDenied => "PermissionDenied",
            Code::ResourceExhausted => "ResourceExhausted",
            Code::FailedPrecondition => "FailedPrecondition",
            Code::Aborted => "Aborted",
            Code::OutOfRange => "OutOfRange",
            Code::Unimplemented => "Unimplemented",
            Code::Internal => "Internal",
            Code::Unavailable => "Unavailable",
            Code::DataLoss => "DataLoss",
            Code::Unauthenticated => "Unauthenticated",
        }
    }
}

macro_rules! errors {
    ($($name:ident, $code:ident, $text:literal;)*) => {
        /// A request that was refused, or that could not be carried out.
        ///
        /// The variants are named after the errors of etcd's `rpctypes` package, without the
        /// `ErrGRPC` prefix.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
        #[error("{}", self.message())]
        pub enum Error {
            $(#[doc = $text] $name,)*
        }

        impl Error {
            /// Every request error there is.
            pub const ALL: &'static [Error] = &[$(Error::$name,)*];

            /// Returns the gRPC code in etcd's error table, which client libraries report. See
            /// [`Error::code`] for the code that a server sends.
            pub const fn nominal_code(self) -> Code {
                match self {
                    $(Error::$name => Code::$code,)*
                }
            }

            /// Returns etcd's exact message for this error.
            pub const fn message(self) -> &'static str {
                match self {
                    $(Error::$name => $text,)*
                }
            }

            /// The error with exactly this text.
            pub fn from_message(message: &str) -> Option<Error> {
                match message {
                    $($text => Some(Error::$name),)*
                    _ => None,
                }
            }
        }
    };
}

errors! {
    EmptyKey, InvalidArgument, "etcdserver: key is not provided";
    KeyNotFound, InvalidArgument, "etcdserver: key not found";
    ValueProvided, InvalidArgument, "etcdserver: value is provided";
    LeaseProvided, InvalidArgument, "etcdserver: lease is provided";
    TooManyOps, InvalidArgument, "etcdserver: too many operations in txn request";
    DuplicateKey, InvalidArgument, "etcdserver: duplicate key given in txn request";
    InvalidClientApiVersion, InvalidArgument, "etcdserver: invalid client api version";
    InvalidSortOption, InvalidArgument, "etcdserver: invalid sort option";
    MemberBadUrls, InvalidArgument, "etcdserver: given member URLs are invalid";
    RequestTooLarge, InvalidArgument, "etcdserver: request is too large";
    UserEmpty, InvalidArgument, "etcdserver: user name is empty";
    RoleEmpty, InvalidArgument, "etcdserver: role name is empty";
    AuthFailed, InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
    PermissionNotGiven, InvalidArgument, "etcdserver: permission not given";
    InvalidAuthMgmt, InvalidArgument, "etcdserver: invalid auth management";
    AuthOldRevision, InvalidArgument, "etcdserver: revision of auth store is old";
    WrongDowngradeVersionFormat, InvalidArgument, "etcdserver: wrong downgrade target version format";
    InvalidDowngradeTargetVersion, InvalidArgument, "etcdserver: invalid downgrade target version";
    Compacted, OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    FutureRev, OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    LeaseTtlTooLarge, OutOfRange, "etcdserver: too large lease TTL";
    NoSpace, ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    TooManyRequests, ResourceExhausted, "etcdserver: too many requests";
    LeaseNotFound, NotFound, "etcdserver: requested lease not found";
    MemberNotFound, NotFound, "etcdserver: member not found";
    LeaseExist, FailedPrecondition, "etcdserver: lease already exists";
    MemberExist, FailedPrecondition, "etcdserver: member ID already exist";
    PeerUrlExist, FailedPrecondition, "etcdserver: Peer URLs already exists";
    MemberNotEnoughStarted, FailedPrecondition, "etcdserver: re-configuration failed due to not enough started members";
    MemberNotLearner, FailedPrecondition, "etcdserver: can only promote a learner member";
    LearnerNotReady, FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader";
    TooManyLearners, FailedPrecondition, "etcdserver: too many learner members in cluster";
    ClusterIdMismatch, FailedPrecondition, "etcdserver: cluster ID mismatch";
    RootUserNotExist, FailedPrecondition, "etcdserver: root user does not exist";
    RootRoleNotExist, FailedPrecondition, "etcdserver: root user does not have root role";
    UserAlreadyExist, FailedPrecondition, "etcdserver: user name already exists";
    UserNotFound, FailedPrecondition, "etcdserver: user name not found";
    RoleAlreadyExist, FailedPrecondition, "etcdserver: role name already exists";
    RoleNotFound, FailedPrecondition, "etcdserver: role name not found";
    RoleNotGranted, FailedPrecondition, "etcdserver: role is not granted to the user";
    PermissionNotGranted, FailedPrecondition, "etcdserver: permission is not granted to the role";
    AuthNotEnabled, FailedPrecondition, "etcdserver: authentication is not enabled";
    NotLeader, FailedPrecondition, "etcdserver: not leader";
    NotCapable, FailedPrecondition, "etcdserver: not capable";
    NotSupportedForLearner, FailedPrecondition, "etcdserver: rpc not supported for learner";
    BadLeaderTransferee, FailedPrecondition, "etcdserver: bad leader transferee";
    ClusterVersionUnavailable, FailedPrecondition, "etcdserver: cluster version not found during downgrade";
    DowngradeInProcess, FailedPrecondition, "etcdserver: cluster has a downgrade job in progress";
    NoInflightDowngrade, FailedPrecondition, "etcdserver: no inflight downgrade job";
    PermissionDenied, PermissionDenied, "etcdserver: permission denied";
    InvalidAuthToken, Unauthenticated, "etcdserver: invalid auth token";
    Corrupt, DataLoss, "etcdserver: corrupt cluster";
    NoLeader, Unavailable, "etcdserver: no leader";
    LeaderChanged, Unavailable, "etcdserver: leader changed";
    Stopped, Unavailable, "etcdserver: server stopped";
    Timeout, Unavailable, "etcdserver: request timed out";
    TimeoutDueToLeaderFail, Unavailable, "etcdserver: request timed out, possibly due to previous leader failure";
    TimeoutDueToConnectionLost, Unavailable, "etcdserver: request timed out, possibly due to connection lost";
    TimeoutWaitAppliedIndex, Unavailable, "etcdserver: request timed out, waiting for the applied index took too long";
    Unhealthy, Unavailable, "etcdserver: unhealthy cluster";
    WatchCanceled, Canceled, "etcdserver: watch canceled";
    Canceled, Canceled, "etcdserver: request canceled";
    DeadlineExceeded, DeadlineExceeded, "etcdserver: context deadline exceeded";
}

impl Error {
    /// Finds the error that `text` mentions, for example in a watch's cancel reason or a peer's
    /// HTTP response. Also recognises the equivalent messages of gRPC and of etcd's auth store.
    #[doc(hidden)]
    pub fn within(text: &str) -> Option<Error> {
        let synonyms = [
            ("message larger than max", Error::RequestTooLarge),
            ("auth: authentication failed", Error::AuthFailed),
        ];
        let unprefixed =
            |error: &Error| (error.message().trim_start_matches("etcdserver: "), *error);
        let parts = Error::ALL.iter().map(unprefixed).chain(synonyms);
        // Some error messages are a prefix of another message, so take the longest match.
        let found =
            parts.filter(|(part, _)| text.contains(part)).max_by_key(|(part, _)| part.len());
        found.map(|(_, error)| error)
    }

    /// Returns the gRPC code that a server sends for this error.
    ///
    /// This equals [`Error::nominal_code`], except for `TooManyRequests` and
    /// `MemberNotEnoughStarted`. etcd's server returns those two as Go errors without a gRPC
    /// status, so gRPC sends them with the code `Unknown`.
    pub const fn code(self) -> Code {
        match self {
            Error::TooManyRequests | Error::MemberNotEnoughStarted => Code::Unknown,
            other => other.nominal_code(),
        }
    }
}

/// The result of a gRPC call, as sent in the `grpc-status` and `grpc-message` trailers. It is
/// displayed as etcd formats it, for example in a watch's cancel reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("rpc error: code = {} desc = {message}", .code.name())]
pub struct Status {
    /// The gRPC code.
    pub code: Code,
    /// The text, in plain UTF-8 and not yet percent-encoded; empty for `Ok`.
    pub message: Cow<'static, str>,
    /// Whether the call has failed because of corrupt data on this member. This flag is not sent to
    /// the client.
    pub is_damage: bool,
}

impl Status {
    /// Success.
    pub const OK: Status = Status::fixed(Code::Ok, "");

    /// The status with which a member rejects a request without processing it, because the member
    /// has had no quorum since its start or has not joined its cluster yet.
    ///
    /// Go's client retries a write on another member only after this kind of status, which it
    /// recognises by the message. The message therefore cannot be more specific.
    pub const NOT_PROCESSED: Status =
        Status::fixed(Code::Unavailable, "there is no connection available");

    const fn fixed(code: Code, message: &'static str) -> Status {
        Status { code, message: Cow::Borrowed(message), is_damage: false }
    }

    /// Creates a status with any code and message. For etcd's standard errors, convert an [`Error`]
    /// instead.
    pub fn new(code: Code, message: impl Into<Cow<'static, str>>) -> Status {
        Status { code, message: message.into(), is_damage: false }
    }

    /// An error of the code `Internal`.
    pub fn internal(message: impl Into<Cow<'static, str>>) -> Status {
        Status::new(Code::Internal, message)
    }

    /// Returns whether the call has succeeded.
    pub fn is_ok(&self) -> bool {
        self.code == Code::Ok
    }
}

impl From<Error> for Status {
    /// Converts the error to the status that an etcd server sends for it.
    fn from(error: Error) -> Status {
        let message = match error {
            // The request timed out before it reached raft. etcd then returns the generic timeout
            // message of Go's gRPC.
            Error::DeadlineExceeded => "context deadline exceeded",
            other => other.message(),
        };
        Status::fixed(error.code(), message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_error_is_found_within_a_text() {
        for error in Error::ALL {
            assert_eq!(Error::within(&format!("desc = {error}\n")), Some(*error));
        }
        assert_eq!(Error::within("connection refused"), None);
    }

    #[test]
    fn every_text_leads_back_to_its_error() {
        for &error in Error::ALL {
            assert_eq!(Error::from_message(error.message()), Some(error));
            assert!(error.message().starts_with("etcdserver: "));
        }
        assert_eq!(Error::from_message("etcdserver: no such thing"), None);
        assert_eq!(Error::from_message("key not found"), None);
    }

    /// The expected numbers of errors for each code come from the error table of etcd 3.7.1.
    #[test]
    fn the_list_is_complete() {
        let rows = |code| Error::ALL.iter().filter(|e| e.nominal_code() == code).count();
        assert_eq!(Error::ALL.len(), 63);
        assert_eq!(rows(Code::InvalidArgument), 18);
        assert_eq!(rows(Code::OutOfRange), 3);
        assert_eq!(rows(Code::ResourceExhausted), 2);
        assert_eq!(rows(Code::NotFound), 2);
        assert_eq!(rows(Code::FailedPrecondition), 24);
        assert_eq!(rows(Code::Canceled), 2);
        assert_eq!(rows(Code::PermissionDenied), 1);
        assert_eq!(rows(Code::Unauthenticated), 1);
        assert_eq!(rows(Code::Unavailable), 8);
        assert_eq!(rows(Code::DataLoss), 1);
        assert_eq!(rows(Code::DeadlineExceeded), 1);
    }

    #[test]
    fn codes_are_as_sent() {
        assert_eq!(Error::Compacted.code() as u8, 11);
        assert_eq!(Error::TooManyRequests.code(), Code::Unknown);
        assert_eq!(Error::TooManyRequests.nominal_code(), Code::ResourceExhausted);
        assert_eq!(Error::MemberNotEnoughStarted.code(), Code::Unknown);
        let others = Error::ALL.iter().filter(|e| e.code() != e.nominal_code()).count();
        assert_eq!(others, 2);
    }

    #[test]
    fn code_numbers_round_trip() {
        for code in Code::ALL {
            assert_eq!(Code::from_u32(code as u32), code);
        }
        assert_eq!(Code::from_u32(17), Code::Unknown);
        assert_eq!(Code::from_u32(u32::MAX), Code::Unknown);
    }

    #[test]
    fn a_status_reads_like_etcds() {
        let status = Status::from(Error::PermissionDenied);
        assert_eq!(
            status.to_string(),
            "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
        );
    }
}
