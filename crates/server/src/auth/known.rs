//! Remembers the passwords that bcrypt has accepted, so that further logins of a user are cheap.
//!
//! Go's client logs in for each new stream. When a member stops, bcrypt for all its clients would
//! take longer than their leases last. Only an HMAC of each password is kept, under a random key
//! that never leaves the process.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use aws_lc_rs::hmac::{self, HMAC_SHA256, Key, Tag};
use aws_lc_rs::rand::SystemRandom;

/// The most passwords that are remembered. Beyond that, all are forgotten.
const ENTRIES_MAX: usize = 20_000;

/// The passwords that are known to match a stored hash.
pub struct KnownPasswords {
    /// `None` if the system gave no random key. Nothing is remembered then.
    key: Option<Key>,
    /// The HMAC of each known password. The key is the stored hash, so that a changed password has no entry.
    tags: Mutex<HashMap<Vec<u8>, Tag>>,
}

impl Default for KnownPasswords {
    fn default() -> Self {
        Self { key: Key::generate(HMAC_SHA256, &SystemRandom::new()).ok(), tags: Mutex::default() }
    }
}

impl KnownPasswords {
    /// Compares a password with the known password of a stored hash, in constant time. Returns
    /// `None` if no password is known for the hash.
    ///
    /// A wrong password makes the member forget the known password. Therefore even clients at many
    /// addresses cannot try passwords faster than bcrypt accepts the user's real logins.
    pub fn matches(&self, hashed: &[u8], password: &str) -> Option<bool> {
        let mut tags = self.tags();
        let tag = tags.get(hashed)?;
        let message = [hashed, password.as_bytes()].concat();
        let matches = hmac::verify(self.key.as_ref()?, &message, tag.as_ref()).is_ok();
        if !matches {
            tags.remove(hashed);
        }
        Some(matches)
    }

    /// Records that bcrypt has accepted the password for this stored hash.
    pub fn remember(&self, hashed: &[u8], password: &str) {
        let Some(key) = &self.key else { return };
        let tag = hmac::sign(key, &[hashed, password.as_bytes()].concat());
        let mut tags = self.tags();
        if tags.len() >= ENTRIES_MAX {
            tags.clear();
        }
        tags.insert(hashed.to_vec(), tag);
    }

    /// Returns the number of known passwords.
    pub fn count(&self) -> usize {
        self.tags().len()
    }

    fn tags(&self) -> MutexGuard<'_, HashMap<Vec<u8>, Tag>> {
        self.tags.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
