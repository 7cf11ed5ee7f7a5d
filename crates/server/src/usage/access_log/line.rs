//! A line of the access log: one JSON object. It never contains the values of keys, tokens or
//! passwords.

use std::fmt::{NumBuffer, Write as _};
use std::net::{IpAddr, SocketAddr};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etch_api::methods::Streaming;
use etch_api::{Code, KeyRange};
use etch_os::logging::push_json_string;
use etch_raft_node::requests::Names;

use crate::usage::EndedRequest;

/// Longer keys are truncated.
const MAX_KEY_BYTES: usize = 1024;
/// How many further keys of a transaction are listed.
const MAX_LISTED_KEYS: usize = 16;

/// Appends the line of a request, with `time` as its timestamp.
pub fn push(out: &mut String, time: &str, ended: &EndedRequest<'_>) {
    out.push_str("{\"ts\":\"");
    out.push_str(time);
    out.push_str("\",\"method\":\"");
    out.push_str(ended.method.path());
    out.push('"');
    if ended.method.streaming() != Streaming::Unary {
        out.push_str(if ended.is_whole {
            ",\"stream\":\"end\""
        } else {
            ",\"stream\":\"request\""
        });
    }
    for (name, value) in [("user", ended.who.user), ("certificate", ended.who.certificate)] {
        if let Some(value) = value {
            push_name(out, name);
            push_json_string(out, value);
        }
    }
    if let Some(address) = ended.who.address {
        push_name(out, "address");
        push_address(out, address);
    }
    push_subject(out, ended);
    push_number(out, "request_bytes", ended.received as u64);
    push_number(out, "response_bytes", ended.sent as u64);
    if let Some(count) = ended.matches {
        push_number(out, "count", u64::try_from(count).unwrap_or(0));
    }
    if let Some(revision) = ended.changed_at {
        push_number(out, "revision", u64::try_from(revision).unwrap_or(0));
    }
    let micros = u64::try_from(ended.took.as_micros()).unwrap_or(u64::MAX);
    push_number(out, "duration_us", micros);
    push_name(out, "code");
    out.push('"');
    out.push_str(ended.code.name());
    out.push('"');
    if ended.code != Code::Ok && !ended.error.is_empty() {
        push_name(out, "error");
        push_json_string(out, ended.error);
    }
    out.push_str("}\n");
}

fn push_subject(out: &mut String, ended: &EndedRequest<'_>) {
    let subject = ended.subject;
    if let Some(keys) = &subject.keys {
        out.push(',');
        push_keys(out, keys);
    }
    if !subject.others.is_empty() {
        push_others(out, &subject.others);
    }
    if subject.lease != 0 {
        // Format the lease ID as etcdctl does.
        let _ = write!(out, ",\"lease\":\"{:016x}\"", subject.lease);
    }
    if let Some(names) = &subject.names {
        push_names(out, names);
    }
}

/// Any client can try to log in with a name of any length, so names are truncated like keys.
#[inline(never)]
fn push_names(out: &mut String, names: &Names) {
    const USER: [&str; 3] =
        ["\"about_user\":", "\"about_user_base64\":\"", "\"about_user_length\":"];
    const ROLE: [&str; 3] =
        ["\"about_role\":", "\"about_role_base64\":\"", "\"about_role_length\":"];
    for (fields, name) in [(USER, &names.user), (ROLE, &names.role)] {
        if !name.is_empty() {
            out.push(',');
            push_key(out, fields, name.as_bytes());
        }
    }
}

#[inline(never)]
fn push_others(out: &mut String, others: &[KeyRange]) {
    out.push_str(",\"others\":[");
    for (at, keys) in others.iter().take(MAX_LISTED_KEYS).enumerate() {
        out.push_str(if at > 0 { ",{" } else { "{" });
        push_keys(out, keys);
        out.push('}');
    }
    out.push(']');
    if others.len() > MAX_LISTED_KEYS {
        push_number(out, "others_left_out", (others.len() - MAX_LISTED_KEYS) as u64);
    }
}

/// `key` and `range_end`, as the API has them.
fn push_keys(out: &mut String, keys: &KeyRange) {
    let (key, end): (&[u8], &[u8]) = match keys {
        KeyRange::Single(key) => (key, b""),
        KeyRange::HalfOpen(key, end) => (key, end),
        KeyRange::From(key) => (key, b"\0"),
        KeyRange::All => (b"\0", b"\0"),
    };
    push_key(out, ["\"key\":", "\"key_base64\":\"", "\"key_length\":"], key);
    if !end.is_empty() {
        out.push(',');
        push_key(out, ["\"range_end\":", "\"range_end_base64\":\"", "\"range_end_length\":"], end);
    }
}

/// Writes a key as the field `plain`, or in Base64 as `encoded` if it is not UTF-8. If it is truncated, the field
/// `length` has its full length.
fn push_key(out: &mut String, [plain, encoded, length]: [&str; 3], key: &[u8]) {
    let shown = &key[..key.len().min(MAX_KEY_BYTES)];
    match std::str::from_utf8(shown) {
        Ok(text) => {
            out.push_str(plain);
            push_json_string(out, text);
        }
        Err(_) => {
            out.push_str(encoded);
            STANDARD.encode_string(shown, out);
            out.push('"');
        }
    }
    if shown.len() < key.len() {
        out.push(',');
        out.push_str(length);
        out.push_str(key.len().format_into(&mut NumBuffer::new()));
    }
}

fn push_name(out: &mut String, name: &str) {
    out.push_str(",\"");
    out.push_str(name);
    out.push_str("\":");
}

fn push_number(out: &mut String, name: &str, number: u64) {
    push_name(out, name);
    out.push_str(number.format_into(&mut NumBuffer::new()));
}

/// Writes an address in the format of `Display`. Every line has one, so IPv4 has a fast path.
fn push_address(out: &mut String, address: SocketAddr) {
    out.push('"');
    match address.ip() {
        IpAddr::V4(ip) => {
            let mut between = "";
            for octet in ip.octets() {
                out.push_str(between);
                out.push_str(octet.format_into(&mut NumBuffer::new()));
                between = ".";
            }
            out.push(':');
            out.push_str(address.port().format_into(&mut NumBuffer::new()));
        }
        IpAddr::V6(_) => {
            let _ = write!(out, "{address}");
        }
    }
    out.push('"');
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use etch_api::Method;
    use etch_raft_node::requests::Subject;

    use super::super::super::ClientIdentity;
    use super::*;

    fn line(ended: &EndedRequest<'_>) -> String {
        let mut out = String::new();
        push(&mut out, "2026-01-02T03:04:05.678901Z", ended);
        let parsed: serde_json::Value = serde_json::from_str(&out).expect("a line is JSON");
        assert!(parsed.is_object());
        out
    }

    fn keys(key: &'static [u8], end: &'static [u8]) -> KeyRange {
        KeyRange::new(Bytes::from_static(key), Bytes::from_static(end))
    }

    #[test]
    fn a_line_has_client_keys_sizes_and_status() {
        let subject = Subject { keys: Some(keys(b"/a\"b", b"/a0")), ..Subject::default() };
        let address = "127.0.0.1:3456".parse().ok();
        let who = ClientIdentity { user: Some("ann"), certificate: Some("web"), address };
        assert_eq!(
            line(&EndedRequest { who, matches: Some(12), ..EndedRequest::range(&subject) }),
            "{\"ts\":\"2026-01-02T03:04:05.678901Z\",\"method\":\"/etcdserverpb.KV/Range\",\
             \"user\":\"ann\",\"certificate\":\"web\",\"address\":\"127.0.0.1:3456\",\
             \"key\":\"/a\\\"b\",\"range_end\":\"/a0\",\"request_bytes\":7,\"response_bytes\":1045,\
             \"count\":12,\"duration_us\":123,\"code\":\"OK\"}\n"
        );
        let why = "etcdserver: permission denied";
        let refused = EndedRequest {
            code: Code::PermissionDenied,
            error: why,
            ..EndedRequest::range(&subject)
        };
        assert!(line(&refused).ends_with(
            ",\"code\":\"PermissionDenied\",\"error\":\"etcdserver: permission denied\"}\n"
        ));
    }

    #[test]
    fn no_two_keys_look_the_same() {
        let of = |keys| {
            let subject = Subject { keys: Some(keys), ..Subject::default() };
            let line = line(&EndedRequest::range(&subject));
            let from = line.find("\"key").expect("a key");
            line[from..line.find(",\"request_bytes").expect("sizes")].to_owned()
        };
        assert_eq!(of(keys(b"a\xff", b"")), "\"key_base64\":\"Yf8=\"");
        assert_eq!(of(keys(b"Yf8=", b"")), "\"key\":\"Yf8=\"");
        assert_eq!(of(keys(b"\0", b"\0")), "\"key\":\"\\u0000\",\"range_end\":\"\\u0000\"");
        assert_eq!(of(keys(b"a", b"a\xff")), "\"key\":\"a\",\"range_end_base64\":\"Yf8=\"");
        let long = KeyRange::Single(vec![b'x'; 5000].into());
        assert!(of(long).ends_with("xx\",\"key_length\":5000"));
    }

    #[test]
    fn a_transaction_lists_its_other_keys_up_to_a_number() {
        let others = (0..20u8).map(|n| KeyRange::Single(vec![b'a' + n].into())).collect();
        let subject =
            Subject { keys: Some(keys(b"k", b"")), others, lease: 7, ..Subject::default() };
        let line = line(&EndedRequest {
            method: Method::Watch,
            is_whole: false,
            ..EndedRequest::range(&subject)
        });
        assert!(line.contains("\"others\":[{\"key\":\"a\"},{\"key\":\"b\"}"), "{line}");
        let end = "{\"key\":\"p\"}],\"others_left_out\":4,\"lease\":\"0000000000000007\"";
        assert!(line.contains(end), "{line}");
        assert!(line.contains("/Watch\",\"stream\":\"request\""), "{line}");
    }

    #[test]
    fn an_auth_request_logs_its_user_and_role() {
        let of = |user: &str, role: &str| {
            let names = Some(Box::new(Names { user: user.into(), role: role.into() }));
            let subject = Subject { names, ..Subject::default() };
            line(&EndedRequest { method: Method::UserGrantRole, ..EndedRequest::range(&subject) })
        };
        let both = of("ann", "sh\"op");
        assert!(
            both.contains(",\"about_user\":\"ann\",\"about_role\":\"sh\\\"op\",\"request"),
            "{both}"
        );
        assert!(!of("ann", "").contains("about_role"));
        assert!(of(&"x".repeat(5000), "").contains("xx\",\"about_user_length\":5000,"));
    }
}
