//! Turns an HTTP/2 request into a gRPC call, and checks its headers in the order and with the error
//! texts of Go's server.

use std::time::{Duration, Instant};

use base64::DecodeError;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Method, StatusCode};

use crate::clock::now;
use crate::status::{Code, Status};

/// The content type of a gRPC response. It mirrors the request's content type, as in Go's server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ContentType {
    Grpc,
    With(HeaderValue),
    /// The content type of a call that uses gzip. The response messages are compressed too.
    Compressed(HeaderValue),
}

impl ContentType {
    /// Returns the content type for the response to a request with these headers, or `None` if the
    /// request is not gRPC.
    pub(crate) fn of(headers: &HeaderMap) -> Option<ContentType> {
        let content = ContentType::named(headers)?;
        if !matches!(check_encoding(headers), Ok(true)) {
            return Some(content);
        }
        Some(ContentType::Compressed(match content {
            ContentType::Grpc => HeaderValue::from_static("application/grpc"),
            ContentType::With(value) | ContentType::Compressed(value) => value,
        }))
    }

    /// Whether messages are compressed.
    pub(crate) fn is_compressed(&self) -> bool {
        matches!(self, ContentType::Compressed(_))
    }

    fn named(headers: &HeaderMap) -> Option<ContentType> {
        const BASE: &[u8] = b"application/grpc";
        let value = headers.get(CONTENT_TYPE)?.as_bytes();
        if value == BASE {
            return Some(ContentType::Grpc);
        }
        if value.len() < BASE.len() || !value[..BASE.len()].eq_ignore_ascii_case(BASE) {
            return None;
        }
        match value.get(BASE.len()) {
            None | Some(b';') => {}
            Some(b'+') => {
                let lower = value.to_ascii_lowercase();
                return HeaderValue::from_bytes(&lower).ok().map(ContentType::With);
            }
            Some(_) => return None,
        }
        Some(ContentType::Grpc)
    }
}

/// Validates a gRPC request's method and `grpc-timeout`, and returns its deadline.
pub(crate) fn check_head(
    method: &Method,
    timeout: Option<&HeaderValue>,
) -> Result<Option<Instant>, (StatusCode, Status)> {
    let timeout = match timeout {
        None => None,
        Some(value) => Some(parse_short_timeout(value.as_bytes()).map_err(|why| {
            let text = format!("malformed grpc-timeout: {why}");
            (StatusCode::BAD_REQUEST, Status::internal(text))
        })?),
    };
    if method != Method::POST {
        let text = format!(
            "Received a HEADERS frame with :method {:?} which should be POST",
            method.as_str()
        );
        return Err((StatusCode::METHOD_NOT_ALLOWED, Status::internal(text)));
    }
    match timeout {
        None => Ok(None),
        Some(Duration::ZERO) => {
            let status = Status::new(Code::DeadlineExceeded, "context deadline exceeded");
            Err((StatusCode::OK, status))
        }
        // A timeout that overflows `Instant` means no deadline.
        Some(timeout) => Ok(now().checked_add(timeout)),
    }
}

/// Checks that each metadata value whose name ends in `-bin` is valid base64.
pub(crate) fn check_metadata(headers: &HeaderMap) -> Result<(), Status> {
    for (name, value) in headers.iter().filter(|(name, _)| name.as_str().ends_with("-bin")) {
        check_binary(value.as_bytes()).map_err(|why| {
            let value = String::from_utf8_lossy(value.as_bytes());
            let text =
                format!("malformed binary metadata {value:?} in header {:?}: {why}", name.as_str());
            Status::internal(text)
        })?;
    }
    Ok(())
}

/// The value of a `-bin` header is not base64. Displays as Go's message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("illegal base64 data at input byte {at}")]
pub struct InvalidBase64 {
    at: usize,
}

/// Checks that a binary metadata value is base64, padded or not. The error text is the same as
/// Go's.
pub fn check_binary(value: &[u8]) -> Result<(), InvalidBase64> {
    let engine = if value.len().is_multiple_of(4) { STANDARD } else { STANDARD_NO_PAD };
    let at = match engine.decode(value) {
        Ok(_) => return Ok(()),
        Err(
            DecodeError::InvalidByte(at, _) | DecodeError::InvalidLastSymbol { offset: at, .. },
        ) => at,
        Err(DecodeError::InvalidLength(_) | DecodeError::InvalidPadding) => value.len(),
    };
    Err(InvalidBase64 { at })
}

/// The status for an unknown path, with Go's text.
pub(crate) fn unknown_path(path: &str, service_known: bool) -> Status {
    let text = match path.strip_prefix('/').and_then(|p| p.rsplit_once('/')) {
        None => format!("malformed method name: {path:?}"),
        Some((service, method)) if service_known => {
            format!("unknown method {method} for service {service}")
        }
        Some((service, _)) => format!("unknown service {service}"),
    };
    Status::new(Code::Unimplemented, text)
}

/// Whether messages may be compressed. Like etcd, we support only gzip.
pub(crate) fn check_encoding(headers: &HeaderMap) -> Result<bool, Status> {
    match headers.get("grpc-encoding").map(HeaderValue::as_bytes) {
        None | Some(b"" | b"identity") => Ok(false),
        Some(b"gzip") => Ok(true),
        Some(name) => Err(Status::new(
            Code::Unimplemented,
            format!(
                "grpc: Decompressor is not installed for grpc-encoding {:?}",
                String::from_utf8_lossy(name)
            ),
        )),
    }
}

/// Why a `grpc-timeout` header is malformed, with grpc-go's message.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimeoutError {
    /// The number or the unit is missing.
    #[error("transport: timeout string is too short: {0:?}")]
    TooShort(String),
    /// The number has more digits than gRPC allows.
    #[error("transport: timeout string is too long: {0:?}")]
    TooLong(String),
    /// The number is invalid.
    #[error("strconv.ParseUint: parsing {0:?}: invalid syntax")]
    Number(String),
    /// The unit is unknown.
    #[error("transport: timeout unit is not recognized: {0:?}")]
    Unit(String),
}

/// Parses the `grpc-timeout` of a gRPC call. gRPC allows only eight digits, unlike the JSON gateway.
fn parse_short_timeout(value: &[u8]) -> Result<Duration, TimeoutError> {
    if value.len() > 9 {
        return Err(TimeoutError::TooLong(String::from_utf8_lossy(value).into_owned()));
    }
    parse_timeout(value)
}

/// Parses a `grpc-timeout` value: digits and a unit.
pub fn parse_timeout(value: &[u8]) -> Result<Duration, TimeoutError> {
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    let Some((unit, digits @ [_, ..])) = value.split_last() else {
        return Err(TimeoutError::TooShort(text(value)));
    };
    let duration: fn(u64) -> Duration = match unit {
        b'H' => |hours| Duration::from_secs(hours.saturating_mul(3600)),
        b'M' => |minutes| Duration::from_secs(minutes.saturating_mul(60)),
        b'S' => Duration::from_secs,
        b'm' => Duration::from_millis,
        b'u' => Duration::from_micros,
        b'n' => Duration::from_nanos,
        _ => return Err(TimeoutError::Unit(text(value))),
    };
    let number = str::from_utf8(digits).ok().filter(|digits| !digits.starts_with('+'));
    let number = number.and_then(|digits| digits.parse().ok());
    number.map(duration).ok_or_else(|| TimeoutError::Number(text(digits)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(value: &'static str) -> Option<ContentType> {
        let mut map = HeaderMap::new();
        map.insert(CONTENT_TYPE, HeaderValue::from_static(value));
        ContentType::of(&map)
    }

    #[test]
    fn content_types() {
        assert_eq!(content("application/grpc"), Some(ContentType::Grpc));
        assert_eq!(content("Application/GRPC;x=y"), Some(ContentType::Grpc));
        let proto = HeaderValue::from_static("application/grpc+proto");
        assert_eq!(content("application/grpc+proto"), Some(ContentType::With(proto)));
        assert_eq!(content("application/grpc-web"), None);
        assert_eq!(content("application/json"), None);
        assert_eq!(ContentType::of(&HeaderMap::new()), None);
    }

    #[test]
    fn responses_are_compressed_like_requests() {
        let mut map = HeaderMap::new();
        map.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc+proto"));
        for (encoding, compressed) in [("gzip", true), ("identity", false), ("snappy", false)] {
            map.insert("grpc-encoding", HeaderValue::from_static(encoding));
            let content = ContentType::of(&map).expect("gRPC");
            assert_eq!(content.is_compressed(), compressed, "{encoding}");
        }
    }

    #[test]
    fn timeouts() {
        assert_eq!(parse_timeout(b"5S"), Ok(Duration::from_secs(5)));
        assert_eq!(parse_timeout(b"99999999H"), Ok(Duration::from_secs(99_999_999 * 3600)));
        assert_eq!(parse_timeout(b"120m"), Ok(Duration::from_millis(120)));
        assert_eq!(parse_timeout(b"5000000000n"), Ok(Duration::from_secs(5)));
        assert_eq!(parse_timeout(b"7u"), Ok(Duration::from_micros(7)));
        for (bad, text) in [
            ("S", "transport: timeout string is too short: \"S\""),
            ("123456789S", "transport: timeout string is too long: \"123456789S\""),
            ("5x", "transport: timeout unit is not recognized: \"5x\""),
            ("a5S", "strconv.ParseUint: parsing \"a5\": invalid syntax"),
            ("+5S", "strconv.ParseUint: parsing \"+5\": invalid syntax"),
        ] {
            assert_eq!(parse_short_timeout(bad.as_bytes()).expect_err(bad).to_string(), text);
        }
    }

    #[test]
    fn binary_metadata_is_base64() {
        for good in ["", "AAEC", "AAE=", "AAE", "AA"] {
            assert_eq!(check_binary(good.as_bytes()), Ok(()), "{good}");
        }
        let error_of = |value: &[u8]| check_binary(value).expect_err("no base64").to_string();
        assert_eq!(error_of(b"!!!"), "illegal base64 data at input byte 0");
        assert_eq!(error_of(b"AA!A"), "illegal base64 data at input byte 2");
        let mut map = HeaderMap::new();
        map.insert("x-bin", HeaderValue::from_static("!!!"));
        let status = check_metadata(&map).expect_err("malformed");
        let text = "malformed binary metadata \"!!!\" in header \"x-bin\": illegal base64 data at input byte 0";
        assert_eq!(status.message, text);
    }

    #[test]
    fn paths_that_lead_nowhere() {
        let text = |p, known| unknown_path(p, known).message.into_owned();
        assert_eq!(text("/a.B/C", true), "unknown method C for service a.B");
        assert_eq!(text("/a.B/C", false), "unknown service a.B");
        assert_eq!(text("/x/y/z", false), "unknown service x/y");
        assert_eq!(text("/nothing", false), "malformed method name: \"/nothing\"");
    }
}
