//! `etcdserverpb.Lease`: renewals and remaining times, which only the leader knows. Not here: the checks before that,
//! grants and revocations (`etch_raft_node::requests`), leases themselves (`etch_state::lease`).

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use etch_api::decode::decode_streamed;
use etch_api::pb::etcdserverpb as pb;
use etch_api::{Error, Status};
use etch_member::Member;
use etch_member::cluster::leader;
use etch_member::cluster::routes::RENEW_SINGLY;
use etch_member::inbox::Command;
use etch_raft_node::requests::{Claim, Frontend, LeaseStep, Subject, renewal_reply};
use etch_rpc::{MessageStream, StreamSender};
use etch_state::watch::Wake;
use futures_util::future::try_join_all;
use futures_util::stream::{self, Stream, StreamExt as _};
use tokio::sync::{Notify, Semaphore};
use tokio::task::coop::unconstrained;
use tokio::time::timeout;

use crate::calls::NetThreadState;
use crate::calls::renewals::RenewalStream;
use crate::calls::stream::StreamCall;
use crate::calls::unary::CallResponse;
use crate::traces::operation;

/// How often to poll until a new leader has applied the first entry of its term.
const TERM_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The concurrent renewals that each stream may have. A stream borrows more from [`NetThreadState::extra_renewals`].
const RENEWALS_PER_STREAM: usize = 256;
/// The most renewals of a stream that are forwarded outside a batch, each on a connection of its own.
const FORWARDED_MAX: usize = 8;
/// How long a batch of renewals waits to confirm that a lease does not exist. The confirmation takes
/// longer if the lease's grant waits behind other entries, which must not delay the other leases.
const UNKNOWN_LEASE_WAIT: Duration = Duration::from_millis(250);

/// `LeaseTimeToLive` without waiting, on a sole leader; `None` otherwise.
pub fn time_to_live_local(
    net: &NetThreadState,
    claim: &Claim,
    request: &pb::LeaseTimeToLiveRequest,
) -> Option<Result<CallResponse, Status>> {
    let now_ms = net.member.clock.now_ms();
    let LeaseStep::Answer(life) = net.frontend().time_to_live(request, false, now_ms) else {
        return None;
    };
    Some(ttl_answer(net, claim, request, life))
}

/// `LeaseTimeToLive` when the node must confirm its leadership, or the request must go to the leader.
pub async fn time_to_live(
    net: &NetThreadState,
    claim: &Claim,
    request: &pb::LeaseTimeToLiveRequest,
) -> Result<CallResponse, Status> {
    let unknown = || pb::LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() };
    let life = local_or_forward(
        async || time_to_live_as_leader(net, request).await,
        async || {
            let life = leader::time_to_live(&net.member, *request).await?;
            Ok(life.unwrap_or_else(unknown))
        },
    );
    ttl_answer(net, claim, request, life.await?)
}

fn ttl_answer(
    net: &NetThreadState,
    claim: &Claim,
    request: &pb::LeaseTimeToLiveRequest,
    life: pb::LeaseTimeToLiveResponse,
) -> Result<CallResponse, Status> {
    Ok(net.frontend().time_to_live_reply(claim, request, life)?.into())
}

/// On the leader: the remaining TTL of a lease.
///
/// # Errors
/// This member is not the leader, or no longer.
pub async fn time_to_live_as_leader(
    net: &NetThreadState,
    request: &pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse, Error> {
    as_leader(net, request.id, |frontend, is_confirmed, now_ms| {
        frontend.time_to_live(request, is_confirmed, now_ms)
    })
    .await
}

/// On the leader: renews a lease and returns its TTL, or 0 if it does not exist.
///
/// # Errors
/// This member is not the leader, or no longer.
pub async fn renew_as_leader(net: &NetThreadState, id: i64) -> Result<i64, Error> {
    as_leader(net, id, |frontend, is_confirmed, now_ms| frontend.renew(id, is_confirmed, now_ms))
        .await
}

/// On the leader: renews leases for another member, and returns their TTLs. A lease that would have
/// to wait for an entry, such as its grant or its revocation, gets [`RENEW_SINGLY`] instead.
///
/// # Errors
/// This member is not the leader, or has not applied the first entry of its term.
pub async fn renew_batch_as_leader(net: &NetThreadState, ids: &[i64]) -> Result<Vec<i64>, Error> {
    let renew = async |&id: &i64| {
        let mut is_confirmed = false;
        loop {
            let step = net.frontend().renew(id, is_confirmed, net.member.clock.now_ms());
            match step {
                LeaseStep::Answer(ttl) => return Ok(ttl),
                LeaseStep::ConfirmRenewal => {
                    let confirm = net.member.ask(|caller| Command::ConfirmRenewal(id, caller));
                    if net.member.lessor.exists(id) {
                        confirm.await?;
                    } else if let Ok(confirmed) = timeout(UNKNOWN_LEASE_WAIT, confirm).await {
                        confirmed?;
                    } else {
                        return Ok(RENEW_SINGLY);
                    }
                    is_confirmed = true;
                }
                LeaseStep::AskLeader | LeaseStep::WaitForTerm => return Err(Error::NotLeader),
                _ => return Ok(RENEW_SINGLY),
            }
        }
    };
    // Opt out of tokio's cooperative budget, which would let only 128 renewals advance each time
    // the set is polled.
    unconstrained(try_join_all(ids.iter().map(&renew))).await
}

/// Tries this member, then the leader if that is another member. Retries for as long as leadership changes.
async fn local_or_forward<T>(
    here: impl AsyncFn() -> Result<T, Error>,
    leader: impl AsyncFn() -> Result<T, Error>,
) -> Result<T, Error> {
    loop {
        let answer = match here().await {
            Err(Error::NotLeader) => leader().await,
            answer => answer,
        };
        match answer {
            Err(Error::NotLeader | Error::LeaderChanged) => {}
            answer => return answer,
        }
    }
}

/// Handles a request about lease `id` on the leader. Calls `ask` and performs the step that it returns, such as
/// confirming the leadership, until `ask` returns an answer. Fails if this member is not the leader.
async fn as_leader<T>(
    net: &NetThreadState,
    id: i64,
    ask: impl Fn(&Frontend<'_>, bool, u64) -> LeaseStep<T>,
) -> Result<T, Error> {
    let mut is_confirmed = false;
    loop {
        let step = ask(&net.frontend(), is_confirmed, net.member.clock.now_ms());
        is_confirmed = false;
        match step {
            LeaseStep::Answer(answer) => return Ok(answer),
            LeaseStep::Confirm => {
                net.member.linearize().await?;
                is_confirmed = true;
            }
            LeaseStep::ConfirmRenewal => {
                net.member.ask(|caller| Command::ConfirmRenewal(id, caller)).await?;
                is_confirmed = true;
            }
            LeaseStep::AskLeader => return Err(Error::NotLeader),
            LeaseStep::WaitForTerm => tokio::time::sleep(TERM_POLL_INTERVAL).await,
            LeaseStep::WaitForRevocation => revoked(&net.member, id).await,
            LeaseStep::Propose(kind, body) => drop(net.member.propose(kind, body).await?),
        }
    }
}

async fn revoked(member: &Member, id: i64) {
    let notified = Arc::new(Revoked::default());
    if member.lessor.wait_revoked(id, Arc::clone(&notified) as Arc<dyn Wake>) {
        notified.0.notified().await;
    }
}

/// Wakes a task when a lease is gone.
#[derive(Default)]
struct Revoked(Notify);

impl Wake for Revoked {
    fn wake(&self) {
        self.0.notify_one();
    }
}

/// `LeaseKeepAlive`: one response for each request, with TTL 0 for a lease that does not exist.
pub async fn keep_alive(
    net: Rc<NetThreadState>,
    call: &StreamCall,
    mut messages: MessageStream,
    sender: StreamSender,
) -> Status {
    tokio::select! {
        biased;
        ended = keep_alives(&net, call, &mut messages, &sender) => ended.err().unwrap_or(Status::OK),
        // The proxy sends its unanswered renewals to another member.
        () = call.turn_in_drain() => Error::Stopped.into(),
    }
}

/// The state of a stream for the renewals that it forwards to the leader.
struct Forwards<'a> {
    batched: RenewalStream<'a>,
    /// Permits for the renewals that are forwarded outside a batch.
    single: Semaphore,
}

async fn keep_alives(
    net: &Rc<NetThreadState>,
    call: &StreamCall,
    messages: &mut MessageStream,
    sender: &StreamSender,
) -> Result<(), Status> {
    let forwards = Forwards {
        batched: RenewalStream::new(&call.info, net.member.mode.is_member()),
        single: Semaphore::new(FORWARDED_MAX),
    };
    // A sole leader waits for no other member, so it answers sequentially.
    while net.member.view.is_sole_leader() {
        let Some(message) = messages.next().await? else { return Ok(()) };
        send(call, sender, answer(net, call, &forwards, message).await?).await?;
    }
    let own = Semaphore::new(RENEWALS_PER_STREAM);
    let mut answers = pin!(answers(messages, &own, &net.extra_renewals, |message| answer(
        net, call, &forwards, message
    )));
    while let Some(answer) = answers.next().await {
        send(call, sender, answer?).await?;
    }
    Ok(())
}

async fn send(call: &StreamCall, sender: &StreamSender, answer: Bytes) -> Result<(), Status> {
    let len = answer.len();
    sender.send(answer).await?;
    call.sent(1, len);
    Ok(())
}

/// Answers a stream's requests concurrently, and yields the responses in order. Each may wait for distant members: if
/// they ran sequentially, a client with many leases would lose some.
///
/// Each request holds a permit of `own` or `extra` until its response is yielded.
fn answers<'a, F: Future<Output = Result<Bytes, Status>>>(
    messages: &mut MessageStream,
    own: &'a Semaphore,
    extra: &'a Semaphore,
    answer: impl Fn(Bytes) -> F,
) -> impl Stream<Item = Result<Bytes, Status>> {
    let requests = stream::try_unfold(messages, move |messages| async move {
        let Some(message) = messages.next().await? else { return Ok(None) };
        let permit = match own.try_acquire().or_else(|_| extra.try_acquire()) {
            Ok(permit) => permit,
            Err(_) => own.acquire().await.expect("the semaphore is never closed"),
        };
        Ok::<_, Status>(Some(((message, permit), messages)))
    });
    let begun = requests.map(move |request| {
        let begun = request.map(|(message, permit)| (answer(message), permit));
        async move {
            let (answer, permit) = begun?;
            // Opt out of tokio's cooperative budget, which would let only 128 renewals advance each
            // time the set is polled.
            Ok((unconstrained(answer).await?, permit))
        }
    });
    begun.buffered(usize::MAX).map(|result| result.map(|(answer, _permit)| answer))
}

/// Answers one renewal request.
async fn answer(
    net: &Rc<NetThreadState>,
    call: &StreamCall,
    forwards: &Forwards<'_>,
    message: Bytes,
) -> Result<Bytes, Status> {
    let received = message.len();
    call.received(received);
    let request: pb::LeaseKeepAliveRequest = decode_streamed(&message)?;
    // Free the message early: it may be large, and many renewals wait concurrently.
    drop(message);
    let began = call.begin_request();
    let claim = call.claim();
    // Boxed, so that the renewals that are not traced stay small.
    let _span = call.trace().map(|trace| Box::new(trace.begin(operation::lease_renew(request.id))));
    let renewed = renew(net, &claim, request.id, forwards).await;
    let result = renewed.as_ref().map(Bytes::len);
    let subject = Subject { lease: request.id, ..Subject::default() };
    call.end_request(began, &claim, &subject, received, result);
    renewed
}

async fn renew(
    net: &Rc<NetThreadState>,
    claim: &Claim,
    id: i64,
    forwards: &Forwards<'_>,
) -> Result<Bytes, Status> {
    let revision = net.frontend().check_renewal(claim, id)?;
    let renewed = local_or_forward(
        async || renew_as_leader(net, id).await,
        async || {
            if let Some(ttl) = net.renewals.renew(id, &forwards.batched).await? {
                return Ok(ttl);
            }
            let _permit = forwards.single.acquire().await;
            // Boxed, so that the renewals in batches do not carry this large future.
            Box::pin(leader::renew(&net.member, id)).await
        },
    );
    let ttl = renewed.await?;
    let mut out = BytesMut::new();
    net.shared.encode(&renewal_reply(revision, id, ttl), &mut out);
    Ok(out.freeze())
}

#[cfg(test)]
mod tests {
    use etch_rpc::local_stream;
    use tokio::sync::{Barrier, mpsc};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_waiting_renewal_does_not_block_later_ones() {
        let sent = ["a", "b", "c"].map(Bytes::from);
        let (requests, receiver) = mpsc::channel(sent.len());
        for request in sent.clone() {
            requests.try_send(Ok(request)).expect("there is room");
        }
        let mut stream = local_stream(receiver, |mut messages, sender| {
            Box::pin(async move {
                let all = &Barrier::new(3);
                let answer = |message: Bytes| async move {
                    all.wait().await;
                    Ok::<_, Status>(message)
                };
                let own = Semaphore::new(1);
                let extra = Semaphore::new(2);
                let mut answers = pin!(answers(&mut messages, &own, &extra, answer));
                while let Some(Ok(answer)) = answers.next().await {
                    sender.send(answer).await.expect("it is open");
                }
                Status::OK
            })
        });
        for request in sent {
            let answer = tokio::time::timeout(Duration::from_secs(1), stream.next()).await;
            assert_eq!(answer.expect("none waits for another's answer"), Ok(Some(request)));
        }
    }
}
