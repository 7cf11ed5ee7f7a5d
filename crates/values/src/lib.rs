//! Values as people read them, for the console and `etchctl`: the objects that Kubernetes stores as protobuf, JSON or
//! CBOR, and the difference between two values. Not here: reading keys.
//!
//! A value is hostile until it is decoded: its size, depth and number of parts are limited, and whatever exceeds that or
//! is damaged is not an object.

#![forbid(unsafe_code)]

mod diff;
mod node;
mod protobuf;
mod schema;
mod yaml;

pub use diff::diff;
pub use node::Node;

/// The largest value that is decoded.
const BYTES_MAX: usize = 8 << 20;
const PROTOBUF: &[u8] = b"k8s\0";
/// CBOR's tag "self-described".
const CBOR: &[u8] = b"\xd9\xd9\xf7";
const ENCRYPTED: &[u8] = b"k8s:enc:";
/// It has a copy of the whole object.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// A value that Kubernetes has stored.
#[derive(Clone, Debug, PartialEq)]
pub enum Decoded {
    /// An object.
    Object(Object),
    /// One that the API server has encrypted, with this provider.
    Encrypted(String),
}

/// An object of Kubernetes.
#[derive(Clone, Debug, PartialEq)]
pub struct Object {
    /// `protobuf`, `JSON` or `CBOR`.
    pub encoding: &'static str,
    /// Its fields, as the API server names them. A field that is not known here is named `#` and its number.
    pub fields: Node,
}

/// Decodes a value; `None` if it is none of Kubernetes', or is damaged.
pub fn decode(value: &[u8]) -> Option<Decoded> {
    if let Some(rest) = value.strip_prefix(ENCRYPTED) {
        let provider = rest.iter().take(32).take_while(|byte| byte.is_ascii_alphanumeric());
        return Some(Decoded::Encrypted(provider.map(|byte| char::from(*byte)).collect()));
    }
    let (encoding, fields) = match value {
        _ if value.len() > BYTES_MAX => return None,
        _ if value.starts_with(PROTOBUF) => {
            ("protobuf", protobuf::object(&value[PROTOBUF.len()..])?)
        }
        _ if value.starts_with(CBOR) => ("CBOR", Node::from_cbor(&value[CBOR.len()..])?),
        [b'{', ..] => ("JSON", Node::from_json(value)?),
        _ => return None,
    };
    let object = Object { encoding, fields };
    let is_object = !object.text(&["apiVersion"]).is_empty() && !object.kind().is_empty();
    (is_object && object.fields.is_within_limits()).then_some(Decoded::Object(object))
}

impl Object {
    /// The text at a path of names, or the empty one.
    pub fn text(&self, path: &[&str]) -> &str {
        match path.iter().try_fold(&self.fields, |node, name| node.get(name)) {
            Some(Node::Text(text)) => text,
            _ => "",
        }
    }

    /// Such as `Pod`.
    pub fn kind(&self) -> &str {
        self.text(&["kind"])
    }

    /// Whether it is a Secret.
    pub fn is_secret(&self) -> bool {
        (self.text(&["apiVersion"]), self.kind()) == ("v1", "Secret")
    }

    /// Replaces the data of a Secret.
    pub fn hide_secrets(&mut self) {
        if !self.is_secret() {
            return;
        }
        let hidden = || Node::Text("(hidden)".into());
        for name in ["data", "stringData"] {
            if let Some(Node::Map(data)) = self.fields.get_mut(name) {
                data.iter_mut().for_each(|(_, value)| *value = hidden());
            }
        }
        let path = ["metadata", "annotations", LAST_APPLIED];
        if let Some(copy) = path.iter().try_fold(&mut self.fields, |node, name| node.get_mut(name))
        {
            *copy = hidden();
        }
    }
}

/// Whether a key is one of those under which Kubernetes keeps Secrets. Its value is one even if it is damaged.
fn is_secret_key(key: &[u8]) -> bool {
    key.split(|byte| *byte == b'/').nth(2) == Some(b"secrets")
}

/// Whether a value is hidden until it is asked for.
pub fn is_secret(key: &[u8], decoded: Option<&Decoded>) -> bool {
    match decoded {
        Some(Decoded::Object(object)) => object.is_secret(),
        Some(Decoded::Encrypted(_)) => false,
        None => is_secret_key(key),
    }
}

/// Any value as lines that are safe on a terminal: an object as YAML, text as it is, and other bytes quoted.
pub fn text(key: &[u8], value: &[u8], shows_secrets: bool) -> String {
    let decoded = decode(value);
    let hides = !shows_secrets && is_secret(key, decoded.as_ref());
    match decoded {
        Some(Decoded::Object(mut object)) => {
            if hides {
                object.hide_secrets();
            }
            object.fields.to_yaml()
        }
        Some(Decoded::Encrypted(provider)) => {
            format!("(encrypted by the API server with {provider}, {} bytes)\n", value.len())
        }
        None if hides => format!("(hidden, {} bytes)\n", value.len()),
        None => {
            let line = |line: &[u8]| match str::from_utf8(line) {
                Ok(line) if !line.contains(|c| c != '\t' && yaml::is_hidden(c)) => {
                    format!("{line}\n")
                }
                _ => etch_gotext::quote(line) + "\n",
            };
            value
                .strip_suffix(b"\n")
                .unwrap_or(value)
                .split(|byte| *byte == b'\n')
                .map(line)
                .collect()
        }
    }
}

#[cfg(test)]
mod tests;
