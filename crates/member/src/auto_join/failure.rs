//! Error messages for failed membership RPCs. A message names the flag to correct, and does not
//! change while the cause is the same.

use etch_client::{Error, EtcdError};
use etch_cluster::CallError;
use etch_config::AutoJoin;
use etch_tls::DialFault::{Alert, ClosedAfterHandshake, UnknownIssuer, Untrusted};

/// Describes the error of a call to the member `name`.
pub(super) fn explain(error: &Error, name: &str, flags: &AutoJoin) -> CallError {
    use CallError::{Denied, Other};
    const PASSWORD: &str = "give root's password with --auto-join-password-file";
    match (error.etcd(), error.unreachable()) {
        (Some(EtcdError::TooManyLearners), _) => CallError::TooManyLearners,
        _ if is_wrong_password(error) => Denied(format!(
            "the cluster refuses the password of root in --auto-join-password-file {}",
            flags.password_file
        )),
        (Some(EtcdError::UserEmpty), _) => Denied(format!(
            "the cluster has authentication on: {PASSWORD}, or a certificate of a user with the role \
             root with --auto-join-cert"
        )),
        (Some(EtcdError::PermissionDenied | EtcdError::UserNotFound), _) => Denied(format!(
            "the name in the certificate {} is not a user with the role root: give another with \
             --auto-join-cert, or {PASSWORD}. A member's certificate is enough only if all members run \
             etch 0.9 or newer with --certs-dir",
            flags.cert
        )),
        (_, Some((why, faults)))
            if faults.iter().any(|f| matches!(f, UnknownIssuer | Untrusted)) =>
        {
            Denied(format!(
                "the certificate of the client port of {name} is not trusted; check --auto-join-cacert: {}",
                why.split(": current time").next().unwrap_or(why)
            ))
        }
        // The TLS alert races with the closing of the connection, so the details vary and are
        // omitted.
        (_, Some((_, faults)))
            if faults.iter().any(|f| matches!(f, Alert(_) | ClosedAfterHandshake)) =>
        {
            Denied(format!(
                "the client port of {name} refuses this member's certificate: give one that it accepts \
                 with --auto-join-cert and --auto-join-key"
            ))
        }
        (_, Some((why, _))) => Other(format!("cannot reach the client port of {name}: {why}")),
        _ if error.is(EtcdError::NoLeader) || error.may_have_happened() => {
            Other("the cluster has no leader, or does not answer in time".to_owned())
        }
        _ => Other(error.to_string()),
    }
}

/// Returns the error for a login that has timed out.
pub(super) fn slow_login(flags: &AutoJoin) -> Error {
    Error::Invalid(format!(
        "the login of root does not finish in time: the cluster is slow or has no leader, or it delays logins \
         because the password in --auto-join-password-file {} is wrong",
        flags.password_file
    ))
}

/// Whether the password was refused. This also covers a root user that has no password, for which
/// etcd's client has no error.
pub(super) fn is_wrong_password(error: &Error) -> bool {
    error.reports(EtcdError::AuthFailed)
}

/// Whether the change was not proposed, for a reason that may not apply to another voter.
pub(super) fn is_of_one_member(error: &Error) -> bool {
    use EtcdError::{NoLeader, NotSupportedForLearner, Unhealthy};
    error.unreachable().is_some()
        || matches!(error, Error::Deadline { sent: false })
        || matches!(error.etcd(), Some(NoLeader | NotSupportedForLearner | Unhealthy))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explained(error: impl Into<Error>) -> CallError {
        explain(&error.into(), "a", &AutoJoin::default())
    }

    #[test]
    fn refused_credentials_name_their_flag() {
        for (error, flag) in [
            (EtcdError::AuthFailed, "--auto-join-password-file"),
            (EtcdError::UserEmpty, "--auto-join-password-file"),
            (EtcdError::PermissionDenied, "--auto-join-cert"),
            (EtcdError::UserNotFound, "--auto-join-cert"),
        ] {
            assert!(matches!(explained(error), CallError::Denied(why) if why.contains(flag)));
        }
        assert_eq!(explained(EtcdError::TooManyLearners), CallError::TooManyLearners);
    }

    #[test]
    fn a_lost_quorum_has_one_text() {
        for error in [EtcdError::Timeout.into(), Error::Deadline { sent: true }] {
            assert_eq!(explained(error), explained(EtcdError::NoLeader));
        }
    }

    #[test]
    fn an_expired_certificate_has_one_text() {
        let at = |time| Error::Unreachable {
            why: format!("x509: expired: current time {time} is after 1"),
            faults: vec![Untrusted],
        };
        assert_eq!(explained(at(2)), explained(at(3)));
    }

    #[test]
    fn a_change_that_may_be_in_the_log_goes_to_no_second_voter() {
        assert!(is_of_one_member(&EtcdError::Unhealthy.into()));
        for error in [EtcdError::Timeout.into(), Error::Unknown(String::new())] {
            assert!(!is_of_one_member(&error));
        }
    }
}
