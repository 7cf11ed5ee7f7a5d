//! Changes to users, roles and permissions, with one function per request. A change that fails has
//! no effect. The caller's permission is checked in `apply`, not here.

use std::io;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bcrypt::Version;
use bytes::Bytes;
use etch_api::Error;
use etch_api::committed::{self, User};
use etch_api::pb::authpb::{Permission, Role, UserAddOptions};
use etch_disk::backend::{Batch, Bucket, Snapshot};
use sha2::{Digest as _, Sha256};

use super::ranges::is_grantable;
use super::view::ENABLED;
use super::{ROOT, View, order};

/// The result of a change to users or roles: `Ok(true)` if the request changed anything.
pub(super) type Changed = Result<bool, Error>;

/// Changes users and roles in a copy of the auth store (`view`), and writes the changed rows to `batch`.
pub(super) struct Editor<'a> {
    pub view: View,
    pub batch: &'a mut Batch,
    /// The ID of the request that is applied.
    pub request_id: u64,
}

impl Editor<'_> {
    /// Enables authentication, which requires the user `root`.
    pub fn enable(&mut self) -> Changed {
        if self.view.enabled {
            return Ok(false);
        }
        let root = self.view.user(ROOT).ok_or(Error::RootUserNotExist)?;
        if !root.has_role(ROOT) {
            return Err(Error::RootRoleNotExist);
        }
        self.set_enabled(true);
        Ok(true)
    }

    /// Disables authentication.
    pub fn disable(&mut self) -> Changed {
        if !self.view.enabled {
            return Ok(false);
        }
        self.set_enabled(false);
        self.count();
        Ok(true)
    }

    fn set_enabled(&mut self, enabled: bool) {
        self.view.enabled = enabled;
        self.batch.put(Bucket::Auth, ENABLED, Bytes::copy_from_slice(&[u8::from(enabled)]));
    }

    fn count(&mut self) {
        self.view.count_change(self.batch);
    }

    fn row(&self, user: &[u8]) -> Result<User, Error> {
        self.view.user_by_bytes(user).map(|user| user.row.clone()).ok_or(Error::UserNotFound)
    }

    fn set_user(&mut self, row: User) -> Changed {
        self.view.set_user(row, self.batch);
        self.count();
        Ok(true)
    }

    /// Adds a user.
    pub fn add_user(&mut self, request: &committed::AuthUserAddRequest) -> Changed {
        if request.name.is_empty() {
            return Err(Error::UserEmpty);
        }
        check_name_length(&request.name)?;
        if self.view.user_by_bytes(&request.name).is_some() {
            return Err(Error::UserAlreadyExist);
        }
        let options = request.options.unwrap_or(UserAddOptions { no_password: false });
        let password = match options.no_password {
            true => Vec::new(),
            false => self.password_hash(&request.password, &request.hashed_password)?,
        };
        let name = request.name.clone();
        self.set_user(User { name, password, roles: Vec::new(), options: Some(options) })
    }

    /// Deletes a user.
    pub fn delete_user(&mut self, request: &committed::AuthUserDeleteRequest) -> Changed {
        if self.view.enabled && request.name == ROOT.as_bytes() {
            return Err(Error::InvalidAuthMgmt);
        }
        self.view.user_by_bytes(&request.name).ok_or(Error::UserNotFound)?;
        self.view.delete_user(&request.name, self.batch);
        self.count();
        Ok(true)
    }

    /// Changes a user's password.
    pub fn change_password(
        &mut self,
        request: &committed::AuthUserChangePasswordRequest,
    ) -> Changed {
        let mut row = self.row(&request.name)?;
        let has_none = row.options.is_some_and(|options| options.no_password);
        row.password = match has_none {
            true => Vec::new(),
            false => self.password_hash(&request.password, &request.hashed_password)?,
        };
        self.set_user(row)
    }

    /// Returns the hash that an entry gives to a user. Up to etcd 3.4, entries have the plain
    /// password instead. Its salt comes from the entry, so that all members store the same hash.
    fn password_hash(&self, plain: &[u8], hashed: &[u8]) -> Result<Vec<u8>, Error> {
        /// The default of `--bcrypt-cost`. Apply must not depend on a member's flags.
        const COST: u32 = 10;
        if plain.is_empty() || !hashed.is_empty() {
            return STANDARD.decode(hashed).map_err(|_| Error::AuthFailed);
        }
        let seed =
            Sha256::digest([self.request_id, self.view.revision].map(u64::to_be_bytes).concat());
        let salt = std::array::from_fn(|i| seed[i]);
        let hash = bcrypt::hash_with_salt(plain, COST, salt).map_err(|_| Error::AuthFailed)?;
        Ok(hash.format_for_version(Version::TwoA).into())
    }

    /// Grants a role to a user. The role `root` need not exist.
    pub fn grant_role(&mut self, request: &committed::AuthUserGrantRoleRequest) -> Changed {
        let mut row = self.row(&request.user)?;
        if request.role != ROOT.as_bytes() && !self.view.roles.contains_key(&*request.role) {
            return Err(Error::RoleNotFound);
        }
        match row.roles.binary_search(&request.role) {
            Ok(_) => Ok(false),
            Err(at) => {
                row.roles.insert(at, request.role.clone());
                self.set_user(row)
            }
        }
    }

    /// Revokes a role from a user.
    pub fn revoke_role(&mut self, request: &committed::AuthUserRevokeRoleRequest) -> Changed {
        if self.view.enabled && request.name == ROOT.as_bytes() && request.role == ROOT.as_bytes() {
            return Err(Error::InvalidAuthMgmt);
        }
        let mut row = self.row(&request.name)?;
        if !lose(&mut row.roles, &request.role) {
            return Err(Error::RoleNotGranted);
        }
        self.set_user(row)
    }

    /// Creates a role without permissions.
    pub fn add_role(&mut self, request: &committed::AuthRoleAddRequest) -> Changed {
        if request.name.is_empty() {
            return Err(Error::RoleEmpty);
        }
        check_name_length(&request.name)?;
        if self.view.roles.contains_key(&*request.name) {
            return Err(Error::RoleAlreadyExist);
        }
        let name = Bytes::copy_from_slice(&request.name);
        self.set_role(Role { name, key_permission: Vec::new() })
    }

    /// Deletes a role, and takes it from all users.
    pub fn delete_role(&mut self, request: &committed::AuthRoleDeleteRequest) -> Changed {
        if self.view.enabled && request.role == ROOT.as_bytes() {
            return Err(Error::InvalidAuthMgmt);
        }
        self.view.roles.get(&*request.role).ok_or(Error::RoleNotFound)?;
        self.view.delete_role(&request.role, self.batch);
        self.count();
        Ok(true)
    }

    /// Grants a permission to a role. It does not always replace an existing permission on the same
    /// range: see [`View::plan_grant`].
    pub fn grant_permission(
        &mut self,
        request: &committed::AuthRoleGrantPermissionRequest,
    ) -> Changed {
        let wanted = request.perm.as_ref().ok_or(Error::PermissionNotGiven)?;
        if !is_grantable(&wanted.key, &wanted.range_end) {
            return Err(Error::InvalidAuthMgmt);
        }
        let mut row = self.role(&request.name)?;
        // Like etcd, compare only the first permission with this key, so that both write the same row.
        let at = row.key_permission.partition_point(|p| p.key < wanted.key);
        match row.key_permission.get_mut(at) {
            Some(p) if p.key == wanted.key && p.range_end == wanted.range_end => {
                p.perm_type = wanted.perm_type;
            }
            _ => {
                row.key_permission.push(wanted.clone());
                order::sort(&mut row.key_permission, self.request_id);
            }
        }
        self.set_role(row)
    }

    /// Revokes a role's permission on a range.
    pub fn revoke_permission(
        &mut self,
        request: &committed::AuthRoleRevokePermissionRequest,
    ) -> Changed {
        let mut row = self.role(&request.role)?;
        let before = row.key_permission.len();
        let is_it = |p: &Permission| p.key == request.key && p.range_end == request.range_end;
        row.key_permission.retain(|p| !is_it(p));
        if row.key_permission.len() == before {
            return Err(Error::PermissionNotGranted);
        }
        self.set_role(row)
    }

    fn role(&self, name: &[u8]) -> Result<Role, Error> {
        self.view.roles.get(name).cloned().ok_or(Error::RoleNotFound)
    }

    fn set_role(&mut self, row: Role) -> Changed {
        self.view.set_role(row, self.batch);
        self.count();
        Ok(true)
    }
}

/// Turns authentication on in a file that no server uses, and gives `root` the password with this bcrypt hash. A new
/// store gets the rows of `user add root`, `role add root`, `user grant-role root root` and `auth enable`.
pub fn enable_root(snapshot: &Snapshot, hash: &[u8], batch: &mut Batch) -> io::Result<()> {
    let mut editor = Editor { view: View::load(snapshot)?, batch, request_id: 0 };
    editor.view.begin(editor.batch);
    let name = Bytes::from_static(ROOT.as_bytes());
    let roles = editor.row(&name).map(|row| row.roles).unwrap_or_default();
    let options = Some(UserAddOptions { no_password: false });
    let user = User { name: name.to_vec(), password: hash.to_vec(), roles, options };
    let change = || {
        editor.set_user(user)?;
        if editor.role(&name).is_err() {
            editor.set_role(Role { name, key_permission: Vec::new() })?;
        }
        editor.grant_role(&committed::AuthUserGrantRoleRequest {
            user: ROOT.into(),
            role: ROOT.into(),
        })?;
        editor.enable()
    };
    change().map(drop).map_err(|error| io::Error::other(error.to_string()))
}

fn lose(roles: &mut Vec<Vec<u8>>, role: &[u8]) -> bool {
    let before = roles.len();
    roles.retain(|r| r != role);
    roles.len() != before
}

/// The longest name that fits a key of the B+tree. etcd exits on a longer one.
const NAME_MAX: usize = 32_768;

/// Rejects a user or role name that is too long. Called in apply, and also before proposing,
/// because an etcd member would exit on such an entry.
pub fn check_name_length(name: impl AsRef<[u8]>) -> Result<(), Error> {
    if name.as_ref().len() > NAME_MAX { Err(Error::InvalidAuthMgmt) } else { Ok(()) }
}
