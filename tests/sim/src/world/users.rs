//! Auth setup, random changes of users and roles, and downgrades. The changes do not affect
//! clients, but all members must store the same result.

use bytes::Bytes;
use etch_api::internal::RequestKind as K;
use etch_api::pb::authpb::{Permission, permission::Type};
use etch_api::pb::etcdserverpb as pb;
use etch_api::pb::membershippb::DowngradeInfoSetRequest;
use etch_raft_node::requests::Claim;
use etch_state::auth::{Auth, AuthInfo, ROOT};
use etch_state::version::ETCD;
use prost::Message;

use super::World;
use super::member::{Caller, Command};
use crate::history::Request;
use crate::rng::Rng;

/// The number of user and role names. It is small, so that many changes hit an existing name.
const NAMES: u64 = 3;

/// The user as which clients authenticate. It may read and write all keys.
pub const CLIENT: &str = "client";

impl World {
    /// Whether clients may begin: where this world has auth, all members must know of it.
    pub(super) fn is_open(&mut self) -> bool {
        if self.is_open || !self.params.has_users {
            return true;
        }
        let knows = |member: &usize| {
            let process = self.members[*member].process.as_ref();
            process.is_some_and(|p| p.serving && p.node.state().auth().is_enabled())
                || process.is_none() && self.is_replica(*member)
        };
        self.is_open = self.servers().iter().all(knows);
        if self.is_open {
            self.stats.count("worlds with auth");
        }
        if let Some(leader) = self.leader().filter(|_| !self.is_open) {
            // Repeating the setup is harmless, because duplicates are refused.
            for (kind, body) in first_users() {
                self.tell(leader, Command::Propose(kind, body.into(), Caller::Keeper));
            }
        }
        self.is_open
    }

    /// Proposes one to six random changes of users and roles through `member`. Many of them will be refused.
    pub(super) fn change_users(&mut self, member: usize, rng: &mut Rng) {
        for _ in 0..rng.between(1, 6) {
            let (kind, body) = change(rng);
            self.tell(member, Command::Propose(kind, body.into(), Caller::Keeper));
        }
    }

    /// A downgrade by one version begins, or is called off.
    pub(super) fn downgrade(&mut self, member: usize, enabled: bool) {
        let target = ETCD.one_minor_lower().filter(|_| enabled);
        let ver = target.map(|version| version.to_string()).unwrap_or_default();
        let body = DowngradeInfoSetRequest { enabled, ver }.encode_to_vec();
        self.tell(member, Command::Propose(K::DowngradeInfoSet, body.into(), Caller::Keeper));
    }
}

/// The user that sends a request.
pub fn sender(request: &Request) -> &'static str {
    match request {
        Request::Compact(_) | Request::Defragment | Request::HashKv(_) => ROOT,
        _ => CLIENT,
    }
}

/// Returns the identity that a member would derive from this user's token.
pub fn claim(auth: &Auth, user: &str) -> Claim {
    if !auth.is_enabled() {
        return Claim::anonymous();
    }
    let revision = auth.revision();
    Claim::new(Ok(Some(AuthInfo { username: user.into(), revision })), revision)
}

/// Returns the requests that create the users and roles, and then enable auth.
fn first_users() -> Vec<(K, Vec<u8>)> {
    let mut all = Vec::new();
    for name in [ROOT, CLIENT] {
        let user = name.to_owned();
        let role = name.to_owned();
        let add = pb::AuthUserAddRequest {
            name: user.clone(),
            hashed_password: "eA==".into(),
            ..Default::default()
        };
        all.push((K::AuthUserAdd, add.encode_to_vec()));
        all.push((K::AuthRoleAdd, pb::AuthRoleAddRequest { name: user.clone() }.encode_to_vec()));
        let grant = pb::AuthUserGrantRoleRequest { user, role };
        all.push((K::AuthUserGrantRole, grant.encode_to_vec()));
    }
    let everything = Bytes::from_static(b"\0");
    let perm = Some(Permission {
        perm_type: Type::Readwrite.into(),
        key: everything.clone(),
        range_end: everything,
    });
    let grant = pb::AuthRoleGrantPermissionRequest { name: CLIENT.into(), perm };
    all.push((K::AuthRoleGrantPermission, grant.encode_to_vec()));
    all.push((K::AuthEnable, pb::AuthEnableRequest {}.encode_to_vec()));
    all
}

fn change(rng: &mut Rng) -> (K, Vec<u8>) {
    let user = format!("user{}", rng.below(NAMES));
    let role = format!("role{}", rng.below(NAMES));
    let key = format!("k{:02}", rng.below(NAMES)).into();
    match rng.below(9) {
        0 | 1 => {
            let hashed_password = "eA==".into();
            let request =
                pb::AuthUserAddRequest { name: user, hashed_password, ..Default::default() };
            (K::AuthUserAdd, request.encode_to_vec())
        }
        2 | 3 => (K::AuthRoleAdd, pb::AuthRoleAddRequest { name: role }.encode_to_vec()),
        4 | 5 => {
            (K::AuthUserGrantRole, pb::AuthUserGrantRoleRequest { user, role }.encode_to_vec())
        }
        6 => {
            let perm_type = rng.pick(&[Type::Read, Type::Write, Type::Readwrite]).into();
            let perm = Some(Permission { perm_type, key, ..Default::default() });
            let request = pb::AuthRoleGrantPermissionRequest { name: role, perm };
            (K::AuthRoleGrantPermission, request.encode_to_vec())
        }
        7 => (K::AuthUserDelete, pb::AuthUserDeleteRequest { name: user }.encode_to_vec()),
        _ => (K::AuthRoleDelete, pb::AuthRoleDeleteRequest { role }.encode_to_vec()),
    }
}
