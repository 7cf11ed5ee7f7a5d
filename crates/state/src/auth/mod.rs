//! Users, roles and permissions, replicated, in etcd's buckets and rows.
//!
//! Only apply changes them, by making a new [`View`]; readers on other threads use the published one without
//! a lock. The view of an entry is published after the keys of all earlier entries and before those of any
//! later one. So a reader that finds the same revision before and after its read has read under one set of
//! permissions.
//!
//! Names are bytes, because etcd 3.5 and 3.6 store any name: see [`etch_api::committed`].
//!
//! Not here: password hashes, signed tokens, the metadata of calls (`server`).

mod apply;
mod check;
mod grant;
mod manage;
mod order;
mod ranges;
#[cfg(test)]
mod tests;
mod tokens;
mod view;

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use etch_disk::backend::Batch;
use etch_mutant::mutant;

use crate::sync::{AtomicBool, AtomicU64, RwLock};

pub(crate) use apply::changes_auth;
pub use grant::GrantPlan;
pub use manage::{check_name_length, enable_root};
pub use order::SORTS_LIKE_ETCD;
pub use tokens::SimpleTokens;
pub use view::{User, View, is_enabled_in, revision_in};

/// The user and the role that may do everything.
pub const ROOT: &str = "root";

/// The caller's identity, for permission checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Who<'a> {
    /// The user; empty for an anonymous caller. In an entry of etcd 3.5 or 3.6, the name need not be UTF-8.
    pub username: &'a [u8],
    /// The auth revision when the user was identified; 0 for an anonymous caller.
    pub revision: u64,
}

/// The authenticated user of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthInfo {
    /// The user.
    pub username: Arc<str>,
    /// The auth store's revision at that moment, or the one that a signed token names.
    pub revision: u64,
}

impl AuthInfo {
    /// Borrows this identity for a permission check.
    pub fn who(&self) -> Who<'_> {
        Who { username: self.username.as_bytes(), revision: self.revision }
    }
}

/// The auth store as threads share it.
#[derive(Debug, Default)]
pub struct Auth {
    enabled: AtomicBool,
    revision: AtomicU64,
    /// Incremented for every published view, even if the auth revision is unchanged.
    generation: AtomicU64,
    view: RwLock<Arc<View>>,
    tokens: SimpleTokens,
}

/// A reader's cache of the newest view, refreshed only after a change.
#[derive(Clone, Debug, Default)]
pub struct CachedView {
    generation: u64,
    view: Arc<View>,
}

impl Auth {
    /// Replaces the view with one from a snapshot. Tokens and streams stay valid, unless their user was deleted or
    /// has a new password.
    pub(crate) fn replace(&self, mut view: View) {
        let before = self.view();
        mutant!(
            PermissionsNotLoaded,
            if before.users.is_empty() {
                view.keep_permissions(&before);
            }
        );
        view.recognize_users(&before);
        self.tokens.switch(view.is_enabled());
        self.tokens.drop_users(|name| {
            view.user(name).map(User::password_hash) != before.user(name).map(User::password_hash)
        });
        self.publish(Arc::new(view));
    }

    /// Sets the auth revision to 1 if the auth store is new, and does nothing otherwise.
    pub(crate) fn begin(&self, batch: &mut Batch) {
        let mut view = View::clone(&self.view());
        if view.begin(batch) {
            self.publish(Arc::new(view));
        }
    }

    /// Whether authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Acquire)
    }

    /// Returns the auth revision, which grows with every change of users, roles and permissions.
    pub fn revision(&self) -> u64 {
        self.revision.load(Ordering::Acquire)
    }

    /// A counter that changes whenever a view is published.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// The newest view.
    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.view.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the newest view of users and roles from the cache `held`, after refreshing the cache if it is outdated.
    pub fn hold<'h>(&self, held: &'h mut CachedView) -> &'h Arc<View> {
        // Read the generation first: a race then causes an extra refresh, never a stale view.
        let generation = self.generation();
        // `publish` raises the generation last. A caller that has seen the new revision, or that
        // auth is enabled, must not check its request against the previous view.
        let mut is_behind =
            held.view.revision() != self.revision() || held.view.is_enabled() != self.is_enabled();
        mutant!(RaceCachedPermissions, is_behind = false);
        if held.generation != generation || is_behind {
            *held = CachedView { generation, view: self.view() };
        }
        &held.view
    }

    /// The simple (unsigned) tokens.
    pub fn tokens(&self) -> &SimpleTokens {
        &self.tokens
    }

    pub(crate) fn publish(&self, view: Arc<View>) {
        let enabled = view.is_enabled();
        let revision = view.revision();
        *self.view.write().unwrap_or_else(PoisonError::into_inner) = view;
        self.revision.store(revision, Ordering::Release);
        self.enabled.store(enabled, Ordering::Release);
        self.generation.fetch_add(1, Ordering::AcqRel);
    }
}
