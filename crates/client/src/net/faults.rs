//! The typed causes of [`Error::NoEndpoint`], for etch's own programs. The variant is public and holds only a text, so
//! they travel beside it.

use std::cell::Cell;

use etch_tls::DialFault;

use crate::error::{Error, Result};

tokio::task_local! {
    static FAULTS: Cell<Vec<DialFault>>;
}

/// Runs a call. If it fails because no endpoint is connected, the error comes with the fault of each endpoint.
pub async fn with_dial_faults<T>(
    call: impl IntoFuture<Output = Result<T>>,
) -> Result<T, (Error, Vec<DialFault>)> {
    let add = |error| match error {
        Error::NoEndpoint(_) => (error, FAULTS.with(Cell::take)),
        _ => (error, Vec::new()),
    };
    FAULTS.scope(Cell::default(), async { call.await.map_err(add) }).await
}

/// The error for these endpoints' failures.
pub(super) fn no_endpoint(failures: Vec<(String, DialFault)>) -> Error {
    let (texts, faults): (Vec<_>, _) = failures.into_iter().unzip();
    let _ = FAULTS.try_with(|last| last.set(faults));
    Error::NoEndpoint(texts.join("; "))
}
