//! Encodes a call's status as the `grpc-status` and `grpc-message` trailers.

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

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

/// Returns the status message, percent-encoded for `grpc-message`. As in Go, printable ASCII other
/// than `%` stays as it is.
pub(crate) fn encoded_message(status: &Status) -> Cow<'_, str> {
    const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
    utf8_percent_encode(&status.message, ESCAPED).into()
}

/// Inserts the `grpc-status` and `grpc-message` headers.
pub(crate) fn write_to(status: &Status, map: &mut HeaderMap) {
    map.insert(GRPC_STATUS, HeaderValue::from_static(encoded_code(status)));
    let message = HeaderValue::from_str(&encoded_message(status));
    map.insert(GRPC_MESSAGE, message.unwrap_or(HeaderValue::from_static("")));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_percent_encoded_as_go_does() {
        for (text, encoded) in [
            ("etcdserver: key not found", "etcdserver: key not found"),
            ("100%\n~\x7f", "100%25%0A~%7F"),
            ("é", "%C3%A9"),
        ] {
            assert_eq!(encoded_message(&Status::internal(text)), encoded);
        }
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
