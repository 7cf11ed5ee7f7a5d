//! The payload of a snapshot file: the JSON of etcd's v2 store, which now holds only the
//! membership.
//!
//! This module writes the membership as etcd does, and reads it as any etcd release wrote it. Other
//! content of the v2 store is ignored.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A cluster member as recorded in the v2 store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberRecord {
    /// The member's ID.
    pub id: u64,
    /// The member's peer URLs.
    pub peer_urls: Vec<String>,
    /// Whether the member is a learner.
    pub is_learner: bool,
    /// The member's name. Empty until the member has started.
    pub name: String,
    /// The member's client URLs.
    pub client_urls: Vec<String>,
}

/// The cluster membership recorded in the v2 store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembersV2 {
    /// The members, sorted by ID.
    pub members: Vec<MemberRecord>,
    /// The IDs of removed members, which must never be reused.
    pub removed: Vec<u64>,
    /// The cluster's version.
    pub version: Option<String>,
}

/// A node of the v2 store, with its fields in etcd's order. `children` is `None` for a key, and a
/// possibly empty map for a directory.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Node {
    path: String,
    #[serde(default)]
    created_index: u64,
    #[serde(default)]
    modified_index: u64,
    #[serde(default)]
    expire_time: String,
    #[serde(default)]
    value: String,
    #[serde(default)]
    children: Option<BTreeMap<String, Node>>,
}

/// The top-level JSON object of the v2 store. The event history is omitted, so etcd keeps an empty
/// history when it loads the store.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Store {
    root: Node,
    #[serde(default)]
    current_index: u64,
    #[serde(default)]
    current_version: u64,
}

#[derive(Serialize, Deserialize)]
struct RaftAttributes {
    #[serde(rename = "peerURLs", default, deserialize_with = "none_is_empty")]
    peer_urls: Vec<String>,
    #[serde(rename = "isLearner", default, skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct Attributes {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(
        rename = "clientURLs",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "none_is_empty"
    )]
    client_urls: Vec<String>,
}

/// Deserializes `null`, which is how Go encodes a nil slice, as an empty vector.
fn none_is_empty<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

/// Encodes the membership as v2 store JSON. The output does not depend on the order of the input.
pub fn encode_v2(members: &[MemberRecord], removed: &[u64], version: Option<&str>) -> Bytes {
    let mut tree = Tree { index: 0 };
    let mut cluster = BTreeMap::new();
    let mut by_id: Vec<&MemberRecord> = members.iter().collect();
    by_id.sort_by_key(|m| m.id);
    if !by_id.is_empty() {
        let first = tree.index + 1;
        let nodes = by_id.into_iter().map(|m| tree.member(m)).collect();
        cluster.insert("members".into(), dir("/0/members", first, nodes));
    }
    if !removed.is_empty() {
        let mut removed = removed.to_vec();
        removed.sort_unstable();
        let first = tree.index + 1;
        let file = |id: u64| {
            let name = format!("{id:x}");
            (name.clone(), tree.file(&format!("/0/removed_members/{name}"), String::new()))
        };
        let nodes = removed.into_iter().map(file).collect();
        cluster.insert("removed_members".into(), dir("/0/removed_members", first, nodes));
    }
    if let Some(version) = version {
        cluster.insert("version".into(), tree.file("/0/version", version.into()));
    }
    let top = BTreeMap::from([
        ("0".into(), dir("/0", 0, cluster)),
        ("1".into(), dir("/1", 0, BTreeMap::new())),
    ]);
    json(&Store { root: dir("/", 0, top), current_index: tree.index, current_version: 2 }).into()
}

/// Decodes the membership from v2 store JSON, ignoring other nodes. Returns `None` if `data` is not
/// a v2 store.
pub fn decode_v2(data: &[u8]) -> Option<MembersV2> {
    let store: Store = serde_json::from_slice(data).ok()?;
    let mut top = store.root.children.unwrap_or_default();
    let mut cluster = top.remove("0").and_then(|n| n.children).unwrap_or_default();
    let mut children =
        |name: &str| cluster.remove(name).and_then(|n| n.children).unwrap_or_default();
    let members = children("members");
    let removed = children("removed_members");
    let version = cluster.remove("version").map(|n| n.value).filter(|v| !v.is_empty());
    let mut members: Vec<_> = members.into_iter().filter_map(|(id, n)| member(&id, n)).collect();
    members.sort_by_key(|m| m.id);
    let id = |id: &String| u64::from_str_radix(id, 16).ok();
    Some(MembersV2 { members, removed: removed.keys().filter_map(id).collect(), version })
}

/// Returns whether v2 store JSON has keys, users or roles besides the membership.
pub fn has_v2_content(data: &[u8]) -> bool {
    let Ok(store) = serde_json::from_slice::<Store>(data) else { return false };
    let is_filled = |node: &Node| node.children.as_ref().is_some_and(|nodes| !nodes.is_empty());
    store.root.children.iter().flatten().any(|(name, node)| match name.as_str() {
        "0" => false,
        // `/2` keeps its directories for users and roles even when they are empty.
        "2" => node.children.iter().flatten().any(|(_, child)| is_filled(child)),
        _ => is_filled(node),
    })
}

/// Parses a member from its v2 directory. Returns `None` if the ID or `raftAttributes` is missing
/// or invalid.
fn member(id: &str, node: Node) -> Option<MemberRecord> {
    let mut files = node.children?;
    let raft: RaftAttributes = serde_json::from_str(&files.remove("raftAttributes")?.value).ok()?;
    let attributes = files.remove("attributes");
    let attributes: Attributes =
        attributes.and_then(|n| serde_json::from_str(&n.value).ok()).unwrap_or_default();
    Some(MemberRecord {
        id: u64::from_str_radix(id, 16).ok()?,
        peer_urls: raft.peer_urls,
        is_learner: raft.is_learner,
        name: attributes.name,
        client_urls: attributes.client_urls,
    })
}

/// Builds v2 nodes with increasing indexes, as the v2 store would assign them.
struct Tree {
    index: u64,
}

impl Tree {
    fn file(&mut self, path: &str, value: String) -> Node {
        self.index += 1;
        Node { children: None, value, ..dir(path, self.index, BTreeMap::new()) }
    }

    fn member(&mut self, member: &MemberRecord) -> (String, Node) {
        let id = format!("{:x}", member.id);
        let path = format!("/0/members/{id}");
        let first = self.index + 1;
        let raft =
            RaftAttributes { peer_urls: member.peer_urls.clone(), is_learner: member.is_learner };
        let raft = self.file(&format!("{path}/raftAttributes"), json(&raft));
        let mut files = BTreeMap::from([("raftAttributes".into(), raft)]);
        if !member.name.is_empty() || !member.client_urls.is_empty() {
            let attributes =
                Attributes { name: member.name.clone(), client_urls: member.client_urls.clone() };
            let node = self.file(&format!("{path}/attributes"), json(&attributes));
            files.insert("attributes".into(), node);
        }
        (id, dir(&path, first, files))
    }
}

fn dir(path: &str, index: u64, children: BTreeMap<String, Node>) -> Node {
    Node {
        path: path.into(),
        created_index: index,
        modified_index: index,
        // Go's zero time, which means that the node never expires.
        expire_time: "0001-01-01T00:00:00Z".into(),
        value: String::new(),
        children: Some(children),
    }
}

fn json(value: &impl Serialize) -> String {
    // Serializing strings, numbers and maps with string keys cannot fail.
    serde_json::to_string(value).unwrap_or_default()
}
