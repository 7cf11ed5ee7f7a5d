//! The output of `get --decode`: a YAML document or a line of JSON for each key. Not here: decoding (`etch_values`).

use std::io::Write as _;

use etch_cli::columns::visible;
use etch_client::KeyValue;
use etch_values::{Decoded, Node};

use super::{Display, Format};

impl Display {
    /// A value that is no object of Kubernetes becomes a string.
    pub(super) fn decoded(&self, kv: &KeyValue, shows_secrets: bool, out: &mut Vec<u8>) {
        let node = match etch_values::decode(&kv.value) {
            Some(Decoded::Object(mut object)) => {
                if !shows_secrets {
                    object.hide_secrets();
                }
                object.fields
            }
            _ => {
                let mut text = etch_values::text(&kv.key, &kv.value, shows_secrets);
                if !kv.value.ends_with(b"\n") {
                    text.pop();
                }
                Node::Text(text)
            }
        };
        let _ = match (self.format, self.value_only) {
            (Format::Json, _) => {
                let _ = write!(
                    out,
                    "{{\"key\":{},\"value\":",
                    serde_json::Value::from(visible(&kv.key))
                );
                let _ = serde_json::to_writer(&mut *out, &node);
                writeln!(out, "}}")
            }
            (_, true) => write!(out, "---\n{}", node.to_yaml()),
            (_, false) => write!(out, "--- # {}\n{}", visible(&kv.key), node.to_yaml()),
        };
    }
}
