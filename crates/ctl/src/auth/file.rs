//! The file of `auth export` and `auth apply`. Users and roles are lists, because the YAML reader
//! ignores the case of a mapping's keys, and names have case.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use etch_cli::columns::visible;
use etch_client::{KeyRange, KeySpan};
use etch_config::yaml::{self, Invalid, Node, Value};
use etch_values::Node as Tree;

use super::state::{Access, Permissions, ROOT, Span, State};

/// The names of the kinds of access, in the order of their values from 1.
const ACCESS: [&str; 3] = ["read", "write", "readwrite"];
/// The fields of a permission. A key that is not text is in a field that ends in `-base64`.
const PERMISSION_FIELDS: &[&str] = &[
    "access",
    "key",
    "prefix",
    "from",
    "to",
    "key-base64",
    "prefix-base64",
    "from-base64",
    "to-base64",
];

/// A valid file.
#[derive(Default)]
pub struct File {
    pub state: State,
    /// The line of each user, and the user's `password-file` if there is one.
    pub users: BTreeMap<String, (usize, Option<String>)>,
    /// Whether the file has a list for both `roles` and `users`.
    pub has_both_lists: bool,
}

pub fn mistake(line: usize, why: impl Into<String>) -> Invalid {
    Invalid { line, why: why.into() }
}

/// The fields of a mapping.
struct Fields<'n> {
    line: usize,
    nodes: BTreeMap<&'n str, &'n Node>,
}

impl<'n> Fields<'n> {
    fn new(node: &'n Node, known: &[&str]) -> Result<Self, Invalid> {
        let expected = || format!("expected the fields {}", known.join(", "));
        let Value::Keys(keys) = &node.value else { return Err(mistake(node.line, expected())) };
        for (key, _) in keys {
            let name = visible(key.text.as_bytes());
            if !known.contains(&key.text.as_str()) {
                return Err(mistake(key.line, format!("unknown field {name}; {}", expected())));
            }
            if let Some((line, _)) = key.duplicate {
                return Err(mistake(line.max(key.line), format!("the field {name} is repeated")));
            }
        }
        let nodes = keys.iter().map(|(key, node)| (key.text.as_str(), &**node)).collect();
        Ok(Self { line: node.line, nodes })
    }

    fn list(&self, name: &str) -> Result<&'n [Rc<Node>], Invalid> {
        match self.nodes.get(name).copied() {
            None | Some(Node { value: Value::Null, .. }) => Ok(&[]),
            Some(Node { value: Value::List(items), .. }) => Ok(items),
            Some(other) => Err(mistake(other.line, format!("{name} must be a list"))),
        }
    }

    fn text(&self, name: &str) -> Result<Option<&'n str>, Invalid> {
        self.nodes.get(name).map(|node| text(node, name)).transpose()
    }

    fn name(&self) -> Result<String, Invalid> {
        match self.text("name")? {
            None | Some("") => Err(mistake(self.line, "the name is missing")),
            Some(ROOT) => Err(mistake(self.line, "remove root: `auth apply` never changes root")),
            Some(name) => Ok(name.to_owned()),
        }
    }

    fn key(&self, name: &str) -> Result<Option<Bytes>, Invalid> {
        let encoded = format!("{name}-base64");
        match (self.text(name)?, self.text(&encoded)?) {
            (text, None) => Ok(text.map(|text| text.to_owned().into())),
            (None, Some(text)) => match STANDARD.decode(text) {
                Ok(bytes) => Ok(Some(bytes.into())),
                Err(_) => Err(mistake(self.line, format!("{encoded} is not valid base64"))),
            },
            _ => Err(mistake(self.line, format!("give either {name} or {encoded}"))),
        }
    }
}

fn text<'n>(node: &'n Node, name: &str) -> Result<&'n str, Invalid> {
    match &node.value {
        Value::Scalar(text) => Ok(text),
        _ => Err(mistake(node.line, format!("{name} must be a text"))),
    }
}

/// Parses and validates a file.
pub fn parse(bytes: &[u8]) -> Result<File, Invalid> {
    let source = yaml::decode(bytes)?;
    let root = yaml::parse(&source)?;
    for document in yaml::documents(&source).skip(1) {
        let document = document?;
        if !matches!(document.value, Value::Null) {
            return Err(mistake(document.line, "the file has a second document: remove the ---"));
        }
    }
    let top = Fields::new(&root, &["roles", "users"])?;
    let lists = top.nodes.values().filter(|node| matches!(node.value, Value::List(_)));
    let mut file = File { has_both_lists: lists.count() == 2, ..File::default() };
    for node in top.list("roles")? {
        let role = Fields::new(node, &["name", "permissions"])?;
        let mut permissions = Permissions::new();
        for node in role.list("permissions")? {
            let (span, access) = permission(node)?;
            if permissions.insert(span, access).is_some() {
                return Err(mistake(node.line, "the role has two permissions for these keys"));
            }
        }
        if file.state.roles.insert(role.name()?, permissions).is_some() {
            return Err(mistake(node.line, "another role has this name"));
        }
    }
    for node in top.list("users")? {
        let user = Fields::new(node, &["name", "roles", "password-file"])?;
        let roles = user.list("roles")?.iter().map(|role| text(role, "a role").map(str::to_owned));
        let roles = roles.collect::<Result<BTreeSet<_>, _>>()?;
        if file.state.users.insert(user.name()?, roles).is_some() {
            return Err(mistake(node.line, "another user has this name"));
        }
        file.users
            .insert(user.name()?, (node.line, user.text("password-file")?.map(str::to_owned)));
    }
    Ok(file)
}

fn permission(node: &Node) -> Result<(Span, Access), Invalid> {
    let fields = Fields::new(node, PERMISSION_FIELDS)?;
    let wrong = |why: &str| Err(mistake(node.line, why));
    let access = fields.text("access")?.unwrap_or_default();
    let Some((_, access)) = ACCESS.iter().zip(1..).find(|(name, _)| **name == access) else {
        return wrong("access must be read, write or readwrite");
    };
    let smallest = |key: Bytes| if key.is_empty() { Bytes::from_static(b"\0") } else { key };
    let keys = (fields.key("key")?, fields.key("prefix")?, fields.key("from")?, fields.key("to")?);
    let span = match keys {
        (Some(key), None, None, None) | (None, Some(key), None, None) if key.is_empty() => {
            return wrong("a key or prefix must not be empty; from: \"\" grants all keys");
        }
        (Some(key), None, None, None) => KeySpan::key(key),
        (None, Some(prefix), None, None) => KeySpan::prefix(prefix),
        (None, None, Some(from), None) => KeySpan::from_key(smallest(from)),
        (None, None, Some(from), Some(to)) if smallest(from.clone()) < to => {
            KeySpan::range(smallest(from), to)
        }
        (None, None, Some(_), Some(_)) => return wrong("from must sort before to"),
        _ => return wrong("a permission needs either key, or prefix, or from with an optional to"),
    };
    Ok(((span.key, span.range_end), access))
}

/// Returns the fields that describe the keys of a permission.
fn span_fields((key, end): &Span) -> Vec<(&'static str, &[u8])> {
    match KeyRange::new(key.clone(), end.clone()) {
        KeyRange::Single(_) => vec![("key", key)],
        KeyRange::All => vec![("from", b"")],
        KeyRange::From(_) => vec![("from", key)],
        range if range == KeyRange::prefix(key.clone()) => vec![("prefix", key)],
        KeyRange::HalfOpen(..) => vec![("from", key), ("to", end)],
    }
}

/// Describes a permission in the words of the file, such as `read prefix "shop/"`.
pub fn describe(span: &Span, access: Access) -> String {
    let fields = span_fields(span).into_iter();
    let fields = fields.map(|(name, key)| format!(" {name} {}", etch_gotext::quote(key)));
    ACCESS[usize::from(access - 1)].to_owned() + &fields.collect::<String>()
}

/// Converts users and roles to the content of a file.
pub fn tree(state: &State) -> Tree {
    let permission = |(span, access): (&Span, &Access)| {
        let field = |(name, key): (&str, &[u8])| match str::from_utf8(key) {
            Ok(text) if !text.contains(char::is_control) => (name.into(), Tree::Text(text.into())),
            _ => (format!("{name}-base64"), Tree::Text(STANDARD.encode(key))),
        };
        let access = ("access".into(), Tree::Text(ACCESS[usize::from(access - 1)].into()));
        Tree::Map(span_fields(span).into_iter().map(field).chain([access]).collect())
    };
    let named = |name: &str, field: &str, items| {
        Tree::Map(vec![("name".into(), Tree::Text(name.into())), (field.into(), Tree::List(items))])
    };
    let roles = state.roles.iter().map(|(name, permissions)| {
        named(name, "permissions", permissions.iter().map(permission).collect())
    });
    let users = state
        .users
        .iter()
        .map(|(name, roles)| named(name, "roles", roles.iter().cloned().map(Tree::Text).collect()));
    Tree::Map(vec![
        ("roles".into(), Tree::List(roles.collect())),
        ("users".into(), Tree::List(users.collect())),
    ])
}
