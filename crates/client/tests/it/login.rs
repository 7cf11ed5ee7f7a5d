//! Tests of the member to which a login goes, with mock members.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use etch_api::Method;
use etch_api::pb::etcdserverpb as pb;
use etch_client::{Client, Config, Error, EtcdError, Route};
use tokio::sync::watch;

use crate::common::mock::Call;
use crate::common::server::closed_endpoint;
use crate::common::{LIMIT, Mock, Proxy, run, until};

#[derive(Clone, Copy, PartialEq)]
enum Condition {
    Serving,
    /// Holds logins back, and answers other calls.
    Busy,
    /// Refuses calls that require a leader, and holds other logins back.
    Leaderless,
    /// Knows a leader that it cannot reach, and answers only status requests.
    CutOff,
    Frozen,
}

/// A mock member that counts its logins and health checks.
struct Member {
    mock: Mock,
    condition: watch::Sender<Condition>,
    logins: Arc<AtomicUsize>,
    checks: Arc<AtomicUsize>,
}

impl Member {
    async fn start(first: Condition) -> Member {
        let (condition, current) = watch::channel(first);
        let [logins, checks] = [(); 2].map(|()| Arc::new(AtomicUsize::new(0)));
        let counters = [logins.clone(), checks.clone()];
        let mock = Mock::start(move |call| {
            let [logins, checks] = &counters;
            logins.fetch_add(usize::from(is(&call, Method::Authenticate)), SeqCst);
            checks.fetch_add(usize::from(is(&call, Method::MemberList)), SeqCst);
            answer(call, current.clone())
        });
        Member { mock: mock.await, condition, logins, checks }
    }

    fn logins(&self) -> usize {
        self.logins.load(SeqCst)
    }
}

fn is(call: &Call, method: Method) -> bool {
    call.head.uri.path() == method.path()
}

async fn answer(mut call: Call, mut condition: watch::Receiver<Condition>) {
    let refuse = |call: Call, error: EtcdError| call.end(error.code() as u32, error.message());
    let now = *condition.borrow();
    if now == Condition::Frozen || (now == Condition::CutOff && !is(&call, Method::Status)) {
        pending::<()>().await;
    }
    if now == Condition::Leaderless && call.head.headers.contains_key("hasleader") {
        return refuse(call, EtcdError::NoLeader);
    }
    if !is(&call, Method::Authenticate) {
        return refuse(call, EtcdError::UserEmpty);
    }
    if condition.wait_for(|now| *now == Condition::Serving).await.is_ok() {
        call.say(&pb::AuthenticateResponse { header: None, token: "token".into() });
        call.end(0, "");
    }
}

fn config(members: &[Member]) -> Config {
    let endpoints = members.iter().map(|member| member.mock.endpoint.as_str());
    Config::new(endpoints).user("ann", "secret").dial_timeout(LIMIT)
}

/// Starts two busy members, and a login. The first of the returned members has that login.
async fn with_waiting_login() -> ([Member; 2], tokio::task::JoinHandle<()>) {
    let mut members = [Member::start(Condition::Busy).await, Member::start(Condition::Busy).await];
    let config = config(&members);
    let login = tokio::spawn(async { drop(Client::connect(config).await.expect("a login")) });
    until("the login arrives", || async { members.iter().any(|member| member.logins() > 0) }).await;
    members.sort_by_key(|member| member.logins() == 0);
    (members, login)
}

#[test]
fn a_login_leaves_a_member_that_loses_its_leader_or_freezes() {
    for failure in [Condition::Leaderless, Condition::CutOff, Condition::Frozen] {
        run(async {
            let ([first, other], login) = with_waiting_login().await;
            first.condition.send_replace(failure);
            other.condition.send_replace(Condition::Serving);
            until("the login moves", || async { login.is_finished() }).await;
            login.await.expect("the task");
        });
    }
}

#[test]
fn a_login_behind_a_balancer_leaves_a_member_that_is_cut_off() {
    run(async {
        let members =
            [Member::start(Condition::CutOff).await, Member::start(Condition::Serving).await];
        let [first, later] = members.each_ref().map(|it| it.mock.endpoint.replace("http://", ""));
        let mut first = Some(first);
        let balancer = Proxy::balancer(move || first.take().unwrap_or_else(|| later.clone())).await;
        let config = Config::new([balancer.endpoint.as_str()]).user("ann", "secret");
        let login = tokio::spawn(Client::connect(config.dial_timeout(LIMIT)));
        until("a second login", || async { members[0].logins() + members[1].logins() > 1 }).await;
        assert_eq!(members[0].logins(), 1);
        login.await.expect("the task").expect("a login");
    });
}

#[test]
fn a_slow_login_on_a_healthy_member_is_not_repeated() {
    run(async {
        let ([first, other], login) = with_waiting_login().await;
        until("the member is checked twice", || async { first.checks.load(SeqCst) >= 2 }).await;
        first.condition.send_replace(Condition::Serving);
        login.await.expect("the task");
        assert_eq!((first.logins(), other.logins()), (1, 0));
    });
}

#[test]
fn a_first_login_waits_through_an_election() {
    run(async {
        let members = [Member::start(Condition::Leaderless).await];
        let login = tokio::spawn(Client::connect(config(&members).max_unary_retries(1)));
        until("the login is repeated", || async { members[0].logins() > 3 }).await;
        members[0].condition.send_replace(Condition::Serving);
        login.await.expect("the task").expect("a login");
    });
}

/// A member that repairs itself logs in like this, and then asks the next voter.
#[test]
fn a_login_that_requires_a_leader_fails_after_its_retries() {
    run(async {
        let members = [Member::start(Condition::Leaderless).await];
        let config = config(&members).require_leader(true).max_unary_retries(2);
        let error = Client::connect(config).await.expect_err("no leader");
        assert!(error.is(EtcdError::NoLeader), "{error:?}");
    });
}

#[test]
fn a_renewal_that_has_dialed_again_logs_in_on_the_new_connection() {
    run(async {
        // The first member answers the first login and the first renewal. Then the token expires,
        // and the next login hangs.
        let failing = Mock::start(async |mut call| match call.number {
            0 => answer(call, watch::channel(Condition::Serving).1).await,
            1 => {
                renew(&mut call).await;
                call.next::<pb::LeaseKeepAliveRequest>().await;
                let expired = EtcdError::InvalidAuthToken;
                call.end(expired.code() as u32, expired.message());
            }
            _ => pending().await,
        })
        .await;
        let working = Mock::start(async |mut call| {
            if is(&call, Method::Authenticate) {
                return answer(call, watch::channel(Condition::Serving).1).await;
            }
            while renew(&mut call).await.is_some() {}
        })
        .await;
        let [first, later] = [&failing, &working].map(|mock| mock.endpoint.replace("http://", ""));
        let mut first = Some(first);
        let balancer = Proxy::balancer(move || first.take().unwrap_or_else(|| later.clone())).await;
        let config = Config::new([balancer.endpoint.as_str()]).user("ann", "secret");
        let client = Client::connect(config).await.expect("a client");
        let mut kept = client.lease_keep_alive(7).await.expect("kept");
        kept.next().await.expect("goes on").expect("alive");
    });
}

async fn renew(call: &mut Call) -> Option<()> {
    let request = call.next::<pb::LeaseKeepAliveRequest>().await?;
    call.say(&pb::LeaseKeepAliveResponse { header: None, id: request.id, ttl: 6 });
    Some(())
}

/// Starts a member of the cluster `cluster_id` that answers logins, with `refusal` if there is one, and
/// status requests.
async fn member_of(cluster_id: u64, refusal: Option<EtcdError>) -> Mock {
    Mock::start(move |mut call| async move {
        let header = Some(pb::ResponseHeader { cluster_id, ..<_>::default() });
        match refusal {
            _ if is(&call, Method::Status) => {
                call.say(&pb::StatusResponse { header, ..<_>::default() });
            }
            Some(error) => return call.end(error.code() as u32, error.message()),
            None => call.say(&pb::AuthenticateResponse { header, token: "token".into() }),
        }
        call.end(0, "");
    })
    .await
}

#[test]
fn a_login_passes_over_a_wiped_member_and_gives_the_cluster_id() {
    run(async {
        let wiped = member_of(2, Some(EtcdError::AuthNotEnabled)).await;
        let accepting = member_of(1, None).await;
        let refusing = member_of(1, Some(EtcdError::AuthFailed)).await;
        let connect = async |member: &Mock| {
            let endpoints = [wiped.endpoint.clone(), closed_endpoint(), member.endpoint.clone()];
            let config = Config::new(endpoints).user("ann", "secret").dial_timeout(LIMIT);
            Client::connect_internal(config, Route::Direct).await
        };
        // The first login goes to the member that connects first.
        for _ in 0..20 {
            let client = connect(&accepting).await.expect("a login");
            let mismatch = Error::ClusterMismatch { expected: 1, found: 2 };
            assert_eq!(client.status(&wiped.endpoint).await.expect_err("wiped"), mismatch);
            assert!(connect(&refusing).await.expect_err("refused").is(EtcdError::AuthFailed));
        }
    });
}

#[test]
fn a_silent_endpoint_does_not_fail_the_login_if_authentication_is_off() {
    run(async {
        let open = member_of(1, Some(EtcdError::AuthNotEnabled)).await;
        let frozen = Member::start(Condition::Frozen).await;
        let config = Config::new([&open.endpoint, &frozen.mock.endpoint]).user("ann", "secret");
        Client::connect(config.dial_timeout(LIMIT)).await.expect("a client");
    });
}
