//! The routes that only the console has, each with a response in JSON: the session, the state of
//! this member and its cluster, users and roles, the largest prefixes and busiest clients. While
//! auth is on, all routes except the session need an authenticated user.

use std::rc::Rc;
use std::sync::atomic::Ordering;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etch_api::KeyRange;
use etch_api::committed::shown;
use etch_api::pb::authpb::Permission;
use etch_api::pb::authpb::permission::Type;
use etch_api::pb::etcdserverpb::AlarmType;
use etch_cluster::health::{Finding, Level, Replica};
use etch_config::{ETCD_VERSION, release};
use etch_member::Member;
use etch_raft_node::requests::Claim;
use etch_rpc::{CallInfo, Peer, Status};
use etch_state::auth::{ROOT, View};
use etch_transcode::RequestBody;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use http::request::Parts;
use serde::Serialize;

use super::cluster::{Line, Round};
use super::events::Event;
use super::history::{Columns, History};
use super::{Console, browse, summary, top};
use crate::calls::{NetThreadState, claim, internal};
use crate::http::pairs;
use crate::slow_requests::SlowRequest;

/// The JSON response for the request's path; `None` if there is no such route.
pub async fn answer(
    console: &Console,
    net: &Rc<NetThreadState>,
    peer: &Peer,
    head: &Parts,
    body: RequestBody,
) -> Option<Result<String, Status>> {
    let path = head.uri.path();
    const PATHS: [&str; 6] =
        ["/api/session", "/api/overview", "/api/cluster", "/api/users", "/api/usage", "/api/top"];
    if !PATHS.contains(&path) && !browse::PATHS.contains(&path) {
        return None;
    }
    let claim = caller(net, peer, head).await;
    if path == "/api/session" {
        return Some(json(&session(net, &claim)));
    }
    let is_user = net.frontend().require_user(&claim);
    if let Err(error) = is_user.and_then(|()| net.frontend().require_current_password(&claim)) {
        return Some(Err(error.into()));
    }
    Some(match path {
        _ if browse::PATHS.contains(&path) => {
            browse::answer(net, &claim, path, body).await.and_then(|answer| json(&answer))
        }
        "/api/cluster" => json(&cluster(console, net, &claim).await),
        "/api/users" => json(&users(&net.member.auth.view(), &claim)),
        "/api/usage" => top::largest(net, &claim).await.and_then(|largest| json(&largest)),
        "/api/top" => match net.frontend().require_admin(&claim) {
            Ok(()) => json(&top::busiest(net)),
            Err(error) => Err(error.into()),
        },
        _ => {
            let query = pairs(head.uri.query());
            let after = query.iter().find(|(name, _)| name == "samples");
            json(&overview(
                &console.history,
                net,
                after.and_then(|(_, number)| number.parse().ok()).unwrap_or(0),
            ))
        }
    })
}

fn json(answer: &impl Serialize) -> Result<String, Status> {
    serde_json::to_string(answer).map_err(|error| internal(&error.into()))
}

/// The user of a request's token. As in the JSON API, a client certificate does not authenticate.
async fn caller(net: &Rc<NetThreadState>, peer: &Peer, head: &Parts) -> Claim {
    let token = head.headers.get(AUTHORIZATION).map(|token| (AUTHORIZATION, token.clone()));
    let headers: HeaderMap = token.into_iter().collect();
    let peer = Peer { remote: peer.remote, local: peer.local, ..Peer::default() };
    let call = CallInfo::new(headers, Rc::new(peer), None);
    if claim::has_pending_token(net, &call) {
        claim::catch_up(net).await;
    }
    claim::of(net, &call)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Session {
    release: &'static str,
    api_version: &'static str,
    member: String,
    /// Whether auth is on: then a user has to log in, and may change what their roles allow.
    has_users: bool,
    /// Whether the member runs with `--auto-join` or `--observer`, and so needs credentials once
    /// auth is on.
    joins_itself: bool,
    /// The user who is logged in.
    user: Option<String>,
    is_admin: bool,
    /// Whether the member has a leader, without which logins fail.
    has_leader: bool,
    /// The members that this member is not connected to. This route needs no login, so it shows
    /// only IDs, as `/metrics` does.
    unreached: Vec<String>,
}

fn session(net: &NetThreadState, claim: &Claim) -> Session {
    let member = &net.member;
    let row = member.members().get(member.identity.member).map(|row| row.name.clone());
    let user = claim.user().ok().flatten().map(|user| user.username.to_string());
    let ids: Vec<u64> = member.members().iter().map(|row| row.id).collect();
    let unreached = ids.into_iter().filter(|id| !is_reached(member, *id));
    Session {
        release: release(),
        api_version: ETCD_VERSION,
        member: row.unwrap_or_default(),
        has_users: member.auth.is_enabled(),
        joins_itself: net.shared.role.credentials().is_some(),
        is_admin: user.is_some() && net.frontend().require_admin(claim).is_ok(),
        user,
        has_leader: member.view.leader() != 0,
        unreached: unreached.map(|id| format!("{id:x}")).collect(),
    }
}

fn is_reached(member: &Member, id: u64) -> bool {
    id == member.identity.member || member.peers.transport.active_since(id).is_some()
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Problem {
    is_emergency: bool,
    text: String,
    advice: &'static str,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Cluster {
    healthy: bool,
    /// Whether this member has a leader. Without a leader, its data may be out of date.
    has_leader: bool,
    /// Problems and warnings, most severe first. If a member does not work, a summary comes first.
    problems: Vec<Problem>,
    notes: Vec<Problem>,
    members: Vec<Line>,
    replicas: Vec<Replica>,
    events: Vec<Event>,
    /// Recent slow requests. Shown only to administrators, since they contain key names.
    slow: Option<Vec<SlowRequest>>,
}

async fn cluster(console: &Console, net: &NetThreadState, claim: &Claim) -> Cluster {
    let Round { lines: members, replicas, judgment, public_judgment } =
        console.cluster.round(&net.shared).await;
    let is_admin = net.frontend().require_admin(claim).is_ok();
    let mut judgment = if is_admin { judgment } else { public_judgment };
    console.events.note_members(&members);
    if let Some(replica) = net.shared.role.replica()
        && net.member.view.leader() == 0
    {
        let text = format!(
            "This replica does not follow the cluster, and its data may be old ({})",
            replica.process.describe()
        );
        judgment.findings.push(Finding {
            level: Level::Problem,
            is_emergency: true,
            member: None,
            text,
            advice: "",
        });
    }
    judgment.findings.sort_by_key(|f| (f.level, !f.is_emergency, f.member.is_some()));
    if let Some(headline) = summary::headline(&members, &judgment.findings) {
        judgment.findings.insert(0, headline);
    }
    let show = |f: &Finding| Problem {
        is_emergency: f.is_emergency,
        text: format!("{}.", f.to_string().trim_end_matches('.')),
        advice: f.advice,
    };
    let shown = |is_note| {
        judgment.findings.iter().filter(|f| (f.level == Level::Note) == is_note).map(show).collect()
    };
    Cluster {
        healthy: judgment.is_healthy(),
        has_leader: net.member.view.leader() != 0,
        problems: shown(false),
        notes: shown(true),
        members,
        replicas,
        events: console.events.list(),
        slow: is_admin.then(|| net.shared.slow.list()),
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Overview {
    /// This member's id.
    member: String,
    /// The leader's id; none if there is no leader.
    leader: Option<String>,
    term: u64,
    revision: i64,
    compact_revision: i64,
    keys: u64,
    leases: usize,
    watchers: i64,
    /// The connections to the client ports, which do not include those of browsers to the console.
    connections: usize,
    size: u64,
    in_use: u64,
    /// The backend quota in bytes, or `None` if it is disabled.
    quota: Option<u64>,
    members: Vec<Row>,
    alarms: Vec<Alarm>,
    samples: Columns,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    id: String,
    name: String,
    is_learner: bool,
    /// Whether the local member is connected to this row's member.
    is_reached: bool,
    client_urls: Vec<String>,
    peer_urls: Vec<String>,
}

#[derive(Serialize)]
struct Alarm {
    kind: &'static str,
    member: String,
}

fn overview(history: &History, net: &NetThreadState, samples: usize) -> Overview {
    let member = &net.member;
    let us = member.identity.member;
    let leader = member.view.leader();
    let (size, in_use) = member.sizes();
    let table = member.members();
    let members = table.iter().map(|row| Row {
        id: format!("{:x}", row.id),
        name: row.name.clone(),
        is_learner: row.is_learner,
        is_reached: is_reached(member, row.id),
        client_urls: row.client_urls.clone(),
        peer_urls: row.peer_urls.clone(),
    });
    let alarms = member.alarms().list(AlarmType::None);
    let alarms = alarms.iter().map(|alarm| Alarm {
        kind: AlarmType::try_from(alarm.alarm).unwrap_or(AlarmType::None).as_str_name(),
        member: format!("{:x}", alarm.member_id),
    });
    Overview {
        member: format!("{us:x}"),
        leader: (leader != 0).then(|| format!("{leader:x}")),
        term: member.view.term(),
        revision: member.store.revision(),
        compact_revision: member.store.compact_revision(),
        // The index also counts the row without a key by which a restore raises the revision.
        keys: member.store.usage(&KeyRange::All).keys,
        leases: member.lessor.len(),
        watchers: member.hub.counters().watchers.load(Ordering::Relaxed),
        connections: net.shared.usage.traffic.holders.connections(),
        size,
        in_use,
        quota: u64::try_from(net.shared.quota()).ok(),
        members: members.collect(),
        alarms: alarms.collect(),
        samples: history.since(samples),
    }
}

#[derive(Debug, PartialEq, Serialize)]
struct Users {
    users: Vec<User>,
    roles: Vec<Role>,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct User {
    name: String,
    roles: Vec<String>,
    has_password: bool,
}

#[derive(Debug, PartialEq, Serialize)]
struct Role {
    name: String,
    permissions: Vec<Grant>,
}

/// A role's permission on a key range. Keys are in base64, as in the JSON API.
#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Grant {
    read: bool,
    write: bool,
    key: String,
    range_end: String,
}

/// All users and roles for an administrator. Other users see only themselves and their roles, as in the API.
fn users(view: &View, claim: &Claim) -> Users {
    let who = claim.user().ok().flatten().map(|user| user.who()).unwrap_or_default();
    let sees_all = view.check_admin(who).is_ok();
    let users = view.user_names().filter(|name| sees_all || *name == who.username);
    let users = users.filter_map(|name| {
        let user = view.user_by_bytes(name)?;
        let has_password = !user.has_no_password();
        Some(User { name: shown(name), roles: user.role_names(), has_password })
    });
    let has =
        |role: &[u8]| view.user_by_bytes(who.username).is_some_and(|user| user.has_role(role));
    let roles = view.role_names().filter(|name| sees_all || has(name));
    let roles = roles.map(|name| Role { name: shown(name), permissions: grants(view, name) });
    Users { users: users.collect(), roles: roles.collect() }
}

fn grants(view: &View, role: &[u8]) -> Vec<Grant> {
    if role == ROOT.as_bytes() {
        let key = STANDARD.encode("\0");
        let range_end = STANDARD.encode("\0");
        return vec![Grant { read: true, write: true, key, range_end }];
    }
    let grant = |permission: &Permission| {
        let kind = Type::try_from(permission.perm_type).unwrap_or(Type::Read);
        Grant {
            read: kind != Type::Write,
            write: kind != Type::Read,
            key: STANDARD.encode(&permission.key),
            range_end: STANDARD.encode(&permission.range_end),
        }
    };
    view.permissions(role).iter().map(grant).collect()
}
