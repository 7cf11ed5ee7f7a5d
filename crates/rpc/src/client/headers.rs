//! HPACK header blocks of the gRPC client: encodes request headers without the dynamic table, and
//! decodes the gRPC status from response headers and trailers.

use std::io::Write as _;
use std::rc::Rc;
use std::time::Duration;

use percent_encoding::percent_decode;

use super::Failed;
use crate::codec::hpack::decode::{Broken, Decoder, Fields};
use crate::codec::hpack::encode::string;
use crate::codec::hpack::table::{Field, Name};
use crate::status::{Code, Status};

/// The maximum size in bytes of a response's header block.
pub(super) const BLOCK_MAX: usize = 1 << 20;
/// The HPACK encoding of `:method: POST`.
const POST: u8 = 0x83;
/// The HPACK prefix of a literal `:authority` field.
const AUTHORITY: u8 = 1;
/// The HPACK prefix of a literal `:path` field.
const PATH: u8 = 4;
/// The HPACK prefix of a literal `content-type` field.
const CONTENT_TYPE: [u8; 2] = [0x0f, 0x10];
const GRPC: &str = "application/grpc";
const TIMEOUT: &str = "grpc-timeout";
/// The length of a `grpc-timeout` value: eight digits and a unit.
const TIMEOUT_LEN: usize = 9;

/// How a call has ended.
type End = Result<(), Failed>;

/// gRPC metadata that is HPACK-encoded once and can be reused for many calls.
#[derive(Clone, Default)]
pub struct Metadata {
    block: Rc<[u8]>,
    list_size: usize,
}

impl Metadata {
    /// Encodes pairs of name and value. The names must be in lower case.
    pub fn new<'a>(fields: impl IntoIterator<Item = (&'a str, &'a [u8])>) -> Self {
        let mut block = Vec::new();
        let mut list_size = 0;
        for (name, value) in fields {
            field(&mut block, name, value);
            list_size += field_size(name, value.len());
        }
        Self { block: block.into(), list_size }
    }
}

/// The size of a field as SETTINGS_MAX_HEADER_LIST_SIZE counts it.
fn field_size(name: &str, value_len: usize) -> usize {
    name.len() + value_len + 32
}

fn field(block: &mut Vec<u8>, name: &str, value: &[u8]) {
    block.push(0);
    string(block, name.as_bytes());
    string(block, value);
}

/// The encoded request headers that are the same for all calls of a connection.
#[derive(Clone)]
pub(super) struct Common {
    block: Vec<u8>,
    list_size: usize,
}

impl Common {
    pub(super) fn new(authority: &str, tls: bool) -> Self {
        let (scheme, scheme_index) = if tls { ("https", 0x87) } else { ("http", 0x86) };
        let mut block = vec![POST, scheme_index, AUTHORITY];
        string(&mut block, authority.as_bytes());
        block.extend(CONTENT_TYPE);
        string(&mut block, GRPC.as_bytes());
        field(&mut block, "te", b"trailers");
        let fields = [
            (":method", "POST"),
            (":scheme", scheme),
            (":authority", authority),
            ("content-type", GRPC),
            ("te", "trailers"),
        ];
        let list_size = fields.iter().map(|(name, value)| field_size(name, value.len())).sum();
        Self { block, list_size }
    }

    /// The size of the header list that [`request`] encodes.
    pub(super) fn list_size(
        &self,
        path: &str,
        metadata: &Metadata,
        left: Option<Duration>,
    ) -> usize {
        let timeout = left.map_or(0, |_| field_size(TIMEOUT, TIMEOUT_LEN));
        self.list_size + field_size(":path", path.len()) + metadata.list_size + timeout
    }
}

/// Appends the encoded headers of a request to `block`. `left` is the time until the call's
/// deadline.
pub(super) fn request(
    block: &mut Vec<u8>,
    path: &str,
    common: &Common,
    metadata: &Metadata,
    left: Option<Duration>,
) {
    block.push(PATH);
    string(block, path.as_bytes());
    block.extend_from_slice(&common.block);
    block.extend_from_slice(&metadata.block);
    let Some(left) = left else { return };
    // `grpc-timeout` allows at most eight digits. Round up, so that the call does not time out on
    // the server before it does on the client.
    let (count, unit) = match left.as_micros() {
        micros @ ..99_999_999 => (micros as u64 + 1, 'u'),
        _ => (left.as_secs().min(99_999_998) + 1, 'S'),
    };
    let mut text = [0; TIMEOUT_LEN];
    write!(&mut text[..], "{count:08}{unit}").expect("eight digits and a unit");
    field(block, TIMEOUT, &text);
}

/// Reads the header blocks of responses.
pub(super) struct Responses {
    decoder: Decoder,
    /// A cache of the last header block and the last trailer block, which nearly always repeat.
    /// Each entry has the block, the HPACK table's generation before decoding, and the decoded
    /// end of the call.
    last: [(Vec<u8>, u64, Option<End>); 2],
}

impl Responses {
    pub(super) fn new() -> Self {
        Self { decoder: Decoder::new(), last: <_>::default() }
    }

    /// Decodes a header block, and returns how the call has ended if the block tells that.
    pub(super) fn end(&mut self, block: &[u8], is_last: bool) -> Result<Option<End>, Broken> {
        let last = &mut self.last[usize::from(is_last)];
        let generation = self.decoder.generation();
        if last.1 != generation || last.0 != block {
            let mut fields = Fields::new(BLOCK_MAX);
            self.decoder.decode(block, &mut fields)?;
            *last = (block.to_vec(), generation, end(&fields.list));
        }
        Ok(last.2.clone())
    }
}

fn end(fields: &[Field]) -> Option<End> {
    let find = |wanted: &str| {
        fields.iter().find(|field| matches!(&field.name, Name::Field(name) if name == wanted))
    };
    let number = |field: &Field| field.value.to_str().ok()?.parse::<u32>().ok();
    if let Some(code) = find("grpc-status") {
        let text = find("grpc-message")
            .map(|text| percent_decode(text.value.as_bytes()).decode_utf8_lossy().into_owned());
        let code = number(code).map_or(Code::Unknown, Code::from_u32);
        let status = Status::new(code, text.unwrap_or_default());
        return Some(if status.is_ok() { Ok(()) } else { Err(Failed::Refused(status)) });
    }
    // `:status` comes first. The decoder is made for requests, and marks that name as invalid.
    let http = number(fields.first().filter(|field| field.name == Name::Bad)?)?;
    let code = match http {
        100..200 => return None,
        200 => {
            let content_type = find("content-type").and_then(|field| field.value.to_str().ok());
            return check_content_type(content_type.unwrap_or_default()).err().map(Err);
        }
        400 => Code::Internal,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::Unimplemented,
        429 | 502..=504 => Code::Unavailable,
        _ => Code::Unknown,
    };
    let why = format!("unexpected HTTP status code received from server: {http}");
    Some(Err(match code {
        // These HTTP statuses usually come from a load balancer that has timed out, hit a size
        // limit or failed to reach the server. The server may have processed the call.
        Code::Unavailable | Code::Unknown => Failed::Aborted(Status::new(code, why)),
        _ => Failed::Refused(Status::new(code, why)),
    }))
}

fn check_content_type(content_type: &str) -> Result<(), Failed> {
    let rest = content_type.strip_prefix(GRPC);
    if rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['+', ';'])) {
        return Ok(());
    }
    let why = format!("transport: received unexpected content-type {content_type:?}");
    Err(Failed::Refused(Status::new(Code::Unknown, why)))
}
