//! The nested sections ("groups") of the configuration file, and the setting that each of their
//! keys maps to.

use std::rc::Rc;

use crate::yaml::{Key, Node, Value, scalar};
use Target::{Field, Flag, Nothing};

use crate::table::Kind;

/// A nested section of the configuration file, such as `client-transport-security`.
pub(super) struct Group {
    /// The section's dotted path from the top level.
    pub path: &'static str,
    /// The section's keys, each with the setting that it maps to.
    pub keys: &'static [(&'static str, Target)],
    /// Whether an unknown key in this section is a startup error, because it could be a misspelt
    /// security setting. Keys that pass [`restricts_nothing`] are exempt.
    pub is_strict: bool,
}

/// The setting that a key in a nested section maps to.
#[derive(Clone, Copy)]
pub(super) enum Target {
    /// The key is equivalent to the named flag.
    Flag(&'static str),
    /// A field that has no flag.
    Field(Kind),
    /// No effect in etch, though etcd uses it.
    Nothing,
}

/// All sections of the configuration file, including sections within sections.
pub(super) static GROUPS: &[Group] = &[
    Group {
        path: "client-transport-security",
        is_strict: true,
        keys: &[
            ("cert-file", Flag("cert-file")),
            ("key-file", Flag("key-file")),
            ("client-cert-file", Flag("client-cert-file")),
            ("client-key-file", Flag("client-key-file")),
            ("client-cert-auth", Flag("client-cert-auth")),
            ("trusted-ca-file", Flag("trusted-ca-file")),
            ("crl-file", Flag("client-crl-file")),
            ("auto-tls", Flag("auto-tls")),
            ("allowed-cn", Field(Kind::Words(|c| &mut c.client_tls.options.allowed_cns))),
            ("allowed-hostname", Flag("client-cert-allowed-hostname")),
            (
                "skip-client-san-verification",
                Field(Kind::Switch(|c| &mut c.client_tls.skip_client_san_verification)),
            ),
        ],
    },
    Group {
        path: "peer-transport-security",
        is_strict: true,
        keys: &[
            ("cert-file", Flag("peer-cert-file")),
            ("key-file", Flag("peer-key-file")),
            ("client-cert-file", Flag("peer-client-cert-file")),
            ("client-key-file", Flag("peer-client-key-file")),
            ("client-cert-auth", Flag("peer-client-cert-auth")),
            ("trusted-ca-file", Flag("peer-trusted-ca-file")),
            ("crl-file", Flag("peer-crl-file")),
            ("auto-tls", Flag("peer-auto-tls")),
            ("allowed-cn", Flag("peer-cert-allowed-cn")),
            ("allowed-hostname", Flag("peer-cert-allowed-hostname")),
            ("skip-client-san-verification", Flag("peer-skip-client-san-verification")),
        ],
    },
    Group {
        path: "socket-options",
        is_strict: false,
        keys: &[
            ("reuse-port", Flag("socket-reuse-port")),
            ("reuse-address", Flag("socket-reuse-address")),
        ],
    },
    Group {
        path: "discovery-config",
        is_strict: false,
        keys: &[("token", Flag("discovery-token"))],
    },
    Group {
        path: "discovery-config.client",
        is_strict: false,
        keys: &[
            ("endpoints", Flag("discovery-endpoints")),
            ("request-timeout", Flag("discovery-request-timeout")),
            ("dial-timeout", Flag("discovery-dial-timeout")),
            ("keepalive-time", Flag("discovery-keepalive-time")),
            ("keepalive-timeout", Flag("discovery-keepalive-timeout")),
            ("max-request-bytes", Nothing),
            ("max-recv-bytes", Nothing),
        ],
    },
    Group {
        path: "discovery-config.client.secure",
        is_strict: true,
        keys: &[
            ("cert", Flag("discovery-cert")),
            ("key", Flag("discovery-key")),
            ("cacert", Flag("discovery-cacert")),
            ("server-name", Nothing),
            ("insecure-transport", Flag("discovery-insecure-transport")),
            ("insecure-skip-tls-verify", Flag("discovery-insecure-skip-tls-verify")),
        ],
    },
    Group {
        path: "discovery-config.client.auth",
        is_strict: true,
        keys: &[
            ("username", Flag("discovery-user")),
            ("password", Flag("discovery-password")),
            ("token", Nothing),
        ],
    },
];

/// Returns `true` if ignoring this unknown key admits no more clients than obeying it would. Many
/// files that etcd accepts have such keys, copied from the sample file of older releases or from
/// flag names.
pub(super) fn restricts_nothing(name: &str, value: &Value, group: &[(Key, Rc<Node>)]) -> bool {
    let text = match value {
        Value::Null => return true,
        Value::Scalar(text) => text.as_str(),
        Value::List(_) | Value::Keys(_) => return false,
    };
    match name {
        _ if text.is_empty() => true,
        "peer-cert-file" | "peer-key-file" => true,
        "peer-client-cert-auth" if scalar::boolean(text) == Some(false) => true,
        "peer-client-cert-auth" => {
            names_ca(group)
                || has(group, "client-cert-auth", |text| scalar::boolean(text) == Some(true))
        }
        // Ignoring a CA key is safe only if `trusted-ca-file` is set too. Otherwise all of the
        // system's CAs would be trusted.
        "ca-file" | "peer-ca-file" | "peer-trusted-ca-file" => names_ca(group),
        _ => false,
    }
}

fn names_ca(group: &[(Key, Rc<Node>)]) -> bool {
    has(group, "trusted-ca-file", |path| !path.is_empty())
}

/// Whether a group has the key `name` with a value that `is_such` accepts.
fn has(group: &[(Key, Rc<Node>)], name: &str, is_such: impl Fn(&str) -> bool) -> bool {
    group.iter().any(|(key, node)| match &node.value {
        Value::Scalar(text) => key.text.to_lowercase() == name && is_such(text),
        _ => false,
    })
}
