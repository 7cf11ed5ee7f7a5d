//! Captures the HTTP error response to an S3 request. `object_store` exposes the response only in
//! its error text, so the HTTP client records it in a task-local variable.

use std::cell::Cell;
use std::{fmt, io};

use bytes::Bytes;
use http::{Response, StatusCode};

tokio::task_local! {
    static LAST: Cell<Option<Refusal>>;
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Refusal {
    pub status: StatusCode,
    /// Whether the response body mentions a checksum. S3 has no error code for a missing checksum
    /// header.
    pub names_checksum: bool,
}

impl Refusal {
    pub fn record(response: Option<&Response<Bytes>>) {
        // Deletes run concurrently, and a successful one must not erase the error response of
        // another.
        if response.is_some_and(|page| page.status().is_success()) {
            return;
        }
        let refusal = response.map(|page| {
            let body = String::from_utf8_lossy(page.body()).to_lowercase();
            let names_checksum = body.contains("checksum") || body.contains("md5");
            Self { status: page.status(), names_checksum }
        });
        let _ = LAST.try_with(|last| last.set(refusal));
    }

    /// The status of the request that has just failed within [`Self::attach`].
    pub fn last_status() -> Option<StatusCode> {
        Some(LAST.try_with(Cell::get).ok()??.status)
    }

    /// Runs `work`. If it fails, attaches the last HTTP error response to the error.
    pub async fn attach<T>(work: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        let failed = |error| {
            let kind = match error {
                object_store::Error::PermissionDenied { .. } => io::ErrorKind::PermissionDenied,
                _ => io::ErrorKind::Other,
            };
            io::Error::new(kind, Failed(error, LAST.with(Cell::get)))
        };
        LAST.scope(Cell::new(None), async { work.await.map_err(failed) }).await
    }

    pub fn of(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref::<Failed>()?.1
    }
}

#[derive(Debug)]
struct Failed(object_store::Error, Option<Refusal>);

impl fmt::Display for Failed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl std::error::Error for Failed {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.0.source()
    }
}
