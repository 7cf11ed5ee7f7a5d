//! The list of a process's clients, and the phases that end their connections.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use etch_os::log_info;
use etch_os::logging::Logger;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{FLUSH_TIME, REDIAL_TIME, SETTLE_TIME, Stage, StopLimits, StopSignal, newcomer};

/// How often a stop checks whether calls and connections have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How often a drain logs its progress.
const LOG_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Serving,
    Draining,
    Finishing,
    Closing,
    Ended,
}

/// The clients on a group of ports, on all threads.
pub struct Clients {
    limits: StopLimits,
    phase: watch::Sender<Phase>,
    open: Mutex<Open>,
}

#[derive(Default)]
struct Open {
    /// The clients by their number, and therefore from the oldest to the newest.
    entries: BTreeMap<u64, Entry>,
    last_number: u64,
    /// The time of the last turn in the drain, for each address of a client.
    last_turns: BTreeMap<IpAddr, Instant>,
}

struct Entry {
    signal: StopSignal,
    is_connection: bool,
    address: Option<IpAddr>,
}

/// One entry of [`Clients`], which is removed on drop.
pub struct Client {
    clients: Arc<Clients>,
    number: u64,
    /// The stage of this client in a stop.
    pub signal: StopSignal,
}

impl Client {
    /// Delays a new gRPC connection if a stop may just have sent its client away. Returns `false` if the
    /// client has left meanwhile. Consumes no input.
    pub async fn admit(&self, socket: &TcpStream) -> bool {
        let address = socket.peer_addr().ok().map(|address| address.ip());
        !self.arrives_from(address) || Box::pin(newcomer::delay(socket)).await
    }

    /// Records the client's address, and returns whether the client must wait.
    pub(super) fn arrives_from(&self, address: Option<IpAddr>) -> bool {
        let mut open = self.clients.open.lock();
        if let Some(entry) = open.entries.get_mut(&self.number) {
            entry.address = address;
        }
        let turn = address.and_then(|address| open.last_turns.get(&address));
        turn.is_some_and(|at| at.elapsed() < REDIAL_TIME)
            || *self.clients.phase.borrow() > Phase::Draining
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.clients.open.lock().entries.remove(&self.number);
    }
}

impl Clients {
    /// Creates an empty list.
    pub fn new(limits: StopLimits) -> Arc<Self> {
        Arc::new(Self { limits, phase: watch::Sender::new(Phase::Serving), open: Mutex::default() })
    }

    /// Adds a connection.
    pub fn add(self: &Arc<Self>) -> Client {
        self.insert(true)
    }

    /// Adds a stream of a gRPC proxy, which stands for a client of that proxy. The stream gets a turn
    /// of its own in a drain.
    pub fn add_stream(self: &Arc<Self>) -> Client {
        self.insert(false)
    }

    fn insert(self: &Arc<Self>, is_connection: bool) -> Client {
        let signal = StopSignal::new(&self.limits);
        signal.set_requests(is_connection.into());
        let mut open = self.open.lock();
        // Checked under the lock, so that a concurrent `close_ports` cannot miss the new entry.
        if *self.phase.borrow() >= Phase::Closing {
            signal.advance(Stage::Closing);
        }
        open.last_number += 1;
        let number = open.last_number;
        open.entries.insert(number, Entry { signal: signal.clone(), is_connection, address: None });
        Client { clients: Arc::clone(self), number, signal }
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> usize {
        self.open.lock().entries.values().filter(|entry| entry.is_connection).count()
    }

    /// Returns whether a stop has begun to send clients away.
    pub fn is_stopping(&self) -> bool {
        *self.phase.borrow() > Phase::Serving
    }

    /// Completes when the drain phase begins. Never completes if the stop skips that phase.
    pub fn draining(&self) -> impl Future<Output = ()> + use<> {
        self.phase_is(|phase| phase == Phase::Draining)
    }

    /// Completes when the ports must close.
    pub fn ports_close(&self) -> impl Future<Output = ()> + use<> {
        self.phase_is(|phase| phase >= Phase::Closing)
    }

    /// Completes when the stop is over, and the remaining connections must be dropped.
    pub fn ended(&self) -> impl Future<Output = ()> + use<> {
        self.phase_is(|phase| phase == Phase::Ended)
    }

    /// Runs the drain phase: dismisses the present clients at a steady rate, the oldest first. Returns
    /// at once without `--drain-timeout`, or if there are only a few clients.
    ///
    /// `passwords` is the number of different passwords with which clients may log in again. The phase
    /// ends early if `interruption` completes, whose output is the reason for the log.
    pub async fn drain(
        &self,
        passwords: usize,
        log: &Logger,
        interruption: impl Future<Output = &'static str>,
    ) {
        let queue = self.numbers(|entry| !entry.signal.skips_drain());
        let Some(turn_time) = self.limits.turn_time(queue.len(), passwords) else { return };
        if self.limits.drain.is_zero() {
            log_info!(
                log,
                "sending many clients away at once; --drain-timeout would send them away gradually",
                "clients" => queue.len(),
            );
            return;
        }
        tokio::select! {
            biased;
            reason = interruption => log_info!(log, "ended the drain early", "reason" => reason),
            () = self.give_turns(&queue, turn_time, log) => {}
        }
    }

    async fn give_turns(&self, queue: &[u64], turn_time: Duration, log: &Logger) {
        self.phase.send_replace(Phase::Draining);
        let turns = turn_time.mul_f64(queue.len() as f64);
        let settle_time = self.limits.settle_time(turns);
        let duration = Duration::from_millis((turns + settle_time).as_millis() as u64);
        log_info!(log, "draining clients", "clients" => queue.len(), "duration" => duration);
        let began = Instant::now();
        let end = began + turns + settle_time;
        let mut next_turn = began;
        let mut next_log = began + LOG_INTERVAL;
        for (position, number) in queue.iter().enumerate() {
            // A client that has left needs no turn.
            let Some(signal) = self.begin_turn(*number) else { continue };
            if !signal.returns_slowly() || next_turn + SETTLE_TIME <= end {
                signal.advance(Stage::Dismissed);
            }
            next_turn += turn_time;
            sleep_until(next_turn).await;
            if next_turn >= next_log {
                next_log = next_turn + LOG_INTERVAL;
                log_info!(log, "still draining clients", "remaining" => queue.len() - position - 1);
            }
        }
        sleep(settle_time).await;
        log_info!(log, "drained clients", "took" => began.elapsed());
    }

    /// Runs the finish phase: makes the present connections refuse new calls, and waits a limited
    /// time for their running calls.
    pub async fn finish(&self, log: &Logger) {
        self.phase.send_replace(Phase::Finishing);
        // List the connections first. A client reconnects as soon as it gets its GOAWAY, and the stop
        // must not wait for that new connection.
        let mut busy = self.numbers(|entry| entry.is_connection);
        self.advance_all(Stage::Finishing);
        wait_until(self.limits.finish, || {
            busy.retain(|number| self.signal(*number).is_some_and(|signal| signal.is_busy()));
            busy.is_empty()
        })
        .await;
        if !busy.is_empty() && !self.limits.finish.is_zero() {
            log_info!(log, "closing the ports although calls are still running", "connections" => busy.len());
        }
    }

    /// Runs the close phase, and with that ends the stop.
    pub async fn close(&self) {
        self.close_within(self.limits.close).await;
    }

    /// Like [`Clients::close`], but the remaining calls get `time`.
    pub async fn close_within(&self, time: Duration) {
        self.close_ports();
        wait_until(time, || self.open.lock().entries.is_empty()).await;
        self.advance_all(Stage::Expired);
        wait_until(FLUSH_TIME, || self.open.lock().entries.is_empty()).await;
        self.phase.send_replace(Phase::Ended);
    }

    /// Closes the ports and dismisses all connections, but sets their calls no time limit.
    pub fn close_ports(&self) {
        self.phase.send_replace(Phase::Closing);
        self.advance_all(Stage::Closing);
    }

    fn advance_all(&self, stage: Stage) {
        let signals: Vec<_> = self.open.lock().entries.values().map(|e| e.signal.clone()).collect();
        signals.iter().for_each(|signal| signal.advance(stage));
    }

    fn numbers(&self, keep: impl Fn(&Entry) -> bool) -> Vec<u64> {
        self.open.lock().entries.iter().filter(|(_, entry)| keep(entry)).map(|(n, _)| *n).collect()
    }

    fn begin_turn(&self, number: u64) -> Option<StopSignal> {
        let Open { entries, last_turns, .. } = &mut *self.open.lock();
        let entry = entries.get(&number)?;
        last_turns.extend(entry.address.map(|address| (address, Instant::now())));
        Some(entry.signal.clone())
    }

    fn signal(&self, number: u64) -> Option<StopSignal> {
        self.open.lock().entries.get(&number).map(|entry| entry.signal.clone())
    }

    fn phase_is(&self, holds: fn(Phase) -> bool) -> impl Future<Output = ()> + use<> {
        let mut phase = self.phase.subscribe();
        async move {
            // The wait fails only if the list is dropped, which also means that the stop is over.
            let _ = phase.wait_for(|phase| holds(*phase)).await;
        }
    }
}

/// Waits until `holds` returns true, but for at most `limit`.
async fn wait_until(limit: Duration, mut holds: impl FnMut() -> bool) {
    let polling = async {
        while !holds() {
            sleep(POLL_INTERVAL).await;
        }
    };
    let _ = timeout(limit, polling).await;
}
