//! The fields of Kubernetes' built-in kinds, from `schema/kubernetes.txt`. Not here: decoding (`protobuf`).

use std::collections::HashMap;
use std::sync::LazyLock;

/// A field of a message.
pub(crate) struct Field {
    pub number: u32,
    /// Its name in JSON; `-` if its own fields stand in its place.
    pub name: &'static str,
    /// A scalar, a special type or a message, after `[]` for a list or `{}` for a map.
    pub kind: &'static str,
    /// JSON has `null` where protobuf lacks it.
    pub is_null_if_absent: bool,
    /// JSON lacks it if it is zero or empty.
    pub is_omitted_if_zero: bool,
}

#[derive(Default)]
struct Schema {
    messages: HashMap<&'static str, Vec<Field>>,
    /// The names of messages, by `apiVersion` and `kind`.
    kinds: HashMap<(&'static str, &'static str), &'static str>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let (mut schema, mut message) = (Schema::default(), "");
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

/// The fields of a message; none if it is unknown.
pub(crate) fn fields(message: &str) -> &'static [Field] {
    SCHEMA.messages.get(message).map_or(&[], Vec::as_slice)
}

/// The name of a kind's message; empty if it is unknown.
pub(crate) fn message(api_version: &str, kind: &str) -> &'static str {
    let kinds: &HashMap<(&str, &str), &'static str> = &SCHEMA.kinds;
    kinds.get(&(api_version, kind)).copied().unwrap_or_default()
}
