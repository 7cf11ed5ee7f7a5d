//! A JSON-like tree whose maps keep their order, and its parsers for JSON and CBOR.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ciborium::Value as Cbor;
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde::{Serialize, Serializer};
use serde_json::Number;

/// The maximum depth and node count of a tree. The limits also bound the size of the YAML output,
/// in which each line is indented by its depth.
pub(crate) const DEPTH_MAX: usize = 64;
pub(crate) const NODES_MAX: usize = 200_000;

/// A value of JSON.
#[derive(Clone, Debug, PartialEq)]
pub enum Node {
    /// `null`.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A number.
    Number(Number),
    /// A string. Binary data is represented as a base64 string.
    Text(String),
    /// An array.
    List(Vec<Node>),
    /// An object.
    Map(Vec<(String, Node)>),
}

impl Node {
    pub(crate) fn from_json(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }

    pub(crate) fn from_cbor(mut bytes: &[u8]) -> Option<Self> {
        let value = ciborium::de::from_reader_with_recursion_limit(&mut bytes, DEPTH_MAX).ok()?;
        Self::of_cbor(value).filter(|_| bytes.is_empty())
    }

    /// Converts a CBOR value. Kubernetes encodes text as CBOR byte strings, and marks binary data
    /// with a tag.
    fn of_cbor(value: Cbor) -> Option<Self> {
        Some(match value {
            Cbor::Null => Self::Null,
            Cbor::Bool(value) => Self::Bool(value),
            Cbor::Integer(number) => Self::Number(Number::from_i128(number.into())?),
            Cbor::Float(number) => Self::Number(Number::from_f64(number)?),
            Cbor::Text(text) => Self::Text(text),
            Cbor::Bytes(bytes) => Self::Text(String::from_utf8(bytes).ok()?),
            Cbor::Tag(_, tagged) => Self::bytes(tagged.as_bytes()?),
            Cbor::Array(items) => {
                Self::List(items.into_iter().map(Self::of_cbor).collect::<Option<_>>()?)
            }
            Cbor::Map(entries) => {
                let entry = |(name, value)| match Self::of_cbor(name)? {
                    Self::Text(name) => Some((name, Self::of_cbor(value)?)),
                    _ => None,
                };
                Self::Map(entries.into_iter().map(entry).collect::<Option<_>>()?)
            }
            _ => return None,
        })
    }

    pub(crate) fn bytes(bytes: &[u8]) -> Self {
        Self::Text(STANDARD.encode(bytes))
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Self> {
        let Self::Map(entries) = self else { return None };
        entries.iter().find(|(known, _)| known == name).map(|(_, value)| value)
    }

    /// Indexes a map's entries by name, for repeated lookups.
    pub(crate) fn by_name(&self) -> BTreeMap<&str, &Self> {
        let Self::Map(entries) = self else { return BTreeMap::new() };
        entries.iter().map(|(name, value)| (name.as_str(), value)).collect()
    }

    pub(crate) fn get_mut(&mut self, name: &str) -> Option<&mut Self> {
        let Self::Map(entries) = self else { return None };
        entries.iter_mut().find(|(known, _)| known == name).map(|(_, value)| value)
    }

    pub(crate) fn is_within_limits(&self) -> bool {
        self.count(0) <= NODES_MAX
    }

    fn count(&self, depth: usize) -> usize {
        match self {
            _ if depth > DEPTH_MAX => NODES_MAX + 1,
            Self::List(items) => items.iter().fold(1, |sum, item| sum + item.count(depth + 1)),
            Self::Map(entries) => {
                entries.iter().fold(1, |sum, (_, value)| sum + value.count(depth + 1))
            }
            _ => 1,
        }
    }
}

impl Serialize for Node {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => to.serialize_unit(),
            Self::Bool(value) => value.serialize(to),
            Self::Number(number) => number.serialize(to),
            Self::Text(text) => text.serialize(to),
            Self::List(items) => items.serialize(to),
            Self::Map(entries) => to.collect_map(entries.iter().map(|(name, value)| (name, value))),
        }
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(AnyValue)
    }
}

struct AnyValue;

impl<'de> Visitor<'de> for AnyValue {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Node, E> {
        Ok(Node::Bool(value))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Node, E> {
        Ok(Node::Number(number.into()))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Node, E> {
        Ok(Node::Number(number.into()))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Node, E> {
        Ok(Number::from_f64(number).map_or(Node::Null, Node::Number))
    }

    fn visit_str<E>(self, text: &str) -> Result<Node, E> {
        Ok(Node::Text(text.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Node, A::Error> {
        std::iter::from_fn(|| items.next_element().transpose())
            .collect::<Result<_, _>>()
            .map(Node::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Node, A::Error> {
        std::iter::from_fn(|| entries.next_entry().transpose())
            .collect::<Result<_, _>>()
            .map(Node::Map)
    }
}
