//! The console's routes about keys: their versions, sizes and names, and values as text. They are
//! POST, so that no key is in a URL; bytes are in base64, as in the JSON API. The caller needs read
//! permission for the keys in the response.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use etch_api::{Code, KeyRange, Status};
use etch_raft_node::requests::Claim;
use etch_state::mvcc::{Budget, EventFilter, Paging, ReadError, Revision, Store};
use etch_transcode::RequestBody;
use etch_values::{Decoded, View};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use super::previews::previews;
use crate::calls::reserve::LARGE_RESPONSE_BYTES;
use crate::calls::{NetThreadState, internal};

/// The paths of the routes for browsing keys.
pub const PATHS: [&str; 5] =
    ["/api/previews", "/api/versions", "/api/search", "/api/sizes", "/api/show"];
/// The maximum number of key versions in one response.
const VERSIONS: usize = 50;
/// The maximum number of keys in one response.
const KEYS: usize = 200;
/// The maximum number of keys that one search request scans.
const SEARCH_BUDGET: usize = 100_000;
/// Limits how much history one search for deleted keys reads.
const HISTORY_BUDGET: Budget =
    Budget { events: SEARCH_BUDGET, bytes: 16 << 20, visited: SEARCH_BUDGET };
/// Parsing a request and showing its values takes about this many times the size of its body.
const BODY_INFLATION: u64 = 16;

#[derive(Clone, Default)]
struct Base64(Bytes);

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(from)?).map_err(D::Error::custom)?;
        Ok(Self(bytes.into()))
    }
}

/// The parameters of all routes.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Request {
    key: Base64,
    /// For `/api/versions`: the newest revision to return.
    until: Option<i64>,
    /// For `/api/search`: the substring to find in key names. The search covers the prefix `key`,
    /// or the range from `key` to `end`.
    part: Base64,
    end: Option<Base64>,
    deleted: bool,
    after: Option<Base64>,
    /// For `/api/sizes`: each key, and whether it is a prefix.
    names: Vec<(Base64, bool)>,
    /// For `/api/previews`: the keys whose values are shown, and optionally the revision of each.
    keys: Vec<Base64>,
    revisions: Vec<i64>,
    /// For `/api/show`: the value to display or to compare with `before`. `None` means that the key
    /// does not exist.
    value: Option<Base64>,
    before: Option<Base64>,
    compare: bool,
    reveal: bool,
}

/// The maximum size of a request's body. It has room for two values of the maximum size in base64.
pub fn body_limit(net: &NetThreadState) -> usize {
    net.shared.limits.max_request_bytes.saturating_mul(3).max(4 << 20)
}

/// Answers a request for one of [`PATHS`].
pub async fn answer(
    net: &NetThreadState,
    claim: &Claim,
    path: &str,
    mut body: RequestBody,
) -> Result<Value, Status> {
    let invalid = |why: String| Status::new(Code::InvalidArgument, why);
    let text = body.whole(body_limit(net)).await?;
    let memory = &net.shared.memory;
    let need = text.len() as u64 * BODY_INFLATION;
    let _reservation = memory.reserve(if need > LARGE_RESPONSE_BYTES { need } else { 0 }).await?;
    let request: Request = serde_json::from_slice(&text).map_err(|why| invalid(why.to_string()))?;
    let range = |key: &Base64, is_prefix: bool| {
        let range = match (is_prefix, &request.end) {
            (true, Some(end)) => KeyRange::new(key.0.clone(), end.0.clone()),
            (true, None) => KeyRange::prefix(key.0.clone()),
            (false, _) => KeyRange::new(key.0.clone(), Bytes::new()),
        };
        let (key, end) = range.to_parts();
        net.frontend().require(claim, |view, who| view.check_read(who, &key, &end)).map(|()| range)
    };
    let store = Arc::clone(&net.member.store);
    let pool = &net.shared.scans;
    let answer = match path {
        "/api/versions" => {
            range(&request.key, false)?;
            let versions =
                store.versions(&request.key.0, request.until.unwrap_or(i64::MAX), VERSIONS + 1);
            let rows = versions.iter().take(VERSIONS).map(|(revision, version)| {
                json!({ "revision": revision, "version": version.map(|v| v.version), "size": version.map(|v| v.size) })
            });
            let (rows, compacted): (Value, _) = (rows.collect(), store.compact_revision());
            Ok(
                json!({ "versions": rows, "hasMore": versions.len() > VERSIONS, "compactRevision": compacted }),
            )
        }
        "/api/search" if request.deleted => {
            let range = range(&request.key, true)?;
            let _history = memory.reserve(HISTORY_BUDGET.bytes as u64).await?;
            let found = pool.run(move || find_deleted(&store, &range, &request)).await;
            Ok(found.map_err(|error| internal(&error))??)
        }
        "/api/search" => {
            let range = range(&request.key, true)?;
            let after = request.after.map(|after| after.0.to_vec());
            let search =
                move || store.find_keys(&range, &request.part.0, after, KEYS, SEARCH_BUDGET);
            pool.run(search).await.map(|found| {
                let keys = found.keys.iter().map(|(key, version)| {
                    json!({ "key": STANDARD.encode(key), "revision": version.modified.main, "size": version.size })
                });
                json!({ "keys": keys.collect::<Value>(), "next": found.next.map(|key| STANDARD.encode(key)) })
            })
        }
        _ if request.names.len().max(request.keys.len()) > KEYS => {
            return Err(invalid(format!("more than {KEYS} names")));
        }
        "/api/previews" => {
            request.keys.iter().try_for_each(|key| range(key, false).map(drop))?;
            let keys: Vec<Bytes> = request.keys.into_iter().map(|key| key.0).collect();
            pool.run(move || previews(&store, &keys, &request.revisions)).await
        }
        "/api/sizes" => {
            let size = |(key, is_prefix): &(Base64, bool)| {
                Ok(store.usage(&range(key, *is_prefix)?).live_bytes)
            };
            Ok(request.names.iter().map(size).collect::<Result<Value, Status>>()?)
        }
        _ => pool.run(move || show(&request)).await,
    };
    net.frontend().check_unchanged(claim)?;
    answer.map_err(|error| internal(&error))
}

/// Finds the keys whose last change is a deletion, oldest first. The request's `after` and the
/// response's `next` are pagination cursors that encode a revision.
fn find_deleted(store: &Store, range: &KeyRange, request: &Request) -> Result<Value, ReadError> {
    let first = Revision::new(store.compact_revision() + 1, 0);
    let from = request.after.as_ref().and_then(|after| Revision::decode(&after.0));
    let from = from.map_or(first, |(from, _)| from.max(first));
    let last = store.revision();
    let deletes = EventFilter { no_put: true, no_delete: false };
    let history = store.history(range, deletes, from.main, last, HISTORY_BUDGET, Paging::Wait)?;
    let part = &request.part.0[..];
    let mut found = history.events.iter().filter(|event| {
        event.revision >= from
            && (part.is_empty() || event.key.windows(part.len()).any(|window| window == part))
            && store.versions(&event.key, last, 1) == [(event.revision.main, None)]
    });
    let keys = found.by_ref().take(KEYS);
    let keys: Value = keys
        .map(|event| json!({ "key": STANDARD.encode(&event.key), "revision": event.revision.main }))
        .collect();
    let unread = (history.next <= last).then(|| Revision::new(history.next, 0));
    let next = found.next().map(|event| event.revision).or(unread);
    Ok(json!({ "keys": keys, "next": next.map(|next| STANDARD.encode(next.encode())) }))
}

/// Decodes or compares the values that the browser sent in the request, without reading the store.
fn show(request: &Request) -> Value {
    let key = &request.key.0;
    let view = View { shows_secrets: request.reveal, shows_managed_fields: false };
    let [old, new] =
        [&request.before, &request.value].map(|value| value.as_ref().map(|value| &value.0[..]));
    let before = old.unwrap_or_default();
    let value = new.unwrap_or_default();
    let decoded = etch_values::decode(value);
    let is_secret = etch_values::is_secret(key, value, decoded.as_ref());
    if request.compare {
        let is_secret =
            is_secret || etch_values::is_secret(key, before, etch_values::decode(before).as_ref());
        return json!({ "isSecret": is_secret, "diff": view.diff(key, old, new) });
    }
    match decoded {
        None => json!({ "isSecret": is_secret }),
        Some(Decoded::Encrypted(provider)) => {
            json!({ "isSecret": is_secret, "encrypted": provider })
        }
        Some(Decoded::Object(object)) => json!({
            "isSecret": is_secret,
            "object": {
                "encoding": object.encoding,
                "kind": object.kind(),
                "namespace": object.text(&["metadata", "namespace"]),
                "name": object.text(&["metadata", "name"]),
                "yaml": view.text(key, value),
                "fullYaml": View { shows_managed_fields: true, ..view }.text(key, value),
            },
        }),
    }
}
