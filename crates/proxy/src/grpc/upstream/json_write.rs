//! The writes of JSON clients (invariant I13).
//!
//! A JSON client whose input has ended is either gone or only reads. The proxy cannot cancel the
//! write, because the client may want the answer, and cannot tell the member during the call. So the
//! write waits for a leader here instead of on the member, and only until the client hangs up.

use std::time::Duration;

use bytes::Bytes;
use etch_api::Method;
use etch_api::decode::decode_txn;
use etch_api::pb::etcdserverpb::request_op::Request as Operation;
use etch_rpc::client::{Failed, UnaryResponse};
use etch_rpc::{CallInfo, Status};
use tokio::time::{Instant, sleep};

use super::{Request, Upstream, WAIT, is_no_leader, start, unreachable};
use crate::grpc::metadata::{self, Forwarded};

/// The pause before a write that has found no leader is sent again.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Whether a request changes the cluster's data. A late login only creates an unused token.
pub(in crate::grpc) fn is_write(method: Method, message: &Bytes) -> bool {
    match method {
        Method::Txn => decode_txn(message).is_ok_and(|txn| {
            let mut operations = txn.success.iter().chain(&txn.failure);
            operations.any(|op| !matches!(op.request, Some(Operation::RequestRange(_))))
        }),
        Method::Authenticate | Method::Defragment | Method::MoveLeader => false,
        _ => !method.is_repeatable(),
    }
}

impl Upstream {
    /// Sends a write, and repeats it while it has certainly had no effect and its client still waits.
    pub(super) async fn json_write(
        &self,
        request: Request<'_>,
        client: &CallInfo,
    ) -> Result<UnaryResponse, Status> {
        let metadata = &metadata::for_json_write(client.headers());
        let request = Request { metadata, ..request };
        let stop = &client.peer().stop;
        let began = Instant::now();
        let may_wait = || !Forwarded::of(client).caller.requires_leader && began.elapsed() < WAIT;
        let mut ready = self.connected(self.next_turn());
        let mut last_error = unreachable();
        let mut tried = 0;
        loop {
            let link = match ready.take() {
                Some(link) => link,
                None => tokio::select! {
                    biased;
                    () = stop.hung_up() => return Err(last_error),
                    link = self.link() => link?,
                },
            };
            let call = start(&link.channel(), &request);
            match call.answer(request.whole, self.config.max_recv).await {
                Ok(answer) => return Ok(answer),
                Err(Failed::Refused(status)) if is_no_leader(&status) => {
                    // The member may have its next leader already, so its health does not change.
                    if !may_wait() {
                        return Err(status);
                    }
                    last_error = status;
                    sleep(RETRY_DELAY).await;
                }
                Err(failed) => {
                    tried += 1;
                    self.allow_retry(&link, failed, false, tried)?;
                }
            }
        }
    }
}
