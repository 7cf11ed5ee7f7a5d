//! The users and roles of a cluster or a file, and the calls that turn one such state into another.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etch_cli::columns::visible;
use etch_cli::progress::Progress;
use etch_client::{Client, Error, KeySpan, PermissionType};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::file::describe;

/// The name of the user and the role that are neither exported nor changed.
pub const ROOT: &str = "root";
/// The maximum number of reads that wait for their responses.
const IN_FLIGHT: usize = 32;

/// The `key` and `range_end` of a permission.
pub type Span = (Bytes, Bytes);
/// The bits [`READ`] and [`WRITE`], of which at least one is set.
pub type Access = u8;
pub type Permissions = BTreeMap<Span, Access>;

const READ: Access = 1;
const WRITE: Access = 2;

/// All users and roles except [`ROOT`].
#[derive(Default)]
pub struct State {
    pub roles: BTreeMap<String, Permissions>,
    pub users: BTreeMap<String, BTreeSet<String>>,
    /// The roles and keys for which a cluster stores more than one permission.
    pub repeated: BTreeSet<(String, Span)>,
}

impl State {
    /// Reads the state of a cluster. The reads are not one transaction.
    pub async fn read(client: Client) -> Result<Self, Error> {
        let client = &client;
        let mut state = Self::default();
        let mut progress = Progress::counting("reading", "users and roles", None).or_lines();
        let names = |all: Vec<String>| stream::iter(all.into_iter().filter(|name| name != ROOT));
        let get = async |name: String| client.role_get(&name).await.map(|role| (name, role.perm));
        let mut roles = names(client.role_list().await?.roles).map(get).buffered(IN_FLIGHT);
        while let Some((name, granted)) = roles.try_next().await? {
            progress.add(1);
            let permissions = state.roles.entry(name.clone()).or_default();
            // etcd can store several permissions for the same keys, which then add up.
            for permission in granted {
                let access = match PermissionType::try_from(permission.perm_type) {
                    Ok(PermissionType::Read) => READ,
                    Ok(PermissionType::Write) => WRITE,
                    Ok(PermissionType::Readwrite) => READ | WRITE,
                    Err(_) => continue,
                };
                let span = (permission.key, permission.range_end);
                if permissions.contains_key(&span) {
                    state.repeated.insert((name.clone(), span.clone()));
                }
                *permissions.entry(span).or_default() |= access;
            }
        }
        let get = async |name: String| client.user_get(&name).await.map(|user| (name, user.roles));
        let mut users = names(client.user_list().await?.users).map(get).buffered(IN_FLIGHT);
        while let Some((name, roles)) = users.try_next().await? {
            progress.add(1);
            state.users.insert(name, roles.into_iter().collect());
        }
        Ok(state)
    }
}

/// One request that changes a user or a role. Each raises the auth revision by 1.
pub enum Call {
    AddRole,
    DeleteRole,
    Grant(Span, Access),
    Revoke(Span),
    AddUser,
    DeleteUser,
    GrantRole(String),
    RevokeRole(String),
}

impl Call {
    /// Sends the request for the user or role `name`. Only a new user needs the password.
    pub async fn send(&self, client: &Client, name: &str, password: &str) -> Result<(), Error> {
        let keys = |(key, range_end): Span| KeySpan { key, range_end };
        match self {
            Self::AddRole => client.role_add(name).await.map(drop),
            Self::DeleteRole => client.role_delete(name).await.map(drop),
            Self::Grant(span, access) => {
                let kind = match *access {
                    READ => PermissionType::Read,
                    WRITE => PermissionType::Write,
                    _ => PermissionType::Readwrite,
                };
                client.role_grant_permission(name, keys(span.clone()), kind).await.map(drop)
            }
            Self::Revoke(span) => {
                client.role_revoke_permission(name, keys(span.clone())).await.map(drop)
            }
            Self::AddUser => client.user_add(name, password).await.map(drop),
            Self::DeleteUser => client.user_delete(name).await.map(drop),
            Self::GrantRole(role) => client.user_grant_role(name, role).await.map(drop),
            Self::RevokeRole(role) => client.user_revoke_role(name, role).await.map(drop),
        }
    }
}

/// One change, as it is shown to the user.
pub struct Step {
    /// `+`, `~` or `-`.
    pub sign: char,
    /// `user` or `role`.
    pub kind: &'static str,
    pub name: String,
    /// The permission or role that changes. Empty if the user or role itself is added or deleted.
    pub detail: String,
    pub calls: Vec<Call>,
}

impl Step {
    fn new(sign: char, kind: &'static str, name: &str, detail: String, call: Call) -> Self {
        Self { sign, kind, name: name.to_owned(), detail, calls: vec![call] }
    }

    pub fn line(&self) -> String {
        let Self { sign, kind, name, detail, .. } = self;
        let colon = if detail.is_empty() { "" } else { ": " };
        format!("{sign} {kind} {}{colon}{detail}", visible(name.as_bytes()))
    }
}

/// Returns the steps that give the users and roles of `wanted` to a cluster. With `prunes`, they
/// also delete the other users and roles.
///
/// No step interrupts access that a user has both before and after. Within that rule, users leave
/// a role before it gains permissions, and join it after it has lost permissions.
pub fn steps(present: &State, wanted: &State, prunes: bool) -> Vec<Step> {
    let leaves = |user: &String, role: &String| {
        wanted.users.get(user).map_or(prunes, |roles| !roles.contains(role))
    };
    let left: BTreeSet<&String> = present
        .users
        .iter()
        .flat_map(|(user, roles)| roles.iter().filter(move |role| leaves(user, role)))
        .collect();
    let (grants, narrowing) = role_steps(present, wanted);
    let (widening, mut first): (Vec<Step>, Vec<Step>) =
        grants.into_iter().partition(|step| left.contains(&step.name));
    let widened: BTreeSet<String> = widening.iter().map(|step| step.name.clone()).collect();
    let narrowed: BTreeSet<String> = narrowing.iter().map(|step| step.name.clone()).collect();
    let (mut early_exits, mut late_exits, mut last) = (Vec::new(), Vec::new(), Vec::new());
    for (name, roles) in &wanted.users {
        let had = present.users.get(name).cloned().unwrap_or_else(|| {
            first.push(Step::new('+', "user", name, String::new(), Call::AddUser));
            BTreeSet::new()
        });
        let step = |sign, role: &String, call: fn(String) -> Call| {
            let detail = format!("role {}", visible(role.as_bytes()));
            Step::new(sign, "user", name, detail, call(role.clone()))
        };
        // A user who keeps the old roles meanwhile can wait until a new role has lost its permissions.
        let waits = had.is_disjoint(&narrowed)
            && had.difference(roles).all(|role| !widened.contains(role))
            && roles.difference(&had).any(|role| narrowed.contains(role));
        for role in roles.difference(&had) {
            let joins = if waits && narrowed.contains(role) { &mut last } else { &mut first };
            joins.push(step('+', role, Call::GrantRole));
        }
        let exits = if waits {
            &mut last
        } else if roles.is_disjoint(&widened) {
            &mut early_exits
        } else {
            &mut late_exits
        };
        exits.extend(had.difference(roles).map(|role| step('-', role, Call::RevokeRole)));
    }
    if prunes {
        for name in present.users.keys().filter(|name| !wanted.users.contains_key(*name)) {
            early_exits.push(Step::new('-', "user", name, String::new(), Call::DeleteUser));
        }
        for name in present.roles.keys().filter(|name| !wanted.roles.contains_key(*name)) {
            last.push(Step::new('-', "role", name, String::new(), Call::DeleteRole));
        }
    }
    [first, early_exits, widening, late_exits, narrowing, last].into_iter().flatten().collect()
}

/// Returns the steps that add roles and give them access, and the steps that take access away.
fn role_steps(present: &State, wanted: &State) -> (Vec<Step>, Vec<Step>) {
    let (mut grants, mut revokes) = (Vec::new(), Vec::new());
    for (name, permissions) in &wanted.roles {
        let had = present.roles.get(name).cloned().unwrap_or_else(|| {
            grants.push(Step::new('+', "role", name, String::new(), Call::AddRole));
            Permissions::new()
        });
        let spans: BTreeSet<&Span> = had.keys().chain(permissions.keys()).collect();
        for (span, &access) in permissions {
            let Some(&old) = had.get(span) else {
                let call = Call::Grant(span.clone(), access);
                grants.push(Step::new('+', "role", name, describe(span, access), call));
                continue;
            };
            let is_repeated = present.repeated.contains(&(name.clone(), span.clone()));
            let change = |to: Access| change_access(name, span, to, &spans, is_repeated);
            // A change from read to write is both a grant and a revocation.
            let both = old | access;
            grants.extend((both != old).then(|| change(both)));
            revokes.extend((both != access).then(|| change(access)));
        }
        for (span, &old) in had.iter().filter(|(span, _)| !permissions.contains_key(*span)) {
            let call = Call::Revoke(span.clone());
            revokes.push(Step::new('-', "role", name, describe(span, old), call));
        }
    }
    (grants, revokes)
}

/// Returns the step that changes the type of a permission. `spans` has all old and new permissions
/// of the role, and `is_repeated` tells that the cluster stores this one more than once.
///
/// A grant replaces the old type, unless another permission of the role begins with the same key.
/// etcd would then keep the old type, and etch would revoke it before the grant. So such a
/// permission is revoked and granted again, while two temporary permissions cover its keys.
fn change_access(
    role: &str,
    span: &Span,
    access: Access,
    spans: &BTreeSet<&Span>,
    is_repeated: bool,
) -> Step {
    let grant = Call::Grant(span.clone(), access);
    let mut step = Step::new('~', "role", role, describe(span, access), grant);
    let (key, end) = span;
    if is_repeated || spans.iter().any(|other| other.0 == *key && other.1 != *end) {
        let second = Bytes::from([&key[..], b"\0"].concat());
        let rest = (second < *end || end[..] == *b"\0").then(|| (second.clone(), end.clone()));
        let cover = [(key.clone(), second)].into_iter().chain(rest);
        let cover: Vec<_> = cover.filter(|part| !spans.contains(part)).collect();
        let before = cover.iter().map(|part| Call::Grant(part.clone(), access));
        step.calls.splice(..0, before.chain([Call::Revoke(span.clone())]));
        step.calls.extend(cover.into_iter().map(Call::Revoke));
    }
    step
}
