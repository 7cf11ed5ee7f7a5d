//! Tests of the batches, and of the rule for regular renewals. The clock is simulated.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, Barrier};
use std::thread;

use etch_member::cluster::routes::RENEW_SINGLY;
use etch_rpc::proxy_notice;
use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use http::{HeaderMap, HeaderValue};
use tokio::runtime::Builder;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::*;

const ROUND_TRIP: Duration = Duration::from_millis(80);

fn call_with(headers: HeaderMap) -> CallInfo {
    CallInfo::new(headers, Rc::default(), None)
}

/// Renews a lease on a new stream.
async fn renew_once(batcher: &RenewalBatcher, lease: i64) -> Outcome {
    batcher.renew(lease, &RenewalStream::new(&call_with(HeaderMap::new()), true)).await
}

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
        outcomes = join_all((0..1500).map(|id| renew_once(&batcher, id))) => outcomes,
    };
    let expected: Vec<Outcome> = (0..1500).map(|id| Ok((id != 7).then_some(2 * id))).collect();
    assert_eq!(outcomes, expected);
    assert!(requests.get() <= BATCHES_IN_FLIGHT_MAX + 1);
}

#[tokio::test]
async fn the_renewals_of_all_threads_share_one_request() {
    const THREADS: i64 = 8;
    let batcher = Arc::new(RenewalBatcher::default());
    let queued = Arc::new(Barrier::new(THREADS as usize + 1));
    let (answered, mut answers) = mpsc::unbounded_channel();
    for lease in 1..=THREADS {
        let (batcher, queued, answered) =
            (Arc::clone(&batcher), Arc::clone(&queued), answered.clone());
        thread::spawn(move || {
            Builder::new_current_thread().build().unwrap().block_on(async {
                let mut renewal = pin!(renew_once(&batcher, lease));
                let early = renewal.as_mut().now_or_never();
                queued.wait();
                assert_eq!(early, None);
                answered.send((lease, renewal.await)).unwrap();
            });
        });
    }
    drop(answered);
    queued.wait();
    let requests = Cell::new(0);
    let leader = async |leases: &[i64]| {
        requests.update(|count| count + 1);
        Ok(Some(leases.iter().map(|lease| 10 * lease).collect()))
    };
    let clients = async {
        for _ in 0..THREADS {
            let (lease, outcome) = answers.recv().await.unwrap();
            assert_eq!(outcome, Ok(Some(10 * lease)));
        }
    };
    tokio::select! {
        () = batcher.run(leader) => unreachable!(),
        () = clients => assert_eq!(requests.get(), 1),
    }
}

#[tokio::test(start_paused = true)]
async fn a_renewal_is_not_answered_by_a_request_that_was_sent_before_it() {
    let batcher = RenewalBatcher::default();
    // The lease is revoked directly after the first request.
    let ttl = Cell::new(10);
    let leader = async |leases: &[i64]| {
        let ttls = vec![ttl.take(); leases.len()];
        sleep(ROUND_TRIP).await;
        Ok(Some(ttls))
    };
    let later = async {
        sleep(ROUND_TRIP / 2).await;
        renew_once(&batcher, LEASE).await
    };
    let outcomes = tokio::select! {
        () = batcher.run(leader) => unreachable!(),
        outcomes = join(renew_once(&batcher, LEASE), later) => outcomes,
    };
    assert_eq!(outcomes, (Ok(Some(10)), Ok(Some(0))));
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
            assert!(tokio::time::timeout(ROUND_TRIP, renew_once(&batcher, 1)).await.is_err());
        }
        tokio::time::timeout(STUCK_AFTER, renew_once(&batcher, 2)).await
    };
    tokio::select! {
        () = batcher.run(leader) => unreachable!(),
        outcome = client => assert_eq!(outcome, Ok(Ok(Some(10)))),
    }
}

#[tokio::test]
async fn a_renewal_does_not_wait_for_room_in_a_full_queue() {
    let batcher = RenewalBatcher::default();
    assert!((0..QUEUED_MAX).all(|_| renew_once(&batcher, 1).now_or_never().is_none()));
    assert_eq!(renew_once(&batcher, 1).now_or_never(), Some(Ok(None)));
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_batches_is_asked_again_only_after_a_pause() {
    let batcher = RenewalBatcher::default();
    let is_upgraded = Cell::new(false);
    let leader = async |_: &[i64]| Ok(is_upgraded.replace(true).then(|| vec![10]));
    let client = async {
        assert_eq!(renew_once(&batcher, 1).await, Ok(None));
        assert_eq!(renew_once(&batcher, 1).await, Ok(None));
        tokio::time::advance(UNSUPPORTED_PAUSE).await;
        assert_eq!(renew_once(&batcher, 1).await, Ok(Some(10)));
    };
    tokio::select! {
        () = batcher.run(leader) => unreachable!(),
        () = client => {}
    }
}

#[tokio::test(start_paused = true)]
async fn renewals_beyond_a_full_batch_do_not_wait() {
    let follower = Follower::new(10);
    let all = (0..=RENEWALS_PER_BATCH_MAX as i64).map(|id| renew_once(&follower.batcher, id));
    let began = Instant::now();
    follower.run(async { drop(join_all(all).await) }).await;
    assert_eq!((began.elapsed(), follower.batches.take().len()), (ROUND_TRIP, 2));
}

const LEASE: i64 = 1;
const OTHER_LEASE: i64 = 2;
const NO_WAIT: Duration = Duration::ZERO;

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// A follower, and a leader that answers after [`ROUND_TRIP`].
struct Follower {
    batcher: RenewalBatcher,
    call: CallInfo,
    /// The leader's answer for every lease.
    ttl: Cell<Result<i64, Error>>,
    /// The batches that the leader has received.
    batches: RefCell<Vec<Vec<i64>>>,
}

impl Follower {
    fn new(ttl: i64) -> Self {
        Self {
            batcher: RenewalBatcher::default(),
            call: call_with(HeaderMap::new()),
            ttl: Cell::new(Ok(ttl)),
            batches: RefCell::default(),
        }
    }

    fn stream(&self) -> RenewalStream<'_> {
        RenewalStream::new(&self.call, true)
    }

    async fn run<T>(&self, clients: impl Future<Output = T>) -> T {
        let leader = async |leases: &[i64]| {
            self.batches.borrow_mut().push(leases.to_vec());
            sleep(ROUND_TRIP).await;
            Ok(Some(vec![self.ttl.get()?; leases.len()]))
        };
        tokio::select! {
            () = self.batcher.run(leader) => unreachable!(),
            result = clients => result,
        }
    }

    /// Renews a lease, and returns how much longer than a round trip that took.
    async fn wait_of(&self, lease: i64, stream: &RenewalStream<'_>) -> Duration {
        let began = Instant::now();
        assert_eq!(self.batcher.renew(lease, stream).await, self.ttl.get().map(Some));
        began.elapsed() - ROUND_TRIP
    }

    /// Sends a batch for another client now, so that the next regular renewal waits as long as possible.
    async fn begin_interval(&self) {
        assert_eq!(renew_once(&self.batcher, OTHER_LEASE).now_or_never(), None);
        while !self.batcher.queue.lock().renewals.is_empty() {
            tokio::task::yield_now().await;
        }
    }

    /// Renews [`LEASE`], and returns `period` later, at the start of an interval.
    async fn renew_and_pause(&self, stream: &RenewalStream<'_>, period: Duration) {
        tokio::join!(self.wait_of(LEASE, stream), sleep(period));
        self.begin_interval().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_renewal_waits_only_between_a_second_and_half_the_ttl() {
    let cases = (0..=3).flat_map(|ttl| (100..=3100).step_by(100).map(move |period| (ttl, period)));
    let limits = [(3, 1001), (3, 1499), (10, 4999), (10, 5000), (10, 9950), (3600, 1_200_000)];
    let mut waiting = Vec::new();
    for (ttl, period) in cases.chain(limits) {
        let follower = Follower::new(ttl);
        let stream = follower.stream();
        let client = async {
            follower.renew_and_pause(&stream, ms(period)).await;
            follower.wait_of(LEASE, &stream).await
        };
        let wait = follower.run(client).await;
        if wait != NO_WAIT {
            assert_eq!(wait, ms(100));
            waiting.push((ttl, period));
        }
    }
    let of_3_s = [1100, 1200, 1300, 1400, 1001, 1499].map(|period| (3, period));
    assert_eq!(waiting, [&of_3_s[..], &[(10, 4999), (3600, 1_200_000)]].concat());
}

#[tokio::test(start_paused = true)]
async fn the_time_that_the_last_answer_took_counts_against_the_ttl() {
    let follower = Follower::new(3);
    let stream = follower.stream();
    let client = async {
        follower.wait_of(LEASE, &stream).await;
        sleep(ms(1500) - ROUND_TRIP).await;
        follower.begin_interval().await;
        follower.wait_of(LEASE, &stream).await
    };
    assert_eq!(follower.run(client).await, NO_WAIT);
}

#[tokio::test(start_paused = true)]
async fn regular_renewals_share_one_request_in_each_interval() {
    let follower = &Follower::new(10);
    let client = async |lease: i64| {
        let stream = follower.stream();
        sleep(ms(7 * lease as u64)).await;
        tokio::join!(follower.wait_of(lease, &stream), sleep(ms(3000)));
        follower.wait_of(lease, &stream).await
    };
    let waits = follower.run(join_all((0..29).map(client))).await;
    // The first regular renewal has nothing to wait for.
    assert_eq!([waits[0], waits[1], waits[14], waits[15]], [NO_WAIT, ms(93), ms(2), ms(95)]);
    let batches = follower.batches.take();
    assert_eq!(batches[batches.len() - 3..], [vec![0], (1..15).collect(), (15..29).collect()]);
}

#[tokio::test(start_paused = true)]
async fn leases_that_are_renewed_in_turn_do_not_wait() {
    let follower = Follower::new(60);
    let stream = follower.stream();
    let client = async {
        for lease in [3, 4, 3, 4] {
            sleep(ms(2000)).await;
            follower.begin_interval().await;
            assert_eq!(follower.wait_of(lease, &stream).await, NO_WAIT);
        }
    };
    follower.run(client).await;
}

#[tokio::test(start_paused = true)]
async fn another_renewal_on_the_stream_ends_the_wait() {
    for second in [LEASE, OTHER_LEASE] {
        let follower = Follower::new(10);
        let stream = follower.stream();
        let client = async {
            follower.renew_and_pause(&stream, ms(3000)).await;
            tokio::join!(follower.wait_of(LEASE, &stream), async {
                sleep(ms(30)).await;
                follower.wait_of(second, &stream).await
            })
        };
        assert_eq!(follower.run(client).await, (ms(30), NO_WAIT));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stop_or_a_turn_in_a_drain_ends_the_wait() {
    for stage in [Stage::Finishing, Stage::Dismissed, Stage::Closing] {
        let follower = Follower::new(10);
        let stream = follower.stream();
        let client = async {
            follower.renew_and_pause(&stream, ms(3000)).await;
            let (wait, ()) = tokio::join!(follower.wait_of(LEASE, &stream), async {
                sleep(ms(30)).await;
                follower.call.peer().stop.advance(stage);
            });
            follower.renew_and_pause(&stream, ms(3000)).await;
            (wait, follower.wait_of(LEASE, &stream).await)
        };
        assert_eq!(follower.run(client).await, (ms(30), NO_WAIT), "{stage:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_streams_of_a_proxy_and_at_a_replica_never_wait() {
    let follower = Follower::new(10);
    let mut headers = HeaderMap::new();
    headers.insert(proxy_notice::METADATA, HeaderValue::from_static("true"));
    let of_proxy = call_with(headers);
    let client = async {
        for stream in
            [RenewalStream::new(&of_proxy, true), RenewalStream::new(&follower.call, false)]
        {
            follower.renew_and_pause(&stream, ms(3000)).await;
            assert_eq!(follower.wait_of(LEASE, &stream).await, NO_WAIT);
        }
    };
    follower.run(client).await;
}

#[tokio::test(start_paused = true)]
async fn a_renewal_that_is_repeated_after_a_change_of_leader_does_not_wait_again() {
    let follower = Follower::new(10);
    let stream = follower.stream();
    let client = async {
        follower.renew_and_pause(&stream, ms(3000)).await;
        follower.ttl.set(Err(Error::LeaderChanged));
        let first = follower.wait_of(LEASE, &stream).await;
        follower.ttl.set(Ok(10));
        follower.begin_interval().await;
        (first, follower.wait_of(LEASE, &stream).await)
    };
    assert_eq!(follower.run(client).await, (ms(100), NO_WAIT));
}

#[tokio::test(start_paused = true)]
async fn a_regular_renewal_is_sent_although_its_client_has_left() {
    let batcher = RenewalBatcher::default();
    let sent = RefCell::new(Vec::new());
    let leader = async |leases: &[i64]| {
        sent.borrow_mut().extend_from_slice(leases);
        Ok(Some(vec![10; leases.len()]))
    };
    let client = async {
        let call = call_with(HeaderMap::new());
        let stream = RenewalStream::new(&call, true);
        assert_eq!(batcher.renew(1, &stream).await, Ok(Some(10)));
        sleep(2 * PERIOD_MIN).await;
        assert_eq!(renew_once(&batcher, 2).await, Ok(Some(10)));
        assert!(tokio::time::timeout(BATCH_INTERVAL / 2, batcher.renew(1, &stream)).await.is_err());
        sleep(BATCH_INTERVAL).await;
    };
    tokio::select! {
        () = batcher.run(leader) => unreachable!(),
        () = client => assert_eq!(*sent.borrow(), [1, 2, 1]),
    }
}
