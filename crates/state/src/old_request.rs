//! What members of etcd 3.5 publish: their names, their client URLs and the cluster version, as requests to the v2
//! store. They are read as the requests that newer members make. Not here: the v2 store itself; etch has none.

use bytes::Bytes;
use etch_api::internal::{InternalEntry, RequestKind};
use etch_api::pb::membershippb::{
    Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest,
};
use prost::Message;
use serde::Deserialize;

/// The first fields of an `etcdserverpb.Request`. A client's path and value need not be UTF-8.
#[derive(Clone, PartialEq, Message)]
struct OldRequest {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    method: String,
    #[prost(bytes = "bytes", tag = "3")]
    path: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    value: Bytes,
}

/// The JSON that a member publishes.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Published {
    name: String,
    #[serde(rename = "clientURLs")]
    client_urls: Vec<String>,
}

/// Decodes a v2 request; `None` for any other entry. Writes of v2 keys have no effect.
pub(crate) fn read(data: &Bytes) -> Option<InternalEntry> {
    let old = decode(data)?;
    let request = if old.method == "PUT" { published(&old.path, &old.value) } else { None };
    let (kind, body) = request.unzip();
    Some(InternalEntry { id: old.id, kind, body: body.unwrap_or_default(), ..Default::default() })
}

fn decode(data: &Bytes) -> Option<OldRequest> {
    // A v2 request always starts with its ID field (tag 0x08). Ordinary v3 entries have their ID in the header instead.
    if data.first() != Some(&0x08) {
        return None;
    }
    let old = OldRequest::decode(data.clone()).ok()?;
    matches!(&old.method[..], "PUT" | "POST" | "DELETE" | "QGET" | "SYNC").then_some(old)
}

/// Whether an entry writes a key, user or role of the v2 API.
pub fn writes_v2_content(data: &Bytes) -> bool {
    decode(data).is_some_and(|old| {
        matches!(&old.method[..], "PUT" | "POST") && !old.path.starts_with(b"/0/")
    })
}

/// Whether an entry is a request to the v2 store, as etcd writes them up to 3.5.
pub fn is_old_request(data: &Bytes) -> bool {
    read(data).is_some()
}

fn published(path: &[u8], value: &[u8]) -> Option<(RequestKind, Bytes)> {
    let (path, value) = (str::from_utf8(path).ok()?, str::from_utf8(value).ok()?);
    if path == "/0/version" {
        let request = ClusterVersionSetRequest { ver: value.to_owned() };
        return Some((RequestKind::ClusterVersionSet, request.encode_to_vec().into()));
    }
    let id = path.strip_prefix("/0/members/")?.strip_suffix("/attributes")?;
    let member_id = u64::from_str_radix(id, 16).ok()?;
    let Published { name, client_urls } = serde_json::from_str(value).ok()?;
    let member_attributes = Some(Attributes { name, client_urls });
    let request = ClusterMemberAttrSetRequest { member_id, member_attributes };
    Some((RequestKind::ClusterMemberAttrSet, request.encode_to_vec().into()))
}

#[cfg(test)]
mod tests {
    use etch_api::internal::encode_entry;

    use super::*;

    /// An entry captured from the raft log of etcd 3.5.35.
    const ATTRIBUTES: &[u8] = b"\x08\x81\xfe\xe8\x99\xeb\xd2\xa8\x13\x12\x03PUT\
        \x1a&/0/members/db838e70a2cd0026/attributes\
        \"5{\"name\":\"m1\",\"clientURLs\":[\"http://127.0.0.1:43121\"]}\
        (\x002\x008\x00H\x00P\x00X\x00`\x00h\x00p\x00x\x00\x80\x01\x00";

    #[test]
    fn a_member_of_etcd_3_5_publishes_its_urls() {
        let entry = read(&Bytes::from_static(ATTRIBUTES)).unwrap();
        assert_eq!(entry.kind, Some(RequestKind::ClusterMemberAttrSet));
        let request = ClusterMemberAttrSetRequest::decode(entry.body).unwrap();
        assert_eq!(request.member_id, 0xdb83_8e70_a2cd_0026);
        let attributes = request.member_attributes.unwrap();
        assert_eq!(attributes.name, "m1");
        assert_eq!(attributes.client_urls, ["http://127.0.0.1:43121"]);
    }

    #[test]
    fn other_entries_are_told_apart() {
        let key =
            OldRequest { id: 7, method: "PUT".into(), path: "/1/a".into(), value: "x".into() };
        let entry = read(&key.encode_to_vec().into()).unwrap();
        assert_eq!((entry.id, entry.kind), (7, None), "a key of the v2 store");
        assert!(writes_v2_content(&key.encode_to_vec().into()));
        assert!(!writes_v2_content(&Bytes::from_static(ATTRIBUTES)));
        assert_eq!(read(&encode_entry(7, RequestKind::Put, b"\x0a\x01a")), None);
        // A v3 put with a leading ID field, as very old entries have, is not a v2 request.
        assert_eq!(read(&Bytes::from_static(b"\x08\x07\x22\x03\x0a\x01a")), None);
    }
}
