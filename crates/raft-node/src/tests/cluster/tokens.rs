//! Tokens in a cluster: each member learns them from the log, and expires them by itself.

use etch_api::pb::etcdserverpb as pb;

use super::*;

/// A client that logs in through one member may never use its token through another one.
#[test]
fn a_follower_expires_unused_tokens() {
    let mut cluster = Cluster::new();
    let root = || "root".to_owned();
    let user = pb::AuthUserAddRequest {
        name: root(),
        hashed_password: "eA==".into(),
        ..Default::default()
    };
    let role = pb::AuthRoleAddRequest { name: root() };
    let grant = pb::AuthUserGrantRoleRequest { user: root(), role: root() };
    let login = pb::InternalAuthenticateRequest {
        name: root(),
        simple_token: "abcdefghijklmnop".into(),
        ..Default::default()
    };
    for (kind, body) in [
        (RequestKind::AuthUserAdd, user.encode_to_vec()),
        (RequestKind::AuthRoleAdd, role.encode_to_vec()),
        (RequestKind::AuthUserGrantRole, grant.encode_to_vec()),
        (RequestKind::AuthEnable, pb::AuthEnableRequest {}.encode_to_vec()),
        (RequestKind::Authenticate, login.encode_to_vec()),
    ] {
        cluster.members[0].propose(&Header::default(), kind, &body);
    }
    cluster.exchange(&[0, 1, 2]);
    cluster.members[0].now_ms += 100;
    cluster.exchange(&[0, 1, 2]);
    let auth = Arc::clone(cluster.members[1].node.state().auth());
    auth.tokens().set_ttl(1000);
    assert_eq!(auth.tokens().len(), 1);
    for _ in 0..30 {
        cluster.members[0].now_ms += 100;
        cluster.members[1].now_ms += 100;
        cluster.exchange(&[0, 1, 2]);
    }
    assert_eq!(cluster.members[1].node.view().leader(), cluster.id(0));
    assert!(auth.tokens().is_empty());
}
