//! Simple tokens: sixteen letters, a dot, and the log index of the `Authenticate` entry minus one,
//! as in etcd: the text must be the same on all members. Each member learns them by applying the
//! entry. They are in memory only and lost at a restart.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use etch_per_thread::PerThread;
use parking_lot::{Mutex, RwLock};
use subtle::ConstantTimeEq as _;

/// The default TTL of a simple token, in milliseconds.
const TTL_MS: u64 = 300_000;

/// The expiry time of a new token until its first use or sweep, because apply has no clock.
const UNARMED: u64 = 0;

struct Token {
    text: Box<str>,
    user: Box<str>,
    ends_ms: AtomicU64,
}

impl Token {
    /// Renews the token and returns its user, if `text` is the token's text and the token has not expired.
    fn renew(&self, text: &str, now_ms: u64, ttl_ms: u64) -> Option<Arc<str>> {
        if !bool::from(self.text.as_bytes().ct_eq(text.as_bytes())) {
            return None;
        }
        let ends_ms = self.ends_ms.load(Ordering::Acquire);
        if ends_ms != UNARMED && ends_ms <= now_ms {
            return None;
        }
        // Many threads can use one token, so write to it only once in a millisecond, and copy the name instead of
        // sharing a reference count.
        if ends_ms != now_ms + ttl_ms {
            self.ends_ms.store(now_ms + ttl_ms, Ordering::Release);
        }
        Some(Arc::from(&*self.user))
    }
}

/// Tokens by the log index in their text.
type ByIndex = HashMap<u64, Arc<Token>>;

/// The simple tokens, keyed by the log index in their text. The index is not secret. The secret part of a token is
/// never used for a lookup, and is compared in constant time.
#[derive(Default)]
struct Table {
    /// Tokens are given out only while auth is on.
    on: bool,
    by_index: ByIndex,
}

/// All tokens of a member.
pub struct SimpleTokens {
    table: RwLock<Table>,
    /// The tokens that each thread has used since the last change of `table`, so that most calls need no shared lock. A
    /// cache is filled only under the table's read lock, and emptied under its write lock.
    caches: PerThread<Mutex<ByIndex>>,
    ttl_ms: AtomicU64,
}

impl std::fmt::Debug for SimpleTokens {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SimpleTokens").field("len", &self.len()).finish_non_exhaustive()
    }
}

impl Default for SimpleTokens {
    fn default() -> Self {
        Self {
            table: RwLock::default(),
            caches: PerThread::default(),
            ttl_ms: AtomicU64::new(TTL_MS),
        }
    }
}

/// Parses the log index after the dot in a token.
fn index_of(token: &str) -> Option<u64> {
    let (_, index) = token.split_once('.')?;
    // Only digits, and no second dot; the text as a whole is compared afterwards.
    index.bytes().all(|b| b.is_ascii_digit()).then(|| index.parse().ok()).flatten()
}

impl SimpleTokens {
    /// Sets how long a token stays valid after its last use. A `ttl_ms` of 0 selects the default of five minutes.
    pub fn set_ttl(&self, ttl_ms: u64) {
        self.ttl_ms.store(if ttl_ms == 0 { TTL_MS } else { ttl_ms }, Ordering::Release);
    }

    /// Returns the number of tokens.
    pub fn len(&self) -> usize {
        self.table.read().by_index.len()
    }

    /// Returns whether there are no tokens.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The index that must be applied before the token can be checked.
    pub fn waits_for(token: &str) -> Option<u64> {
        index_of(token)?.checked_add(1)
    }

    /// The token's user. The lookup renews the token.
    pub fn user(&self, token: &str, now_ms: u64) -> Option<Arc<str>> {
        let index = index_of(token)?;
        let ttl_ms = self.ttl_ms.load(Ordering::Acquire);
        let cache = self.caches.own();
        if let Some(known) = cache.lock().get(&index) {
            return known.renew(token, now_ms, ttl_ms);
        }
        let table = self.table.read();
        let known = table.by_index.get(&index)?;
        cache.lock().insert(index, Arc::clone(known));
        known.renew(token, now_ms, ttl_ms)
    }

    /// Drops expired tokens, and starts the TTL of tokens that have not been used yet.
    pub fn sweep(&self, now_ms: u64) {
        if self.is_empty() {
            return;
        }
        let ends = now_ms + self.ttl_ms.load(Ordering::Acquire);
        self.write(|table| {
            table.by_index.retain(|_, token| match token.ends_ms.load(Ordering::Acquire) {
                UNARMED => {
                    token.ends_ms.store(ends, Ordering::Release);
                    true
                }
                ends_ms => ends_ms > now_ms,
            });
        });
    }

    /// Creates a user's token from `prefix` and the log index of the `Authenticate` entry.
    pub(super) fn assign(&self, prefix: &str, index: u64, user: &str) -> String {
        let before = index - 1;
        let text = format!("{prefix}.{before}");
        let kept = text.clone().into_boxed_str();
        let user = user.into();
        self.write(|table| {
            if table.on {
                let token = Token { text: kept, user, ends_ms: AtomicU64::new(UNARMED) };
                table.by_index.insert(before, Arc::new(token));
            }
        });
        text
    }

    /// Invalidates the tokens of the users for whose name `is_dropped` returns true.
    pub(super) fn drop_users(&self, is_dropped: impl Fn(&str) -> bool) {
        self.write(|table| table.by_index.retain(|_, token| !is_dropped(&token.user)));
    }

    /// Enables or disables simple tokens. If this changes the setting, all existing tokens become invalid.
    pub(super) fn switch(&self, on: bool) {
        self.write(|table| {
            if table.on != on {
                *table = Table { on, by_index: HashMap::new() };
            }
        });
    }

    fn write(&self, change: impl FnOnce(&mut Table)) {
        let mut table = self.table.write();
        // Empty the caches first, so that no token is used or renewed during the change.
        self.caches.all().for_each(|cache| cache.lock().clear());
        change(&mut table);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_one() -> (SimpleTokens, String) {
        let tokens = SimpleTokens::default();
        tokens.switch(true);
        tokens.set_ttl(1000);
        let token = tokens.assign("abcdefghijklmnop", 13, "ann");
        (tokens, token)
    }

    #[test]
    fn a_token_is_its_whole_text() {
        let (tokens, token) = with_one();
        assert_eq!(token, "abcdefghijklmnop.12");
        assert_eq!(SimpleTokens::waits_for(&token), Some(13));
        assert_eq!(tokens.user(&token, 5).as_deref(), Some("ann"));
        for wrong in [
            "abcdefghijklmnoq.12",
            "abcdefghijklmnop.13",
            "abcdefghijklmnop.012",
            ".12",
            "12",
            "",
            "abcdefghijklmnop.12.12",
            "abcdefghijklmnop.+12",
            "abcdefghijklmnop.",
        ] {
            assert_eq!(tokens.user(wrong, 5), None, "{wrong}");
        }
    }

    #[test]
    fn a_token_lives_as_long_as_it_is_used() {
        let (tokens, token) = with_one();
        assert!(tokens.user(&token, 10).is_some());
        assert!(tokens.user(&token, 1009).is_some());
        tokens.sweep(2008);
        assert_eq!(tokens.len(), 1);
        assert!(tokens.user(&token, 2009).is_none());
        tokens.sweep(2009);
        assert!(tokens.is_empty());
    }

    #[test]
    fn one_that_is_never_used_ends_as_well() {
        let (tokens, _) = with_one();
        tokens.sweep(1_000_000);
        assert_eq!(tokens.len(), 1);
        tokens.sweep(1_000_999);
        assert_eq!(tokens.len(), 1);
        tokens.sweep(1_001_000);
        assert!(tokens.is_empty());
    }

    #[test]
    fn a_token_that_a_thread_has_cached_is_revoked_by_another_thread() {
        let revocations: [fn(&SimpleTokens); 2] =
            [|tokens| tokens.drop_users(|name| name == "ann"), |tokens| tokens.switch(false)];
        for revoke in revocations {
            let (tokens, token) = with_one();
            assert!(tokens.user(&token, 5).is_some());
            std::thread::scope(|scope| scope.spawn(|| revoke(&tokens)).join().unwrap());
            assert_eq!(tokens.user(&token, 5), None);
        }
    }

    #[test]
    fn a_changed_user_and_a_switch_end_tokens() {
        let (tokens, token) = with_one();
        let other = tokens.assign("ponmlkjihgfedcba", 14, "bob");
        tokens.drop_users(|name| name == "ann");
        assert!(tokens.user(&token, 5).is_none() && tokens.user(&other, 5).is_some());
        tokens.switch(true);
        assert!(tokens.user(&other, 5).is_some());
        tokens.switch(false);
        tokens.assign("abcdefghijklmnop", 15, "ann");
        assert!(tokens.is_empty());
        assert!(!format!("{tokens:?}").contains("abcdef"));
    }
}
