//! Forwards the lease renewals of all streams of a member to the leader, in batches.
//!
//! All network threads share one queue, so that the number of requests does not grow with the number
//! of threads. The peers thread sends the batches, because the load of clients does not delay that
//! thread. A batch is closed before it is sent, so the leader's answer is never older than a renewal.
//!
//! If the leader runs etcd, the renewals are forwarded one by one.
//!
//! # Regular renewals wait for each other
//!
//! A request to the leader costs about as much CPU time as the rest of a renewal. So a *regular*
//! renewal waits until [`BATCH_INTERVAL`] has passed since the previous batch. A renewal is regular
//! if the last renewal of its stream was for the same lease, and began more than [`PERIOD_MIN`] and
//! less than half the TTL ago.
//!
//! - The leader has extended the lease after that last renewal began, and a new leader does not
//!   shorten it. So the lease has more than a second left, which is ten times the longest wait.
//! - A client that renews several leases on one stream, or one lease in a loop, does not wait for
//!   each of them.
//!
//! Only the request waits. The leader confirms the renewal as usual, and its answer is passed on at once.

use std::cell::Cell;
use std::collections::HashMap;
use std::future::pending;
use std::mem;
use std::pin::pin;
use std::time::Duration;

use etch_api::Error;
use etch_member::cluster::routes::RENEWALS_PER_BATCH_MAX;
use etch_rpc::CallInfo;
use etch_rpc::stop::{Stage, StopSignal};
use futures_util::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};

use super::metadata::Metadata;

/// The most batches that wait for the leader's response. Further renewals form the next batch.
const BATCHES_IN_FLIGHT_MAX: usize = 8;
/// After this time a batch no longer counts as in flight, because its connection may be dead.
const STUCK_AFTER: Duration = Duration::from_millis(500);
/// The most renewals that wait for a batch. Further renewals are forwarded singly.
const QUEUED_MAX: usize = 64 << 10;
/// How long renewals are sent singly after the leader has shown that it does not know batches.
const UNSUPPORTED_PAUSE: Duration = Duration::from_secs(5);
/// A batch that has only regular renewals is sent no sooner than this after the previous batch.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// A renewal that follows its predecessor within this time is not regular.
const PERIOD_MIN: Duration = Duration::from_secs(1);

/// A lease's TTL, or `None` if the renewal has to be forwarded in a request of its own.
type Outcome = Result<Option<i64>, Error>;

struct Renewal {
    lease: i64,
    reply: oneshot::Sender<Outcome>,
    /// The runtime of the network thread that waits for the reply.
    runtime: Handle,
    is_regular: bool,
}

/// The state of one client stream that decides whether its next renewal may wait.
pub struct RenewalStream<'a> {
    /// The signal of the stream's connection. `None` if the stream's renewals never wait.
    stop: Option<&'a StopSignal>,
    /// The renewal that was answered last, unless another renewal has begun since.
    last: Cell<Option<Renewed>>,
}

/// A renewal that the leader has answered.
#[derive(Clone, Copy)]
struct Renewed {
    lease: i64,
    began: Instant,
    ttl: Duration,
}

impl<'a> RenewalStream<'a> {
    /// Creates the state of the stream `call`. `is_member` is false on a replica.
    pub fn new(call: &'a CallInfo, is_member: bool) -> Self {
        // A proxy's stream has the renewals of many clients, and a replica may be far from the leader.
        let may_wait = is_member && !Metadata::of(call).by_proxy;
        Self { stop: may_wait.then_some(&call.peer().stop), last: Cell::new(None) }
    }

    /// Records that a renewal begins, and returns whether it is regular.
    fn begin(&self, lease: i64, now: Instant) -> bool {
        self.last.take().is_some_and(|last| {
            let period = now - last.began;
            let is_periodic = PERIOD_MIN < period && period < last.ttl / 2;
            self.stop.is_some() && last.lease == lease && is_periodic
        })
    }
}

/// The renewals that wait for a batch.
#[derive(Default)]
struct Queue {
    renewals: Vec<Renewal>,
    /// Whether the queue has a renewal that must not wait.
    is_urgent: bool,
    /// The end of an [`UNSUPPORTED_PAUSE`].
    paused_until: Option<Instant>,
}

/// The queue of renewals for the leader, which all network threads share.
#[derive(Default)]
pub struct RenewalBatcher {
    queue: Mutex<Queue>,
    /// Notified when the queue gets its first renewal, or becomes urgent.
    changed: Notify,
}

impl RenewalBatcher {
    /// Renews a lease as part of the next batch.
    pub async fn renew(&self, lease: i64, stream: &RenewalStream<'_>) -> Outcome {
        let began = Instant::now();
        let is_regular = stream.begin(lease, began);
        let (reply, outcome) = oneshot::channel();
        if !self.push(Renewal { lease, reply, runtime: Handle::current(), is_regular }, began) {
            self.hurry();
            return Ok(None);
        }
        let end_wait = async {
            if let Some(stop) = stream.stop.filter(|_| is_regular) {
                stop.reached(Stage::Finishing).await;
                self.hurry();
            }
            pending().await
        };
        let ttl = tokio::select! {
            biased;
            outcome = outcome => outcome.unwrap_or(Err(Error::Stopped))?,
            never = end_wait => never,
        };
        let renewed =
            |ttl: i64| Renewed { lease, began, ttl: Duration::from_secs(ttl.unsigned_abs()) };
        stream.last.set(ttl.map(renewed));
        Ok(ttl)
    }

    /// Adds a renewal to the queue. Returns false if the renewal has to be forwarded singly.
    fn push(&self, renewal: Renewal, now: Instant) -> bool {
        let mut queue = self.queue.lock();
        let queued = queue.renewals.len();
        // Do not wait for room. The renewals of a client that has stopped reading are not polled, so
        // they would be given the room and never use it.
        if queued >= QUEUED_MAX || queue.paused_until.is_some_and(|until| now < until) {
            return false;
        }
        let becomes_urgent = !renewal.is_regular && !mem::replace(&mut queue.is_urgent, true);
        queue.renewals.push(renewal);
        drop(queue);
        if queued == 0 || becomes_urgent {
            self.changed.notify_one();
        }
        true
    }

    /// Ends the wait of the queued renewals.
    fn hurry(&self) {
        let mut queue = self.queue.lock();
        if !queue.renewals.is_empty() && !mem::replace(&mut queue.is_urgent, true) {
            self.changed.notify_one();
        }
    }

    /// Waits for renewals, and takes a batch from the queue. Regular renewals wait until `due`.
    async fn next_batch(&self, due: Instant) -> Vec<Renewal> {
        while self.queue.lock().renewals.is_empty() {
            self.changed.notified().await;
        }
        while !self.queue.lock().is_urgent && Instant::now() < due {
            let _ = timeout_at(due, self.changed.notified()).await;
        }
        let mut queue = self.queue.lock();
        let len = queue.renewals.len().min(RENEWALS_PER_BATCH_MAX);
        let rest = queue.renewals.split_off(len);
        queue.is_urgent = !rest.is_empty();
        mem::replace(&mut queue.renewals, rest)
    }

    /// Sends batches, and never returns. Only one thread may call it. `send` has the contract of
    /// [`renew_batch`](etch_member::cluster::leader::renew_batch).
    pub async fn run(&self, send: impl AsyncFn(&[i64]) -> Result<Option<Vec<i64>>, Error>) {
        let in_flight = &Semaphore::new(BATCHES_IN_FLIGHT_MAX);
        let renewals = stream::unfold(Instant::now(), |due| async move {
            let permit = in_flight.acquire().await.ok()?;
            let batch = self.next_batch(due).await;
            Some(((batch, permit), Instant::now() + BATCH_INTERVAL))
        });
        let forward = async |(mut batch, permit): (Vec<Renewal>, _)| {
            // Without its wait, a regular renewal would have been sent before its client left.
            batch.retain(|renewal| renewal.is_regular || !renewal.reply.is_closed());
            let leases: Vec<i64> = batch.iter().map(|renewal| renewal.lease).collect();
            let mut request = pin!(send(&leases));
            let early = tokio::time::timeout(STUCK_AFTER, &mut request).await;
            drop(permit);
            let response = match early {
                Ok(response) => response,
                Err(_) => request.await,
            };
            if response == Ok(None) {
                self.queue.lock().paused_until = Some(Instant::now() + UNSUPPORTED_PAUSE);
            }
            deliver(batch, |position| match &response {
                Ok(Some(ttls)) => Ok(ttls.get(position).copied().filter(|ttl| *ttl >= 0)),
                Ok(None) => Ok(None),
                Err(error) => Err(*error),
            });
        };
        renewals.for_each_concurrent(None, &forward).await;
    }
}

/// Gives each renewal of a batch the outcome for its position. A network thread gets all its replies
/// in one task, because each reply from another thread would wake it separately.
fn deliver(batch: Vec<Renewal>, outcome: impl Fn(usize) -> Outcome) {
    let mut threads = HashMap::new();
    for (position, Renewal { reply, runtime, .. }) in batch.into_iter().enumerate() {
        let (_, replies) = threads.entry(runtime.id()).or_insert((runtime, Vec::new()));
        replies.push((reply, outcome(position)));
    }
    for (runtime, replies) in threads.into_values() {
        runtime.spawn(async move {
            for (reply, outcome) in replies {
                let _ = reply.send(outcome);
            }
        });
    }
}

#[cfg(test)]
mod tests;
