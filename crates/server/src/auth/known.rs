//! Remembers the verdicts of bcrypt, so that a login with the same password is cheap.
//!
//! Go's client logs in for each new stream. When a member stops, bcrypt for all its clients would
//! take longer than their leases last. After a change of a password, the machines that still have the
//! old password would take all the time for bcrypt. Only an HMAC of each password is kept, under a
//! random key that never leaves the process.

use std::collections::{HashMap, HashSet};

use aws_lc_rs::hmac::{self, HMAC_SHA256, Key, Tag};
use aws_lc_rs::rand::SystemRandom;
use parking_lot::Mutex;

/// The most right passwords that are remembered, and the most wrong ones. Beyond that, all of that kind are forgotten.
const ENTRIES_MAX: usize = 20_000;

/// A password, and the stored hash to compare it with.
pub struct Credentials {
    /// The name of the user.
    pub user: String,
    /// The password that the client has sent.
    pub password: String,
    /// The user's stored hash, or `None` if there is no such user.
    pub hashed: Option<Vec<u8>>,
}

impl Credentials {
    /// The text of the HMAC. The lengths keep its parts apart.
    fn message(&self, user: &str) -> Vec<u8> {
        let parts =
            [user.as_bytes(), self.hashed.as_deref().unwrap_or_default(), self.password.as_bytes()];
        parts.map(|part| [&part.len().to_le_bytes(), part].concat()).concat()
    }
}

/// What is known about a password without bcrypt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Known {
    /// bcrypt has given this verdict for the same credentials.
    Checked(bool),
    /// bcrypt has accepted a different password.
    Different,
    /// Nothing is known.
    Nothing,
}

/// The passwords that bcrypt has checked.
pub struct KnownPasswords {
    /// `None` if the system gave no random key. Nothing is remembered then.
    key: Option<Key>,
    tags: Mutex<Tags>,
}

#[derive(Default)]
struct Tags {
    /// The HMAC of each right password. The key is the stored hash, so that a changed password has no entry.
    /// These HMACs have no name, because several users can share a hash.
    right: HashMap<Vec<u8>, Tag>,
    /// The HMACs of wrong passwords. They include the user's name, so that unknown users differ as known ones do.
    wrong: HashSet<Vec<u8>>,
}

impl Default for KnownPasswords {
    fn default() -> Self {
        Self { key: Key::generate(HMAC_SHA256, &SystemRandom::new()).ok(), tags: Mutex::default() }
    }
}

impl KnownPasswords {
    /// Looks up a password. The comparison with the right password takes constant time.
    ///
    /// A new wrong password makes the member forget the right password. Therefore even clients at many
    /// addresses cannot try passwords faster than bcrypt accepts the user's real logins.
    pub fn look_up(&self, login: &Credentials) -> Known {
        let Some(key) = &self.key else { return Known::Nothing };
        let as_wrong = hmac::sign(key, &login.message(&login.user));
        let mut tags = self.tags.lock();
        if tags.wrong.contains(as_wrong.as_ref()) {
            return Known::Checked(false);
        }
        let Some(hashed) = &login.hashed else { return Known::Nothing };
        let Some(tag) = tags.right.get(hashed) else { return Known::Nothing };
        if hmac::verify(key, &login.message(""), tag.as_ref()).is_ok() {
            return Known::Checked(true);
        }
        tags.right.remove(hashed);
        Known::Different
    }

    /// Records the verdict of bcrypt.
    pub fn remember(&self, login: &Credentials, is_right: bool) {
        let Some(key) = &self.key else { return };
        let tag = hmac::sign(key, &login.message(if is_right { "" } else { &login.user }));
        let Tags { right, wrong } = &mut *self.tags.lock();
        if let Some(hashed) = login.hashed.as_ref().filter(|_| is_right) {
            if right.len() >= ENTRIES_MAX {
                right.clear();
            }
            right.insert(hashed.clone(), tag);
        } else {
            if wrong.len() >= ENTRIES_MAX {
                wrong.clear();
            }
            wrong.insert(tag.as_ref().to_vec());
        }
    }

    /// Returns the number of known right passwords.
    pub fn count(&self) -> usize {
        self.tags.lock().right.len()
    }
}
