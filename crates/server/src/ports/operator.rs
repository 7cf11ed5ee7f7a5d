//! The pages of `etchctl cluster` on the peer port: status, init and recover. They need no quorum.

use std::fs::{DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use etch_api::pb::etcdserverpb::AuthenticateRequest;
use etch_cluster::{
    ARCHIVE_PATH, CommandError, INIT_PATH, InitQuery, Mode, PASSWORD_HEADER, RECOVER_PATH,
    RecoverRequest, STATUS_PATH, State,
};
use etch_os::{log_info, log_warn};
use etch_rpc::{Peer, PlainBody};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use http_body_util::BodyExt as _;

use super::peer_http::{read_body, wrong_method};
use crate::calls::NetThreadState;
use crate::http::{error, not_found, page};
use crate::process::commands::{Init, InitialData, NEEDS_PASSWORD, Request, Upload};
use crate::process::join_state::JoinState;
use crate::process::role::Role;
use crate::services::auth::check_password;
use crate::status::status;

/// How long an upload may pause.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause for each comparison with the password file, which limits the rate of guesses.
pub(super) const PASSWORD_PAUSE: Duration = Duration::from_millis(100);
/// Why a verified certificate is not enough for a command.
const MAY_BE_A_USER: &str = "users may have certificates of the same CA as peers, and the member \
    has no --peer-cert-allowed-cn";

/// The HTTP status and the error for a refused operator command.
type Refusal = (StatusCode, CommandError);

/// Whether [`respond`] answers this path.
pub(super) fn has_page(path: &str) -> bool {
    matches!(path, STATUS_PATH | ARCHIVE_PATH | INIT_PATH | RECOVER_PATH)
}

/// Answers a request for one of the `etchctl cluster` endpoints. `net` is `None` while no member
/// serves the peer ports.
pub(super) async fn respond(
    role: &Role,
    net: Option<&Rc<NetThreadState>>,
    peer: &Peer,
    head: &Parts,
    body: PlainBody,
) -> Response<Bytes> {
    let path = head.uri.path();
    let method =
        if matches!(path, STATUS_PATH | ARCHIVE_PATH) { Method::GET } else { Method::POST };
    if head.method != method {
        return wrong_method(path, &method);
    }
    if path == STATUS_PATH {
        return json(&status(role, net.map(|net| &*net.shared)));
    }
    let Role::AutoJoin(join) = role else { return not_found() };
    let conflict = |why: CommandError| Err((StatusCode::CONFLICT, why));
    let result = match (path, net) {
        #[cfg(feature = "archive")]
        (ARCHIVE_PATH, _) => return archive_page(join, head).await,
        #[cfg(not(feature = "archive"))]
        (ARCHIVE_PATH, _) => return not_found(),
        _ if join.process.config.mode() != Mode::AutoJoin => return not_found(),
        (INIT_PATH, None) => init(join, head, body).await,
        (INIT_PATH, Some(net)) => conflict(CommandError::temporary(format!(
            "cluster {:x} exists already",
            net.member.identity.cluster
        ))),
        (_, Some(_)) => recover(join, net, peer, body).await,
        _ if join.process.report.borrow().state == State::Removed => {
            recover(join, net, peer, body).await
        }
        (_, None) => conflict(format!("no member runs here ({})", join.process.describe()).into()),
    };
    let remote = peer.remote.map(|address| address.to_string()).unwrap_or_default();
    match result {
        Ok(()) => {
            log_info!(join.process.log, "accepted a cluster command", "path" => path, "remote" => remote);
            Response::default()
        }
        Err((status, CommandError { why, is_temporary })) => {
            log_warn!(join.process.log, "refused a cluster command", "path" => path, "remote" => remote, "error" => why);
            let mut response = error(status, &why);
            if is_temporary {
                response.headers_mut().insert(http::header::RETRY_AFTER, 1.into());
            }
            response
        }
    }
}

fn json(status: &impl serde::Serialize) -> Response<Bytes> {
    page("application/json", serde_json::to_string(status).unwrap_or_default() + "\n")
}

#[cfg(feature = "archive")]
async fn archive_page(join: &JoinState, head: &Parts) -> Response<Bytes> {
    match head.uri.query().and_then(|query| query.strip_prefix("cluster=")?.parse().ok()) {
        _ if !join.process.config.archive.is_on() => not_found(),
        Some(cluster) => json(&super::archive_end::read(join, cluster).await),
        None => error(StatusCode::BAD_REQUEST, "the query must be cluster=ID"),
    }
}

async fn init(join: &JoinState, head: &Parts, mut body: PlainBody) -> Result<(), Refusal> {
    let bad = |why: String| (StatusCode::BAD_REQUEST, CommandError::from(why));
    let query = InitQuery::parse(head.uri.query().unwrap_or_default())
        .map_err(|why| bad(why.to_string()))?;
    let moment = query.moment.clone();
    #[cfg(feature = "archive")]
    let moment = moment
        .map(|text| etch_archive::Moment::parse(&text, etch_member::clock::unix_ms()))
        .transpose()
        .map_err(|why| bad(why.to_string()))?;
    if moment.is_some() && !join.process.config.archive.has_url() {
        return Err(bad("--from-archive needs --archive-url on the members".into()));
    }
    let upload = Upload(Arc::clone(&join.upload_path).lock_owned().await);
    let state = join.process.report.borrow().state;
    if state != State::Empty {
        let why = format!("this member is not empty and waiting ({})", join.process.describe());
        let is_temporary = matches!(state, State::Starting | State::Joining);
        return Err((StatusCode::CONFLICT, CommandError { why, is_temporary }));
    }
    // The lock of the upload lets only one request at a time try a password.
    let root_password = match password_of_init(join, head, query.enables_auth).await {
        Ok(password) => password,
        Err(refusal) => {
            drop(upload);
            // A client that is still sending its snapshot could miss the response.
            while let Ok(Some(Ok(_))) = tokio::time::timeout(UPLOAD_TIMEOUT, body.frame()).await {}
            return Err(refusal);
        }
    };
    let data = match moment {
        #[cfg(feature = "archive")]
        Some(moment) => InitialData::Archive(moment, query.timeline, upload),
        _ => {
            let snapshot = receive(upload, body).await;
            let snapshot =
                snapshot.map_err(|why| bad(format!("cannot receive the snapshot: {why}")))?;
            snapshot
                .map_or(InitialData::Empty { is_confirmed: query.is_empty }, InitialData::Snapshot)
        }
    };
    let source = query.source(match &data {
        InitialData::Snapshot(Upload(path)) => {
            File::open(&**path).ok().as_ref().and_then(snapshot_digest)
        }
        _ => None,
    });
    let init = Init { data, source, root_password, is_move: query.is_move };
    let founded = join.ask(Request::Init(init)).await;
    founded.map_err(|why| (StatusCode::CONFLICT, why))
}

/// Checks the password in a request to create the cluster. Returns the password that root gets, if
/// the request `enables_auth`.
///
/// An empty member has no users, so it compares the password with its password file. Without that
/// file, the request chooses the password, provided that the members can join without it.
async fn password_of_init(
    join: &JoinState,
    head: &Parts,
    enables_auth: bool,
) -> Result<Option<String>, Refusal> {
    let bad = |why: &str| (StatusCode::BAD_REQUEST, CommandError::from(why.to_owned()));
    let given = head.headers.get(PASSWORD_HEADER).map(|text| {
        let text = BASE64_STANDARD.decode(text).ok().and_then(|it| String::from_utf8(it).ok());
        text.filter(|text| !text.is_empty())
            .ok_or_else(|| bad("root's password is empty or not UTF-8"))
    });
    let given = given.transpose()?;
    let may_be_user = join.process.tls.may_admit_users();
    if !enables_auth && !may_be_user && given.is_none() {
        return Ok(None);
    }
    let known = join.credentials.password().await.map_err(|why| bad(&why.to_string()))?;
    let Some(known) = known else {
        return match given {
            _ if may_be_user => {
                let why = "set that flag to the common names of the members' certificates";
                Err((StatusCode::CONFLICT, format!("{MAY_BE_A_USER}: {why}").into()))
            }
            _ if !enables_auth => Err(bad("the password has no effect without --enable-auth")),
            Some(given) if join.process.config.trusts_member_certificates() => Ok(Some(given)),
            _ => Err(bad(
                "--enable-auth needs root's password in the members' --auto-join-password-file",
            )),
        };
    };
    if may_be_user || given.is_some() {
        let given = given.unwrap_or_default();
        tokio::time::sleep(PASSWORD_PAUSE).await;
        if verify_slices_are_equal(known.as_bytes(), given.trim_ascii().as_bytes()).is_err() {
            let cause = if may_be_user { MAY_BE_A_USER } else { "the password is wrong" };
            let why =
                "give --user root with the password in the member's --auto-join-password-file";
            return Err((StatusCode::UNAUTHORIZED, format!("{cause}: {why}").into()));
        }
    }
    Ok(enables_auth.then_some(known))
}

/// Reads the SHA-256 at the end of a snapshot file. The restore verifies it later.
fn snapshot_digest(file: &File) -> Option<[u8; 32]> {
    let mut digest = [0; 32];
    // Lossy: the restore reads the same file, and reports the error.
    let offset = file.metadata().ok()?.len().checked_sub(digest.len() as u64)?;
    file.read_exact_at(&mut digest, offset).ok().map(|()| digest)
}

/// Writes the body to the upload's file. Returns `None` and creates no file if the body is empty.
async fn receive(upload: Upload, mut body: PlainBody) -> io::Result<Option<Upload>> {
    let mut file: Option<File> = None;
    while let Some(frame) = tokio::time::timeout(UPLOAD_TIMEOUT, body.frame()).await? {
        let data = frame.map_err(io::Error::other)?.into_data().unwrap_or_default();
        if data.is_empty() {
            continue;
        }
        let mut open = file.take().map_or_else(|| create(&upload), Ok)?;
        let write = move || open.write_all(&data).map(|()| open);
        file = Some(tokio::task::spawn_blocking(write).await??);
    }
    Ok(file.map(|_| upload))
}

fn create(Upload(path): &Upload) -> io::Result<File> {
    if let Some(data_dir) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(data_dir)?;
    }
    File::options().write(true).create(true).truncate(true).mode(0o600).open(&**path)
}

async fn recover(
    join: &JoinState,
    net: Option<&Rc<NetThreadState>>,
    peer: &Peer,
    body: PlainBody,
) -> Result<(), Refusal> {
    let body =
        read_body(body).await.map_err(|status| (status, "cannot read the request".into()))?;
    let RecoverRequest { code, password } = serde_json::from_slice(&body)
        .map_err(|_| (StatusCode::BAD_REQUEST, "the body is not a request to recover".into()))?;
    let has_certificate = peer.common_name.is_some();
    let denied = |why: String| {
        let why = if has_certificate { format!("{why} ({MAY_BE_A_USER})") } else { why };
        (StatusCode::UNAUTHORIZED, CommandError::from(why))
    };
    match net {
        _ if has_certificate && !join.process.tls.may_admit_users() => {}
        None => join.ask(Request::CheckRoot(password)).await.map_err(|error| denied(error.why))?,
        Some(net) if net.member.auth.is_enabled() => {
            let password = password.ok_or_else(|| denied(NEEDS_PASSWORD.into()))?;
            let login = AuthenticateRequest { name: "root".into(), password };
            let checked =
                check_password(net, peer.remote.map(|address| address.ip()), &login).await;
            checked.map_err(|status| denied(status.message.into_owned()))?;
        }
        // Without authentication, every client has the permissions of root.
        Some(_) => {}
    }
    join.ask(Request::Recover(code)).await.map_err(|why| (StatusCode::CONFLICT, why))
}
