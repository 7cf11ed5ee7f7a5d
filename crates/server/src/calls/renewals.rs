//! Forwards the lease renewals of all streams of a network thread to the leader, in batches.
//!
//! If the leader runs etcd, the renewals are forwarded one by one.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use etch_api::Error;
use etch_member::cluster::routes::RENEWALS_PER_BATCH_MAX;
use futures_util::stream::{self, StreamExt as _};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;

/// The most batches that wait for the leader's response. Further renewals form the next batch.
const BATCHES_IN_FLIGHT_MAX: usize = 4;
/// After this time a batch no longer counts as in flight, because its connection may be dead.
const STUCK_AFTER: Duration = Duration::from_millis(500);
/// The most renewals that wait for a batch. Further renewals are forwarded singly.
const QUEUED_MAX: usize = 64 << 10;
/// How long renewals are sent singly after the leader has shown that it does not know batches.
const UNSUPPORTED_PAUSE: Duration = Duration::from_secs(5);

/// A lease's TTL, or `None` if the renewal has to be forwarded in a request of its own.
type Outcome = Result<Option<i64>, Error>;

struct Renewal {
    lease: i64,
    reply: oneshot::Sender<Outcome>,
}

/// The queue of renewals for the leader.
pub struct RenewalBatcher {
    sender: mpsc::Sender<Renewal>,
    receiver: Cell<Option<mpsc::Receiver<Renewal>>>,
    paused_until: Cell<Option<Instant>>,
}

impl Default for RenewalBatcher {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        Self { sender, receiver: Cell::new(Some(receiver)), paused_until: Cell::new(None) }
    }
}

impl RenewalBatcher {
    /// Renews a lease as part of the next batch.
    pub async fn renew(&self, lease: i64) -> Outcome {
        if self.paused_until.get().is_some_and(|until| Instant::now() < until) {
            return Ok(None);
        }
        let (reply, outcome) = oneshot::channel();
        // Do not wait for room. The renewals of a client that has stopped reading are not polled, so
        // they would be given the room and never use it.
        if self.sender.try_send(Renewal { lease, reply }).is_err() {
            return Ok(None);
        }
        outcome.await.unwrap_or(Err(Error::Stopped))
    }

    /// Sends batches for as long as the thread lives. `send` has the contract of
    /// [`renew_batch`](etch_member::cluster::leader::renew_batch).
    pub async fn run(&self, send: impl AsyncFn(&[i64]) -> Result<Option<Vec<i64>>, Error>) {
        let Some(receiver) = self.receiver.take() else { return };
        let in_flight = &Semaphore::new(BATCHES_IN_FLIGHT_MAX);
        let renewals = stream::unfold(receiver, |mut receiver| async move {
            let permit = in_flight.acquire().await.ok()?;
            let mut batch = Vec::new();
            let count = receiver.recv_many(&mut batch, RENEWALS_PER_BATCH_MAX).await;
            (count > 0).then_some(((batch, permit), receiver))
        });
        let forward = async |(mut batch, permit): (Vec<Renewal>, _)| {
            batch.retain(|renewal| !renewal.reply.is_closed());
            let leases: Vec<i64> = batch.iter().map(|renewal| renewal.lease).collect();
            let mut request = pin!(send(&leases));
            let early = tokio::time::timeout(STUCK_AFTER, &mut request).await;
            drop(permit);
            let response = match early {
                Ok(response) => response,
                Err(_) => request.await,
            };
            if response == Ok(None) {
                self.paused_until.set(Some(Instant::now() + UNSUPPORTED_PAUSE));
            }
            for (position, renewal) in batch.into_iter().enumerate() {
                let _ = renewal.reply.send(match &response {
                    Ok(Some(ttls)) => Ok(ttls.get(position).copied().filter(|ttl| *ttl >= 0)),
                    Ok(None) => Ok(None),
                    Err(error) => Err(*error),
                });
            }
        };
        renewals.for_each_concurrent(None, &forward).await;
    }
}

#[cfg(test)]
mod tests {
    use etch_member::cluster::routes::RENEW_SINGLY;
    use futures_util::FutureExt as _;
    use futures_util::future::join_all;

    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(80);

    #[tokio::test(start_paused = true)]
    async fn many_renewals_share_few_requests_and_each_gets_its_own_ttl() {
        let batcher = RenewalBatcher::default();
        let requests = Cell::new(0);
        let leader = async |leases: &[i64]| {
            requests.update(|count| count + 1);
            tokio::time::sleep(ROUND_TRIP).await;
            Ok(Some(leases.iter().map(|&id| if id == 7 { RENEW_SINGLY } else { 2 * id }).collect()))
        };
        let outcomes = tokio::select! {
            () = batcher.run(leader) => unreachable!(),
            outcomes = join_all((0..1500).map(|id| batcher.renew(id))) => outcomes,
        };
        let expected: Vec<Outcome> = (0..1500).map(|id| Ok((id != 7).then_some(2 * id))).collect();
        assert_eq!(outcomes, expected);
        assert!(requests.get() <= BATCHES_IN_FLIGHT_MAX + 1);
    }

    #[tokio::test(start_paused = true)]
    async fn batches_on_dead_connections_do_not_block_later_batches() {
        let batcher = RenewalBatcher::default();
        let leader = async |leases: &[i64]| match leases {
            [2] => Ok(Some(vec![10])),
            _ => std::future::pending().await,
        };
        let client = async {
            for _ in 0..BATCHES_IN_FLIGHT_MAX {
                assert!(tokio::time::timeout(ROUND_TRIP, batcher.renew(1)).await.is_err());
            }
            tokio::time::timeout(STUCK_AFTER, batcher.renew(2)).await
        };
        tokio::select! {
            () = batcher.run(leader) => unreachable!(),
            outcome = client => assert_eq!(outcome, Ok(Ok(Some(10)))),
        }
    }

    #[test]
    fn a_renewal_does_not_wait_for_room_in_a_full_queue() {
        let batcher = RenewalBatcher::default();
        assert!((0..QUEUED_MAX).all(|_| batcher.renew(1).now_or_never().is_none()));
        assert_eq!(batcher.renew(1).now_or_never(), Some(Ok(None)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_without_batches_is_asked_again_only_after_a_pause() {
        let batcher = RenewalBatcher::default();
        let is_upgraded = Cell::new(false);
        let leader = async |_: &[i64]| Ok(is_upgraded.replace(true).then(|| vec![10]));
        let client = async {
            assert_eq!(batcher.renew(1).await, Ok(None));
            assert_eq!(batcher.renew(1).await, Ok(None));
            tokio::time::advance(UNSUPPORTED_PAUSE).await;
            assert_eq!(batcher.renew(1).await, Ok(Some(10)));
        };
        tokio::select! {
            () = batcher.run(leader) => unreachable!(),
            () = client => {}
        }
    }
}
