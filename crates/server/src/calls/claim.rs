//! Finds the user of a call: by its token, or by the certificate of its connection. Not here: the checks that follow
//! (`etch_raft_node::requests`), permissions (`etch_state::auth`).

use std::sync::Arc;
use std::time::Duration;

use etch_api::{Error, Method};
use etch_member::clock::unix_ms;
use etch_os::log_warn;
use etch_raft_node::requests::Claim;
use etch_rpc::CallInfo;
use etch_state::auth::{AuthInfo, SimpleTokens};
use etch_tls::certs_dir::MEMBER_NAME;

use super::NetThreadState;
use super::metadata::Metadata;
use crate::auth::{TokenKind, fingerprint};

/// Whether a method needs the caller's identity. A login names the user in its request, and health checks are public.
pub fn is_needed(method: Method) -> bool {
    !matches!(method, Method::Authenticate | Method::HealthCheck | Method::HealthList)
}

/// Identifies the caller by its token or, without one, by the connection's certificate.
pub fn of(net: &NetThreadState, call: &CallInfo) -> Claim {
    let auth = &net.member.auth;
    // Read the revision first, so that a concurrent change of permissions makes the claim stale.
    let revision = auth.revision();
    if auth.is_enabled() { Claim::new(identify(net, call), revision) } else { Claim::anonymous() }
}

/// For a request that has waited: checks the token again if users or permissions have changed. When the request
/// arrived, this member may not yet have applied the token's revocation, or the enabling of auth.
pub fn update(net: &NetThreadState, call: &CallInfo, claim: &mut Claim) {
    if !claim.is_newest(&net.member.auth) {
        *claim = of(net, call);
    }
}

/// Gives the caller of a running call its current permissions. The call outlives the expiry of its token, as in etcd,
/// but not the user's password: after a change, the caller is identified again, which only a certificate survives.
pub fn renew(net: &NetThreadState, call: &CallInfo, claim: &mut Claim) {
    let auth = &net.member.auth;
    if claim.is_newest(auth) {
        return;
    }
    // Renew first, so that a concurrent change of the password makes the claim stale.
    let renewed = claim.renewed(auth);
    *claim = match (claim.user(), renewed.user()) {
        (Ok(Some(_)), Err(_)) => renewed,
        (Ok(Some(_)), Ok(_)) if !claim.has_old_password(auth) => renewed,
        // A caller without a user may have sent a token or a certificate while auth was disabled.
        _ => of(net, call),
    };
}

/// Whether the call has a simple token whose log index this member has not applied yet, as when another member has just
/// issued the token. Always false on a sole voter.
pub fn has_pending_token(net: &NetThreadState, call: &CallInfo) -> bool {
    let member = &net.member;
    let simple = matches!(net.shared.guard.tokens, TokenKind::Simple);
    if !simple || !member.auth.is_enabled() || member.view.is_sole_leader() {
        return false;
    }
    let index = Metadata::of(call).token.as_deref().and_then(SimpleTokens::waits_for);
    index.is_some_and(|index| index > member.view.applied())
}

/// How long a call waits in [`catch_up`] on a member that lags or has no leader.
const CATCH_UP_MAX: Duration = Duration::from_secs(3);

/// Waits until this member knows every token that was issued before the call. A token that is still
/// unknown afterwards is invalid: it may be from before a restore, whose log had higher indexes.
pub async fn catch_up(net: &NetThreadState) {
    let _ = tokio::time::timeout(CATCH_UP_MAX, net.member.linearize_across_elections()).await;
}

/// Requires the permission to change the membership, which the role `root` and a member's certificate
/// have. The log entry of such a change names no user, so apply is the same as in etcd.
pub fn require_membership_admin(
    net: &NetThreadState,
    call: &CallInfo,
    claim: &Claim,
) -> Result<(), Error> {
    let is_member = net.shared.role.process().config.trusts_member_certificates()
        && Metadata::of(call).token.is_none()
        && common_name_of(call).as_deref() == Some(MEMBER_NAME);
    if is_member { Ok(()) } else { net.frontend().require_admin(claim) }
}

fn identify(net: &NetThreadState, call: &CallInfo) -> Result<Option<AuthInfo>, Error> {
    let Some(token) = &Metadata::of(call).token else {
        return Ok(by_certificate(net, call));
    };
    match by_token(net, token) {
        Some(user) => {
            call.peer().first_user.get_or_init(|| Arc::clone(&user.username));
            Ok(Some(user))
        }
        None => {
            let fingerprint = fingerprint(token);
            log_warn!(net.member.log, "invalid auth token", "token-fingerprint" => fingerprint);
            Err(Error::InvalidAuthToken)
        }
    }
}

fn by_token(net: &NetThreadState, token: &str) -> Option<AuthInfo> {
    let auth = &net.member.auth;
    match &net.shared.guard.tokens {
        TokenKind::Simple => {
            // Read the revision first, so that a concurrent change of permissions makes the claim stale.
            let revision = auth.revision();
            let username = auth.tokens().user(token, net.member.clock.now_ms())?;
            Some(AuthInfo { username, revision })
        }
        TokenKind::Jwt(jwt) => match net.verified.user(jwt, token, unix_ms() as f64 / 1e3) {
            Ok(user) => Some(user),
            Err(why) => {
                log_warn!(net.member.log, "failed to parse a JWT token", "error" => why);
                None
            }
        },
        TokenKind::None => None,
    }
}

/// The user named by the connection's client certificate, if certificate authentication is enabled.
fn by_certificate(net: &NetThreadState, call: &CallInfo) -> Option<AuthInfo> {
    if !net.shared.guard.certificates {
        return None;
    }
    let username = common_name_of(call)?;
    Some(AuthInfo { username, revision: net.member.auth.revision() })
}

/// The common name of the client certificate. As in etcd, an empty one is a user with an empty name, who has no
/// permissions but may do what any user may. A gateway's calls carry the gateway's own certificate, which does not
/// identify its client.
fn common_name_of(call: &CallInfo) -> Option<Arc<str>> {
    let name = call.peer().common_name.as_deref()?;
    (!Metadata::of(call).by_gateway).then(|| Arc::from(name))
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use etch_rpc::Peer;
    use http::{HeaderMap, HeaderName, HeaderValue};

    use super::*;

    fn call(headers: &[(&'static str, &'static str)], common_name: Option<&str>) -> CallInfo {
        let pairs = headers
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        let headers: HeaderMap = pairs.collect();
        let peer = Peer { common_name: common_name.map(str::to_owned), ..Peer::default() };
        CallInfo::new(headers, Rc::new(peer), None)
    }

    #[test]
    fn a_certificate_names_a_user_but_not_through_a_gateway() {
        assert_eq!(common_name_of(&call(&[], Some("ann"))).as_deref(), Some("ann"));
        assert_eq!(common_name_of(&call(&[], None)), None);
        assert_eq!(
            common_name_of(&call(&[], Some(""))).as_deref(),
            Some(""),
            "a user without a name"
        );
        assert_eq!(common_name_of(&call(&[("grpcgateway-accept", "*/*")], Some("gateway"))), None);
    }
}
