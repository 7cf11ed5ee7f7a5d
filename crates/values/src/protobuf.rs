//! Decodes a Kubernetes object from protobuf into the tree that the API server would return as
//! JSON.

use std::collections::BTreeMap;

use prost::encoding::{WireType, decode_key, decode_varint};
use serde_json::Number;
use time::OffsetDateTime;

use crate::node::{DEPTH_MAX, NODES_MAX};
use crate::{Node, schema};

/// The raw value of a protobuf field, by wire type.
#[derive(Clone, Copy)]
enum Wire<'a> {
    Varint(u64),
    Fixed(&'a [u8]),
    Bytes(&'a [u8]),
}

/// The fields of a message by number, each with its values.
struct Fields<'a>(BTreeMap<u32, Vec<Wire<'a>>>);

impl<'a> Fields<'a> {
    /// Returns the last value of a length-delimited field, or an empty slice if the field is
    /// absent.
    fn bytes(&self, number: u32) -> &'a [u8] {
        match self.0.get(&number).and_then(|values| values.last()) {
            Some(Wire::Bytes(bytes)) => bytes,
            _ => &[],
        }
    }

    fn text(&self, number: u32) -> Option<String> {
        str::from_utf8(self.bytes(number)).ok().map(str::to_owned)
    }

    fn int(&self, number: u32) -> i64 {
        match self.0.get(&number).and_then(|values| values.last()) {
            Some(Wire::Varint(number)) => number.cast_signed(),
            _ => 0,
        }
    }
}

struct Decoder {
    /// The number of fields that may still be decoded, which bounds the work for a hostile value.
    budget: usize,
    /// Whether to refuse valid protobuf that Kubernetes never writes, such as fields out of order.
    /// Set for Secrets, where such input means that a corrupt length may have moved secret data
    /// into a field or name that is displayed.
    is_strict: bool,
}

/// Decodes a `runtime.Unknown`: the type in field 1, and the object in field 2.
pub(crate) fn object(bytes: &[u8]) -> Option<Node> {
    let mut decoder = Decoder { budget: 2 * NODES_MAX, is_strict: false };
    let envelope = decoder.split(bytes)?;
    let meta = decoder.split(envelope.bytes(1))?;
    let version = meta.text(1)?;
    let kind = meta.text(2)?;
    decoder.is_strict = version == "v1" && kind == "Secret";
    let fields = decoder.message(schema::message(&version, &kind), envelope.bytes(2), 0)?;
    let head = [("apiVersion".into(), Node::Text(version)), ("kind".into(), Node::Text(kind))];
    Some(Node::Map(head.into_iter().chain(fields).collect()))
}

impl Decoder {
    fn split<'a>(&mut self, mut bytes: &'a [u8]) -> Option<Fields<'a>> {
        let mut fields = BTreeMap::<u32, Vec<Wire<'a>>>::new();
        while !bytes.is_empty() {
            self.budget = self.budget.checked_sub(1)?;
            let (number, wire) = decode_key(&mut bytes).ok()?;
            if self.is_strict && fields.last_key_value().is_some_and(|(last, _)| number < *last) {
                return None;
            }
            fields.entry(number).or_default().push(match wire {
                WireType::Varint => Wire::Varint(decode_varint(&mut bytes).ok()?),
                WireType::SixtyFourBit => Wire::Fixed(bytes.split_off(..8)?),
                WireType::ThirtyTwoBit => Wire::Fixed(bytes.split_off(..4)?),
                WireType::LengthDelimited => {
                    let size = decode_varint(&mut bytes).ok()?.try_into().ok()?;
                    Wire::Bytes(bytes.split_off(..size)?)
                }
                WireType::StartGroup | WireType::EndGroup => return None,
            });
        }
        Some(Fields(fields))
    }

    fn message(&mut self, name: &str, bytes: &[u8], depth: usize) -> Option<Vec<(String, Node)>> {
        let Fields(mut found) = self.split(bytes).filter(|_| depth < DEPTH_MAX)?;
        let mut entries = Vec::new();
        for field in schema::fields(name) {
            let node = match found.remove(&field.number) {
                Some(values) => self.field(field.kind, &values, depth + 1)?,
                None if field.is_null_if_absent => {
                    self.budget = self.budget.checked_sub(1)?;
                    Node::Null
                }
                None => continue,
            };
            match node {
                Node::Map(inline) if field.name == "-" => entries.extend(inline),
                node if field.is_omitted_if_zero && is_zero(&node, field.kind) => {}
                node => entries.push((field.name.to_owned(), node)),
            }
        }
        for (number, values) in found {
            let mut nodes: Vec<Node> =
                values.iter().map(|value| self.unknown(*value, depth + 1)).collect();
            entries.push((
                format!("#{number}"),
                if nodes.len() == 1 { nodes.remove(0) } else { Node::List(nodes) },
            ));
        }
        Some(entries)
    }

    fn field(&mut self, kind: &str, values: &[Wire<'_>], depth: usize) -> Option<Node> {
        if let Some(kind) = kind.strip_prefix("[]") {
            let items = values.iter().map(|value| self.value(kind, *value, depth));
            return items.collect::<Option<_>>().map(Node::List);
        }
        let Some(kind) = kind.strip_prefix("{}") else {
            return self.value(kind, *values.last()?, depth);
        };
        let entry = |value: &Wire<'_>| {
            let Wire::Bytes(bytes) = value else { return None };
            let entry = self.split(bytes)?;
            let value = entry
                .0
                .get(&2)
                .and_then(|values| values.last().copied())
                .unwrap_or(Wire::Bytes(&[]));
            let name =
                entry.text(1).filter(|name| !self.is_strict || !name.contains(char::is_control))?;
            Some((name, self.value(kind, value, depth)?))
        };
        values.iter().map(entry).collect::<Option<_>>().map(Node::Map)
    }

    fn value(&mut self, kind: &str, value: Wire<'_>, depth: usize) -> Option<Node> {
        Some(match (kind, value) {
            ("bool", Wire::Varint(number)) => Node::Bool(number != 0),
            ("int", Wire::Varint(number)) => Node::Number(number.cast_signed().into()),
            ("double", Wire::Fixed(bytes)) => {
                Node::Number(Number::from_f64(f64::from_le_bytes(bytes.try_into().ok()?))?)
            }
            ("string", Wire::Bytes(bytes)) => {
                Node::Text(String::from_utf8_lossy(bytes).into_owned())
            }
            ("bytes", Wire::Bytes(bytes)) => Node::bytes(bytes),
            (message, Wire::Bytes(bytes)) if message.contains('.') => {
                Node::Map(self.message(message, bytes, depth)?)
            }
            (special, Wire::Bytes(bytes)) => {
                let fields = self.split(bytes)?;
                self.special(special, &fields, depth)?
            }
            _ => return None,
        })
    }

    /// Decodes a message type whose JSON form is not an object of its fields, such as a time or a
    /// quantity.
    fn special(&mut self, kind: &str, fields: &Fields<'_>, depth: usize) -> Option<Node> {
        Some(match kind {
            "time" | "microtime" | "json" if fields.0.is_empty() => Node::Null,
            "time" | "microtime" => {
                let time = OffsetDateTime::from_unix_timestamp(fields.int(1)).ok()?;
                let fraction = if kind == "time" {
                    String::new()
                } else {
                    format!(".{:06}", fields.int(2) / 1000)
                };
                let (hour, minute, second) = time.to_hms();
                Node::Text(format!("{}T{hour:02}:{minute:02}:{second:02}{fraction}Z", time.date()))
            }
            "duration" => Node::Text(etch_gotext::duration_ns(fields.int(1))),
            "quantity" => Node::Text(fields.text(1)?),
            "intorstring" if fields.int(1) == 0 => Node::Number(fields.int(2).into()),
            "intorstring" => Node::Text(fields.text(3)?),
            "json" => {
                Node::from_json(fields.bytes(1)).unwrap_or_else(|| Node::bytes(fields.bytes(1)))
            }
            "strings" => {
                self.field("[]string", fields.0.get(&1).map_or(&[], Vec::as_slice), depth)?
            }
            _ => return None,
        })
    }

    /// Decodes a field that is not in the schema. A length-delimited value is tried as text, then
    /// as a message, and is otherwise shown as base64.
    fn unknown(&mut self, value: Wire<'_>, depth: usize) -> Node {
        match value {
            Wire::Varint(number) => Node::Number(number.cast_signed().into()),
            Wire::Fixed(bytes) => Node::bytes(bytes),
            Wire::Bytes(bytes) => match str::from_utf8(bytes) {
                Ok(text) if !text.contains(char::is_control) => Node::Text(text.into()),
                _ => self.message("", bytes, depth).map_or_else(|| Node::bytes(bytes), Node::Map),
            },
        }
    }
}

/// Returns whether a value is zero or empty, so that Go omits it from JSON in a field that the
/// schema marks `omitzero`.
fn is_zero(node: &Node, kind: &str) -> bool {
    match node {
        Node::Null | Node::Bool(false) => true,
        Node::Number(number) => kind != "intorstring" && number.as_f64() == Some(0.0),
        Node::Text(text) => text.is_empty(),
        Node::Map(entries) => entries.is_empty(),
        _ => false,
    }
}
