//! Human-readable forms of stored values, for the console and `etchctl`: Kubernetes objects decoded
//! from protobuf, JSON or CBOR, diffs between two values, and the export format.
//!
//! Values are untrusted input, so their size, depth and number of nodes are limited. A value that
//! exceeds a limit or is corrupt is not decoded as an object.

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
/// The first bytes of a Kubernetes Secret in protobuf.
const PROTOBUF_SECRET: &[u8] = b"k8s\0\x0a\x0c\x0a\x02v1\x12\x06Secret";
/// The "self-described CBOR" tag, with which a Kubernetes object in CBOR begins.
const CBOR: &[u8] = b"\xd9\xd9\xf7";
const ENCRYPTED: &[u8] = b"k8s:enc:";

/// A value that Kubernetes has stored.
#[derive(Clone, Debug, PartialEq)]
pub enum Decoded {
    /// A decoded Kubernetes object.
    Object(Object),
    /// An object that the API server has encrypted, with the name of the encryption provider.
    Encrypted(String),
}

/// An object of Kubernetes.
#[derive(Clone, Debug, PartialEq)]
pub struct Object {
    /// The encoding in which the object was stored: `protobuf`, `JSON` or `CBOR`.
    pub encoding: &'static str,
    /// The object's fields, under their JSON names in the Kubernetes API. An unknown protobuf field
    /// is named after its number, such as `#7`.
    pub fields: Node,
}

/// Decodes a stored value. Returns `None` if the value is not a Kubernetes object, or is corrupt.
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
    /// Returns the string at a path of field names. Returns an empty string if the field is missing
    /// or has control characters.
    pub fn text(&self, path: &[&str]) -> &str {
        match path.iter().try_fold(&self.fields, |node, name| node.get(name)) {
            // A corrupt protobuf length can extend a string over later, possibly secret fields,
            // whose tags then appear as control characters.
            Some(Node::Text(text)) if !text.contains(char::is_control) => text,
            _ => "",
        }
    }

    /// Returns the object's `kind`, such as `Pod`.
    pub fn kind(&self) -> &str {
        self.text(&["kind"])
    }
}

/// Returns whether a value is a Kubernetes Secret, or looks like a corrupt Secret. Such values are
/// hidden by default.
pub fn is_secret(key: &[u8], value: &[u8], decoded: Option<&Decoded>) -> bool {
    let parts = || key.split(|byte| *byte == b'/');
    // The API server's key prefix may have any number of segments, so look for `secrets` at any
    // depth.
    let has_folder = parts().rev().skip(1).any(|part| part == b"secrets");
    match decoded {
        Some(Decoded::Object(object)) => {
            // The `kind` field may be corrupt, so also recognise a Secret by its key. A custom
            // resource named `secrets` differs by having a group in its `apiVersion`.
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
