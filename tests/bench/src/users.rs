//! Users for the benchmarks with authentication, and their first logins.

use etch_api::pb::authpb::{self, permission};
use etch_api::pb::etcdserverpb as pb;
use prost::Message;

use crate::call;
use crate::closed::{self, Lane, Requests, Until};
use crate::loads::{self, Scale};
use crate::measure::{Sample, Window};
use crate::requests::{self, DIGITS, Template};
use crate::server::Server;

/// The method for logins.
pub const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
const USER_ADD: &str = "/etcdserverpb.Auth/UserAdd";
/// The user that the loads log in as. It may read and write all benchmark keys.
const NAME: &str = "ann";
const PASSWORD: &str = "a password of some letters";

/// Builds the benchmark user's login request.
pub fn login() -> pb::AuthenticateRequest {
    pb::AuthenticateRequest { name: NAME.into(), password: PASSWORD.into() }
}

/// Creates users, enables authentication, and returns the auth token of the loads' user.
pub fn begin(server: &Server) -> anyhow::Result<String> {
    let to = server.addr();
    let add = |name: &str| {
        let request = pb::AuthUserAddRequest {
            name: name.into(),
            password: PASSWORD.into(),
            ..Default::default()
        };
        call::unary::<pb::AuthUserAddResponse>(to, USER_ADD, &request)
    };
    let grant = |user: &str, role: &str| {
        let request = pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        let path = "/etcdserverpb.Auth/UserGrantRole";
        call::unary::<pb::AuthUserGrantRoleResponse>(to, path, &request)
    };
    add("root")?;
    grant("root", "root")?;
    add(NAME)?;
    let request = pb::AuthRoleAddRequest { name: "loads".into() };
    call::unary::<pb::AuthRoleAddResponse>(to, "/etcdserverpb.Auth/RoleAdd", &request)?;
    let request = pb::AuthRoleGrantPermissionRequest {
        name: "loads".into(),
        perm: Some(authpb::Permission {
            perm_type: permission::Type::Readwrite.into(),
            key: requests::key_of(0).into(),
            range_end: requests::end().into(),
        }),
    };
    let path = "/etcdserverpb.Auth/RoleGrantPermission";
    call::unary::<pb::AuthRoleGrantPermissionResponse>(to, path, &request)?;
    grant(NAME, "loads")?;
    let request = pb::AuthEnableRequest {};
    call::unary::<pb::AuthEnableResponse>(to, "/etcdserverpb.Auth/AuthEnable", &request)?;
    call::unary::<pb::AuthenticateResponse>(to, AUTHENTICATE, &login()).map(|told| told.token)
}

/// Measures logins that all need bcrypt. Each user logs in only once, because etch remembers a
/// password that it has accepted.
pub fn first_logins(server: &mut Server, scale: &Scale) -> anyhow::Result<Sample> {
    /// About the logins that two cores check in a second.
    const USERS_PER_SECOND: f64 = 24.0;
    const CLIENTS: usize = 8;
    let users = (scale.time.as_secs_f64() * USERS_PER_SECOND) as u64;
    let mut engine = server.connect(CLIENTS)?;
    let mut call_for_each_user = |path, requests| {
        let lane = Lane { path, connections: CLIENTS, streams: 1, requests };
        closed::run(&mut engine, vec![lane], Until::Calls(users)).map(|mut all| all.remove(0))
    };
    let name = format!("user{}", String::from_utf8_lossy(DIGITS));
    let password = PASSWORD.to_owned();
    let add = pb::AuthUserAddRequest { name: name.clone(), password, ..Default::default() };
    call_for_each_user(USER_ADD, numbered(&add))?;
    begin(server)?;
    let window = Window::open(server)?;
    let logins = numbered(&pb::AuthenticateRequest { name, password: PASSWORD.into() });
    let outcome = call_for_each_user(AUTHENTICATE, logins)?;
    loads::summed(window, server, &outcome, outcome.calls)
}

/// Generates copies of `message` with the numbers 0, 1, 2 and so on.
fn numbered(message: &impl Message) -> Requests {
    let template = Template::new(message);
    let mut numbers = 0..;
    Box::new(move |out| template.write(out, || numbers.next().unwrap_or_default()))
}
