//! The beginnings of values for the console's list of keys and for the history of a key. The server
//! cuts the values and hides Secrets, so that neither reaches the browser.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use etch_api::pb::etcdserverpb::{RangeRequest, RangeResponse};
use etch_state::mvcc::Store;
use etch_values::Decoded;
use prost::Message as _;
use serde_json::{Value, json};

/// The number of bytes that are sent of each value.
const PREVIEW_BYTES: usize = 200;
/// The number of value bytes after which one request stops reading.
const READ_BUDGET_BYTES: usize = 8 << 20;

/// Returns a preview for each of the first keys, and for at least one key. The browser requests the
/// remaining keys again. `revisions` selects the version of each key by its `mod_revision`, and a key
/// without a revision is read in its latest version. The preview of a missing, compacted or
/// unreadable version is `null`.
pub fn previews(store: &Store, keys: &[Bytes], revisions: &[i64]) -> Value {
    let mut previews = Vec::new();
    let mut read_bytes = 0;
    for (at, key) in keys.iter().enumerate() {
        if read_bytes >= READ_BUDGET_BYTES {
            break;
        }
        let value = read(store, key, revisions.get(at).copied());
        read_bytes += value.as_ref().map_or(0, Bytes::len);
        previews.push(value.map_or(Value::Null, |value| preview(key, &value)));
    }
    previews.into()
}

fn read(store: &Store, key: &Bytes, mod_revision: Option<i64>) -> Option<Bytes> {
    // The oldest version may have been written before the compact revision.
    let revision = mod_revision.map_or(0, |revision| revision.max(store.compact_revision()));
    let request = RangeRequest { key: key.clone(), revision, ..Default::default() };
    let mut reply = store.range(&request).ok()?;
    let mut body = BytesMut::new();
    while reply.fill(&mut body, usize::MAX).ok()? {}
    let kv = RangeResponse::decode(body.freeze()).ok()?.kvs.pop()?;
    mod_revision.is_none_or(|revision| revision == kv.mod_revision).then_some(kv.value)
}

fn preview(key: &[u8], value: &[u8]) -> Value {
    let decoded = etch_values::decode(value);
    // A list shows values that nobody has asked for, so it also hides all values in a folder named
    // `secrets`, whether or not they belong to Kubernetes.
    let is_in_secrets = key.split(|byte| *byte == b'/').any(|part| part == b"secrets");
    if is_in_secrets || etch_values::is_secret(key, value, decoded.as_ref()) {
        return json!({ "label": "hidden" });
    }
    match decoded {
        Some(Decoded::Encrypted(_)) => json!({ "label": "encrypted" }),
        Some(Decoded::Object(object)) => {
            json!({ "label": object.kind().chars().take(PREVIEW_BYTES).collect::<String>() })
        }
        None => {
            let start = &value[..value.len().min(PREVIEW_BYTES)];
            json!({ "start": STANDARD.encode(start), "isCut": start.len() < value.len() })
        }
    }
}
