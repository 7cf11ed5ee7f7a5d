//! How many round trips large responses take, and how much memory they cost while nobody reads them.

use std::task::Waker;

use bytes::BytesMut;

use super::window::{EARLY_WINDOW_BYTES_MAX, STREAM_WINDOW_MAX, WINDOW_MAX, WINDOW_MIN};
use super::*;
use crate::codec::frame::{DEFAULT_WINDOW, FrameHead, HEAD, MAX_FRAME, head, kind, number};
use crate::payload::{Kind, prefix};
use crate::sniff::PREFACE;

fn poll_once<F: Future>(future: F) -> Poll<F::Output> {
    pin!(future).poll(&mut Context::from_waker(Waker::noop()))
}

/// A channel without a socket, and a server that sends as much as the windows allow.
struct Bench {
    channel: Channel,
    /// The unsent response and the send window of each stream.
    streams: Vec<(Bytes, usize)>,
    /// The connection's send window.
    window: usize,
}

impl Bench {
    fn new() -> Self {
        let mut state = State::new(Common::new("member", false));
        state.early_window_bytes = Box::leak(Box::default());
        assert!(state.out.take().starts_with(PREFACE));
        Self {
            channel: Channel(Rc::new(RefCell::new(state))),
            streams: Vec::new(),
            window: DEFAULT_WINDOW as usize,
        }
    }

    /// Returns a channel whose connection has already carried much data in a short time.
    fn warm() -> Self {
        let mut bench = Self::new();
        bench.window += bench.channel.0.borrow_mut().receive_window.consume(EARLY_WINDOW_BYTES_MAX);
        bench
    }

    /// Starts a call whose response has `count` messages of `len` bytes.
    fn call(&mut self, count: usize, len: usize) -> Call {
        let message = [&prefix(len)[..], &vec![7; len]].concat();
        self.streams.push((message.repeat(count).into(), WINDOW_MIN));
        self.channel.call("/t.S/M", &Metadata::default(), None)
    }

    /// Starts a unary call, and returns its response after the first round trip.
    fn list(&mut self, len: usize) -> Box<dyn PayloadSource> {
        let call = self.call(1, len);
        self.round_trip();
        match poll_once(call.answer(0, usize::MAX)) {
            Poll::Ready(Ok(UnaryResponse::Large(_, Payload(Kind::Lazy(source))))) => source,
            _ => panic!("the response has not begun"),
        }
    }

    fn round_trip(&mut self) {
        self.deliver(usize::MAX);
    }

    /// Takes the client's window updates, and sends at most `max` bytes on each stream.
    fn deliver(&mut self, max: usize) {
        let state = &mut *self.channel.0.borrow_mut();
        state.pump();
        let mut sent = Bytes::from(state.out.take());
        while let Some(head) = FrameHead::parse(&sent) {
            let frame = sent.split_to(HEAD + head.len);
            if head.kind == kind::WINDOW_UPDATE {
                let window = match head.stream {
                    0 => &mut self.window,
                    id => &mut self.streams[id as usize / 2].1,
                };
                *window += number(&frame[HEAD..]).unwrap() as usize;
            }
        }
        for (id, (unsent, window)) in (1..).step_by(2).zip(&mut self.streams) {
            let allowed = unsent.split_to(unsent.len().min(*window).min(self.window).min(max));
            self.window -= allowed.len();
            *window -= allowed.len();
            for data in allowed.chunks(MAX_FRAME) {
                let frame = [&head(data.len(), kind::DATA, 0, id)[..], data].concat();
                state.receive(&mut BytesMut::from(&frame[..])).unwrap();
            }
        }
    }

    /// Reads a response from [`Bench::list`], and returns the number of its round trips.
    fn read(&mut self, mut source: Box<dyn PayloadSource>) -> usize {
        let cx = Context::from_waker(Waker::noop());
        let (mut left, mut trips) = (source.total_len(), 1);
        while left > 0 {
            if source.poll_ready(MAX_FRAME, &cx).is_ready() {
                left -= source.next(MAX_FRAME).unwrap().unwrap().len();
            } else {
                self.round_trip();
                trips += 1;
            }
        }
        trips
    }

    fn unread_bytes(&self) -> usize {
        self.channel.0.borrow_mut().running().map(|stream| stream.inbox.len()).sum()
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_of_up_to_4_mb_takes_two_round_trips() {
    let mut bench = Bench::warm();
    // More lists than there are early windows, because each list must return its share.
    for len in [300_000, 1_000_000].into_iter().chain([4_000_000; 10]) {
        let list = bench.list(len);
        assert_eq!(bench.read(list), 2, "{len} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_connection_needs_more_round_trips_only_for_its_first_list() {
    let mut bench = Bench::new();
    let trips = [(); 2].map(|()| {
        let list = bench.list(4_000_000);
        bench.read(list)
    });
    assert!(trips[0] <= 7 && trips[1] == 2, "{trips:?}");
}

#[tokio::test(start_paused = true)]
async fn a_download_gets_the_largest_window_in_each_round_trip() {
    let mut bench = Bench::warm();
    let mut left = 3 * WINDOW_MAX / (32 << 10);
    let call = bench.call(left, 32 << 10);
    call.expect_download();
    let mut trips = 0;
    while left > 0 {
        if let Poll::Ready(message) = poll_once(call.next(usize::MAX)) {
            assert_eq!(message.unwrap().unwrap().len(), 32 << 10);
            left -= 1;
        } else {
            bench.round_trip();
            trips += 1;
        }
    }
    assert!(trips <= 5, "{trips} round trips");
}

#[test]
fn the_window_of_a_watch_stays_small() {
    let mut bench = Bench::warm();
    let call = bench.call(1000, 32 << 10);
    while !bench.streams[0].0.is_empty() {
        bench.round_trip();
        assert!(bench.unread_bytes() <= STREAM_WINDOW_MAX);
        while poll_once(call.next(usize::MAX)).is_ready() {}
    }
}

#[tokio::test(start_paused = true)]
async fn unread_lists_cost_little_memory_and_block_no_other_list() {
    const LISTS: usize = 20;
    let mut bench = Bench::warm();
    let mut unread = vec![bench.list(2 * WINDOW_MAX)];
    (0..3).for_each(|_| bench.round_trip());
    assert_eq!(bench.unread_bytes(), WINDOW_MAX);
    unread.extend((1..LISTS).map(|_| bench.list(WINDOW_MAX)));
    bench.round_trip();
    assert!(bench.unread_bytes() <= EARLY_WINDOW_BYTES_MAX + LISTS * WINDOW_MIN);
    let list = bench.list(4_000_000);
    assert!(bench.read(list) <= 4_000_000_usize.div_ceil(WINDOW_MIN));
    // A list that has begun without an early window gets the share of a call that ends.
    let list = bench.list(4_000_000);
    drop(unread);
    assert_eq!(bench.read(list), 2);
}

#[tokio::test(start_paused = true)]
async fn lists_queue_at_most_a_second_of_data_on_a_narrow_link() {
    const LISTS: usize = 2;
    const STEP: Duration = Duration::from_millis(50);
    for (bytes_per_second, whole) in [(500_000, 0), (500_000, usize::MAX), (2_000_000, 0)] {
        let mut bench = Bench::warm();
        let [first, second] = [(); LISTS].map(|()| read_list(bench.call(1, 6_000_000), whole));
        let mut lists = pin!(async { tokio::join!(first, second) });
        let mut queued_max = 0;
        while bench.streams.iter().any(|(unsent, _)| !unsent.is_empty()) {
            tokio::time::advance(STEP).await;
            bench.deliver(bytes_per_second / 20 / LISTS);
            assert!(poll_once(&mut lists).is_pending());
            bench.deliver(0);
            let queued = bench.streams.iter().map(|(unsent, window)| unsent.len().min(*window));
            queued_max = queued_max.max(queued.sum());
        }
        assert!(queued_max <= bytes_per_second + LISTS * WINDOW_MIN, "{queued_max} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn many_streams_share_a_window_that_follows_the_rate_of_the_link() {
    const STREAMS: usize = 20;
    // The window queues less than 1 s of data on a narrow link, and does not slow a wide link.
    for (bytes_per_second, windows) in
        [(500_000, 0..500_000), (50_000_000, STREAMS * WINDOW_MIN..usize::MAX)]
    {
        let mut bench = Bench::new();
        let calls = [(); STREAMS].map(|()| bench.call(32, 32 << 10));
        let mut window_max = 0;
        while bench.streams.iter().any(|(unsent, _)| !unsent.is_empty()) {
            tokio::time::advance(Duration::from_millis(50)).await;
            bench.deliver(bytes_per_second / 20 / STREAMS);
            for call in &calls {
                while poll_once(call.next(usize::MAX)).is_ready() {}
            }
            bench.deliver(0);
            window_max = window_max.max(bench.window);
        }
        assert!(windows.contains(&window_max), "{window_max} bytes");
    }
}

/// Reads a response as it arrives, and then waits for ever, because the mock server sends no trailers.
async fn read_list(call: Call, whole: usize) {
    let response = call.answer(whole, usize::MAX).await.unwrap();
    if let UnaryResponse::Large(_, Payload(Kind::Lazy(mut source))) = response {
        while source.next(MAX_FRAME).is_some() {
            poll_fn(|cx| source.poll_ready(MAX_FRAME, cx)).await;
        }
    }
    std::future::pending().await
}
