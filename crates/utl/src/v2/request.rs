//! Applies WAL entries to the v2 store. Membership changes are applied as well as client requests,
//! because they also advance the store's index.

use anyhow::{anyhow, bail};
use etch_api::pb::raftpb::{ConfChange, ConfChangeType, Entry, EntryType};
use etch_gotext as go;
use prost::Message;
use serde::Deserialize;

use super::store::{Expiry, Previous, Refused, Store};
use crate::time;

/// The v2 directory that holds the members.
const MEMBERS: &str = "/0/members";
/// The v2 directory that holds the IDs of removed members.
const REMOVED: &str = "/0/removed_members";

/// `etcdserverpb.Request`. All fields are declared, and strings are declared as bytes, because the
/// form of an entry is detected by whether it decodes successfully.
#[derive(Clone, PartialEq, Message)]
pub struct Request {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(bytes = "vec", tag = "2")]
    method: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    path: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    value: Vec<u8>,
    #[prost(bool, tag = "5")]
    is_dir: bool,
    #[prost(bytes = "vec", tag = "6")]
    prev_value: Vec<u8>,
    #[prost(uint64, tag = "7")]
    prev_index: u64,
    #[prost(bool, optional, tag = "8")]
    prev_exist: Option<bool>,
    #[prost(int64, tag = "9")]
    expiration: i64,
    #[prost(bool, tag = "10")]
    wait: bool,
    #[prost(uint64, tag = "11")]
    since: u64,
    #[prost(bool, tag = "12")]
    recursive: bool,
    #[prost(bool, tag = "13")]
    sorted: bool,
    #[prost(bool, tag = "14")]
    quorum: bool,
    #[prost(int64, tag = "15")]
    time: i64,
    #[prost(bool, tag = "16")]
    stream: bool,
    #[prost(bool, optional, tag = "17")]
    refresh: Option<bool>,
}

/// etcd 3's `InternalRaftRequest`, reduced to the field that holds a v2 request.
#[derive(Clone, PartialEq, Message)]
struct Internal {
    #[prost(message, optional, tag = "2")]
    v2: Option<Request>,
}

/// The member data in the JSON context of a configuration change.
#[derive(Default, Deserialize)]
#[serde(default)]
struct MemberContext {
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(rename = "isPromote")]
    is_promote: bool,
}

/// Applies an entry.
///
/// # Errors
/// The entry cannot be read.
pub fn apply(store: &mut Store, entry: &Entry) -> anyhow::Result<()> {
    let data = entry.data.clone().unwrap_or_default();
    let wrong = |why: &dyn std::fmt::Display| anyhow!("entry {} of the log: {why}", entry.index());
    match entry.r#type() {
        EntryType::EntryConfChange => {
            let change = ConfChange::decode(data).map_err(|e| wrong(&e))?;
            // Ignore a change that conflicts with the current membership, as the server did.
            let _ = reconfigure(store, &change).map_err(|e| wrong(&e))?;
            Ok(())
        }
        EntryType::EntryConfChangeV2 => Err(wrong(&"a change of several members at once")),
        EntryType::EntryNormal => {
            let request = match Internal::decode(data.clone()) {
                Ok(internal) => internal.v2,
                Err(_) => Some(Request::decode(data).map_err(|e| wrong(&e))?),
            };
            request.map_or(Ok(()), |request| ask(store, &request).map_err(|why| wrong(&why)))
        }
    }
}

/// Returns whether `data` is a v2 request that is not wrapped in an `InternalRaftRequest`. etcd 2
/// wrote all requests that way, and etcd 3 its requests to expire v2 keys. Such data must not be
/// decoded as a v3 request.
pub fn is_bare(data: &[u8]) -> bool {
    Internal::decode(data).is_err()
}

/// A v2 request, classified by how etcd 3.6 handles it in the WAL.
#[derive(Debug, PartialEq, Eq)]
pub enum V2RequestKind {
    /// A member has published its name and URLs.
    Member(u64, Attributes),
    /// The cluster has a new version.
    Version(String),
    /// A quorum read, such as a health check of etcd 3.4. etcd 3.6 stops at such an entry.
    Read,
    /// A client's write, or the removal of expired keys. etcd 3.6 stops at such an entry.
    Client,
}

/// What a member publishes about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Attributes {
    pub name: String,
    #[serde(rename = "clientURLs")]
    pub client_urls: Vec<String>,
}

/// Decodes the data of a normal entry as a v2 request, if it is one.
fn request_of(data: &[u8]) -> Option<Request> {
    match Internal::decode(data) {
        Ok(internal) => internal.v2,
        Err(_) => Request::decode(data).ok(),
    }
}

/// Formats a v2 request as one line, without its value, which may be secret. Returns `None` for
/// other entries.
pub fn describe(data: &[u8]) -> Option<String> {
    let request = request_of(data)?;
    let method = request.method.escape_ascii();
    let start = format!("v2_request id={:x} method={method}", request.id);
    let path = go::quote(&request.path);
    Some(match &request.method[..] {
        b"SYNC" => format!("{start} time={}", time::format(i128::from(request.time))),
        b"QGET" | b"DELETE" => format!("{start} path={path}"),
        _ => format!("{start} path={path} value={} bytes", request.value.len()),
    })
}

/// Classifies the v2 request in a normal entry. Returns `None` for other entries.
pub fn old(data: &[u8]) -> Option<V2RequestKind> {
    let request = request_of(data)?;
    let path = String::from_utf8_lossy(&request.path);
    if request.method == b"QGET" {
        return Some(V2RequestKind::Read);
    }
    if request.method != b"PUT" {
        return Some(V2RequestKind::Client);
    }
    if path == "/0/version" {
        return Some(V2RequestKind::Version(String::from_utf8_lossy(&request.value).into_owned()));
    }
    let id = path.strip_prefix(MEMBERS).and_then(|rest| rest.strip_suffix("/attributes"));
    let id = id.and_then(|id| u64::from_str_radix(id.trim_start_matches('/'), 16).ok());
    let attributes = serde_json::from_slice(&request.value).ok();
    Some(
        id.zip(attributes).map_or(V2RequestKind::Client, |(id, attributes)| {
            V2RequestKind::Member(id, attributes)
        }),
    )
}

fn ask(store: &mut Store, request: &Request) -> anyhow::Result<()> {
    let path = String::from_utf8_lossy(&request.path);
    let previous = Previous { index: request.prev_index, value: &request.prev_value };
    let expiry = request.expiry();
    let outcome = match &request.method[..] {
        b"POST" => store.create(&path, request.is_dir, &request.value, true, expiry.at),
        b"PUT" => put(store, &path, request, previous, expiry),
        b"DELETE" if previous.is_some() => store.compare_and_delete(&path, previous),
        b"DELETE" => store.delete(&path, request.is_dir, request.recursive),
        b"SYNC" => {
            store.expire(i128::from(request.time));
            Ok(())
        }
        b"QGET" => Ok(()),
        other => bail!("no such method: {}", String::from_utf8_lossy(other)),
    };
    // A refused request is not a replay error. The client received that error at the time.
    let _ = outcome;
    Ok(())
}

fn put(
    store: &mut Store,
    path: &str,
    request: &Request,
    previous: Previous<'_>,
    expiry: Expiry,
) -> Result<(), Refused> {
    let value = &request.value;
    match request.prev_exist {
        Some(false) => store.create(path, request.is_dir, value, false, expiry.at),
        Some(true) if !previous.is_some() => store.update(path, value, expiry),
        None if !previous.is_some() => match attributes_of(path) {
            // A removed member cannot publish its name.
            Some(member) if store.get(member).is_none() => Err(Refused),
            _ => store.set(path, request.is_dir, value, expiry),
        },
        _ => store.compare_and_swap(path, previous, value, expiry),
    }
}

/// If `path` is a member's `attributes` key, returns the path of the member's directory.
fn attributes_of(path: &str) -> Option<&str> {
    let member = path.strip_suffix("/attributes")?;
    let id = member.strip_prefix(MEMBERS)?.strip_prefix('/')?;
    let is_id = (1..=16).contains(&id.len()) && id.bytes().all(|b| b.is_ascii_hexdigit());
    is_id.then_some(member)
}

impl Request {
    fn expiry(&self) -> Expiry {
        Expiry {
            at: Some(i128::from(self.expiration)).filter(|at| *at != 0),
            is_refresh: self.refresh.unwrap_or_default(),
        }
    }
}

/// Applies a membership change, or refuses it as the server did.
fn reconfigure(store: &mut Store, change: &ConfChange) -> anyhow::Result<Result<(), Refused>> {
    let id = format!("{:x}", change.node_id());
    let member = format!("{MEMBERS}/{id}");
    let removed = format!("{REMOVED}/{id}");
    if store.get(&removed).is_some() {
        return Ok(Err(Refused));
    }
    let member_context = || -> anyhow::Result<MemberContext> {
        let context = change.context.clone().unwrap_or_default();
        Ok(serde_json::from_slice(&context)?)
    };
    let is_member = store.get(&member).is_some();
    let raft = format!("{member}/raftAttributes");
    let forever = Expiry::default();
    Ok(match change.r#type() {
        ConfChangeType::ConfChangeAddNode | ConfChangeType::ConfChangeAddLearnerNode => {
            let member_context = member_context()?;
            let value = raft_attributes(&member_context);
            if member_context.is_promote {
                store.update(&raft, &value, forever)
            } else if is_member || is_taken(store, &member_context.peer_urls, &id) {
                Err(Refused)
            } else {
                store.create(&raft, false, &value, false, None)
            }
        }
        ConfChangeType::ConfChangeUpdateNode => {
            let member_context = member_context()?;
            match is_member && !is_taken(store, &member_context.peer_urls, &id) {
                true => store.update(&raft, &raft_attributes(&member_context), forever),
                false => Err(Refused),
            }
        }
        ConfChangeType::ConfChangeRemoveNode => store
            .delete(&member, true, true)
            .and_then(|()| store.create(&removed, false, b"", false, None)),
    })
}

fn raft_attributes(member_context: &MemberContext) -> Vec<u8> {
    serde_json::json!({ "peerURLs": member_context.peer_urls }).to_string().into_bytes()
}

/// Whether a member other than `id` has one of these peer URLs in the v2 store.
fn is_taken(store: &Store, urls: &[String], id: &str) -> bool {
    let members = store.get(MEMBERS).and_then(|node| node.children.as_ref());
    members.into_iter().flatten().filter(|(name, _)| *name != id).any(|(_, member)| {
        let raft = member.children.as_ref().and_then(|files| files.get("raftAttributes"));
        let member_context: MemberContext =
            raft.and_then(|file| serde_json::from_slice(&file.value).ok()).unwrap_or_default();
        member_context.peer_urls.iter().any(|url| urls.contains(url))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(method: &str, path: &str, value: &str) -> Request {
        Request {
            id: 300,
            method: method.into(),
            path: path.into(),
            value: value.into(),
            ..Request::default()
        }
    }

    fn entry(data: Vec<u8>) -> Entry {
        Entry::normal(1, 7, data.into())
    }

    /// A v2 request can be unwrapped, as etcd 2 wrote it, or inside etcd 3's `InternalRaftRequest`.
    #[test]
    fn both_forms_of_a_request_are_understood() {
        for is_bare in [true, false] {
            let mut store = Store::default();
            let steps = [
                request("PUT", "/1/a", "x"),
                request("POST", "/1/q", "y"),
                request("QGET", "/1/a", ""),
                request("SYNC", "", ""),
                request("DELETE", "/1/a", ""),
                request("PUT", "/1/b", "z"),
            ];
            for step in steps {
                let data = match is_bare {
                    true => step.encode_to_vec(),
                    false => Internal { v2: Some(step) }.encode_to_vec(),
                };
                apply(&mut store, &entry(data)).expect("an entry");
            }
            assert!(store.get("/1/a").is_none());
            assert_eq!(store.get("/1/b").map(|n| n.modified), Some(4), "bare: {is_bare}");
            assert!(store.get("/1/q/00000000000000000002").is_some());
        }
    }

    #[test]
    fn what_is_no_request_is_an_error() {
        let mut store = Store::default();
        let why = apply(&mut store, &entry(request("PATCH", "/1/a", "").encode_to_vec()));
        assert_eq!(why.unwrap_err().to_string(), "entry 7 of the log: no such method: PATCH");
        assert!(apply(&mut store, &entry(vec![0xff])).is_err());
        apply(&mut store, &entry(Vec::new())).unwrap();
    }

    #[test]
    fn members_count_as_changes() {
        let mut store = Store::default();
        let change = |kind, id, url: &str| {
            let context = format!("{{\"id\":{id},\"peerURLs\":[\"{url}\"]}}");
            let change = ConfChange::of(0, kind, id, context.into());
            Entry::typed(EntryType::EntryConfChange, 1, 1, change.encode_to_vec().into())
        };
        let add = ConfChangeType::ConfChangeAddNode;
        for (kind, id, url) in [
            (add, 10, "http://a:1"),
            // Adding a duplicate ID or a duplicate URL has no effect.
            (add, 10, "http://b:1"),
            (add, 11, "http://a:1"),
            (ConfChangeType::ConfChangeUpdateNode, 10, "http://c:1"),
            (ConfChangeType::ConfChangeRemoveNode, 10, ""),
            // A removed member cannot be added again.
            (add, 10, "http://a:1"),
        ] {
            apply(&mut store, &change(kind, id, url)).expect("a change");
        }
        apply(&mut store, &entry(request("PUT", "/0/members/a/attributes", "{}").encode_to_vec()))
            .expect("an entry");
        apply(&mut store, &entry(request("PUT", "/1/k", "v").encode_to_vec())).expect("an entry");
        assert_eq!(store.get("/1/k").map(|n| n.modified), Some(5));
    }
}
