//! The pages below `/debug/pprof/`, within the memory limit.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use etch_transcode::page::{error, page};
use http::{HeaderValue, Response, StatusCode};

use crate::memory::{Memory, Reservation};

/// The memory that the first CPU profile takes and never frees: the profiler's table, and the symbols.
const KEPT_BYTES: u64 = 90 << 20;
/// The further memory that each profile takes at its end, when the profiler builds a new table.
const PEAK_BYTES: u64 = 110 << 20;

/// Whether a profile has taken [`KEPT_BYTES`]. The profiler belongs to the process.
static HAS_PROFILED: AtomicBool = AtomicBool::new(false);

/// Answers a request for a page below `/debug/pprof/`.
pub async fn respond(memory: &Memory, path: String, query: Option<String>) -> Response<Bytes> {
    let reservation = match (path == "/debug/pprof/profile").then(|| reserve(memory)).transpose() {
        Ok(reservation) => reservation,
        Err(needed) => return refusal(memory, needed),
    };
    let made = tokio::task::spawn_blocking(move || {
        let _reservation = reservation;
        etch_os::profile::answer(&path, query.as_deref())
    });
    let Ok(made) = made.await else {
        return error(StatusCode::INTERNAL_SERVER_ERROR, "the server has stopped");
    };
    let mut response = page(made.kind, made.body);
    *response.status_mut() =
        StatusCode::from_u16(made.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
}

/// Reserves the memory that a profile takes at its end. The error is the number of bytes that the profile needs.
fn reserve(memory: &Memory) -> Result<Reservation, u64> {
    let kept = if HAS_PROFILED.load(Ordering::Relaxed) { 0 } else { KEPT_BYTES };
    // The profiler allocates these bytes at once, so they need no reservation after the next measurement.
    let first = memory.try_reserve(kept);
    let reservation = first.and_then(|_first| memory.try_reserve(PEAK_BYTES));
    HAS_PROFILED.fetch_or(reservation.is_some(), Ordering::Relaxed);
    reservation.ok_or(kept + PEAK_BYTES)
}

fn refusal(memory: &Memory, needed: u64) -> Response<Bytes> {
    let why = format!(
        "Could not enable CPU profiling: a profile needs {} MiB, but {} MiB of the memory limit of {} MiB are in use",
        needed >> 20,
        memory.used() >> 20,
        memory.limit() >> 20
    );
    let mut response = error(StatusCode::SERVICE_UNAVAILABLE, &why);
    // `go tool pprof` prints the text of an error only if the response has this header.
    response.headers_mut().insert("x-go-pprof", HeaderValue::from_static("1"));
    response
}
