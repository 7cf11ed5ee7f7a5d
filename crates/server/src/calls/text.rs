//! Requests as text for etcd's log lines: protobuf's text format on one line, with the length of a
//! value instead of the value.

use std::fmt::Write as _;

use etch_api::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etch_api::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use etch_api::pb::etcdserverpb::request_op::Request;
use etch_api::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

/// Fields separated by two spaces. Those with default values are omitted.
#[derive(Default)]
struct Fields(String);

impl Fields {
    fn add(mut self, name: &str, value: impl std::fmt::Display) -> Self {
        if !self.0.is_empty() {
            self.0.push_str("  ");
        }
        let _ = write!(self.0, "{name}:{value}");
        self
    }

    fn number(self, name: &str, value: i64) -> Self {
        if value == 0 { self } else { self.add(name, value) }
    }

    fn flag(self, name: &str, value: bool) -> Self {
        if value { self.add(name, value) } else { self }
    }

    fn bytes(self, name: &str, value: &[u8]) -> Self {
        if value.is_empty() { self } else { self.add(name, quoted(value)) }
    }

    /// An enum value's name, or its number if it has none.
    fn name(self, name: &str, value: i32, known: Option<&str>) -> Self {
        match known {
            _ if value == 0 => self,
            Some(known) => self.add(name, known),
            None => self.add(name, value),
        }
    }
}

/// Quotes bytes: UTF-8 as it is, control characters and invalid bytes as escapes (`\n`, `\xff`).
fn quoted(bytes: &[u8]) -> String {
    let mut out = String::from("\"");
    for chunk in bytes.utf8_chunks() {
        for char in chunk.valid().chars() {
            match char {
                '"' | '\\' => out.extend(['\\', char]),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                '\0'..' ' | '\x7f' => {
                    let _ = write!(out, "\\x{:02x}", u32::from(char));
                }
                _ => out.push(char),
            }
        }
        for byte in chunk.invalid() {
            let _ = write!(out, "\\x{byte:02x}");
        }
    }
    out + "\""
}

/// The older quoting, which etcd uses in messages whose value it omits: octal escapes for all but printable ASCII.
fn quoted_in_octal(bytes: &[u8]) -> String {
    let mut out = String::from("\"");
    for byte in bytes {
        match byte {
            b'"' | b'\\' => out.extend(['\\', char::from(*byte)]),
            b'\n' => out.push_str("\\n"),
            b'\r' => out.push_str("\\r"),
            b'\t' => out.push_str("\\t"),
            b' '..=b'~' => out.push(char::from(*byte)),
            _ => {
                let _ = write!(out, "\\{byte:03o}");
            }
        }
    }
    out + "\""
}

pub fn range(request: &RangeRequest) -> String {
    let order = SortOrder::try_from(request.sort_order).ok();
    let target = SortTarget::try_from(request.sort_target).ok();
    Fields::default()
        .bytes("key", &request.key)
        .bytes("range_end", &request.range_end)
        .number("limit", request.limit)
        .number("revision", request.revision)
        .name("sort_order", request.sort_order, order.map(|order| order.as_str_name()))
        .name("sort_target", request.sort_target, target.map(|target| target.as_str_name()))
        .flag("serializable", request.serializable)
        .flag("keys_only", request.keys_only)
        .flag("count_only", request.count_only)
        .number("min_mod_revision", request.min_mod_revision)
        .number("max_mod_revision", request.max_mod_revision)
        .number("min_create_revision", request.min_create_revision)
        .number("max_create_revision", request.max_create_revision)
        .0
}

pub fn put(request: &PutRequest) -> String {
    let mut out = String::new();
    if !request.key.is_empty() {
        let _ = write!(out, "key:{} ", quoted_in_octal(&request.key));
    }
    for (name, value) in [("value_size", request.value.len() as i64), ("lease", request.lease)] {
        if value != 0 {
            let _ = write!(out, "{name}:{value} ");
        }
    }
    for (name, value) in [
        ("prev_kv", request.prev_kv),
        ("ignore_value", request.ignore_value),
        ("ignore_lease", request.ignore_lease),
    ] {
        if value {
            let _ = write!(out, "{name}:true ");
        }
    }
    out
}

pub fn delete(request: &DeleteRangeRequest) -> String {
    Fields::default()
        .bytes("key", &request.key)
        .bytes("range_end", &request.range_end)
        .flag("prev_kv", request.prev_kv)
        .0
}

pub fn txn(request: &TxnRequest) -> String {
    let all = |parts: Vec<String>| parts.join(" ");
    format!(
        "compare:<{}> success:<{}> failure:<{}>",
        all(request.compare.iter().map(compare).collect()),
        all(request.success.iter().map(operation).collect()),
        all(request.failure.iter().map(operation).collect()),
    )
}

fn compare(compare: &Compare) -> String {
    let result = CompareResult::try_from(compare.result).ok().map(|result| result.as_str_name());
    let target = CompareTarget::try_from(compare.target).ok().map(|target| target.as_str_name());
    if let Some(TargetUnion::Value(value)) = &compare.target_union {
        let mut out = String::new();
        for (name, number, known) in
            [("result", compare.result, result), ("target", compare.target, target)]
        {
            if number != 0 {
                let _ = write!(out, "{name}:{} ", known.unwrap_or_default());
            }
        }
        if !compare.key.is_empty() {
            let _ = write!(out, "key:{} ", quoted_in_octal(&compare.key));
        }
        if !value.is_empty() {
            let _ = write!(out, "value_size:{} ", value.len());
        }
        if !compare.range_end.is_empty() {
            let _ = write!(out, "range_end:{} ", quoted_in_octal(&compare.range_end));
        }
        return out;
    }
    let fields = Fields::default()
        .name("result", compare.result, result)
        .name("target", compare.target, target)
        .bytes("key", &compare.key);
    // The field of a oneof is printed even if it is 0.
    let fields = match &compare.target_union {
        Some(TargetUnion::Version(version)) => fields.add("version", version),
        Some(TargetUnion::CreateRevision(revision)) => fields.add("create_revision", revision),
        Some(TargetUnion::ModRevision(revision)) => fields.add("mod_revision", revision),
        Some(TargetUnion::Lease(lease)) => fields.add("lease", lease),
        Some(TargetUnion::Value(_)) | None => fields,
    };
    fields.bytes("range_end", &compare.range_end).0
}

fn operation(operation: &RequestOp) -> String {
    match &operation.request {
        Some(Request::RequestRange(request)) => format!("request_range:{{{}}}", range(request)),
        Some(Request::RequestPut(request)) => format!("request_put:<{}>", put(request)),
        Some(Request::RequestDeleteRange(request)) => {
            format!("request_delete_range:{{{}}}", delete(request))
        }
        Some(Request::RequestTxn(request)) => format!("request_txn:<{}>", txn(request)),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn bytes(text: &'static [u8]) -> Bytes {
        Bytes::from_static(text)
    }

    /// The expected texts are those that etcd 3.7.1 logs for the same requests.
    #[test]
    fn requests_are_shown_as_etcd_shows_them() {
        let put_foo = PutRequest {
            key: bytes(b"foo"),
            value: bytes(b"bar\"x"),
            prev_kv: true,
            ..PutRequest::default()
        };
        assert_eq!(put(&put_foo), "key:\"foo\" value_size:5 prev_kv:true ");
        let odd = PutRequest {
            key: bytes(b"a\x01\xff\xc3\xa9"),
            value: bytes(b"v"),
            ..PutRequest::default()
        };
        assert_eq!(put(&odd), "key:\"a\\001\\377\\303\\251\" value_size:1 ");
        let sorted = RangeRequest {
            key: bytes(b"a"),
            range_end: bytes(b"b"),
            limit: 5,
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Mod.into(),
            keys_only: true,
            ..RangeRequest::default()
        };
        assert_eq!(
            range(&sorted),
            "key:\"a\"  range_end:\"b\"  limit:5  sort_order:DESCEND  sort_target:MOD  keys_only:true"
        );
        let all = RangeRequest {
            key: bytes(b"\0"),
            range_end: bytes(b"\0"),
            count_only: true,
            ..RangeRequest::default()
        };
        assert_eq!(range(&all), "key:\"\\x00\"  range_end:\"\\x00\"  count_only:true");
        let get = |key| RangeRequest { key: bytes(key), ..RangeRequest::default() };
        let put = |key, value| PutRequest {
            key: bytes(key),
            value: bytes(value),
            ..PutRequest::default()
        };
        let request = |request| RequestOp { request: Some(request) };
        let both = TxnRequest {
            compare: vec![
                Compare {
                    target: CompareTarget::Value.into(),
                    key: bytes(b"foo"),
                    target_union: Some(TargetUnion::Value(bytes(b"bar"))),
                    ..Compare::default()
                },
                Compare {
                    result: CompareResult::Greater.into(),
                    target: CompareTarget::Mod.into(),
                    key: bytes(b"foo"),
                    target_union: Some(TargetUnion::ModRevision(0)),
                    ..Compare::default()
                },
            ],
            success: vec![
                request(Request::RequestPut(put(b"k", b"vvv"))),
                request(Request::RequestRange(get(b"k"))),
            ],
            failure: vec![request(Request::RequestPut(put(b"z", b"zz")))],
        };
        assert_eq!(
            txn(&both),
            "compare:<target:VALUE key:\"foo\" value_size:3  result:GREATER  target:MOD  key:\"foo\"  \
             mod_revision:0> success:<request_put:<key:\"k\" value_size:3 > request_range:{key:\"k\"}> \
             failure:<request_put:<key:\"z\" value_size:2 >>"
        );
    }
}
