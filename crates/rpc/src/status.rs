//! Encodes a call's status as the `grpc-status` and `grpc-message` trailers.

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, HeaderValue};

pub use etch_api::{Code, Status};

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// The code's number, as `grpc-status` carries it.
pub(crate) fn encoded_code(status: &Status) -> &'static str {
    const TEXT: [&str; 17] = [
        "0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15", "16",
    ];
    TEXT[status.code as usize]
}

/// Returns the status message, percent-encoded for `grpc-message`.
pub(crate) fn encoded_message(status: &Status) -> Cow<'_, str> {
    percent_encode(&status.message)
}

/// Inserts the `grpc-status` and `grpc-message` headers.
pub(crate) fn write_to(status: &Status, map: &mut HeaderMap) {
    map.insert(GRPC_STATUS, HeaderValue::from_static(encoded_code(status)));
    let message = HeaderValue::from_str(&encoded_message(status));
    map.insert(GRPC_MESSAGE, message.unwrap_or(HeaderValue::from_static("")));
}

/// `grpc-message` carries printable ASCII as it is, and every other byte of
/// the UTF-8 text, and `%` itself, as `%XX`.
fn percent_encode(text: &str) -> Cow<'_, str> {
    let plain = |b: u8| (b' '..=b'~').contains(&b) && b != b'%';
    if text.bytes().all(plain) {
        return Cow::Borrowed(text);
    }
    const HEX: &[u8; 16] = b"0123456789ABCDEF";
    let mut out = String::with_capacity(text.len() + 16);
    for b in text.bytes() {
        if plain(b) {
            out.push(char::from(b));
        } else {
            out.extend(['%', HEX[usize::from(b >> 4)].into(), HEX[usize::from(b & 15)].into()]);
        }
    }
    Cow::Owned(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_percent_encoded_as_go_does() {
        assert_eq!(percent_encode("etcdserver: key not found"), "etcdserver: key not found");
        assert_eq!(percent_encode("100%\n"), "100%25%0A");
        assert_eq!(percent_encode("é"), "%C3%A9");
    }

    #[test]
    fn codes_are_sent_as_their_numbers() {
        for code in Code::ALL {
            assert_eq!(encoded_code(&Status::new(code, "")), (code as u8).to_string());
        }
    }

    #[test]
    fn an_end_is_a_code_and_a_text() {
        for (status, code, text) in [(Status::OK, "0", ""), (Status::internal("no"), "13", "no")] {
            let mut map = HeaderMap::new();
            write_to(&status, &mut map);
            assert_eq!(map["grpc-status"], code);
            assert_eq!(map["grpc-message"], text);
        }
    }
}
