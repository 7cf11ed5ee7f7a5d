//! How long requests wait for a rate, in which order, and when they are refused. The clock is paused.

use std::rc::Rc;

use etch_api::Code;
use etch_raft_node::requests::Subject;
use tokio::task::{JoinHandle, LocalSet, spawn_local, yield_now};
use tokio::time::sleep;

use super::super::Admission;
use super::super::tests::Scene;
use super::*;
use crate::usage::{ClientIdentity, EndedRequest};

/// A request of a user for keys under `a/`.
#[derive(Clone, Copy)]
struct Request {
    method: Method,
    user: &'static str,
    received: usize,
    /// The length of the response. `takes_ms` is the request's execution time.
    sent: usize,
    takes_ms: u64,
    timeout_ms: Option<u64>,
}

const PUT: Request = Request {
    method: Method::Put,
    user: "ann",
    received: 0,
    sent: 0,
    takes_ms: 0,
    timeout_ms: None,
};
/// A page of a list that costs three seconds at 1000 bytes a second.
const PAGE: Request = Request { method: Method::Range, sent: 3000, takes_ms: 100, ..PUT };

/// When a request began to run or was refused, in tenths of a second since the start of the test.
type Outcome = Result<u64, (u64, Code)>;

async fn run(scene: Rc<Scene>, request: Request) -> Outcome {
    let Request { method, user, received, sent, takes_ms, timeout_ms } = request;
    let budgets = &scene.budgets;
    let at = now();
    let tenths = || budgets.nanos(now()) / (SECOND / 10);
    let refused = |status: Status| (tenths(), status.code);
    let subject = &Subject { keys: Some(KeyRange::prefix("a/".into())), ..Subject::default() };
    let who = ClientIdentity { user: Some(user), ..ClientIdentity::default() };
    let request_info = RequestInfo { method, who, subject, is_permitted: true, received, at };
    let deadline = timeout_ms.map(|ms| at + Duration::from_millis(ms));
    let mut paid = None;
    while paid.is_none() {
        match budgets
            .admit(&scene.cached, &request_info, deadline, |_| Default::default())
            .map_err(refused)?
        {
            Admission::Now(_) => break,
            Admission::Later(delay) => paid = delay.wait(budgets).await.map_err(refused)?,
        }
    }
    let began = tenths();
    if takes_ms > 0 {
        sleep(Duration::from_millis(takes_ms)).await;
    }
    budgets.charge(
        &scene.cached,
        &EndedRequest { method, who, sent, at: now(), ..EndedRequest::range(subject) },
    );
    Ok(began)
}

/// Sends a request, and returns when it runs or waits.
async fn send(scene: &Rc<Scene>, request: Request) -> JoinHandle<Outcome> {
    let task = spawn_local(run(Rc::clone(scene), request));
    yield_now().await;
    task
}

/// Sends requests at the same time, in this order.
async fn all(scene: &Rc<Scene>, requests: &[Request]) -> Vec<Outcome> {
    let tasks: Vec<_> = requests.iter().map(|r| spawn_local(run(Rc::clone(scene), *r))).collect();
    let mut outcomes = Vec::new();
    for task in tasks {
        outcomes.push(task.await.expect("no panic"));
    }
    outcomes
}

async fn with_limits(limits: &str, test: impl AsyncFnOnce(&Rc<Scene>)) {
    let scene = Rc::new(Scene::new(&format!("limits: [{limits}]")));
    LocalSet::new().run_until(test(&scene)).await;
}

fn refused(at: u64) -> Outcome {
    Err((at, Code::ResourceExhausted))
}

#[tokio::test(start_paused = true)]
async fn each_page_of_a_list_waits_for_the_one_before() {
    with_limits("{user: ann, bytes-per-second: 1000}", async |scene| {
        for began in [0, 21, 51, 81] {
            assert_eq!(all(scene, &[PAGE]).await, [Ok(began)]);
        }
        let watch = Request { method: Method::Watch, ..PUT };
        assert_eq!(all(scene, &[watch]).await, [Ok(82)], "the watch after the list");
        let counts = scene.budgets.counts(false);
        assert_eq!((counts[0].delayed, counts[0].refused), (3, 0));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn requests_start_in_their_order_and_at_the_rate() {
    with_limits("{user: ann, requests-per-second: 2}", async |scene| {
        assert_eq!(all(scene, &[PUT; 6]).await, [0, 0, 5, 10, 15, 20].map(Ok));
        let watch = Request { method: Method::Watch, ..PUT };
        assert_eq!(all(scene, &[watch; 3]).await, [Ok(20), Ok(20), refused(20)]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_request_is_refused_before_its_deadline() {
    with_limits("{user: ann, requests-per-second: 1}", async |scene| {
        let within = |ms| Request { timeout_ms: Some(ms), ..PUT };
        let outcomes = all(scene, &[PUT, within(1000), within(1200), within(2000), PUT]).await;
        assert_eq!(outcomes, [Ok(0), refused(0), Ok(10), refused(10), Ok(20)]);
    })
    .await;
    with_limits("{user: ann, bytes-per-second: 1}", async |scene| {
        let put = |received| Request { received, ..PUT };
        let outcomes = all(scene, &[put(59), put(10), PUT]).await;
        assert_eq!(outcomes, [Ok(0), Ok(590), refused(590)], "without a deadline");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn ranges_that_have_waited_run_one_at_a_time() {
    with_limits("{prefix: a/, bytes-per-second: 1000}", async |scene| {
        all(scene, &[PAGE]).await;
        let outcomes = all(scene, &[PAGE, PAGE, PAGE, PUT]).await;
        assert_eq!(outcomes, [21, 51, 81, 21].map(Ok), "a put waits for one of them only");
        let stuck = Request { takes_ms: 100_000, ..PAGE };
        let outcomes = all(scene, &[stuck, PAGE]).await;
        assert_eq!(outcomes, [111, 121].map(Ok), "a slow range is bypassed");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_queues_are_bounded() {
    let users = ["ann", "bob", "cy", "dan", "eve"];
    let limits = users.map(|user| format!("{{user: {user}, requests-per-second: 1}}")).join(",");
    with_limits(&limits, async |scene| {
        let refused_at_once =
            |outcomes: Vec<Outcome>| outcomes.iter().filter(|o| **o == refused(0)).count();
        let small = [PUT; 1 + 1024 + 3];
        let large =
            users[1..].iter().flat_map(|user| [Request { user, received: 1 << 20, ..PUT }; 11]);
        let requests: Vec<_> = small.into_iter().chain(large).collect();
        // One request of each user runs. Of the users with large requests, three queue 8 each, and the last none.
        assert_eq!(refused_at_once(all(scene, &requests).await), 3 + 3 * 2 + 10);
        assert_eq!(scene.budgets.waiting_bytes.load(Ordering::Relaxed), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_canceled_while_it_waits_costs_nothing() {
    let limits = "{prefix: a/, requests-per-second: 2}, {user: ann, requests-per-second: 1}";
    with_limits(limits, async |scene| {
        all(scene, &[PUT]).await;
        for _ in 0..10 {
            send(scene, PUT).await.abort();
        }
        assert_eq!(all(scene, &[Request { user: "bob", ..PUT }, PUT]).await, [Ok(0), Ok(10)]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_changed_file_and_the_stop_end_a_wait() {
    with_limits("{user: ann, bytes-per-second: 1}", async |scene| {
        let put = Request { received: 50, ..PUT };
        all(scene, &[put]).await;
        let waiting = send(scene, put).await;
        scene.rewrite("limits: [{user: ann, bytes-per-second: 2}]");
        assert_eq!(waiting.await.expect("no panic"), Ok(5));
        let waiting = send(scene, put).await;
        scene.budgets.stop();
        let stopped = Status::from(Error::Stopped).code;
        assert_eq!(waiting.await.expect("no panic"), Err((10, stopped)));
    })
    .await;
}
