//! Users, roles and permissions.

use etch_api::Method;
use etch_api::pb::authpb;
pub use etch_api::pb::authpb::permission::Type as PermissionType;
use etch_api::pb::etcdserverpb as pb;

use crate::bytes::IntoBytes;
use crate::client::Client;
use crate::error::Result;

/// The key range of a permission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeySpan {
    /// The first key.
    pub key: bytes::Bytes,
    /// The exclusive end of the range, as in a range request. Empty means only `key`, and a zero
    /// byte means all keys from `key` on.
    pub range_end: bytes::Bytes,
}

impl KeySpan {
    /// Creates a range that contains only `key`.
    pub fn key(key: impl IntoBytes) -> KeySpan {
        KeySpan { key: key.into_bytes(), range_end: bytes::Bytes::new() }
    }

    /// The keys from `key` up to `end`, which is excluded.
    pub fn range(key: impl IntoBytes, end: impl IntoBytes) -> KeySpan {
        KeySpan { key: key.into_bytes(), range_end: end.into_bytes() }
    }

    /// All keys with this prefix.
    pub fn prefix(prefix: impl IntoBytes) -> KeySpan {
        let (key, range_end) = etch_api::KeyRange::prefix(prefix.into_bytes()).to_parts();
        KeySpan { key, range_end }
    }

    /// Creates a range of all keys that are greater than or equal to `key`.
    pub fn from_key(key: impl IntoBytes) -> KeySpan {
        KeySpan::range(key, "\0")
    }
}

macro_rules! calls {
    ($(
        $(#[$doc:meta])*
        $name:ident($($arg:ident),*) $method:ident $request:ident { $($field:ident: $value:expr),* } $response:ident;
    )*) => {
        $(
            $(#[$doc])*
            pub async fn $name(&self, $($arg: impl Into<String>),*) -> Result<pb::$response> {
                let request = pb::$request { $($field: $value),* };
                self.core.call(&self.options, Method::$method, request).await
            }
        )*
    };
}

/// Calls of the Auth service.
///
/// ```
/// use etch_client::{KeySpan, PermissionType};
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// client.role_add("readers").await?;
/// client.role_grant_permission("readers", KeySpan::prefix("public/"), PermissionType::Read).await?;
/// client.user_add("alice", "secret").await?;
/// client.user_grant_role("alice", "readers").await?;
/// # Ok(()) }
/// ```
impl Client {
    calls! {
        /// Turns authentication on. There must be a user `root` with the role `root`.
        auth_enable() AuthEnable AuthEnableRequest {} AuthEnableResponse;
        /// Turns authentication off.
        auth_disable() AuthDisable AuthDisableRequest {} AuthDisableResponse;
        /// Whether authentication is on.
        auth_status() AuthStatus AuthStatusRequest {} AuthStatusResponse;
        /// Requests a token for a user. With [`crate::Config::user`], the client logs in by itself.
        authenticate(name, password) Authenticate
            AuthenticateRequest { name: name.into(), password: password.into() } AuthenticateResponse;
        /// Adds a user with a password.
        user_add(name, password) UserAdd AuthUserAddRequest {
            name: name.into(), password: password.into(),
            options: Some(authpb::UserAddOptions { no_password: false }), hashed_password: String::new()
        } AuthUserAddResponse;
        /// Adds a user without a password, who can authenticate only with a client certificate.
        user_add_without_password(name) UserAdd AuthUserAddRequest {
            name: name.into(), password: String::new(),
            options: Some(authpb::UserAddOptions { no_password: true }), hashed_password: String::new()
        } AuthUserAddResponse;
        /// Lists the roles of a user.
        user_get(name) UserGet AuthUserGetRequest { name: name.into() } AuthUserGetResponse;
        /// Lists all users.
        user_list() UserList AuthUserListRequest {} AuthUserListResponse;
        /// Deletes a user.
        user_delete(name) UserDelete AuthUserDeleteRequest { name: name.into() } AuthUserDeleteResponse;
        /// Changes a user's password.
        user_change_password(name, password) UserChangePassword AuthUserChangePasswordRequest {
            name: name.into(), password: password.into(), hashed_password: String::new()
        } AuthUserChangePasswordResponse;
        /// Grants a role to a user.
        user_grant_role(user, role) UserGrantRole
            AuthUserGrantRoleRequest { user: user.into(), role: role.into() } AuthUserGrantRoleResponse;
        /// Revokes a role from a user.
        user_revoke_role(user, role) UserRevokeRole
            AuthUserRevokeRoleRequest { name: user.into(), role: role.into() } AuthUserRevokeRoleResponse;
        /// Adds a role.
        role_add(name) RoleAdd AuthRoleAddRequest { name: name.into() } AuthRoleAddResponse;
        /// Lists the permissions of a role.
        role_get(name) RoleGet AuthRoleGetRequest { role: name.into() } AuthRoleGetResponse;
        /// Lists all roles.
        role_list() RoleList AuthRoleListRequest {} AuthRoleListResponse;
        /// Deletes a role.
        role_delete(name) RoleDelete AuthRoleDeleteRequest { role: name.into() } AuthRoleDeleteResponse;
    }

    /// Grants a role a permission on a key range.
    pub async fn role_grant_permission(
        &self,
        role: impl Into<String>,
        keys: KeySpan,
        what: PermissionType,
    ) -> Result<pb::AuthRoleGrantPermissionResponse> {
        let perm =
            authpb::Permission { perm_type: what as i32, key: keys.key, range_end: keys.range_end };
        let request = pb::AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(perm) };
        self.core.call(&self.options, Method::RoleGrantPermission, request).await
    }

    /// Revokes a role's permission on a key range.
    pub async fn role_revoke_permission(
        &self,
        role: impl Into<String>,
        keys: KeySpan,
    ) -> Result<pb::AuthRoleRevokePermissionResponse> {
        let request = pb::AuthRoleRevokePermissionRequest {
            role: role.into(),
            key: keys.key,
            range_end: keys.range_end,
        };
        self.core.call(&self.options, Method::RoleRevokePermission, request).await
    }
}
