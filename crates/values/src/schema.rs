//! The fields of Kubernetes' built-in kinds, from `schema/kubernetes.txt`.

use std::collections::HashMap;
use std::sync::LazyLock;

/// A field of a message.
pub(crate) struct Field {
    pub number: u32,
    /// The field's JSON name, or `-` for an embedded message whose fields are inlined into the
    /// parent.
    pub name: &'static str,
    /// The field's type: a scalar, a special type such as `time`, or a message name. The prefix
    /// `[]` marks a list, and `{}` marks a map.
    pub kind: &'static str,
    /// Whether the JSON form has `null` if the field is absent from the protobuf message.
    pub is_null_if_absent: bool,
    /// Whether the JSON form omits the field if its value is zero or empty.
    pub is_omitted_if_zero: bool,
}

#[derive(Default)]
struct Schema {
    messages: HashMap<&'static str, Vec<Field>>,
    /// The names of messages, by `apiVersion` and `kind`.
    kinds: HashMap<(&'static str, &'static str), &'static str>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let mut schema = Schema::default();
    let mut message = "";
    for line in
        include_str!("../schema/kubernetes.txt").lines().filter(|line| !line.starts_with('#'))
    {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["", number, name, kind, absent] => {
                schema.messages.entry(message).or_default().push(Field {
                    number: number.parse().expect("the schema is generated"),
                    name,
                    kind,
                    is_null_if_absent: absent == "null" && name != "-",
                    is_omitted_if_zero: absent == "omitzero",
                })
            }
            [name, version] => {
                message = name;
                schema.kinds.insert((version, name.rsplit('.').next().unwrap_or(name)), name);
            }
            _ => message = line,
        }
    }
    schema
});

/// Returns the fields of a message type, or an empty slice if the type is unknown.
pub(crate) fn fields(message: &str) -> &'static [Field] {
    SCHEMA.messages.get(message).map_or(&[], Vec::as_slice)
}

/// Returns the protobuf message name for a Kubernetes kind, or an empty string if the kind is
/// unknown.
pub(crate) fn message(api_version: &str, kind: &str) -> &'static str {
    let kinds: &HashMap<(&str, &str), &'static str> = &SCHEMA.kinds;
    kinds.get(&(api_version, kind)).copied().unwrap_or_default()
}
