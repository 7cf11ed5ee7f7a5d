//! A value as text, YAML or JSON, without the parts that are shown only on request.

use crate::json::{bytes_field, escape};
use crate::{Decoded, Node, decode, is_secret, schema, yaml};

/// Options that select which parts of a value are displayed.
#[derive(Clone, Copy, Debug, Default)]
pub struct View {
    /// Whether to show the data and annotations of a Kubernetes Secret.
    pub shows_secrets: bool,
    /// Whether to show `metadata.managedFields`. JSON output always includes that field.
    pub shows_managed_fields: bool,
}

/// The form in which a value is displayed.
pub(crate) enum Shown {
    Object(Node),
    /// A placeholder text for a hidden or encrypted value.
    Remark(String),
    Bytes,
}

impl View {
    /// Decodes a value, and hides the parts that this view does not show. A hidden part that
    /// differs from the previous value `before` is marked as changed.
    pub(crate) fn show(self, key: &[u8], value: &[u8], before: Option<&[u8]>) -> Shown {
        let decoded = decode(value);
        let hides = !self.shows_secrets && is_secret(key, value, decoded.as_ref());
        let changed = if before.is_some_and(|before| before != value) { ", changed" } else { "" };
        let size = value.len();
        match decoded {
            Some(Decoded::Object(mut object)) => {
                if hides {
                    hide(&mut object.fields, before.and_then(fields).as_ref(), &[]);
                }
                if let Some(Node::Map(metadata)) = object.fields.get_mut("metadata") {
                    metadata
                        .retain(|(name, _)| self.shows_managed_fields || name != "managedFields");
                }
                Shown::Object(object.fields)
            }
            Some(Decoded::Encrypted(provider)) => Shown::Remark(format!(
                "(encrypted by the API server with {provider}, {size} bytes{changed})"
            )),
            None if hides => Shown::Remark(format!("(hidden, {size} bytes{changed})")),
            None => Shown::Bytes,
        }
    }

    /// Formats any value as lines that are safe on a terminal: an object as YAML, text as it is,
    /// and other bytes quoted.
    pub fn text(self, key: &[u8], value: &[u8]) -> String {
        self.show(key, value, None).text(value)
    }

    /// Formats a value as a YAML document. A value that is not a Kubernetes object becomes a
    /// string, which is lossless if the value is UTF-8.
    pub fn yaml(self, key: &[u8], value: &[u8]) -> String {
        let node = match (self.show(key, value, None), str::from_utf8(value)) {
            (Shown::Object(node), _) => node,
            (Shown::Remark(text), _) => Node::Text(text),
            (Shown::Bytes, Ok(text)) => Node::Text(text.into()),
            (Shown::Bytes, Err(_)) => Node::Text(lines(value)),
        };
        node.to_yaml()
    }

    /// Formats the fields of a JSON object, without its braces: `key`, and each value under its
    /// name. Bytes that are not UTF-8 are in `NAME_base64`.
    pub fn json_fields(self, key: &[u8], values: &[(&str, &[u8])]) -> String {
        let view = Self { shows_managed_fields: true, ..self };
        let mut fields = vec![bytes_field("key", key, |_| true)];
        fields.extend(values.iter().map(|(name, value)| match view.show(key, value, None) {
            Shown::Object(node) => {
                format!("\"{name}\":{}", serde_json::to_string(&node).unwrap_or_default())
            }
            Shown::Remark(text) => bytes_field(name, text.as_bytes(), |_| true),
            Shown::Bytes => bytes_field(name, value, |_| true),
        }));
        escape(&fields.join(","), yaml::is_hidden)
    }
}

impl Shown {
    pub(crate) fn text(&self, value: &[u8]) -> String {
        match self {
            Self::Object(node) => node.to_yaml(),
            Self::Remark(text) => format!("{text}\n"),
            Self::Bytes => lines(value.trim_suffix(b"\n")) + "\n",
        }
    }
}

/// Returns the decoded fields if the value is an unencrypted Kubernetes object.
pub(crate) fn fields(value: &[u8]) -> Option<Node> {
    match decode(value)? {
        Decoded::Object(object) => Some(object.fields),
        Decoded::Encrypted(_) => None,
    }
}

fn lines(value: &[u8]) -> String {
    let line = |line: &[u8]| match str::from_utf8(line) {
        Ok(line) if !line.contains(|c| c != '\t' && yaml::is_hidden(c)) => line.to_owned(),
        _ => etch_gotext::quote(line),
    };
    value.split(|byte| *byte == b'\n').map(line).collect::<Vec<_>>().join("\n")
}

/// Hides every field of a Secret that may contain secret data. Tools keep copies of the data in
/// annotations, and corruption can move the data into other fields.
fn hide(node: &mut Node, before: Option<&Node>, path: &[&str]) {
    match (path, node) {
        (
            [] | ["data" | "stringData" | "metadata"] | ["metadata", "annotations"],
            Node::Map(entries),
        ) => {
            let before = before.map(Node::by_name).unwrap_or_default();
            for (name, value) in entries {
                hide(value, before.get(name.as_str()).copied(), &[path, &[name.as_str()]].concat());
            }
        }
        (["apiVersion" | "kind" | "type"], Node::Text(text))
            if !text.contains(char::is_control) => {}
        (["immutable"], _) => {}
        (["metadata", name], node) if is_public_metadata(name) && is_intact(node) => {}
        (_, node) => {
            let is_changed = before.is_some_and(|before| before != node);
            *node = Node::Text(if is_changed { "(hidden, changed)" } else { "(hidden)" }.into());
        }
    }
}

fn is_public_metadata(name: &str) -> bool {
    name != "annotations"
        && schema::fields("meta/v1.ObjectMeta").iter().any(|field| field.name == name)
}

/// Returns whether a metadata field shows no sign of corruption. An annotation that was decoded as
/// another field leaves unknown fields, or protobuf tags as control characters in a string.
fn is_intact(node: &Node) -> bool {
    match node {
        Node::Text(text) => !text.contains(char::is_control),
        Node::List(items) => items.iter().all(is_intact),
        Node::Map(entries) => {
            entries.iter().all(|(name, value)| !name.starts_with('#') && is_intact(value))
        }
        _ => true,
    }
}
