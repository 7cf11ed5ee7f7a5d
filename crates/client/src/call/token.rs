//! The client's auth token. Calls that are refused for a stale token at the same time share one new
//! login.

use std::sync::{Mutex, PoisonError};

use super::{CallOptions, Core, Token};
use crate::config::Config;
use crate::error::{Error, EtcdError, Result};

/// The maximum number of token renewals for one call. One renewal is not enough, because a new
/// token may become invalid before it is used.
pub(crate) const RENEWALS: u32 = 2;

/// The client's current auth token, and the state needed to renew the token.
pub(crate) struct Tokens {
    /// Whether there is a user to log in as.
    renewable: bool,
    current: Mutex<Current>,
    /// A lock that is held during a login, so that concurrent calls share one login.
    renewing: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Current {
    /// The number of times that the token has been renewed.
    generation: u64,
    token: Option<Token>,
}

impl Tokens {
    pub fn new(config: &Config) -> Tokens {
        let given = config.token.parse().ok().filter(|_| !config.token.is_empty());
        Tokens {
            renewable: !config.username.is_empty(),
            current: Mutex::new(Current { generation: 0, token: given }),
            renewing: tokio::sync::Mutex::new(()),
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Current> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn current(&self) -> Option<Token> {
        self.lock().token.clone()
    }

    /// Whether there is neither a token nor a user to log in as.
    pub fn are_none(&self) -> bool {
        !self.renewable && self.lock().token.is_none()
    }

    /// Returns the number of token renewals so far. Callers use the number to detect that another
    /// call has already renewed the token.
    pub fn generation(&self) -> u64 {
        self.lock().generation
    }

    fn set(&self, token: Option<Token>) {
        let mut current = self.lock();
        current.generation += 1;
        current.token = token;
    }
}

impl Core {
    /// Logs in to get a new token, unless another call has renewed the token since `generation`.
    /// Returns false if renewal is impossible: no user is configured, or `options` has its own
    /// token.
    pub async fn renew_token(&self, options: &CallOptions, generation: u64) -> Result<bool> {
        if !self.tokens.renewable || options.token.is_some() {
            return Ok(false);
        }
        let _renewing = self.tokens.renewing.lock().await;
        if self.tokens.generation() != generation {
            return Ok(true);
        }
        let (answer, from) = match self.log_in(options).await {
            Ok(answered) => answered,
            Err(error) if error.is(EtcdError::AuthNotEnabled) => {
                self.tokens.set(None);
                return Ok(true);
            }
            Err(error) => return Err(error),
        };
        // The login gives a new client its cluster ID. Another ID is left to the call that follows.
        if let Some(header) = answer.header.filter(|header| header.cluster_id != 0) {
            let _ = self.cluster.accept(&from.address.text, &header, || self.voters());
        }
        let token = answer.token.parse();
        self.tokens.set(Some(token.map_err(|_| Error::Malformed("a token".into()))?));
        // Prefer the member that issued the token. Other members may not have applied the login
        // yet, and would refuse the token.
        self.balancer.prefer(from);
        Ok(true)
    }
}
