//! Values as people read them, for the console and `etchctl`: the objects that Kubernetes stores as protobuf, JSON or
//! CBOR, the difference between two values, and the export format. Not here: reading keys.
//!
//! A value is hostile until it is decoded: its size, depth and number of parts are limited, and whatever exceeds that or
//! is damaged is not an object.

#![forbid(unsafe_code)]

mod diff;
pub mod export;
mod json;
mod node;
mod protobuf;
mod schema;
mod view;
mod yaml;

pub use diff::changed_fields;
pub use node::Node;
pub use view::View;

/// The largest value that is decoded.
const BYTES_MAX: usize = 8 << 20;
const PROTOBUF: &[u8] = b"k8s\0";
/// The beginning of a Secret in protobuf.
const PROTOBUF_SECRET: &[u8] = b"k8s\0\x0a\x0c\x0a\x02v1\x12\x06Secret";
/// CBOR's tag "self-described".
const CBOR: &[u8] = b"\xd9\xd9\xf7";
const ENCRYPTED: &[u8] = b"k8s:enc:";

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
    /// The text at a path of names; empty if there is none, or if it has control characters.
    pub fn text(&self, path: &[&str]) -> &str {
        match path.iter().try_fold(&self.fields, |node, name| node.get(name)) {
            // A damaged length can extend it over the other fields.
            Some(Node::Text(text)) if !text.contains(char::is_control) => text,
            _ => "",
        }
    }

    /// Such as `Pod`.
    pub fn kind(&self) -> &str {
        self.text(&["kind"])
    }
}

/// Whether a value is hidden until it is asked for: a Secret, also a damaged one.
pub fn is_secret(key: &[u8], value: &[u8], decoded: Option<&Decoded>) -> bool {
    let parts = || key.split(|byte| *byte == b'/');
    // The API server's prefix may have any number of parts.
    let has_folder = parts().rev().skip(1).any(|part| part == b"secrets");
    match decoded {
        Some(Decoded::Object(object)) => {
            // Its kind may be damaged. A custom resource of this name has a group.
            let is_in_its_place = parts().nth_back(2) == Some(b"secrets")
                && !object.text(&["apiVersion"]).contains('/');
            let is_unknown_kind = object.fields.get("#1").is_some();
            (object.text(&["apiVersion"]), object.kind()) == ("v1", "Secret")
                || has_folder && is_unknown_kind
                || is_in_its_place
        }
        Some(Decoded::Encrypted(_)) => false,
        None => {
            let has = |part: &[u8]| value.windows(part.len()).any(|window| window == part);
            let marks = [PROTOBUF, CBOR, b"\x06Secret", b"\"Secret\"", b"apiVersion"];
            value.starts_with(PROTOBUF_SECRET)
                || parts().nth(2) == Some(b"secrets")
                || has_folder && marks.into_iter().any(has)
        }
    }
}

#[cfg(test)]
mod tests;
