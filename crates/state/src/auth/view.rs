//! Users, roles and permissions at one revision, as an immutable value, and the permissions of a
//! caller.
//!
//! Each change makes a new view. Tens of thousands of users with many changes a second would need
//! persistent maps.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use etch_api::Error;
use etch_api::pb::authpb;
use etch_api::pb::authpb::permission::Type;
use etch_disk::backend::{Batch, Bucket, Snapshot};
use etch_mutant::mutant;
use prost::Message;

use super::ranges::Ranges;
use super::{ROOT, Who};
use crate::meta::damaged;
use crate::row_hash::{RowName, hash_row};

pub(super) const ENABLED: &[u8] = b"authEnabled";
pub(super) const REVISION: &[u8] = b"authRevision";

/// What a caller wants to do with keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Read access.
    Read,
    /// Write access.
    Write,
}

/// The combined permissions of a user's roles.
#[derive(Clone, Debug, Default)]
struct Permissions {
    read: Ranges,
    write: Ranges,
}

/// A user and what it may do.
#[derive(Clone)]
pub struct User {
    pub(super) row: authpb::User,
    granted: Permissions,
    /// The auth revision at which the user was added or last changed password. It is not stored: a
    /// user loaded from the file gets the file's auth revision.
    password_revision: u64,
}

/// Omits the password hash.
impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User")
            .field("name", &self.row.name)
            .field("roles", &self.row.roles)
            .finish()
    }
}

impl User {
    /// The bcrypt hash of the user's password.
    pub fn password_hash(&self) -> &[u8] {
        &self.row.password
    }

    /// Whether the user is known to have had its present password at this auth revision.
    pub fn had_password_at(&self, revision: u64) -> bool {
        self.password_revision <= revision
    }

    /// Whether the user has no password, and can authenticate only with a certificate.
    pub fn has_no_password(&self) -> bool {
        self.row.options.as_ref().is_some_and(|options| options.no_password)
    }

    /// The user's roles, sorted by name.
    pub fn roles(&self) -> &[String] {
        &self.row.roles
    }

    /// Whether the user has this role.
    pub fn has_role(&self, role: &str) -> bool {
        self.row.roles.iter().any(|r| r == role)
    }
}

/// The auth store at one revision.
#[derive(Clone, Debug, Default)]
pub struct View {
    pub(super) enabled: bool,
    pub(super) revision: u64,
    pub(super) users: BTreeMap<Box<str>, Arc<User>>,
    pub(super) roles: BTreeMap<Box<str>, Arc<authpb::Role>>,
}

fn name(key: &[u8], what: &str) -> io::Result<Box<str>> {
    let name =
        std::str::from_utf8(key).map_err(|_| damaged(format!("a {what}'s name is no text")))?;
    Ok(name.into())
}

/// Whether authentication is enabled in a database file.
pub fn is_enabled_in(snapshot: &Snapshot) -> io::Result<bool> {
    Ok(snapshot.get(Bucket::Auth, ENABLED)?.is_some_and(|value| value == [1]))
}

/// Returns the revision of the users and roles, if the file has one.
pub fn revision_in(snapshot: &Snapshot) -> io::Result<Option<u64>> {
    let Some(value) = snapshot.get(Bucket::Auth, REVISION)? else { return Ok(None) };
    let bytes =
        value.try_into().map_err(|_| damaged("the auth revision is not a number".to_owned()))?;
    Ok(Some(u64::from_be_bytes(bytes)))
}

impl View {
    /// Loads the view from the committed file.
    pub(crate) fn load(snapshot: &Snapshot) -> io::Result<Self> {
        let mut view = Self { enabled: is_enabled_in(snapshot)?, ..Self::default() };
        if let Some(revision) = revision_in(snapshot)? {
            view.revision = revision;
        }
        let mut rows = snapshot.cursor(Bucket::AuthRoles)?;
        while let Some((key, value)) = rows.next()? {
            let row =
                authpb::Role::decode(value).map_err(|e| damaged(format!("a role's row: {e}")))?;
            view.roles.insert(name(key, "role")?, Arc::new(row));
        }
        let mut rows = snapshot.cursor(Bucket::AuthUsers)?;
        while let Some((key, value)) = rows.next()? {
            let row =
                authpb::User::decode(value).map_err(|e| damaged(format!("a user's row: {e}")))?;
            let user =
                User { row, granted: Permissions::default(), password_revision: view.revision };
            view.users.insert(name(key, "user")?, Arc::new(user));
        }
        view.merge_permissions();
        Ok(view)
    }

    /// Hashes users, roles and permissions for the state digest. Password hashes are omitted,
    /// because up to etcd 3.4 each member salted them separately. The order and duplicates of
    /// permissions are ignored, because they depend on an unstable sort in etcd. The auth revision
    /// counts only while authentication is enabled.
    pub(crate) fn digest(&self) -> u64 {
        mutant!(DigestWithoutUsers, return 0);
        self.digest_rows().into_iter().map(|(_, hash)| hash).fold(0, u64::wrapping_add)
    }

    /// The rows whose sum is [`View::digest`].
    pub(crate) fn digest_rows(&self) -> Vec<(RowName, u64)> {
        let sum = |hashes: BTreeSet<u64>| hashes.into_iter().fold(0, u64::wrapping_add);
        let revision = (RowName::AuthRevision, hash_row(&[], &[self.revision]));
        let mut rows = Vec::from_iter(self.enabled.then_some(revision));
        for (name, user) in &self.users {
            let exists = hash_row(&[b"user", name.as_bytes()], &[user.has_no_password().into()]);
            let grant =
                |role: &String| hash_row(&[b"grant", name.as_bytes(), role.as_bytes()], &[]);
            let grants = user.roles().iter().map(grant).collect();
            rows.push((RowName::User(name.to_string()), exists));
            rows.push((RowName::RolesOf(name.to_string()), sum(grants)));
        }
        for (name, role) in &self.roles {
            let permission = |p: &authpb::Permission| {
                hash_row(&[name.as_bytes(), &p.key, &p.range_end], &[p.perm_type as u64])
            };
            let permissions = role.key_permission.iter().map(permission).collect();
            rows.push((
                RowName::Role(name.to_string()),
                hash_row(&[b"role", name.as_bytes()], &[]),
            ));
            rows.push((RowName::PermissionsOf(name.to_string()), sum(permissions)));
        }
        rows
    }

    /// An injected bug for mutation tests: keeps the old permissions instead of those in the file.
    pub(super) fn keep_permissions(&mut self, before: &View) {
        for (name, user) in &mut self.users {
            let old = before.users.get(name).map(|old| old.granted.clone());
            Arc::make_mut(user).granted = old.unwrap_or_default();
        }
    }

    /// Sets the auth revision to 1 if the auth store has no revision yet. Returns whether the revision was set.
    pub(super) fn begin(&mut self, batch: &mut Batch) -> bool {
        let is_new = self.revision == 0;
        if is_new {
            self.count_change(batch);
        }
        is_new
    }

    /// Increments the auth revision.
    pub(super) fn count_change(&mut self, batch: &mut Batch) {
        self.revision += 1;
        let bytes = Bytes::copy_from_slice(&self.revision.to_be_bytes());
        batch.put(Bucket::Auth, REVISION, bytes);
    }

    /// Recomputes each user's permissions from its roles.
    pub(super) fn merge_permissions(&mut self) {
        let Self { users, roles, .. } = self;
        for user in users.values_mut() {
            let granted = granted(&user.row.roles, roles);
            Arc::make_mut(user).granted = granted;
        }
    }

    /// Stores a user and computes its permissions. The caller increments the revision afterwards.
    pub(super) fn set_user(&mut self, row: authpb::User, batch: &mut Batch) {
        let name = String::from_utf8_lossy(&row.name).into_owned().into_boxed_str();
        let value = Bytes::from(row.encode_to_vec());
        batch.put(Bucket::AuthUsers, row.name.clone(), value);
        let granted = granted(&row.roles, &self.roles);
        let password_revision = match self.user(&name) {
            Some(old) if old.row.password == row.password => old.password_revision,
            _ => self.revision + 1,
        };
        self.users.insert(name, Arc::new(User { row, granted, password_revision }));
    }

    /// Stores a role, and updates the permissions of all its users.
    pub(super) fn set_role(&mut self, row: authpb::Role, batch: &mut Batch) {
        let name = String::from_utf8_lossy(&row.name).into_owned().into_boxed_str();
        batch.put(Bucket::AuthRoles, row.name.clone(), Bytes::from(row.encode_to_vec()));
        self.roles.insert(name.clone(), Arc::new(row));
        let Self { users, roles, .. } = self;
        for user in users.values_mut().filter(|user| user.has_role(&name)) {
            let granted = granted(&user.row.roles, roles);
            Arc::make_mut(user).granted = granted;
        }
    }

    /// Whether authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Returns the auth revision, which grows with every change of users, roles and permissions.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Looks up a user by name.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name).map(|user| &**user)
    }

    /// All users' names, in order.
    pub fn user_names(&self) -> impl Iterator<Item = &str> {
        self.users.keys().map(|name| &**name)
    }

    /// All roles' names, in order.
    pub fn role_names(&self) -> impl Iterator<Item = &str> {
        self.roles.keys().map(|name| &**name)
    }

    /// What a role allows; nothing if there is no such role.
    pub fn permissions(&self, role: &str) -> &[authpb::Permission] {
        self.roles.get(role).map_or(&[], |role| &role.key_permission)
    }

    /// Fails unless the caller has the role `root`, or authentication is disabled.
    pub fn check_admin(&self, who: Who<'_>) -> Result<(), Error> {
        if !self.enabled {
            return Ok(());
        }
        if who.username.is_empty() {
            return Err(Error::UserEmpty);
        }
        let user = self.user(who.username).ok_or(Error::UserNotFound)?;
        if user.has_role(ROOT) { Ok(()) } else { Err(Error::PermissionDenied) }
    }

    /// Checks that the caller has the given access to all keys of a range.
    pub(super) fn check(
        &self,
        who: Who<'_>,
        access: Access,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), Error> {
        if !self.enabled {
            return Ok(());
        }
        if who.revision == 0 {
            return Err(Error::UserEmpty);
        }
        if who.revision < self.revision {
            return Err(Error::AuthOldRevision);
        }
        let user = self.user(who.username).ok_or(Error::PermissionDenied)?;
        let granted = match access {
            Access::Read => &user.granted.read,
            Access::Write => &user.granted.write,
        };
        if user.has_role(ROOT) || granted.cover(key, range_end) {
            return Ok(());
        }
        Err(Error::PermissionDenied)
    }
}

fn granted(names: &[String], roles: &BTreeMap<Box<str>, Arc<authpb::Role>>) -> Permissions {
    let permissions: Vec<&authpb::Permission> = names
        .iter()
        .filter_map(|name| roles.get(&**name))
        .flat_map(|r| &r.key_permission)
        .collect();
    let of = |wanted: Type| {
        let has = move |p: &&&authpb::Permission| {
            Type::try_from(p.perm_type).is_ok_and(|t| t == wanted || t == Type::Readwrite)
        };
        Ranges::merge(permissions.iter().filter(has).map(|p| (&p.key, &p.range_end)))
    };
    Permissions { read: of(Type::Read), write: of(Type::Write) }
}
