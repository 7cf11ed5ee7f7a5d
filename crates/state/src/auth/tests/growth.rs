//! A change touches only the users and roles that it concerns, and gives the same view as a restart.

use super::*;

#[test]
fn a_change_shares_the_other_users_and_roles_with_the_previous_view() {
    let mut world = World::enabled();
    (0..300).for_each(|n| world.user_with(&format!("u{n}"), &[]));
    let old = world.state.auth().view();
    world.grant("u7", Type::Read, "a", "").unwrap();
    world.by("root", K::AuthRoleDelete, &pb::AuthRoleDeleteRequest { role: "u8".into() }).unwrap();
    let new = world.state.auth().view();
    let users = new.users.iter().filter(|(name, user)| !std::ptr::eq(*user, &old.users[*name]));
    assert_eq!(users.map(|(name, _)| &**name).collect::<Vec<_>>(), [b"u7", b"u8"]);
    let roles = new.roles.iter().filter(|(name, role)| !std::ptr::eq(*role, &old.roles[*name]));
    assert_eq!(roles.map(|(name, _)| &**name).collect::<Vec<_>>(), [b"u7"]);
}

#[test]
fn permissions_are_computed_once_for_users_with_equal_roles() {
    let mut world = World::enabled();
    for name in (0..100).map(|n| format!("u{n}")) {
        change(&mut world, 0, name.clone(), String::new(), "");
        change(&mut world, 3, String::new(), "shared".into(), "");
        change(&mut world, 6, name, "shared".into(), "");
    }
    world.grant("shared", Type::Read, "a", "").unwrap();
    for _ in 0..2 {
        let view = world.state.auth().view();
        assert_eq!(std::sync::Arc::strong_count(&view.users[&b"u7"[..]].granted), 100);
        world.commit();
        world.restart();
    }
}

/// Applies one change, which may be refused.
fn change(world: &mut World, kind: usize, name: String, role: String, key: &'static str) {
    let mut apply = |kind, body: Vec<u8>| {
        let header = Header { id: 9, username: "root", auth_revision: 0 };
        world.log.push(encode_entry_from(&header, kind, &body));
        world.apply_from();
    };
    match kind {
        0 | 1 => {
            let options = Some(UserAddOptions { no_password: kind == 0 });
            let request = pb::AuthUserAddRequest { name, options, ..Default::default() };
            apply(K::AuthUserAdd, request.encode_to_vec());
        }
        2 => apply(K::AuthUserDelete, pb::AuthUserDeleteRequest { name }.encode_to_vec()),
        3 | 4 => apply(K::AuthRoleAdd, pb::AuthRoleAddRequest { name: role }.encode_to_vec()),
        5 => apply(K::AuthRoleDelete, pb::AuthRoleDeleteRequest { role }.encode_to_vec()),
        6..=9 => {
            let request = pb::AuthUserGrantRoleRequest { user: name, role };
            apply(K::AuthUserGrantRole, request.encode_to_vec());
        }
        10 => {
            let request = pb::AuthUserRevokeRoleRequest { name, role };
            apply(K::AuthUserRevokeRole, request.encode_to_vec());
        }
        11 => {
            let (key, range_end) = (key.into(), Bytes::new());
            let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
            apply(K::AuthRoleRevokePermission, request.encode_to_vec());
        }
        12 => apply(K::AuthEnable, Vec::new()),
        13 => apply(K::AuthDisable, Vec::new()),
        _ => drop(world.grant(&role, Type::Read, key, "")),
    }
}

#[test]
fn the_digest_and_the_permissions_follow_from_the_rows_after_each_change() {
    const NAMES: [&str; 4] = ["a", "ab", "b", ROOT];
    let mut world = World::enabled();
    for round in 0..3000 {
        let roll = |die| crate::row_hash::hash_row(&[], &[round, die]) as usize;
        let [user, role, key] = [1, 2, 3].map(|die| NAMES[roll(die) % NAMES.len()]);
        change(&mut world, roll(0) % 17, user.into(), role.into(), key);
        if round % 100 == 0 {
            let before = world.shown();
            world.commit();
            world.restart();
            assert_eq!(world.shown(), before);
        }
        let mut view = View::clone(&world.state.auth().view());
        let hashes = view.digest_rows().into_iter().map(|(_, hash)| hash);
        assert_eq!(view.digest(), hashes.fold(0, u64::wrapping_add), "round {round}");
        for role in NAMES {
            let users =
                view.user_names().filter(|name| view.user_by_bytes(name).unwrap().has_role(role));
            assert!(users.eq(view.users_with(role).map(str::as_bytes)), "round {round}");
        }
        view.enabled = true;
        for (username, user) in &view.users {
            let who = Who { username, revision: view.revision() };
            let mut permissions = user.roles().iter().flat_map(|role| view.permissions(role));
            let may_read = user.has_role(ROOT) || permissions.any(|p| p.key == key);
            assert_eq!(view.check_read(who, key.as_bytes(), b"").is_ok(), may_read);
        }
    }
}

/// Members of different releases compare this number.
#[test]
fn the_digest_of_users_is_that_of_earlier_releases() {
    let mut world = World::enabled();
    world.user_with("ann", &[(Type::Readwrite, "a", "b"), (Type::Read, "c", "")]);
    assert_eq!(world.state.auth().view().digest(), 3_231_824_046_141_716_694);
}

#[test]
fn a_snapshot_ends_only_the_tokens_of_deleted_users_and_old_passwords() {
    let names = ["ann", "bob", "eve"];
    let (mut leader, mut follower) = (World::enabled(), World::enabled());
    names.iter().for_each(|name| follower.add_user(name));
    names[..2].iter().for_each(|name| leader.add_user(name));
    let change = pb::AuthUserChangePasswordRequest { name: "bob".into(), ..Default::default() };
    leader.by("root", K::AuthUserChangePassword, &change).unwrap();
    leader.commit();
    let auth = follower.state.auth();
    let tokens = [0, 1, 2].map(|i| auth.tokens().assign("prefix", i as u64 + 1, names[i]));
    auth.replace(View::load(&leader.backend.snapshot()).unwrap());
    assert_eq!(tokens.map(|token| auth.tokens().user(&token, 5).is_some()), [true, false, false]);
}
