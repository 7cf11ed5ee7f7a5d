//! The phases of a stop, with a paused clock.

use std::future::pending;
use std::sync::Arc;

use etch_os::logging::Logger;
use tokio::time::{Instant, sleep};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn connect(drain_seconds: u32, count: usize) -> (Arc<Clients>, Vec<Client>) {
    let clients = Clients::new(StopLimits::member(drain_seconds * SECOND, 7 * SECOND));
    let all = (0..count).map(|_| clients.add()).collect();
    (clients, all)
}

fn count(all: &[Client], stage: Stage) -> usize {
    all.iter().filter(|client| client.signal.has_reached(stage)).count()
}

/// Drains, and returns the duration and the most clients that were dismissed in one second.
async fn drain(clients: &Clients, all: &[Client], passwords: usize) -> (Duration, usize) {
    let began = Instant::now();
    let mut peak = 0;
    let counting = async {
        let mut before = 0;
        loop {
            sleep(SECOND).await;
            let dismissed = count(all, Stage::Dismissed);
            peak = peak.max(dismissed - before);
            before = dismissed;
        }
    };
    let log = Logger::discard();
    tokio::select! {
        () = clients.drain(passwords, &log, pending()) => {}
        _ = counting => {}
    }
    (began.elapsed(), peak)
}

#[tokio::test(start_paused = true)]
async fn a_drain_has_a_steady_rate_and_a_time_limit() {
    for (timeout, connections, passwords, rate, seconds) in [
        (20, 1000, 0, 100, 18.0),
        (20, 7000, 0, 400, 20.0),
        (20, 40, 500, 9, 12.4),
        (120, 1000, 0, 17, 68.0),
        (120, 7050, 0, 60, 120.0),
        (10, 500, 0, 100, 10.0),
    ] {
        let (clients, all) = connect(timeout, connections);
        let (took, peak) = drain(&clients, &all, passwords).await;
        assert_eq!(count(&all, Stage::Dismissed), connections);
        assert!(peak.abs_diff(rate) <= 1, "{peak} of {connections} in one second");
        assert!((took.as_secs_f64() - seconds).abs() < 0.01, "{connections} in {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn few_clients_and_a_timeout_of_zero_skip_the_drain() {
    for (timeout, connections, passwords) in [(20, 200, 30), (20, 30, 500), (0, 5000, 500)] {
        let (clients, all) = connect(timeout, connections);
        assert_eq!(drain(&clients, &all, passwords).await, (Duration::ZERO, 0));
        assert!(!clients.is_stopping());
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_leaves_newcomers_and_proxies_alone_and_can_be_interrupted() {
    let (clients, all) = connect(20, 1001);
    all[0].signal.skip_drain();
    let mut newcomer = None;
    let interruption = async {
        sleep(SECOND).await;
        newcomer = Some(clients.add());
        sleep(SECOND + TURN_TIME / 2).await;
        "a second signal"
    };
    clients.drain(0, &Logger::discard(), interruption).await;
    assert_eq!(count(&all, Stage::Dismissed), 201);
    assert!(!all[0].signal.has_reached(Stage::Finishing));
    assert!(!newcomer.expect("it has connected").signal.has_reached(Stage::Finishing));
}

#[tokio::test(start_paused = true)]
async fn the_ports_stay_open_while_a_call_runs() {
    let (clients, all) = connect(20, 3);
    all[0].signal.set_requests(0);
    let log = Logger::discard();
    let _watch = all[1].signal.waiting_request();
    let began = Instant::now();
    tokio::select! {
        () = clients.finish(&log) => {}
        () = clients.ports_close() => panic!("the ports have closed"),
    }
    assert_eq!(began.elapsed(), 6 * SECOND);
    assert_eq!((count(&all, Stage::Finishing), count(&all, Stage::Dismissed)), (3, 0));

    all[2].signal.set_requests(0);
    clients.finish(&log).await;
    assert_eq!(began.elapsed(), 6 * SECOND, "no call runs");
    clients.close().await;
    assert_eq!(began.elapsed(), 7 * SECOND + FLUSH_TIME);
    assert_eq!(count(&all, Stage::Expired), 3);
}

#[tokio::test(start_paused = true)]
async fn a_drain_delays_only_the_address_of_a_recent_turn() {
    let (clients, all) = connect(20, 1000);
    let [dismissed, other] = [1, 2].map(|host| Some([10, 0, 0, host].into()));
    assert!(!all[0].arrives_from(dismissed));
    let redials = async {
        sleep(SECOND).await;
        assert!(clients.add().arrives_from(dismissed) && !clients.add().arrives_from(other));
        sleep(REDIAL_TIME).await;
        assert!(!clients.add().arrives_from(dismissed));
        "done"
    };
    clients.drain(0, &Logger::discard(), redials).await;
    clients.finish(&Logger::discard()).await;
    assert!(clients.add().arrives_from(other));
}

#[tokio::test(start_paused = true)]
async fn a_client_that_returns_slowly_gets_no_late_turn() {
    let (clients, all) = connect(20, 1750);
    all.iter().for_each(|client| client.signal.note_user_agent(Some("grpc-node-js/1.14.0")));
    drain(&clients, &all, 0).await;
    // The turns take 17.5 s, of which those in the first 12 s leave enough time.
    assert!(count(&all, Stage::Dismissed).abs_diff(1200) <= 1);
}
