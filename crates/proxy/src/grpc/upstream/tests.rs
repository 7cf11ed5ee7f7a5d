//! Connections in memory to `h2` servers, with a paused clock.

use h2::RecvStream;
use h2::server::{self, SendResponse};
use http::{HeaderMap, HeaderValue, Response};
use tokio::task::{JoinHandle, LocalSet, spawn_local};

use super::connection::Connection;
use super::*;

const LONG: Duration = Duration::from_secs(60);
/// A short wait that lets all tasks run: the paused clock advances only when they are idle.
const MOMENT: Duration = Duration::from_millis(1);

fn run(test: impl AsyncFnOnce(Rc<Upstream>)) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
    let upstream_config =
        UpstreamConfig { max_send: usize::MAX, max_recv: usize::MAX, ..<_>::default() };
    let test = async {
        timeout(LONG * 10, test(Upstream::new(Arc::new(upstream_config), Logger::discard()))).await
    };
    LocalSet::new().block_on(&runtime.unwrap(), test).expect("nothing hangs");
}

/// A mock member that echoes requests, and sends GOAWAY when it accepts a watch call.
#[derive(Default)]
struct Member {
    is_silent: Cell<bool>,
    lags: Cell<bool>,
    /// Whether `Status` gets no response, while other calls do.
    is_status_late: Cell<bool>,
    /// The responders of the `Lock` calls, if the member holds them back.
    waiting: RefCell<Option<Vec<SendResponse<Bytes>>>>,
    refusal: Cell<Option<Error>>,
    puts: Cell<usize>,
}

impl Member {
    async fn answer(
        self: Rc<Self>,
        request: http::Request<RecvStream>,
        mut respond: SendResponse<Bytes>,
    ) -> Result<(), h2::Error> {
        let (head, mut body) = request.into_parts();
        self.puts.update(|puts| puts + usize::from(head.uri.path() == Method::Put.path()));
        if self.is_silent.get() || (self.lags.get() && head.uri.path() == Method::MemberList.path())
        {
            return std::future::pending().await;
        }
        if self.is_status_late.get() && head.uri.path() == Method::Status.path() {
            return std::future::pending().await;
        }
        if head.uri.path() == Method::Lock.path()
            && let Some(waiting) = &mut *self.waiting.borrow_mut()
        {
            waiting.push(respond);
            return Ok(());
        }
        if let Some(error) = self.refusal.get() {
            let refused = Response::builder()
                .header("grpc-status", error.code() as u16)
                .header("grpc-message", error.message().replace(' ', "%20"));
            return respond.send_response(refused.body(()).unwrap(), true).map(drop);
        }
        let response = Response::builder().header("content-type", "application/grpc");
        let mut out = respond.send_response(response.body(()).unwrap(), false)?;
        while let Some(data) = body.data().await.transpose()? {
            body.flow_control().release_capacity(data.len())?;
            let has_leader = Bytes::from_static(b"\0\0\0\0\x02\x20\x07");
            out.send_data(
                if head.uri.path() == Method::Status.path() { has_leader } else { data },
                false,
            )?;
        }
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        trailers.extend(head.headers.get("echo").map(|value| (http::header::ETAG, value.clone())));
        out.send_trailers(trailers)
    }
}

async fn connect(upstream: &Rc<Upstream>, max_streams: u32) -> (Rc<Member>, JoinHandle<String>) {
    let (ours, theirs) = tokio::io::duplex(1000);
    let member = Rc::<Member>::default();
    let serving = Rc::clone(&member);
    let upstream = Rc::clone(upstream);
    spawn_local(async move {
        let mut connection = server::Builder::new()
            .max_concurrent_streams(max_streams)
            .initial_window_size(3000)
            .handshake(theirs)
            .await
            .unwrap();
        while let Some(Ok((request, respond))) = connection.accept().await {
            if request.uri().path() == Method::Watch.path() && serving.refusal.get().is_none() {
                connection.graceful_shutdown();
            }
            spawn_local(Rc::clone(&serving).answer(request, respond));
        }
    });
    let address = Address::of_endpoint("unix:///dev/null/member", false).unwrap();
    let main = Connection::spawn(Channel::new(ours, "member", false), &upstream.config);
    let link = Link::new(address, main, Arc::clone(&upstream.config), Rc::clone(&upstream.changed));
    let living =
        spawn_local(async move { upstream.supervise(link, &Logger::discard(), &mut false).await });
    sleep(MOMENT).await;
    (member, living)
}

async fn until_replaced(upstream: &Upstream, link: &Link) {
    upstream.until_replaced(link, Health::Busy, MOMENT).await;
}

async fn call(upstream: &Upstream, method: Method, len: usize) -> Result<(), Status> {
    // Long metadata needs continuation frames, both ways.
    let metadata = Metadata::new([("echo", &vec![b'~'; len.min(20_000)][..])]);
    let message: Bytes = (0..len).map(|at| (at % 251) as u8).collect();
    let request = Request { is_repeatable: false, ..Request::own(method, &metadata, &message) };
    let answer = match method {
        Method::Lock | Method::Defragment => upstream.long_unary(request).await?,
        _ => upstream.unary(request).await?,
    };
    assert!(*front(&answer) == message);
    Ok(())
}

#[test]
fn messages_of_all_sizes_pass_small_windows_and_few_streams() {
    run(async |upstream| {
        connect(&upstream, 2).await;
        let calls = [0, 1, 2995, 16_379, 16_380, (256 << 10) - 5, 1_500_000]
            .map(|len| call(&upstream, Method::Put, len));
        futures_util::future::try_join_all(calls).await.unwrap();
    });
}

#[test]
fn unread_answers_hold_up_no_other_call() {
    run(async |upstream| {
        connect(&upstream, 100).await;
        let metadata = Metadata::default();
        let message = Bytes::from(vec![7; 400_000]);
        let mut unread = Vec::new();
        for _ in 0..20 {
            let request = Request { whole: 0, ..Request::own(Method::Range, &metadata, &message) };
            let Ok(UnaryResponse::Large(_, payload)) = upstream.unary(request).await else {
                panic!("in pieces")
            };
            unread.push(payload);
        }
        sleep(MOMENT).await;
        call(&upstream, Method::Put, 1).await.unwrap();
        let (responder, reply) = etch_rpc::Responder::local();
        responder.ok(unread.remove(0));
        assert!(reply.answer().await.unwrap().message == message);
    });
}

#[test]
fn a_call_that_ends_while_it_waits_is_never_sent() {
    run(async |upstream| {
        let (member, _) = connect(&upstream, 1).await;
        let link = upstream.link().await.unwrap();
        let metadata = Metadata::default();
        let blocking = link.main().call(Method::Range.path(), &metadata, None);
        let late = link.main().call(
            Method::Put.path(),
            &metadata,
            Some(tokio::time::Instant::now().into_std() + MOMENT),
        );
        assert!(timeout(MOMENT * 2, call(&upstream, Method::Put, 1)).await.is_err());
        drop(blocking);
        assert_eq!(Status::from(late.next(0).await.unwrap_err()).code, Code::DeadlineExceeded);
        call(&upstream, Method::Put, 1).await.unwrap();
        assert_eq!(member.puts.get(), 1);
    });
}

#[test]
fn a_connection_that_takes_no_more_calls_finishes_those_that_it_has() {
    run(async |upstream| {
        let (_, living) = connect(&upstream, 100).await;
        let link = upstream.link().await.unwrap();
        let watch = link.main().call(Method::Watch.path(), &Metadata::default(), None);
        // The proxy tries to replace the connection, and finds no socket.
        assert!(living.await.unwrap().starts_with("received GOAWAY NO_ERROR, and then"));
        assert!(!upstream.is_connected());
        watch.send("news".into());
        assert_eq!(watch.next(4).await, Ok(Some("news".into())));
        // Shared streams stay on the closing connection until there is another connection. Other
        // streams never leave it.
        assert!(timeout(WAIT, until_replaced(&upstream, &link)).await.is_err());
        connect(&upstream, 100).await;
        assert!(timeout(LINGER * 2, until_replaced(&upstream, &link)).await.is_ok());
        assert!(timeout(LONG, watch.next(4)).await.is_err());
    });
}

#[test]
fn a_member_may_be_silent_while_it_defragments_and_at_no_other_time() {
    run(async |upstream| {
        let (member, living) = connect(&upstream, 100).await;
        member.is_silent.set(true);
        assert!(timeout(LONG, call(&upstream, Method::Defragment, 0)).await.is_err());
        assert_eq!((living.is_finished(), upstream.healthy()), (false, 0));
        assert_eq!(call(&upstream, Method::Put, 1).await.unwrap_err().code, Code::Unavailable);
        assert!(living.await.unwrap().contains("has sent nothing"));
    });
}

#[test]
fn a_link_to_another_cluster_ends_only_after_its_vote() {
    run(async |upstream| {
        let _member = connect(&upstream, 100).await;
        let link = upstream.link().await.unwrap();
        let answer_as = |cluster_id| {
            let mut identity = link.identity.get();
            (identity.cluster_id, identity.revision) = (Some(cluster_id), 3_000_000);
            link.identity.set(identity);
        };
        let has_ended_after_a_change = async || {
            upstream.changed.notify_waiters();
            sleep(MOMENT).await;
            link.has_ended()
        };
        answer_as(1);
        upstream.record_cluster(&link);
        answer_as(2);
        assert!(!has_ended_after_a_change().await);
        upstream.record_cluster(&link);
        assert!(has_ended_after_a_change().await);
    });
}

#[test]
fn a_member_does_not_serve_while_it_lags() {
    run(async |upstream| {
        let (member, _) = connect(&upstream, 100).await;
        for lags in [true, false] {
            member.lags.set(lags);
            upstream.until(|| upstream.healthy() == usize::from(!lags)).await;
        }
    });
}

#[test]
fn what_a_learner_refuses_is_asked_of_a_voter() {
    run(async |upstream| {
        let (learner, _) = connect(&upstream, 100).await;
        let (voter, _) = connect(&upstream, 100).await;
        learner.refusal.set(Some(Error::NotSupportedForLearner));
        for _ in 0..4 {
            call(&upstream, Method::Put, 1).await.unwrap();
        }
        assert_eq!((learner.puts.get(), voter.puts.get()), (1, 4));
    });
}

#[test]
fn a_login_that_waits_on_a_failed_member_is_repeated_on_another_member() {
    run(async |upstream| {
        connect(&upstream, 100).await.0.is_silent.set(true);
        let mut login = std::pin::pin!(call(&upstream, Method::Authenticate, 1));
        assert!(timeout(MOMENT, &mut login).await.is_err());
        connect(&upstream, 100).await;
        login.await.unwrap();
    });
}

#[test]
fn shared_streams_leave_a_member_without_a_leader_once_another_has_one() {
    run(async |upstream| {
        connect(&upstream, 100).await.0.refusal.set(Some(Error::NoLeader));
        let link = upstream.link().await.unwrap();
        assert!(timeout(LONG, until_replaced(&upstream, &link)).await.is_err());
        tokio::join!(until_replaced(&upstream, &link), connect(&upstream, 100));
    });
}

#[test]
fn an_endpoint_that_is_no_member_gets_no_calls() {
    run(async |upstream| {
        let (stranger, _) = connect(&upstream, 100).await;
        let (member, _) = connect(&upstream, 100).await;
        stranger.refusal.set(Some(Error::Corrupt));
        member.refusal.set(Some(Error::UserEmpty));
        sleep(LONG).await;
        assert_eq!(upstream.healthy(), 1);
        call(&upstream, Method::Put, 1).await.unwrap_err();
        call(&upstream, Method::Put, 1).await.unwrap_err();
        assert_eq!((stranger.puts.get(), member.puts.get()), (0, 2));
    });
}

#[test]
fn a_connection_is_not_dead_while_data_arrives() {
    run(async |upstream| {
        let (member, living) = connect(&upstream, 100).await;
        let link = upstream.link().await.unwrap();
        connect(&upstream, 100).await;
        let metadata = Metadata::default();
        let [busy, waiting] =
            [(); 2].map(|()| link.main().call(Method::Put.path(), &metadata, None));
        member.is_status_late.set(true);
        for _ in 0..15 {
            sleep(Duration::from_secs(1)).await;
            busy.send("data".into());
            busy.next(4).await.unwrap();
        }
        assert_eq!(link.health(), Health::Busy);
        assert!(timeout(FAILOVER_DELAY, until_replaced(&upstream, &link)).await.is_err());
        assert!(matches!(waiting.next(0).await, Err(Failed::Lost(_))), "ends with the connection");
        assert!(living.await.unwrap().contains("has sent nothing"));
    });
}

#[test]
fn waiting_calls_leave_a_member_that_is_cut_off_and_a_lock_is_not_sent_twice() {
    run(async |upstream| {
        let (member, _) = connect(&upstream, 100).await;
        member.waiting.replace(Some(Vec::new()));
        let link = upstream.link().await.unwrap();
        let stream = link.main().call(Method::Observe.path(), &Metadata::default(), None);
        let mut lock = std::pin::pin!(call(&upstream, Method::Lock, 1));
        assert!(timeout(MOMENT, &mut lock).await.is_err());
        member.lags.set(true);
        assert!(timeout(LONG, stream.next(0)).await.is_err(), "there is no other member");

        connect(&upstream, 100).await;
        assert_eq!(stream.next(0).await, Err(Failed::Interrupted));
        assert!(timeout(LONG, &mut lock).await.is_err(), "a member that lags can still write");
        member.lags.set(false);
        member.refusal.set(Some(Error::NoLeader));
        assert_eq!(lock.await.unwrap_err().code, Code::Unavailable);
        let mut first = member.waiting.take().unwrap().remove(0);
        let canceled = std::future::poll_fn(|cx| first.poll_reset(cx));
        assert!(timeout(LONG, canceled).await.is_ok(), "the member would run the call later");
    });
}

#[test]
fn a_call_waits_on_a_silent_member_until_another_member_serves() {
    run(async |upstream| {
        let (member, living) = connect(&upstream, 100).await;
        member.is_silent.set(true);
        let mut put = std::pin::pin!(call(&upstream, Method::Put, 1));
        assert!(timeout(LONG / 3, &mut put).await.is_err(), "the member may only be paused");
        assert_eq!(upstream.healthy(), 0);
        member.is_silent.set(false);
        upstream.until(|| upstream.healthy() == 1).await;

        member.is_silent.set(true);
        assert!(timeout(LONG / 3, &mut put).await.is_err(), "each pause counts from its start");
        connect(&upstream, 100).await;
        assert!(living.is_finished());
        assert_eq!(put.await.unwrap_err().code, Code::Unavailable);
    });
}
