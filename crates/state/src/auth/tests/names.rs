//! Names that are not UTF-8, which etcd 3.5 and 3.6 accept from clients.

use etch_api::{committed, wire};

use super::*;

const ONE: &[u8] = b"\xd4\xcb";
/// A lossy conversion to text would make this name equal to `ONE`.
const OTHER: &[u8] = b"\xd5\xcb";

/// Encodes a message whose fields 1, 2 and so on have these bytes.
fn fields(values: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    (1..).zip(values).for_each(|(number, value)| wire::field_bytes(number, value, &mut out));
    out
}

fn send(world: &mut World, user: &[u8], kind: K, body: &[&[u8]]) -> Result<Bytes, Error> {
    let mut header = Vec::new();
    wire::field_bytes(2, user, &mut header);
    wire::field_varint(3, world.state.auth().revision(), &mut header);
    let mut entry = Vec::new();
    wire::field_bytes(100, &header, &mut entry);
    wire::field_bytes(kind.tag(), &fields(body), &mut entry);
    world.log.push(entry.into());
    world.apply_from().pop().unwrap().map(|reply| reply.body)
}

#[test]
fn users_and_roles_are_told_apart_by_their_bytes() {
    let mut world = World::enabled();
    let admin = |world: &mut World, kind, body: &[&[u8]]| send(world, b"root", kind, body);
    assert_eq!(admin(&mut world, K::AuthRoleGet, &[ONE]), Err(Error::RoleNotFound));
    for name in [ONE, OTHER] {
        admin(&mut world, K::AuthUserAdd, &[name]).unwrap();
        admin(&mut world, K::AuthRoleAdd, &[name]).unwrap();
        admin(&mut world, K::AuthUserGrantRole, &[name, name]).unwrap();
    }
    let perm = Permission { perm_type: Type::Write.into(), key: "k".into(), ..Default::default() };
    admin(&mut world, K::AuthRoleGrantPermission, &[ONE, &perm.encode_to_vec()]).unwrap();
    for _ in 0..2 {
        assert!(send(&mut world, ONE, K::Put, &[b"k"]).is_ok());
        assert!(denied(&send(&mut world, OTHER, K::Put, &[b"k"])));
        assert!(denied(&send(&mut world, br"\xd4\xcb", K::Put, &[b"k"])));
        world.commit();
        world.restart();
    }
    let list = pb::AuthUserListResponse::decode(admin(&mut world, K::AuthUserList, &[]).unwrap());
    assert_eq!(list.unwrap().users, ["root", r"\xd4\xcb", r"\xd5\xcb"]);

    admin(&mut world, K::AuthUserChangePassword, &[ONE, b"\xff", b"aGFzaA=="]).unwrap();
    let login =
        committed::InternalAuthenticateRequest { name: ONE.into(), simple_token: "t".into() };
    world.by("", K::Authenticate, &login).unwrap();
    assert!(world.state.auth().tokens().is_empty());
    admin(&mut world, K::AuthUserGet, &[ONE]).unwrap();
    admin(&mut world, K::AuthRoleRevokePermission, &[ONE, b"k"]).unwrap();
    assert!(denied(&send(&mut world, ONE, K::Put, &[b"k"])));
    admin(&mut world, K::AuthUserRevokeRole, &[ONE, ONE]).unwrap();
    admin(&mut world, K::AuthUserDelete, &[ONE]).unwrap();
    admin(&mut world, K::AuthRoleDelete, &[OTHER]).unwrap();
    world.commit();
    world.restart();
    let view = world.state.auth().view();
    assert!(
        view.user_by_bytes(ONE).is_none() && view.user_by_bytes(OTHER).unwrap().roles().is_empty()
    );
    assert_eq!(Vec::from_iter(view.role_names()), [b"root", ONE]);
}
