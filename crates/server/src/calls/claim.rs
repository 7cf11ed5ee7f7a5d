//! Finds the user of a call: by its token, or by the certificate of its connection. Not here: the checks that follow
//! (`etch_node::requests`), permissions (`etch_state::auth`).

use std::sync::Arc;
use std::time::Duration;

use etch_api::{Error, Method};
use etch_host::log_warn;
use etch_member::clock::unix_ms;
use etch_node::requests::Claim;
use etch_rpc::CallInfo;
use etch_state::auth::{AuthInfo, SimpleTokens};

use super::Net;
use super::metadata::Metadata;
use crate::auth::{TokenKind, fingerprint};

/// Whether a method wants to know who calls: a login says it in its request, and health checks are for all.
pub fn is_wanted(method: Method) -> bool {
    !matches!(method, Method::Authenticate | Method::HealthCheck | Method::HealthList)
}

/// What this call's token says, or, where there is none, its connection's certificate.
pub fn of(net: &Net, call: &CallInfo) -> Claim {
    let auth = &net.member.auth;
    // The revision first: a permission that is lost in between makes it an old one.
    let revision = auth.revision();
    if auth.is_enabled() { Claim::new(identify(net, call), revision) } else { Claim::nobody() }
}

/// Checks the caller's token again if users or permissions have changed: for a request that has waited. When it arrived,
/// this member may not have applied yet that the token is revoked, or that users are on.
pub fn update(net: &Net, call: &CallInfo, claim: &mut Claim) {
    if !claim.is_newest(&net.member.auth) {
        *claim = of(net, call);
    }
}

/// Gives the caller its current permissions without checking its token again: for running watchers, which outlive their
/// token as in etcd.
pub fn renew(net: &Net, call: &CallInfo, claim: &mut Claim) {
    let auth = &net.member.auth;
    if !claim.is_newest(auth) {
        *claim = match claim.user() {
            Ok(Some(_)) => claim.renewed(auth),
            // It may have shown a token or a certificate while users were off.
            Ok(None) | Err(_) => of(net, call),
        };
    }
}

/// The index of a token that another member gave out and that has not come through here yet. Where we are the
/// only voter there is none.
pub fn pending_token_index(net: &Net, call: &CallInfo) -> Option<u64> {
    let member = &net.member;
    let simple = matches!(net.shared.guard.tokens, TokenKind::Simple);
    if !simple || !member.auth.is_enabled() || member.view.is_lone_leader() {
        return None;
    }
    SimpleTokens::waits_for(Metadata::of(call).token.as_deref()?)
        .filter(|index| *index > member.view.applied())
}

/// How often it is looked whether an index has come through, and how many times.
const LOOK: Duration = Duration::from_millis(2);
const LOOKS: u32 = 1000;

/// Waits until the index of a token is applied, for a limited time, as a client can send any
/// number.
pub async fn catch_up(net: &Net, index: u64) {
    for _ in 0..LOOKS {
        if net.member.view.applied() >= index {
            return;
        }
        tokio::time::sleep(LOOK).await;
    }
}

fn identify(net: &Net, call: &CallInfo) -> Result<Option<AuthInfo>, Error> {
    let Some(token) = &Metadata::of(call).token else {
        return Ok(by_certificate(net, call));
    };
    match by_token(net, token) {
        Some(user) => Ok(Some(user)),
        None => {
            let fingerprint = fingerprint(token);
            log_warn!(net.member.log, "invalid auth token", "token-fingerprint" => fingerprint);
            Err(Error::InvalidAuthToken)
        }
    }
}

fn by_token(net: &Net, token: &str) -> Option<AuthInfo> {
    let auth = &net.member.auth;
    match &net.shared.guard.tokens {
        TokenKind::Simple => {
            // The revision first: a permission that is lost in between makes it an old one.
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

/// The name in the certificate that the connection was opened with, where it stands for a user.
fn by_certificate(net: &Net, call: &CallInfo) -> Option<AuthInfo> {
    if !net.shared.guard.certificates {
        return None;
    }
    let username = certified(call)?;
    Some(AuthInfo { username, revision: net.member.auth.revision() })
}

/// Whom a call's certificate names. One without a name stands for a user without a name, as in etcd: such a user has no
/// permissions, but may do what any user may. Calls that a gateway makes come with the gateway's own certificate, which
/// says nothing of who is behind it.
fn certified(call: &CallInfo) -> Option<Arc<str>> {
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
        assert_eq!(certified(&call(&[], Some("ann"))).as_deref(), Some("ann"));
        assert_eq!(certified(&call(&[], None)), None);
        assert_eq!(certified(&call(&[], Some(""))).as_deref(), Some(""), "a user without a name");
        assert_eq!(certified(&call(&[("grpcgateway-accept", "*/*")], Some("gateway"))), None);
    }
}
