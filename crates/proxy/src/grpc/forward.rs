//! Forwards calls to the cluster with the client's own token and deadline. Not here: calls that share an
//! upstream stream (`watch`, `keepalive`).

use std::rc::Rc;
use std::time::Duration;
use std::time::Instant;

use bytes::Bytes;
use etch_api::{Error, Method, lists};
use etch_rpc::client::UnaryResponse;
use etch_rpc::{
    CallInfo, Code, Handler, LocalFuture, MessageStream, Payload, Peer, PlainBody, Responder,
    Route, Stats, Status, StreamSender,
};

use super::metadata::Forwarded;
use super::ordering::linearizable;
use super::upstream::{self, front};
use super::{Proxy, cache, keepalive, watch};

/// The largest response that is buffered completely; a larger one is streamed to the client as it
/// arrives. Up to this size a read is retried if its member fails, and the response is compressed
/// for clients that ask for it.
const WHOLE_MAX: usize = 256 << 10;

/// The default of the members' `--max-txn-ops`. Decoding takes up to a hundred times the size of a transaction, so
/// the proxy decodes a large transaction with more operations only if the cluster allows that many.
const DEFAULT_MAX_TXN_OPS: usize = 128;

/// Returns the status of a failed call. After the deadline, `Unavailable` and `Canceled` become
/// `DeadlineExceeded`.
fn failure(status: Status, deadline: Option<Instant>) -> Status {
    let is_late = deadline.is_some_and(|at| Instant::now() >= at);
    if is_late && matches!(status.code, Code::Unavailable | Code::Canceled) {
        return Status::new(Code::DeadlineExceeded, "context deadline exceeded");
    }
    status
}

/// The gRPC handler of one client connection.
pub(super) struct Front {
    pub(super) proxy: Rc<Proxy>,
    /// Whether the connection is on the metrics port, which serves only HTTP pages and no gRPC.
    pub(super) pages_only: bool,
}

impl Handler for Front {
    fn route(&self, path: &str) -> Route {
        if self.pages_only { Route::UnknownService } else { Route::in_api(path) }
    }

    fn unary(&self, method: u16, call: CallInfo, message: Bytes, mut reply: Responder) {
        let method = Method::from_number(method);
        let counted = Counted::new(&self.proxy, method);
        let shared = &self.proxy.shared;
        if method == Method::Range
            && let Some(answer) = shared.cache.get(&Forwarded::of(&call).caller, &message)
        {
            counted.ended(&Status::OK);
            return reply.ok(answer);
        }
        tokio::task::spawn_local(async move {
            let is_json = reply.is_local();
            let answer = tokio::select! {
                // Check for cancellation first, so that nothing is sent for a client that has given
                // up. Dropping the upstream call cancels it.
                biased;
                () = reply.cancelled() => Err(Status::new(Code::Canceled, "context canceled")),
                answer = ask(&counted.proxy, method, &call, message, is_json) => answer,
            };
            match answer {
                Ok(answer) => {
                    counted.ended(&Status::OK);
                    reply.ok(answer);
                }
                Err(status) => {
                    let status = failure(status, call.deadline());
                    counted.ended(&status);
                    reply.err(status);
                }
            }
        });
    }

    fn only_waits(&self, method: u16) -> bool {
        etch_rpc::stop::only_waits(Method::from_number(method))
    }

    fn stream(
        self: Rc<Self>,
        method: u16,
        call: CallInfo,
        messages: MessageStream,
        sender: StreamSender,
    ) -> LocalFuture<Status> {
        let proxy = Rc::clone(&self.proxy);
        let method = Method::from_number(method);
        Box::pin(async move {
            let counted = Counted::new(&proxy, method);
            call.peer().stop.note_user_agent(call.metadata_str("user-agent"));
            let deadline = call.deadline();
            let serving = async {
                Forwarded::of(&call).check()?;
                match method {
                    Method::Watch => watch::serve(&proxy, call, messages, sender).await,
                    Method::LeaseKeepAlive => {
                        keepalive::serve(&proxy, call, messages, sender).await
                    }
                    _ => pass(&proxy, method, call, messages, sender).await,
                }
            };
            let status =
                serving.await.map_or_else(|status| failure(status, deadline), |()| Status::OK);
            counted.ended(&status);
            status
        })
    }

    fn plain(
        self: Rc<Self>,
        request: http::Request<PlainBody>,
        peer: Rc<Peer>,
    ) -> LocalFuture<http::Response<PlainBody>> {
        Box::pin(async move {
            let (head, body) = request.into_parts();
            super::pages::answer(&self, &peer, head, body).await
        })
    }

    fn stats(&self) -> &Stats {
        &self.proxy.counters.stats
    }
}

/// A guard that records a call in the gRPC metrics, even if the call is dropped.
struct Counted {
    proxy: Rc<Proxy>,
    method: Method,
    code: Code,
}

impl Counted {
    fn new(proxy: &Rc<Proxy>, method: Method) -> Self {
        proxy.shared.calls.started(method);
        Self { proxy: Rc::clone(proxy), method, code: Code::Canceled }
    }

    fn ended(mut self, status: &Status) {
        self.code = status.code;
        self.proxy.log_call(self.method, status);
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.proxy.shared.calls.handled(self.method, self.code, Duration::ZERO);
    }
}

async fn ask(
    proxy: &Proxy,
    method: Method,
    call: &CallInfo,
    message: Bytes,
    is_json: bool,
) -> Result<Payload, Status> {
    let shared = &proxy.shared;
    let Forwarded { caller, metadata, .. } = Forwarded::of(call).check()?;
    if method == Method::Txn
        && let Err(status) = lists::check(method, &message, DEFAULT_MAX_TXN_OPS)
    {
        if status != Status::from(Error::TooManyOps) {
            return Err(status);
        }
        Box::pin(proxy.upstream.check_ops(metadata, call.deadline(), lists::ops(&message)?))
            .await?;
    }
    if let Some(leasing) = &shared.leasing
        && let Some(answer) = Box::pin(leasing.unary(proxy, method, call, &message)).await
    {
        return answer.map(Payload::from);
    }
    let original = &message;
    let message = &shared.keys.request(method, message.clone())?;
    let is_cacheable = method == Method::Range && shared.order.is_none();
    let cached = if is_cacheable { cache::cacheable(original, message) } else { None };
    let is_rewritten = is_json || shared.keys.namespace().is_some() || method == Method::MemberList;
    let whole = match &cached {
        _ if is_rewritten => usize::MAX,
        Some(_) => cache::ANSWER_MAX,
        None => WHOLE_MAX,
    };
    let is_repeatable = method.is_repeatable();
    let request = upstream::Request {
        method,
        metadata,
        message,
        deadline: call.deadline(),
        whole,
        is_repeatable,
        json_write: (is_json && upstream::is_write(method, message)).then_some(call),
    };
    let mut asked = match (method, &shared.order) {
        (Method::Lock | Method::Campaign | Method::Defragment, _) => {
            Box::pin(proxy.upstream.long_unary(request)).await
        }
        (Method::Range | Method::Put | Method::DeleteRange | Method::Txn, Some(order)) => {
            Box::pin(order.unary(&proxy.upstream, request)).await
        }
        _ => proxy.upstream.unary(request).await,
    };
    if asked.as_ref().is_err_and(|status| status.code == Code::OutOfRange)
        && let Some(message) = &linearizable(method, message)
    {
        // The client may know the revision from another member, which is ahead of this one.
        asked = Box::pin(proxy.upstream.unary(upstream::Request {
            message,
            is_repeatable: true,
            ..request
        }))
        .await;
    }
    if !is_repeatable {
        shared.cache.wrote(
            method,
            message,
            asked.as_ref().map_or(0, |answer| cache::revision(front(answer))),
        );
    }
    let answer = match asked? {
        UnaryResponse::Large(_, payload) => return Ok(payload),
        UnaryResponse::Whole(answer) if method == Method::MemberList => {
            shared.members.list(call, is_json, answer)?
        }
        UnaryResponse::Whole(answer) => shared.keys.answer(method, answer)?,
    };
    if let Some(range) = cached {
        shared.cache.put((caller.token.clone(), original.clone()), range, &answer);
    }
    Ok(answer.into())
}

/// Forwards a server-streaming call, with back pressure.
async fn pass(
    proxy: &Proxy,
    method: Method,
    call: CallInfo,
    mut messages: MessageStream,
    sender: StreamSender,
) -> Result<(), Status> {
    let shared = &proxy.shared;
    let (request, _) =
        messages.single(|message| shared.keys.request(method, message.clone())).await?;
    shared.calls.received(method, 1);
    proxy.upstream.check(&request)?;
    let is_download = matches!(method, Method::RangeStream | Method::Snapshot);
    let open = async || {
        let link = proxy.upstream.link().await?;
        let forwarded =
            link.channel().call(method.path(), &Forwarded::of(&call).metadata, call.deadline());
        forwarded.send(request.clone());
        forwarded.finish();
        if is_download {
            forwarded.expect_download();
        }
        Ok::<_, Status>((link, forwarded))
    };
    let (mut link, mut forwarded) = open().await?;
    let mut tried = 0;
    let mut has_begun = false;
    if is_download {
        sender.send_large();
    }
    loop {
        let message = match forwarded.next(shared.config.upstream_config.max_recv).await {
            Ok(Some(message)) => message,
            Ok(None) => return Ok(()),
            Err(failed) if has_begun => return Err(failed.into()),
            Err(failed) => {
                tried += 1;
                proxy.upstream.allow_retry(&link, failed, method.is_repeatable(), tried)?;
                (link, forwarded) = open().await?;
                continue;
            }
        };
        has_begun = true;
        sender.send(shared.keys.answer(method, message)?).await?;
        shared.calls.sent(method, 1);
        sender.ready().await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_fails_when_its_time_is_up_was_too_late() {
        let cut = || Status::new(Code::Unavailable, "error reading from server");
        let past = Instant::now();
        let future = Instant::now() + std::time::Duration::from_secs(60);
        assert_eq!(failure(cut(), Some(past)).code, Code::DeadlineExceeded);
        assert_eq!(failure(cut(), Some(future)), cut());
        assert_eq!(failure(cut(), None), cut());
        let refused = || Status::new(Code::PermissionDenied, "no");
        assert_eq!(failure(refused(), Some(past)), refused());
    }
}
