//! Go's names of cipher suites, and which of them rustls supports. As in Go, the order in which the
//! suites are configured is ignored.

use anyhow::anyhow;
use rustls::crypto::aws_lc_rs::cipher_suite as suite;
use rustls::{CipherSuite, SupportedCipherSuite};

/// Go's names of cipher suites, each with the matching TLS 1.2 suite of rustls. The first three are the TLS 1.3 suites.
/// They have `None` because, as in Go, they are always enabled, whether or not they are configured. Any other `None`
/// marks an insecure suite that rustls does not support: static RSA, CBC, RC4, 3DES.
const NAMES: &[(&str, Option<CipherSuite>)] = &[
    ("TLS_AES_128_GCM_SHA256", None),
    ("TLS_AES_256_GCM_SHA384", None),
    ("TLS_CHACHA20_POLY1305_SHA256", None),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        Some(CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256),
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        Some(CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384),
    ),
    (
        "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
        Some(CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
    ),
    (
        "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
        Some(CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
    ),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        Some(CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256),
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        Some(CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
    ),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
        Some(CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256),
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
        Some(CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
    ),
    ("TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA", None),
    ("TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA", None),
    ("TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA", None),
    ("TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA", None),
    ("TLS_RSA_WITH_RC4_128_SHA", None),
    ("TLS_RSA_WITH_3DES_EDE_CBC_SHA", None),
    ("TLS_RSA_WITH_AES_128_CBC_SHA", None),
    ("TLS_RSA_WITH_AES_256_CBC_SHA", None),
    ("TLS_RSA_WITH_AES_128_CBC_SHA256", None),
    ("TLS_RSA_WITH_AES_128_GCM_SHA256", None),
    ("TLS_RSA_WITH_AES_256_GCM_SHA384", None),
    ("TLS_ECDHE_ECDSA_WITH_RC4_128_SHA", None),
    ("TLS_ECDHE_RSA_WITH_RC4_128_SHA", None),
    ("TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA", None),
    ("TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256", None),
    ("TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256", None),
];

/// Checks that every name is a cipher suite known to Go. The error message is the same as etcd's.
pub fn check(names: &[String]) -> anyhow::Result<()> {
    match names.iter().find(|name| !NAMES.iter().any(|(known, _)| known == name)) {
        Some(name) => Err(anyhow!("unexpected TLS cipher suite {name:?}")),
        None => Ok(()),
    }
}

/// Checks that a list of cipher suites has one of the two suites that Go's HTTP/2 server requires.
/// Go does not require them if the minimum version is TLS 1.3.
pub fn check_http2(names: &[String]) -> anyhow::Result<()> {
    const NEEDED: [&str; 2] =
        ["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"];
    if names.is_empty() || names.iter().any(|name| NEEDED.contains(&name.as_str())) {
        return Ok(());
    }
    Err(anyhow!(
        "http2: TLSConfig.CipherSuites is missing an HTTP/2-required AES_128_GCM_SHA256 cipher \
         (need at least one of {} or {})",
        NEEDED[0],
        NEEDED[1]
    ))
}

/// Returns the cipher suites to enable: all TLS 1.3 suites, and the TLS 1.2 suites in `names`. If
/// `names` is empty, all supported suites are enabled.
pub(crate) fn chosen(names: &[String]) -> Vec<SupportedCipherSuite> {
    let named = |of: CipherSuite| {
        NAMES.iter().any(|(name, ours)| *ours == Some(of) && names.iter().any(|n| n == name))
    };
    [
        suite::TLS13_AES_256_GCM_SHA384,
        suite::TLS13_AES_128_GCM_SHA256,
        suite::TLS13_CHACHA20_POLY1305_SHA256,
        suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
        suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
        suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
        suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
        suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ]
    .into_iter()
    .filter(|suite| names.is_empty() || suite.tls13().is_some() || named(suite.suite()))
    .collect()
}

/// Returns the cipher suites in `names` that rustls does not support. The TLS 1.3 suites are always
/// supported.
pub(crate) fn unspoken(names: &[String]) -> Vec<String> {
    let tls13 = |name: &str| NAMES[..3].iter().any(|(known, _)| *known == name);
    let spoken = |name: &str| NAMES.iter().any(|(known, ours)| *known == name && ours.is_some());
    names.iter().filter(|name| !spoken(name) && !tls13(name)).cloned().collect()
}
