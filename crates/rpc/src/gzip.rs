//! gzip compression of responses to compressed gRPC calls, and of plain HTTP responses for clients
//! that accept it. Requests are decompressed in `deframe`.

use std::io::{self, Write};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::HeaderMap;
use http::header::ACCEPT_ENCODING;

/// Compresses the pieces and appends them to `out`. It runs on the event loop, so it uses a fast level.
pub(crate) fn compress<'a>(
    out: Vec<u8>,
    pieces: impl IntoIterator<Item = &'a Bytes>,
) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(out, Compression::fast());
    for piece in pieces {
        encoder.write_all(piece)?;
    }
    encoder.finish()
}

/// Compresses the HTTP response body `page` if the request's `Accept-Encoding` prefers gzip.
/// Returns `None` if the body should be sent uncompressed.
pub fn packed_page(request: &HeaderMap, page: &Bytes) -> Option<Bytes> {
    if !prefers_gzip(request) {
        return None;
    }
    compress(Vec::new(), [page]).ok().map(Bytes::from)
}

/// Whether `Accept-Encoding` rates gzip strictly above identity: the rule of Go's metrics library.
fn prefers_gzip(request: &HeaderMap) -> bool {
    let mut plain = 0.0_f32;
    let mut gzip = 0.0_f32;
    let values = request.get_all(ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    for one in values.flat_map(|value| value.split(',')) {
        let (name, rating) = one.split_once(';').unwrap_or((one, ""));
        let rating = rating.trim().strip_prefix("q=").map_or(1.0, |q| q.parse().unwrap_or(0.0));
        let name = name.trim();
        for (offered, best) in [("identity", &mut plain), ("gzip", &mut gzip)] {
            if name == offered || name == "*" {
                *best = best.max(rating);
            }
        }
    }
    gzip > plain
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;

    use super::*;

    #[test]
    fn a_page_is_compressed_on_request() {
        let page = Bytes::from_static(b"# HELP a b\n");
        let compressed = |accept: &[&'static str]| {
            let mut headers = HeaderMap::new();
            for value in accept {
                headers.append(ACCEPT_ENCODING, value.parse().expect("a value"));
            }
            packed_page(&headers, &page)
        };
        for accept in
            [&["gzip"][..], &["deflate, gzip;q=0.5"], &["br", "gzip"], &["gzip, identity;q=0"]]
        {
            let mut text = Vec::new();
            GzDecoder::new(&compressed(accept).expect("packed")[..])
                .read_to_end(&mut text)
                .expect("gzip");
            assert_eq!(text, page, "{accept:?}");
        }
        for accept in
            [&[][..], &["identity"], &["*"], &["gzip;q=0"], &["gzip, identity"], &["deflate"]]
        {
            assert_eq!(compressed(accept), None, "{accept:?}");
        }
    }
}
