//! Authentication: turns a call's token or certificate into a user. Not here: what users may do
//! (`etch_state::auth`), the methods of the auth service (`services::auth`).

pub mod jwt;
mod keys;
pub mod known;
pub mod password;
mod throttle;

use anyhow::bail;
use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};
use etch_config::Config;
use etch_member::thread_group::ThreadGroup;
use etch_os::log_warn;
use etch_os::logging::Logger;

use self::jwt::Jwt;
use self::password::Passwords;

/// The type of tokens (`--auth-token`).
#[derive(Debug)]
pub enum TokenKind {
    /// Random letters and a number, valid only in this cluster.
    Simple,
    /// A signed JWT that contains the user name.
    Jwt(Box<Jwt>),
    /// Tokens are neither issued nor accepted.
    None,
}

/// The member's authentication settings and state, for tokens, passwords and certificates.
pub struct Authenticator {
    /// The type of tokens.
    pub tokens: TokenKind,
    /// Hashes and compares passwords.
    pub passwords: Passwords,
    /// Whether the name in a client's certificate is a user (`--client-cert-auth`).
    pub certificates: bool,
}

/// The alphabet of a simple token's prefix.
const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
/// The length of a simple token's random prefix.
const PREFIX_LEN: usize = 16;

impl Authenticator {
    /// Sets up authentication from the flags, and reads the key files.
    pub fn new(config: &Config, log: &Logger, threads: &ThreadGroup) -> anyhow::Result<Self> {
        let options = jwt::options(&config.auth_token)?;
        let tokens = match config.auth_token.split(',').next().unwrap_or_default() {
            "simple" => TokenKind::Simple,
            "jwt" => {
                let unknown = jwt::unknown_options(&options);
                if !unknown.is_empty() {
                    log_warn!(log, "unknown JWT options", "keys" => unknown.join(","));
                }
                TokenKind::Jwt(Box::new(Jwt::open(&options)?))
            }
            "" => TokenKind::None,
            _ => bail!(jwt::BAD_OPTIONS),
        };
        if !Passwords::is_cost(config.bcrypt_cost) {
            log_warn!(
                log,
                "use default bcrypt cost instead of the invalid given cost",
                "given-cost" => config.bcrypt_cost,
            );
        }
        Ok(Self {
            tokens,
            passwords: Passwords::new(config.bcrypt_cost, threads),
            certificates: config.client_tls.options.client_cert_auth,
        })
    }
}

/// The secret part of a simple token.
pub fn token_prefix() -> Result<String, &'static str> {
    let mut prefix = String::with_capacity(PREFIX_LEN);
    while prefix.len() < PREFIX_LEN {
        let mut bytes = [0; 2 * PREFIX_LEN];
        SystemRandom::new().fill(&mut bytes).map_err(|_| "the system has no random numbers")?;
        // Rejection sampling, to avoid modulo bias.
        let even = bytes.iter().filter(|b| usize::from(**b) < 256 / LETTERS.len() * LETTERS.len());
        let letters = even.map(|b| char::from(LETTERS[usize::from(*b) % LETTERS.len()]));
        prefix.extend(letters.take(PREFIX_LEN - prefix.len()));
    }
    Ok(prefix)
}

/// The first digits of a token's hash. They identify it in logs without revealing it.
pub fn fingerprint(token: &str) -> String {
    use sha2::{Digest as _, Sha256};
    Sha256::digest(token).iter().take(6).map(|b| format!("{b:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_are_sixteen_letters_and_all_letters_occur() {
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..200 {
            let prefix = token_prefix().unwrap();
            assert!(prefix.len() == PREFIX_LEN && prefix.bytes().all(|b| b.is_ascii_alphabetic()));
            seen.extend(prefix.bytes());
        }
        assert_eq!(seen.len(), LETTERS.len());
    }

    #[test]
    fn a_fingerprint_is_twelve_digits_of_the_hash() {
        assert_eq!(fingerprint("abc"), "ba7816bf8f01");
    }
}
