//! Signed tokens (JWT): they contain the user and the auth revision of its permissions, signed by this
//! member's key or by another server whose public key it has. Issued tokens are not stored.
//!
//! A token is `header.claims.signature`, each in unpadded URL-safe base64. The header names the
//! algorithm, and only the configured one is accepted.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;

use anyhow::{anyhow, bail};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use etch_state::auth::AuthInfo;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::keys::{Algorithm, Keys, SignError};

/// The lifetime of a token without the option `ttl`.
const DEFAULT_TTL_SECONDS: f64 = 300.0;

/// The error for invalid options of `--auth-token`.
pub const BAD_OPTIONS: &str = "auth: invalid auth options";

/// Signs and verifies tokens.
pub struct Jwt {
    algorithm: Algorithm,
    keys: Keys,
    ttl_seconds: f64,
}

impl std::fmt::Debug for Jwt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Jwt").field("algorithm", &self.algorithm.name()).finish_non_exhaustive()
    }
}

/// Parses the options that follow the token type in `--auth-token`. Each may occur once.
pub fn options(text: &str) -> anyhow::Result<Vec<(&str, &str)>> {
    let mut options: Vec<(&str, &str)> = Vec::new();
    for option in text.split(',').skip(1) {
        let mut parts = option.split('=');
        let (Some(name), Some(value), None) = (parts.next(), parts.next(), parts.next()) else {
            bail!(BAD_OPTIONS);
        };
        if options.iter().any(|(known, _)| *known == name) {
            bail!(BAD_OPTIONS);
        }
        options.push((name, value));
    }
    Ok(options)
}

impl Jwt {
    /// Creates a signer and verifier from the `--auth-token` options, and reads the key files.
    pub fn open(options: &[(&str, &str)]) -> anyhow::Result<Self> {
        let option = |name: &str| {
            options.iter().find(|(n, _)| *n == name).map(|(_, v)| *v).filter(|v| !v.is_empty())
        };
        let ttl_seconds = match option("ttl") {
            None => DEFAULT_TTL_SECONDS,
            Some(text) => {
                let nanos = etch_gotext::parse_duration(text)
                    .map_err(|why| anyhow!("{BAD_OPTIONS}: ttl: {why}"))?;
                nanos as f64 / 1e9
            }
        };
        let read = |name: &str| match option(name) {
            None => Ok(None),
            Some(path) => std::fs::read(path)
                .map(Some)
                .map_err(|e| anyhow!("{BAD_OPTIONS}: {name}: {path}: {e}")),
        };
        let public = read("pub-key")?;
        let private = read("priv-key")?;
        let method = option("sign-method").unwrap_or_default();
        Self::new(method, private.as_deref(), public.as_deref(), ttl_seconds)
    }

    /// Creates a signer and verifier from the algorithm's name and the contents of the key files.
    pub fn new(
        method: &str,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
        ttl_seconds: f64,
    ) -> anyhow::Result<Self> {
        let algorithm = Algorithm::named(method).ok_or_else(|| {
            anyhow!("{BAD_OPTIONS}: sign-method: auth: invalid auth signature method")
        })?;
        let keys = Keys::new(algorithm, private, public)?;
        Ok(Self { algorithm, keys, ttl_seconds })
    }

    /// Signs a token for a user at an auth revision. The error text is etcd's.
    pub fn sign(&self, user: &str, revision: u64, now_seconds: f64) -> Result<String, SignError> {
        let header = json!({"alg": self.algorithm.name(), "typ": "JWT"});
        let exp = (now_seconds + self.ttl_seconds).floor() as i64;
        let claims = json!({"exp": exp, "revision": revision, "username": user});
        let mut token = format!("{}.{}", encode(&header), encode(&claims));
        let signature = self.keys.sign(token.as_bytes())?;
        token.push('.');
        BASE64.encode_string(signature, &mut token);
        Ok(token)
    }

    /// Returns the user of a token and its expiry time, or why it is invalid.
    fn verify(&self, token: &str, now_seconds: f64) -> Result<(AuthInfo, f64), &'static str> {
        let mut parts = token.rsplitn(2, '.');
        let (Some(signature), Some(signed)) = (parts.next(), parts.next()) else {
            return Err("token is malformed");
        };
        let (header, claims) = signed.split_once('.').ok_or("token is malformed")?;
        let header = decode(header).ok_or("token is malformed")?;
        if header.get("alg").and_then(Value::as_str) != Some(self.algorithm.name()) {
            return Err("invalid signing method");
        }
        let signature = BASE64.decode(signature).map_err(|_| "token is malformed")?;
        if !self.keys.verify(signed.as_bytes(), &signature) {
            return Err("token signature is invalid");
        }
        let claims = decode(claims).ok_or("token is malformed")?;
        let moment = |name: &str| match claims.get(name) {
            None => Ok(None),
            // Zero counts as absent, as in etcd's JWT library.
            Some(value) => value
                .as_f64()
                .map(|seconds| Some(seconds).filter(|seconds| *seconds != 0.0))
                .ok_or("token has invalid claims"),
        };
        let ends = moment("exp")?.unwrap_or(f64::INFINITY);
        if now_seconds >= ends {
            return Err("token is expired");
        }
        if moment("nbf")?.is_some_and(|begins| now_seconds < begins) {
            return Err("token is not valid yet");
        }
        let user = claims.get("username").and_then(Value::as_str).ok_or("no user in the token")?;
        let revision =
            claims.get("revision").and_then(Value::as_f64).ok_or("no revision in the token")?;
        Ok((AuthInfo { username: Arc::from(user), revision: revision as u64 }, ends))
    }
}

fn encode(value: &Value) -> String {
    BASE64.encode(value.to_string())
}

fn decode(part: &str) -> Option<Value> {
    let bytes = BASE64.decode(part).ok()?;
    serde_json::from_slice(&bytes).ok().filter(Value::is_object)
}

/// One thread's cache of verified tokens: a call with the same token costs a hash instead of a signature check.
#[derive(Default)]
pub struct VerifiedTokens {
    /// Keyed by the token's hash, so that a lookup reveals nothing about the token.
    known: RefCell<HashMap<[u8; 32], (AuthInfo, f64)>>,
}

/// The capacity of a thread's cache.
const CACHE_CAPACITY: usize = 1024;

impl VerifiedTokens {
    /// The user of a token, which is verified unless it is cached.
    pub fn user(&self, jwt: &Jwt, token: &str, now_seconds: f64) -> Result<AuthInfo, &'static str> {
        let hash: [u8; 32] = Sha256::digest(token).into();
        let mut known = self.known.borrow_mut();
        if let Some((user, ends)) = known.get(&hash) {
            if now_seconds < *ends {
                return Ok(user.clone());
            }
            known.remove(&hash);
        }
        let (user, ends) = jwt.verify(token, now_seconds)?;
        if known.len() >= CACHE_CAPACITY {
            known.clear();
        }
        known.insert(hash, (user.clone(), ends));
        Ok(user)
    }
}

/// The names of the options that are not known.
pub fn unknown_options<'a>(options: &[(&'a str, &str)]) -> Vec<&'a str> {
    const KNOWN: [&str; 4] = ["sign-method", "pub-key", "priv-key", "ttl"];
    options.iter().map(|(name, _)| *name).filter(|name| !KNOWN.contains(name)).collect()
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::rand::SystemRandom;
    use aws_lc_rs::signature::{EcdsaKeyPair, Ed25519KeyPair, RsaKeyPair};

    use super::*;

    /// The content of a private key file for an algorithm.
    fn private(name: &str) -> Vec<u8> {
        use aws_lc_rs::encoding::AsDer as _;
        use aws_lc_rs::signature as s;
        let random = SystemRandom::new();
        let ec = |curve| EcdsaKeyPair::generate_pkcs8(curve, &random).unwrap().as_ref().to_vec();
        let der = match &name[..2] {
            "HS" => return b"a secret that is long enough".to_vec(),
            "ES" if name == "ES256" => ec(&s::ECDSA_P256_SHA256_FIXED_SIGNING),
            "ES" if name == "ES384" => ec(&s::ECDSA_P384_SHA384_FIXED_SIGNING),
            "ES" => ec(&s::ECDSA_P521_SHA512_FIXED_SIGNING),
            "Ed" => Ed25519KeyPair::generate_pkcs8(&random).unwrap().as_ref().to_vec(),
            _ => {
                let key = RsaKeyPair::generate(aws_lc_rs::rsa::KeySize::Rsa2048).unwrap();
                key.as_der().unwrap().as_ref().to_vec()
            }
        };
        pem::encode(&pem::Pem::new("PRIVATE KEY", der)).into_bytes()
    }

    fn jwt(name: &str, private: &[u8]) -> Jwt {
        let algorithm = Algorithm::named(name).unwrap();
        let keys = Keys::new(algorithm, Some(private), None).unwrap();
        Jwt { algorithm, keys, ttl_seconds: 60.0 }
    }

    const ALL: [&str; 13] = [
        "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA",
        "HS256", "HS384", "HS512",
    ];

    #[test]
    fn each_algorithm_takes_its_own_tokens_and_no_others() {
        let first = private("RS256");
        let second = private("RS256");
        for name in ALL {
            let own = if name.starts_with(['R', 'P']) { first.clone() } else { private(name) };
            let signer = jwt(name, &own);
            let token = signer.sign("ann", 7, 1000.0).unwrap();
            let (user, ends) = signer.verify(&token, 1059.0).unwrap();
            assert_eq!((&*user.username, user.revision, ends), ("ann", 7, 1060.0), "{name}");
            assert_eq!(signer.verify(&token, 1060.0), Err("token is expired"), "{name}");
            for other in ALL {
                if other.starts_with(['R', 'P']) && other != name {
                    // The same key with another algorithm must be refused.
                    assert!(
                        jwt(other, &first).verify(&token, 1000.0).is_err(),
                        "{name} as {other}"
                    );
                }
            }
            if name.starts_with('R') {
                let stranger = jwt(name, &second);
                assert_eq!(stranger.verify(&token, 1000.0), Err("token signature is invalid"));
            }
        }
    }

    #[test]
    fn unsigned_and_malformed_tokens_are_refused() {
        let signer = jwt("HS256", b"secret");
        let signed = |header: Value, claims: Value| {
            let text = format!("{}.{}", encode(&header), encode(&claims));
            let signature = BASE64.encode(signer.keys.sign(text.as_bytes()).unwrap());
            format!("{text}.{signature}")
        };
        let header = json!({"alg": "HS256"});
        let good = json!({"username": "ann", "revision": 3});
        assert!(signer.verify(&signed(header.clone(), good.clone()), 5.0).is_ok(), "no end");
        let zero = json!({"username": "ann", "revision": 3, "exp": 0, "nbf": 0});
        let (_, ends) = signer.verify(&signed(header.clone(), zero), 5.0).unwrap();
        assert!(ends.is_infinite(), "zero is no end");
        let none = format!("{}.{}.", encode(&json!({"alg": "none"})), encode(&good));
        assert_eq!(signer.verify(&none, 5.0), Err("invalid signing method"));
        assert!(signer.verify(&signed(json!({"alg": "HS512"}), good.clone()), 5.0).is_err());
        let claims = [
            json!({"revision": 3}),
            json!({"username": "ann"}),
            json!({"username": 1, "revision": 3}),
            json!({"username": "ann", "revision": "3"}),
            json!({"username": "ann", "revision": 3, "exp": "soon"}),
            json!({"username": "ann", "revision": 3, "exp": null}),
            json!({"username": "ann", "revision": 3, "nbf": null}),
            json!({"username": "ann", "revision": 3, "nbf": 6}),
            json!(["ann"]),
        ];
        for claims in claims {
            assert!(
                signer.verify(&signed(header.clone(), claims.clone()), 5.0).is_err(),
                "{claims}"
            );
        }
        let token = signed(header, good);
        for cut in 0..token.len() {
            assert!(signer.verify(&token[..cut], 5.0).is_err(), "{cut}");
        }
        for at in 0..token.len() {
            let mut broken = token.clone().into_bytes();
            broken[at] = if broken[at] == b'A' { b'B' } else { b'A' };
            let broken = String::from_utf8(broken).unwrap();
            let verdict = signer.verify(&broken, 5.0);
            // A change to the last character must fail too, since its unused base64 bits must be
            // zero.
            assert!(verdict.is_err(), "{at}");
        }
    }

    /// An RSA key of 1024 bits.
    const SHORT: &str = "\
-----BEGIN PUBLIC KEY-----
MIGfMA0GCSqGSIb3DQEBAQUAA4GNADCBiQKBgQDJUuEcoVWdZtzkadIW09ax+oFf
6eckVMGyaMm78tvnwzSB0AqjAGUH9Aw6HGlC8pVNDsjC25lFXerhBFFYyhTWV6Z5
RLICqOYdqVL9I01XBVoeAT8aYVM6loADebCkxYG20VVI5hdOnfGFmc0iMAVhzbp4
ybEZknygoNYW8/96PQIDAQAB
-----END PUBLIC KEY-----
";

    #[test]
    fn a_public_key_verifies_and_cannot_sign() {
        use aws_lc_rs::encoding::AsDer as _;
        let key = RsaKeyPair::generate(aws_lc_rs::rsa::KeySize::Rsa2048).unwrap();
        let file = |tag: &str, der: &[u8]| pem::encode(&pem::Pem::new(tag, der)).into_bytes();
        let private = file("PRIVATE KEY", key.as_der().unwrap().as_ref());
        use aws_lc_rs::signature::KeyPair as _;
        let spki: aws_lc_rs::encoding::PublicKeyX509Der<'_> = key.public_key().as_der().unwrap();
        let public = file("PUBLIC KEY", spki.as_ref());
        let algorithm = Algorithm::named("RS256").unwrap();
        let token = jwt("RS256", &private).sign("ann", 7, 0.0).unwrap();
        for public in [public.clone(), file("RSA PUBLIC KEY", key.public_key().as_ref())] {
            let keys = Keys::new(algorithm, None, Some(&public)).unwrap();
            let verifier = Jwt { algorithm, keys, ttl_seconds: 60.0 };
            assert!(verifier.verify(&token, 1.0).is_ok());
            let refused = verifier.sign("ann", 7, 0.0).unwrap_err().to_string();
            assert_eq!(refused, "auth: token signing attempted with verify-only key");
        }
        assert!(Keys::new(algorithm, Some(&private), Some(&public)).is_ok());
        let other = super::tests::private("RS256");
        let mismatch = Keys::new(algorithm, Some(&other), Some(&public)).err();
        assert_eq!(mismatch.unwrap().to_string(), "auth: public and private keys don't match");
        assert_eq!(
            Keys::new(algorithm, None, None).err().unwrap().to_string(),
            "auth: missing key data"
        );
        assert!(Keys::new(algorithm, Some(b"nonsense"), None).is_err());
        let short = Keys::new(algorithm, None, Some(SHORT.as_bytes())).err().unwrap().to_string();
        assert!(short.ends_with("an RSA key needs 2048 bits or more"), "{short}");
    }

    #[test]
    fn options_come_once_and_with_a_value() {
        assert_eq!(options("jwt,a=b,c=").unwrap(), [("a", "b"), ("c", "")]);
        for bad in ["jwt,a", "jwt,a=b=c", "jwt,a=b,a=c", "jwt,"] {
            assert_eq!(options(bad).unwrap_err().to_string(), BAD_OPTIONS, "{bad}");
        }
        let open = |options: &[(&str, &str)]| {
            Jwt::open(options).err().map(|why| why.to_string()).unwrap_or_default()
        };
        assert!(open(&[]).contains("invalid auth signature method"));
        assert!(open(&[("sign-method", "none")]).contains("invalid auth signature method"));
        assert!(open(&[("sign-method", "RS256")]).contains("missing key data"));
        assert!(open(&[("sign-method", "HS256"), ("priv-key", "/none")]).contains("/none"));
        assert!(open(&[("sign-method", "HS256"), ("ttl", "soon")]).contains("ttl"));
        assert_eq!(unknown_options(&[("ttl", "1s"), ("typ", "x")]), ["typ"]);
    }

    #[test]
    fn a_verified_token_is_cached_until_it_expires() {
        let signer = jwt("HS256", b"secret");
        let verified = VerifiedTokens::default();
        let token = signer.sign("ann", 7, 1000.0).unwrap();
        assert!(verified.user(&signer, &token, 1000.0).is_ok());
        assert_eq!(verified.known.borrow().len(), 1);
        assert!(verified.user(&signer, &token, 1059.0).is_ok());
        assert_eq!(verified.user(&signer, &token, 1060.0), Err("token is expired"));
        assert!(verified.known.borrow().is_empty());
        for i in 0..=CACHE_CAPACITY as u64 {
            let token = signer.sign("ann", i, 1000.0).unwrap();
            verified.user(&signer, &token, 1000.0).unwrap();
        }
        assert!(verified.known.borrow().len() <= CACHE_CAPACITY);
    }
}
