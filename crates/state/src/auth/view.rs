//! Users, roles and permissions at one revision, as an immutable value, and the permissions of a
//! caller.
//!
//! Each change makes a new view. The maps are persistent, so the new view shares all unchanged users and roles with the
//! previous view.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use etch_api::Error;
use etch_api::committed::{self, shown};
use etch_api::pb::authpb;
use etch_api::pb::authpb::permission::Type;
use etch_disk::backend::{Batch, Bucket, Snapshot};
use prost::Message;
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};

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
#[derive(Debug, Default)]
pub(super) struct Permissions {
    read: Ranges,
    write: Ranges,
}

/// A user and what it may do.
#[derive(Clone)]
pub struct User {
    pub(super) row: committed::User,
    /// Users with equal roles may share their permissions.
    pub(super) granted: Arc<Permissions>,
    since: Since,
}

/// The auth revisions at which a user was added and got its password. They are not stored: a user
/// loaded from a file gets the file's auth revision for both.
#[derive(Clone, Copy)]
struct Since {
    added: u64,
    password: u64,
    /// Before this revision, the user is known to have had another password, or not to have existed.
    /// Between this revision and `password`, the user's password is unknown.
    other_password_before: u64,
}

impl Since {
    fn added(revision: u64) -> Self {
        Self { added: revision, password: revision, other_password_before: revision }
    }

    fn loaded(revision: u64) -> Self {
        Self { other_password_before: 0, ..Self::added(revision) }
    }
}

/// Omits the password hash.
impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User")
            .field("name", &shown(&self.row.name))
            .field("roles", &self.role_names())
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
        self.since.password <= revision
    }

    /// Whether the user is known to have got its present password after this auth revision. After a
    /// restart, neither this nor [`User::had_password_at`] holds for the earlier revisions.
    pub fn got_password_after(&self, revision: u64) -> bool {
        revision < self.since.other_password_before
    }

    /// Whether the user is known to have existed at this auth revision. If not, the name may have
    /// belonged to another user, who was deleted.
    pub fn existed_at(&self, revision: u64) -> bool {
        self.since.added <= revision
    }

    /// Whether the user has no password, and can authenticate only with a certificate.
    pub fn has_no_password(&self) -> bool {
        self.row.options.as_ref().is_some_and(|options| options.no_password)
    }

    /// The user's roles, sorted by name.
    pub fn roles(&self) -> &[Vec<u8>] {
        &self.row.roles
    }

    /// The user's roles as text, for a response.
    pub fn role_names(&self) -> Vec<String> {
        self.row.roles.iter().map(|role| shown(role)).collect()
    }

    /// Whether the user has this role.
    pub fn has_role(&self, role: impl AsRef<[u8]>) -> bool {
        self.row.roles.iter().any(|r| r == role.as_ref())
    }
}

/// The auth store at one revision.
#[derive(Clone, Default)]
pub struct View {
    pub(super) enabled: bool,
    pub(super) revision: u64,
    /// Only `replace_user` may change the rows.
    pub(super) users: ByName<User>,
    /// Only `replace_role` may change the rows.
    pub(super) roles: ByName<authpb::Role>,
    /// The names of each role's users. A user can have the role `root` without an entry in `roles`.
    users_by_role: ByName<RedBlackTreeSetSync<Arc<[u8]>>>,
    /// The sum of the row hashes of `users` and `roles`.
    rows_hash: u64,
}

type ByName<T> = RedBlackTreeMapSync<Arc<[u8]>, T>;

/// Omits the shape of the trees, which depends on the order of the changes.
impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View")
            .field("enabled", &self.enabled)
            .field("revision", &self.revision)
            .field("users", &Vec::from_iter(&self.users))
            .field("roles", &Vec::from_iter(&self.roles))
            .finish_non_exhaustive()
    }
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
            view.replace_role(key, Some(row));
        }
        let mut rows = snapshot.cursor(Bucket::AuthUsers)?;
        let mut by_roles = BTreeMap::new();
        while let Some((key, value)) = rows.next()? {
            let row = committed::decode::<committed::User>(&Bytes::copy_from_slice(value))
                .map_err(|e| damaged(format!("a user's row: {e}")))?;
            let granted = granted_once(&row.roles, &view.roles, &mut by_roles);
            let user = User { row, granted, since: Since::loaded(view.revision) };
            view.replace_user(key, Some(user));
        }
        Ok(view)
    }

    /// Hashes users, roles and permissions for the state digest. Password hashes are omitted,
    /// because up to etcd 3.4 each member salted them separately. The order and duplicates of
    /// permissions are ignored, because they depend on an unstable sort in etcd. The auth revision
    /// counts only while authentication is enabled.
    pub(crate) fn digest(&self) -> u64 {
        self.rows_hash.wrapping_add(self.revision_hash().unwrap_or(0))
    }

    fn revision_hash(&self) -> Option<u64> {
        self.enabled.then(|| hash_row(&[], &[self.revision]))
    }

    /// The rows whose sum is [`View::digest`].
    pub(crate) fn digest_rows(&self) -> Vec<(RowName, u64)> {
        let mut rows =
            Vec::from_iter(self.revision_hash().map(|hash| (RowName::AuthRevision, hash)));
        for (name, user) in &self.users {
            let [exists, roles] = user_hashes(name, user);
            rows.push((RowName::User(shown(name)), exists));
            rows.push((RowName::RolesOf(shown(name)), roles));
        }
        for (name, role) in &self.roles {
            let [exists, permissions] = role_hashes(name, role);
            rows.push((RowName::Role(shown(name)), exists));
            rows.push((RowName::PermissionsOf(shown(name)), permissions));
        }
        rows
    }

    /// For a view from a snapshot: takes each user whose password hash is the same as in `before`
    /// for the same user. A snapshot cannot tell a new password from a new user of the same name, so
    /// all other users count as new.
    pub(super) fn recognize_users(&mut self, before: &View) {
        for (name, old) in &before.users {
            let Some(user) = self.users.get_mut(name) else { continue };
            if user.row.password == old.row.password {
                user.since = old.since;
            } else {
                user.since.other_password_before = self.revision.min(before.revision + 1);
            }
        }
    }

    /// An injected bug for mutation tests: keeps the old permissions instead of those in the file.
    pub(super) fn keep_permissions(&mut self, before: &View) {
        for (name, user) in &self.users.clone() {
            let granted =
                before.user_by_bytes(name).map(|old| Arc::clone(&old.granted)).unwrap_or_default();
            self.replace_user(name, Some(User { granted, ..user.clone() }));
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

    /// Adds, replaces or removes a user in memory, and updates the digest and the users of each role.
    fn replace_user(&mut self, name: &[u8], new: Option<User>) {
        let name = Arc::<[u8]>::from(name);
        let versions = [self.users.get(&name), new.as_ref()];
        let [old_hash, new_hash] =
            versions.map(|user| user.map_or(0, |user| sum(user_hashes(&name, user))));
        self.rows_hash = self.rows_hash.wrapping_sub(old_hash).wrapping_add(new_hash);
        let [old_roles, new_roles] =
            versions.map(|user| user.into_iter().flat_map(User::roles).collect::<BTreeSet<_>>());
        for role in old_roles.symmetric_difference(&new_roles) {
            let users = self.users_by_role.get(role.as_slice()).cloned().unwrap_or_default();
            let users = match new_roles.contains(role) {
                true => users.insert(Arc::clone(&name)),
                false => users.remove(&name),
            };
            replace(
                &mut self.users_by_role,
                role.as_slice().into(),
                (!users.is_empty()).then_some(users),
            );
        }
        replace(&mut self.users, name, new);
    }

    /// Adds, replaces or removes a role in memory, and updates the digest.
    fn replace_role(&mut self, name: &[u8], new: Option<authpb::Role>) {
        let [old_hash, new_hash] = [self.roles.get(name), new.as_ref()]
            .map(|role| role.map_or(0, |role| sum(role_hashes(name, role))));
        self.rows_hash = self.rows_hash.wrapping_sub(old_hash).wrapping_add(new_hash);
        replace(&mut self.roles, name.into(), new);
    }

    /// Stores a user and computes its permissions. The caller increments the revision afterwards.
    pub(super) fn set_user(&mut self, row: committed::User, batch: &mut Batch) {
        let name = row.name.clone();
        let value = Bytes::from(row.encode_to_vec());
        batch.put(Bucket::AuthUsers, &name[..], value);
        let granted = granted(&row.roles, &self.roles);
        let since = match self.user_by_bytes(&name) {
            Some(old) if old.row.password == row.password => old.since,
            Some(old) => Since { added: old.since.added, ..Since::added(self.revision + 1) },
            None => Since::added(self.revision + 1),
        };
        self.replace_user(&name, Some(User { row, granted, since }));
    }

    /// Deletes a user.
    pub(super) fn delete_user(&mut self, name: &[u8], batch: &mut Batch) {
        batch.delete(Bucket::AuthUsers, name);
        self.replace_user(name, None);
    }

    /// Stores a role, and updates the permissions of all its users.
    pub(super) fn set_role(&mut self, row: authpb::Role, batch: &mut Batch) {
        let role = row.name.clone();
        batch.put(Bucket::AuthRoles, row.name.clone(), Bytes::from(row.encode_to_vec()));
        self.replace_role(&role, Some(row));
        let mut by_roles = BTreeMap::new();
        for name in self.users_by_role.get(&*role).into_iter().flatten() {
            let user = self.users.get_mut(name).expect("the users of a role exist");
            user.granted = granted_once(&user.row.roles, &self.roles, &mut by_roles);
        }
    }

    /// Deletes a role, and takes the role from all its users.
    pub(super) fn delete_role(&mut self, role: &[u8], batch: &mut Batch) {
        batch.delete(Bucket::AuthRoles, role);
        self.replace_role(role, None);
        let names = self.users_by_role.get(role).into_iter().flatten();
        let rows: Vec<_> = names.map(|name| self.users[name].row.clone()).collect();
        for mut row in rows {
            row.roles.retain(|other| other != role);
            self.set_user(row, batch);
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
        self.user_by_bytes(name.as_bytes())
    }

    /// Looks up a user by a name that need not be UTF-8.
    pub fn user_by_bytes(&self, name: &[u8]) -> Option<&User> {
        self.users.get(name)
    }

    /// All users' names, in order.
    pub fn user_names(&self) -> impl Iterator<Item = &[u8]> {
        self.users.keys().map(|name| &**name)
    }

    /// The names of the users that have this role, in order. A name that is not UTF-8 is left out, because that user
    /// cannot log in.
    pub fn users_with(&self, role: &str) -> impl Iterator<Item = &str> {
        let names = self.users_by_role.get(role.as_bytes()).into_iter().flatten();
        names.filter_map(|name| str::from_utf8(name).ok())
    }

    /// All roles' names, in order.
    pub fn role_names(&self) -> impl Iterator<Item = &[u8]> {
        self.roles.keys().map(|name| &**name)
    }

    /// What a role allows; nothing if there is no such role.
    pub fn permissions(&self, role: impl AsRef<[u8]>) -> &[authpb::Permission] {
        self.roles.get(role.as_ref()).map_or(&[], |role| &role.key_permission)
    }

    /// Fails unless the caller has the role `root`, or authentication is disabled.
    pub fn check_admin(&self, who: Who<'_>) -> Result<(), Error> {
        if !self.enabled {
            return Ok(());
        }
        if who.username.is_empty() {
            return Err(Error::UserEmpty);
        }
        let user = self.user_by_bytes(who.username).ok_or(Error::UserNotFound)?;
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
        let user = self.user_by_bytes(who.username).ok_or(Error::PermissionDenied)?;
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

/// Sets the value of a name, or removes the name if `value` is `None`.
fn replace<T>(map: &mut ByName<T>, name: Arc<[u8]>, value: Option<T>) {
    if let Some(value) = value {
        map.insert_mut(name, value);
    } else {
        map.remove_mut(&name);
    }
}

fn sum(hashes: impl IntoIterator<Item = u64>) -> u64 {
    hashes.into_iter().fold(0, u64::wrapping_add)
}

/// The hashes of the rows [`RowName::User`] and [`RowName::RolesOf`].
fn user_hashes(name: &[u8], user: &User) -> [u64; 2] {
    let exists = hash_row(&[b"user", name], &[user.has_no_password().into()]);
    let grant = |role: &Vec<u8>| hash_row(&[b"grant", name, role], &[]);
    let grants: BTreeSet<_> = user.roles().iter().map(grant).collect();
    [exists, sum(grants)]
}

/// The hashes of the rows [`RowName::Role`] and [`RowName::PermissionsOf`].
fn role_hashes(name: &[u8], role: &authpb::Role) -> [u64; 2] {
    let permission =
        |p: &authpb::Permission| hash_row(&[name, &p.key, &p.range_end], &[p.perm_type as u64]);
    let permissions: BTreeSet<_> = role.key_permission.iter().map(permission).collect();
    [hash_row(&[b"role", name], &[]), sum(permissions)]
}

/// Like [`granted`], for many users in turn: equal lists of roles get the same permissions from `by_roles`.
fn granted_once(
    names: &[Vec<u8>],
    roles: &ByName<authpb::Role>,
    by_roles: &mut BTreeMap<Vec<Vec<u8>>, Arc<Permissions>>,
) -> Arc<Permissions> {
    Arc::clone(by_roles.entry(names.to_vec()).or_insert_with(|| granted(names, roles)))
}

fn granted(names: &[Vec<u8>], roles: &ByName<authpb::Role>) -> Arc<Permissions> {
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
    Arc::new(Permissions { read: of(Type::Read), write: of(Type::Write) })
}
