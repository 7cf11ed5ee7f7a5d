//! `etcdserverpb.Auth`: users, roles and logins. Changes go through the log. Passwords are hashed
//! or compared before that, so the log never contains one.

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etch_api::canonical::canonical;
use etch_api::decode::decode;
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb as pb;
use etch_api::{Code, Error, Method, Status};
use etch_member::clock::unix_ms;
use etch_member::serving::Serving;
use etch_os::{log_info, log_warn};
use etch_overload::PATIENCE_MIN;
use etch_raft_node::requests::Claim;
use etch_rpc::CallInfo;
use etch_rpc::stop::Stage;
use etch_state::Reply;
use etch_state::auth::{GrantPlan, User, check_name_length};
use prost::{Message, Name};

use crate::auth::jwt::BAD_OPTIONS;
use crate::auth::known::Credentials;
use crate::auth::password::{PasswordError, Passwords};
use crate::auth::{TokenKind, token_prefix};
use crate::calls::{NetThreadState, claim};

/// etcd's error for a password given for a user without one. It is not in etcd's table of errors.
const NO_PASSWORD_USER: &str =
    "auth: authentication failed, password was given for no password user";

fn refused(error: &PasswordError) -> Status {
    match error {
        PasswordError::Busy => Error::TooManyRequests.into(),
        other => Status::new(Code::Unknown, other.to_string()),
    }
}

/// Serves every method of the service except `Authenticate`.
pub async fn call(
    net: &Rc<NetThreadState>,
    method: Method,
    claim: &Claim,
    info: &CallInfo,
    message: &Bytes,
) -> Result<Reply, Status> {
    let (kind, body, subject) = prepare(net, method, claim, message).await?;
    let outcome = match confirmed(net, kind, claim, info).await {
        Ok(current) if kind == RequestKind::AuthRoleGrantPermission => {
            grant(net, &current, decode(&body)?).await
        }
        Ok(current) => net.member.propose_as(&current, kind, body).await,
        Err(error) => Err(error),
    };
    if let Some(subject) = subject {
        audit(net, info, claim, method, &subject, outcome.as_ref().err().copied());
    }
    outcome.map_err(|error| match (kind, error) {
        // A password change fails with this error only if the hash is invalid.
        (RequestKind::AuthUserChangePassword, Error::AuthFailed) => {
            Status::new(Code::Unknown, NO_PASSWORD_USER)
        }
        _ => error.into(),
    })
}

/// Checks the caller's token right before the proposal, because apply accepts any token of an administrator. The
/// member catches up first, so that it knows of every password that was changed before this call.
async fn confirmed(
    net: &NetThreadState,
    kind: RequestKind,
    claim: &Claim,
    info: &CallInfo,
) -> Result<Claim, Error> {
    let is_status = kind == RequestKind::AuthStatus;
    if !is_status && claim.user()?.is_some() {
        net.member.linearize().await?;
    }
    let mut current = claim.clone();
    claim::update(net, info, &mut current);
    if !is_status {
        net.frontend().require_current_password(&current)?;
    }
    Ok(current)
}

/// Proposes the entries that give a role a permission in place of its old one on that range.
async fn grant(
    net: &NetThreadState,
    claim: &Claim,
    request: pb::AuthRoleGrantPermissionRequest,
) -> Result<Reply, Error> {
    require_admin(net, claim).await?;
    let member = &net.member;
    // Catch up first: `plan_grant` must see all permissions that were granted before this call.
    member.linearize().await?;
    let wanted = request.perm.as_ref().ok_or(Error::PermissionNotGiven)?;
    let body = request.encode_to_vec().into();
    let grant = member.propose_as(claim, RequestKind::AuthRoleGrantPermission, body);
    let plan = member.auth.view().plan_grant(&request.name, wanted);
    match plan {
        GrantPlan::Grant => grant.await,
        GrantPlan::Nothing => Ok(Reply::new(member.store.revision(), Bytes::new())),
        GrantPlan::Replace => {
            let revocation = pb::AuthRoleRevokePermissionRequest {
                role: request.name.clone(),
                key: wanted.key.clone(),
                range_end: wanted.range_end.clone(),
            };
            let body = revocation.encode_to_vec().into();
            let revoke = member.propose_as(claim, RequestKind::AuthRoleRevokePermission, body);
            // Propose both at once, because the role lacks the permission between the two entries.
            let (revoked, granted) = tokio::join!(biased; revoke, grant);
            let reply = granted?;
            if let Some(error) = revoked.err().filter(|error| *error != Error::PermissionNotGranted)
            {
                return Err(error);
            }
            // Proposals can overtake each other on their way to the leader. The client must retry then.
            let is_granted = member.auth.view().permissions(&request.name).contains(wanted);
            if is_granted { Ok(reply) } else { Err(Error::Timeout) }
        }
    }
}

/// A prepared request: the kind and body of its raft entry and, if it changes something, the subject for the audit
/// line.
type Entry = (RequestKind, Bytes, Option<String>);

async fn prepare(
    net: &Rc<NetThreadState>,
    method: Method,
    claim: &Claim,
    message: &Bytes,
) -> Result<Entry, Status> {
    use RequestKind as K;
    match method {
        Method::AuthEnable => {
            checked::<pb::AuthEnableRequest>(K::AuthEnable, message, |_| subject(&[]))
        }
        Method::AuthDisable => {
            checked::<pb::AuthDisableRequest>(K::AuthDisable, message, |_| subject(&[]))
        }
        Method::AuthStatus => checked::<pb::AuthStatusRequest>(K::AuthStatus, message, |_| None),
        Method::UserAdd => {
            let (body, name) = add_user(net, claim, decode(message)?).await?;
            Ok((K::AuthUserAdd, body, Some(name)))
        }
        Method::UserChangePassword => {
            let (body, name) = change_password(net, claim, decode(message)?).await?;
            Ok((K::AuthUserChangePassword, body, Some(name)))
        }
        Method::UserGet
        | Method::UserList
        | Method::UserDelete
        | Method::UserGrantRole
        | Method::UserRevokeRole => user(method, message),
        _ => role(method, message),
    }
}

fn subject(names: &[&str]) -> Option<String> {
    Some(names.join(" "))
}

/// Prepares the raft entry for a user management request that needs no password hash.
fn user(method: Method, message: &Bytes) -> Result<Entry, Status> {
    use RequestKind as K;
    match method {
        Method::UserGet => checked::<pb::AuthUserGetRequest>(K::AuthUserGet, message, |_| None),
        Method::UserList => checked::<pb::AuthUserListRequest>(K::AuthUserList, message, |_| None),
        Method::UserDelete => {
            checked::<pb::AuthUserDeleteRequest>(K::AuthUserDelete, message, |r| {
                subject(&[&r.name])
            })
        }
        Method::UserGrantRole => {
            checked::<pb::AuthUserGrantRoleRequest>(K::AuthUserGrantRole, message, |r| {
                subject(&[&r.user, &r.role])
            })
        }
        Method::UserRevokeRole => {
            checked::<pb::AuthUserRevokeRoleRequest>(K::AuthUserRevokeRole, message, |r| {
                subject(&[&r.name, &r.role])
            })
        }
        other => unreachable!("{other:?} is not about users"),
    }
}

/// Prepares the raft entry for a role management request.
fn role(method: Method, message: &Bytes) -> Result<Entry, Status> {
    use RequestKind as K;
    match method {
        Method::RoleAdd => {
            check_name_length(&decode::<pb::AuthRoleAddRequest>(message)?.name)?;
            checked::<pb::AuthRoleAddRequest>(K::AuthRoleAdd, message, |r| subject(&[&r.name]))
        }
        Method::RoleGet => checked::<pb::AuthRoleGetRequest>(K::AuthRoleGet, message, |_| None),
        Method::RoleList => checked::<pb::AuthRoleListRequest>(K::AuthRoleList, message, |_| None),
        Method::RoleDelete => {
            checked::<pb::AuthRoleDeleteRequest>(K::AuthRoleDelete, message, |r| {
                subject(&[&r.role])
            })
        }
        Method::RoleGrantPermission => checked::<pb::AuthRoleGrantPermissionRequest>(
            K::AuthRoleGrantPermission,
            message,
            |r| {
                let perm = r.perm.clone().unwrap_or_default();
                let range = format!("{:?} {:?}", perm.key, perm.range_end);
                subject(&[&r.name, perm.perm_type().as_str_name(), &range])
            },
        ),
        Method::RoleRevokePermission => checked::<pb::AuthRoleRevokePermissionRequest>(
            K::AuthRoleRevokePermission,
            message,
            |r| subject(&[&r.role, &format!("{:?} {:?}", r.key, r.range_end)]),
        ),
        other => unreachable!("{other:?} is no method of the auth service"),
    }
}

/// The entry for a request that is proposed with its fields unchanged.
fn checked<M: Message + Default + Name>(
    kind: RequestKind,
    message: &Bytes,
    subject: impl FnOnce(&M) -> Option<String>,
) -> Result<Entry, Status> {
    let request = decode::<M>(message)?;
    Ok((kind, canonical(&request, message.clone()), subject(&request)))
}

/// Checks for an administrator before a password is hashed, which costs as much as a login. Apply checks again. A
/// lagging member may not know the caller's permissions yet, so it catches up before it refuses.
async fn require_admin(net: &NetThreadState, claim: &Claim) -> Result<(), Error> {
    claim.user()?;
    if net.frontend().require_admin(claim).is_err() {
        net.member.linearize().await?;
    }
    net.frontend().require_admin(claim)
}

async fn add_user(
    net: &Rc<NetThreadState>,
    claim: &Claim,
    mut request: pb::AuthUserAddRequest,
) -> Result<(Bytes, String), Status> {
    let password = std::mem::take(&mut request.password);
    let has_none = request.options.is_some_and(|options| options.no_password);
    if !has_none {
        Passwords::check_length(&password).map_err(|e| refused(&e))?;
    }
    require_admin(net, claim).await?;
    check_name_length(&request.name)?;
    if !has_none {
        let passwords = &net.shared.guard.passwords;
        request.hashed_password = passwords.hash(password).await.map_err(|e| refused(&e))?;
    }
    Ok((request.encode_to_vec().into(), request.name))
}

async fn change_password(
    net: &Rc<NetThreadState>,
    claim: &Claim,
    mut request: pb::AuthUserChangePasswordRequest,
) -> Result<(Bytes, String), Status> {
    let password = std::mem::take(&mut request.password);
    Passwords::check_length(&password).map_err(|e| refused(&e))?;
    require_admin(net, claim).await?;
    if !password.is_empty() {
        let old = net.member.auth.view().user(&request.name).map(|u| u.password_hash().to_vec());
        let hash = net.shared.guard.passwords.rehash(password, old.unwrap_or_default());
        request.hashed_password = hash.await.map_err(|e| refused(&e))?;
    }
    Ok((request.encode_to_vec().into(), request.name))
}

/// `Authenticate`. Retries if the auth revision changes between the password check and applying the entry.
pub async fn authenticate(
    net: &Rc<NetThreadState>,
    info: &CallInfo,
    message: &Bytes,
) -> Result<Reply, Status> {
    let request: pb::AuthenticateRequest = decode(message)?;
    // The call keeps its message while the login waits, and unknown fields can make the message large.
    let _memory = net.shared.guard.passwords.reserve(message.len()).map_err(|e| refused(&e))?;
    let from = info.peer().remote.map(|address| address.ip());
    across_elections(net, async || net.member.linearize().await).await?;
    loop {
        let revision = tokio::select! {
            biased;
            checked = check_password_until(net, from, &request, info.deadline()) => checked?,
            // A login can wait for a minute. The client should use another member instead.
            () = sent_away(net, info) => return Err(Status::NOT_PROCESSED),
            () = given_up(info) => return Err(Error::TooManyRequests.into()),
        };
        let simple_token = match net.shared.guard.tokens {
            // The voters may use simple tokens although an observer or replica does not. Without a prefix, etcd would accept a
            // token that is easy to guess.
            TokenKind::Jwt(_) if !net.member.view.is_observer() && net.member.mode.is_member() => {
                String::new()
            }
            TokenKind::Simple | TokenKind::Jwt(_) => {
                token_prefix().map_err(|why| Status::new(Code::Unknown, why))?
            }
            TokenKind::None => {
                return Err(Status::new(Code::Unknown, BAD_OPTIONS));
            }
        };
        let entry = pb::InternalAuthenticateRequest {
            name: request.name.clone(),
            password: String::new(),
            simple_token,
        };
        let body = Bytes::from(entry.encode_to_vec());
        let propose = async || net.member.propose(RequestKind::Authenticate, body.clone()).await;
        let done = across_elections(net, propose).await?;
        if revision == net.member.auth.revision() {
            return signed(net, &request.name, revision, done).await;
        }
        log_info!(net.member.log, "revision when password checked became stale; retrying");
    }
}

/// Completes when a JSON client closes its connection after a wait. A client that closes only its sending side, and
/// still reads, does so right after its request.
async fn given_up(info: &CallInfo) {
    let stop = &info.peer().stop;
    tokio::time::sleep(PATIENCE_MIN).await;
    if stop.has_hung_up() {
        std::future::pending::<()>().await;
    }
    stop.hung_up().await;
}

/// Completes when a stop has told the caller's connection to take no new calls.
async fn sent_away(net: &NetThreadState, info: &CallInfo) {
    info.peer().stop.reached(Stage::Finishing).await;
    // A client that has closed only its sending side reaches that stage too.
    if !net.shared.clients.is_stopping() {
        std::future::pending().await
    }
}

/// Runs a step of a login, and repeats the step if the leader changes meanwhile.
///
/// Go's client logs in for each new stream, and ends its watches for good if that login fails.
/// Repeating is safe: at worst it leaves an unused token, which expires.
async fn across_elections<T>(
    net: &NetThreadState,
    step: impl AsyncFn() -> Result<T, Error>,
) -> Result<T, Status> {
    const ATTEMPTS_MAX: usize = 4;
    const POLL_INTERVAL: Duration = Duration::from_millis(50);
    for _ in 0..ATTEMPTS_MAX {
        let term = net.member.view.term();
        let interrupted = async {
            while net.member.view.term() == term && net.member.serving() != Serving::Removed {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            result = step() => {
                if !matches!(result, Err(Error::LeaderChanged)) {
                    return Ok(result?);
                }
            }
            () = interrupted => {}
        }
        if net.member.serving() == Serving::Removed {
            return Err(Status::NOT_PROCESSED);
        }
    }
    Err(Error::LeaderChanged.into())
}

/// Adds a JWT to the login response, if JWTs are configured. Signing is slow, so it runs on a blocking thread.
async fn signed(
    net: &NetThreadState,
    user: &str,
    revision: u64,
    done: Reply,
) -> Result<Reply, Status> {
    if !matches!(net.shared.guard.tokens, TokenKind::Jwt(_)) {
        return Ok(done);
    }
    let shared = Arc::clone(&net.shared);
    let user = user.to_owned();
    let sign = move || match &shared.guard.tokens {
        TokenKind::Jwt(jwt) => {
            jwt.sign(&user, revision, unix_ms() as f64 / 1e3).map_err(|e| e.to_string())
        }
        _ => Err(BAD_OPTIONS.to_owned()),
    };
    let token = tokio::task::spawn_blocking(sign).await.unwrap_or_else(|e| Err(e.to_string()));
    let token = token.map_err(|why| Status::new(Code::Unknown, why))?;
    let body = pb::AuthenticateResponse { header: None, token }.encode_to_vec().into();
    Ok(Reply { body, ..done })
}

/// Verifies the password, and returns the auth revision at which it was valid.
pub async fn check_password(
    net: &Rc<NetThreadState>,
    from: Option<IpAddr>,
    request: &pb::AuthenticateRequest,
) -> Result<u64, Status> {
    check_password_until(net, from, request, None).await
}

async fn check_password_until(
    net: &Rc<NetThreadState>,
    from: Option<IpAddr>,
    request: &pb::AuthenticateRequest,
    deadline: Option<Instant>,
) -> Result<u64, Status> {
    let view = net.member.auth.view();
    if !view.is_enabled() {
        return Err(Error::AuthNotEnabled.into());
    }
    let user = view.user(&request.name);
    let (log, name) = (net.member.log.clone(), request.name.clone());
    let failed = move |why: &dyn std::fmt::Display| {
        let from = from.map_or_else(String::new, |ip| ip.to_string());
        log_warn!(
            log,
            "invalid authentication was requested",
            "user" => name,
            "remote" => from,
            "error" => why.to_string(),
        );
    };
    if user.is_some_and(User::has_no_password) {
        failed(&NO_PASSWORD_USER);
        return Err(Status::new(Code::Unknown, NO_PASSWORD_USER));
    }
    let hashed = user.map(|user| user.password_hash().to_vec());
    let name = &request.name;
    let login = Credentials { user: name.clone(), password: request.password.clone(), hashed };
    let passwords = &net.shared.guard.passwords;
    match passwords.check(login, from, deadline, move || failed(&Error::AuthFailed)).await {
        Ok(true) => {
            // The login may have waited for long. Only a change of this user's password matters.
            let current = net.member.auth.view();
            let hash = current.user(name).map(User::password_hash);
            if current.is_enabled() && hash == user.map(User::password_hash) {
                return Ok(current.revision());
            }
            Box::pin(check_password_until(net, from, request, deadline)).await
        }
        Ok(false) => Err(Error::AuthFailed.into()),
        Err(error) => Err(refused(&error)),
    }
}

/// Logs an attempted change of users or roles: method, subject, caller, remote address and result.
fn audit(
    net: &NetThreadState,
    info: &CallInfo,
    claim: &Claim,
    method: Method,
    subject: &str,
    error: Option<Error>,
) {
    let by = claim.user().ok().flatten().map_or_else(String::new, |user| user.username.to_string());
    let from = info.peer().remote.map_or_else(String::new, |address| address.to_string());
    let result = error.map_or("done", |error| error.message());
    log_info!(
        net.member.log,
        "auth change",
        "method" => method.name(),
        "subject" => subject,
        "by" => by,
        "remote" => from,
        "result" => result,
    );
}
