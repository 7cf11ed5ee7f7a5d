//! The table of all messages and their fields, generated from `proto/`.

use prost::Name;

use Kind::{Blob, Bool, Nested, Text, Varint, Varint32, Varints};
use Label::{Oneof, Repeated, Single};

/// The type of a protobuf field, in as much detail as the wire encoding needs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    /// An integer of 64 bits.
    Varint,
    /// An enum, or an integer of 32 bits.
    Varint32,
    Bool,
    /// A repeated integer, enum or bool field, either packed or unpacked.
    Varints,
    Blob,
    /// Bytes that must be UTF-8.
    Text,
    /// A nested message, with its index in [`SCHEMA`].
    Nested(usize),
}

/// How often a field occurs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Label {
    /// At most once.
    Single,
    /// Once for each item of a list.
    Repeated,
    /// At most once, and only without the other fields of its `oneof`.
    Oneof,
}

/// The fields of a message, each with its number.
pub(crate) type Fields = &'static [(u64, Kind, Label)];

/// Every message by its full name.
pub(crate) static SCHEMA: &[(&str, Fields)] = include!("generated/schema.rs");

/// Returns the fields of the message type `M`. The lookup happens at compile time.
pub(crate) fn fields_of<M: Name>() -> Fields {
    const {
        let mut at = 0;
        while !is_named(SCHEMA[at].0, M::PACKAGE, M::NAME) {
            at += 1;
        }
        SCHEMA[at].1
    }
}

/// Whether a full name is `package.name`.
const fn is_named(full: &str, package: &str, name: &str) -> bool {
    full.len() == package.len() + 1 + name.len()
        && has_at(full, 0, package)
        && has_at(full, package.len() + 1, name)
}

const fn has_at(text: &str, start: usize, part: &str) -> bool {
    let mut at = 0;
    while at < part.len() && text.as_bytes()[start + at] == part.as_bytes()[at] {
        at += 1;
    }
    at == part.len()
}
