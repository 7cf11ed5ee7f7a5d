//! Converts client errors to etcdctl's messages and exit statuses, and adds an explanation of the
//! cause.

use std::collections::BTreeSet;

use etch_cli::Failure;
use etch_client::{Error, EtcdError};
use etch_tls::{AlertDescription, DialFault};

use crate::{exit, log};

const NO_ANSWER: &str = "the server was reached, but did not answer within --command-timeout; \
    `etchctl member status` shows whether it has a leader";

const NO_LOGIN: &str = "the server was reached, but the login did not finish within --dial-timeout. A password login \
    needs a leader. Without a login, /metrics has etcd_server_has_leader, and `etchutl inspect` reads the data \
    directory of a stopped member";

const NO_USER: &str =
    "authentication is enabled: give --user, or a client certificate with --cert and --key";

/// Converts the error of a call to the command's failure. Also logs a warning if no endpoint was
/// reachable.
pub fn failed(error: Error) -> Failure {
    explain(&error);
    of_call(&error)
}

/// Like [`failed`], but logs nothing.
pub fn of_call(error: &Error) -> Failure {
    let mut cause = cause(error);
    // This advice is not part of `cause`, which `cluster status` prints too.
    if error.unreachable().is_some_and(|(_, faults)| faults.contains(&DialFault::NotServing)) {
        cause += "; `etchctl cluster status` shows all members";
    }
    Failure::new(exit::ERROR, text(error)).because(cause)
}

/// Like [`failed`], but with the exit status for a bad connection, which etcdctl uses for some
/// calls.
pub fn bad_connection(error: Error) -> Failure {
    Failure { code: exit::BAD_CONNECTION, ..failed(error) }
}

/// Converts an error from connecting or logging in to the command's failure.
pub fn not_connected(error: Error) -> Failure {
    explain(&error);
    of_login(&error)
}

/// Like [`not_connected`], but logs nothing.
pub fn of_login(error: &Error) -> Failure {
    let failure = Failure { code: exit::BAD_CONNECTION, ..of_call(error) };
    match error {
        Error::Deadline { .. } => failure.because(NO_LOGIN),
        _ => failure,
    }
}

/// Like [`failed`], but begins the message with the action that failed, as in
/// `failed to grant lease`.
pub fn failed_to(what: &str, error: Error) -> Failure {
    let failure = failed(error);
    Failure { text: format!("failed to {what} ({})", failure.text), ..failure }
}

const NOT_SERVING: &str = "its page /readyz says which; if the members were replaced, give the new endpoints; \
    a new cluster with --auto-join needs `etchctl cluster init`";

/// Returns an explanation to add to the error's [`text`], or an empty string if there is none.
fn cause(error: &Error) -> String {
    if let Some((why, faults)) = error.unreachable() {
        let reasons = why.split("; ").map(without_repetition);
        return reasons
            .chain(advice(faults).into_iter().map(str::to_owned))
            .collect::<Vec<_>>()
            .join("; ");
    }
    match error {
        Error::Deadline { sent: true } => NO_ANSWER.to_owned(),
        _ if error.is(EtcdError::UserEmpty) => NO_USER.to_owned(),
        _ => String::new(),
    }
}

/// Returns advice for these connection errors, without duplicates.
pub fn advice(faults: &[DialFault]) -> BTreeSet<&'static str> {
    use AlertDescription::{CertificateRequired, HandshakeFailure, ProtocolVersion, UnknownCA};
    let of = |fault: &DialFault| match fault {
        DialFault::UnknownIssuer => Some("give the server's CA with --cacert"),
        DialFault::Alert(CertificateRequired) => {
            Some("give a client certificate with --cert and --key")
        }
        DialFault::Alert(UnknownCA) => Some("the server does not trust the CA of --cert"),
        DialFault::Alert(HandshakeFailure | ProtocolVersion) => None,
        DialFault::Alert(_) | DialFault::ClosedAfterHandshake => Some("check --cert and --key"),
        DialFault::NotServing => Some(NOT_SERVING),
        _ => None,
    };
    faults.iter().filter_map(of).collect()
}

/// Parses an alarm in the errors of a status response, such as `memberID:123 alarm:NOSPACE`. A
/// missing member ID means 0.
pub fn alarm(error: &str) -> Option<(u64, String)> {
    let field = |name| error.split_whitespace().find_map(|word| word.strip_prefix(name));
    Some((field("memberID:").unwrap_or("0").parse().ok()?, field("alarm:")?.to_owned()))
}

/// Formats an error together with its endpoint, for commands that query several endpoints.
pub fn at(endpoint: &str, error: &Error) -> String {
    match error {
        _ if error.unreachable().is_some() => cause(error),
        Error::Deadline { sent: true } => {
            format!("{endpoint}: connected, but the request timed out")
        }
        _ if error.is(EtcdError::UserEmpty) => format!("{endpoint}: {NO_USER}"),
        _ => format!("{endpoint}: {}", text(error)),
    }
}

/// Shortens `a:1: dial tcp a:1: connect: connection refused` to `a:1: connection refused`. Leaves
/// the message unchanged if it shows the address that a host name resolved to.
fn without_repetition(reason: &str) -> String {
    let short = || {
        let (endpoint, dialing) = reason.split_once(": dial tcp ")?;
        let (address, why) = dialing.split_once(": connect: ")?;
        endpoint.ends_with(address).then(|| format!("{endpoint}: {why}"))
    };
    short().unwrap_or_else(|| reason.to_owned())
}

/// Logs why no endpoint was reached, with the message of etcd's client. The failure itself reports only a timeout.
pub fn explain(error: &Error) {
    if let Some((why, _)) = error.unreachable() {
        let why = why.split(" (os error").next().unwrap_or(why);
        let why = format!(
            "rpc error: code = DeadlineExceeded desc = latest balancer error: connection error: desc = {}",
            etch_gotext::quote(format!("transport: Error while dialing: {why}"))
        );
        log::line(
            "warn",
            "retrying of unary invoker failed",
            &[("logger", "etcd-client"), ("error", &why)],
        );
    }
}

/// Returns the message that Go's client gives for this error.
pub fn text(error: &Error) -> String {
    match error {
        _ if error.unreachable().is_some() => "context deadline exceeded".into(),
        Error::Unknown(why) => {
            format!("rpc error: code = Unavailable desc = error reading from server: {why}")
        }
        Error::Refused(refusal) => too_large(&refusal.message).unwrap_or_else(|| error.to_string()),
        Error::Closed => {
            "rpc error: code = Canceled desc = grpc: the client connection is closing".into()
        }
        _ => error.to_string(),
    }
}

/// Translates our client's error for an oversized response into the message of Go's gRPC. Returns
/// `None` for other errors.
fn too_large(message: &str) -> Option<String> {
    let sizes = message.strip_prefix("Error, decoded message length too large: found ")?;
    let (found, limit) = sizes.split_once(" bytes, the limit is: ")?;
    let limit = limit.strip_suffix(" bytes")?;
    let text = "rpc error: code = ResourceExhausted desc = grpc: received message larger than max";
    Some(format!("{text} ({found} vs. {limit})"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use etch_client::{Code, Refusal};

    #[test]
    fn the_cause_has_each_endpoint_and_the_flag_that_helps() {
        let tls = "https://B:2: tls: failed to verify certificate: x509: certificate signed by unknown authority";
        let why = format!("A:1: dial tcp A:1: connect: connection refused; {tls}");
        let error =
            Error::Unreachable { why, faults: vec![DialFault::Refused, DialFault::UnknownIssuer] };
        let want = format!("A:1: connection refused; {tls}; give the server's CA with --cacert");
        assert_eq!(of_call(&error), Failure::new(1, "context deadline exceeded").because(want));
        assert_eq!(of_call(&EtcdError::Compacted.into()).cause, "");
    }

    #[test]
    fn cluster_status_does_not_advise_itself() {
        let error = Error::Unreachable { why: "why".into(), faults: vec![DialFault::NotServing] };
        assert!(of_call(&error).cause.contains("cluster status"));
        let listed = at("a:1", &error);
        assert!(listed.contains("new endpoints") && !listed.contains("cluster status"), "{listed}");
    }

    #[test]
    fn errors_are_told_as_etcdctl_tells_them() {
        let large =
            "Error, decoded message length too large: found 27 bytes, the limit is: 10 bytes";
        let rows = [
            (Error::NoEndpoint("x".into()), "context deadline exceeded"),
            (Error::Deadline { sent: true }, "context deadline exceeded"),
            (EtcdError::Compacted.into(), "etcdserver: mvcc: required revision has been compacted"),
            (
                Error::Refused(Refusal::new(Code::OutOfRange, large)),
                "rpc error: code = ResourceExhausted desc = grpc: received message larger than max (27 vs. 10)",
            ),
        ];
        for (error, want) in rows {
            assert_eq!(text(&error), want);
        }
    }
}
