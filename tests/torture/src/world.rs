//! The state shared by the clients of a run: the clock, the recorded history, unique IDs and the
//! members' endpoints.

use std::ops::Range;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use etch_api::pb::etcdserverpb::ResponseHeader;
use etch_sim::history::{Operation, Outcome, Watch};
use etch_sim::rng::Rng;
use tokio::sync::watch;

use crate::proxy::ProxyAccess;

/// The phase of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Clients send requests.
    Load,
    /// No more requests are made.
    Rest,
    /// All requests have ended. Watchers read up to this revision, and then stop.
    Drain(i64),
}

/// A host's client URL, and the processes that have run on it.
#[derive(Debug, Default)]
struct Host {
    endpoint: String,
    /// When each process was started, and the member that it turned out to be: 0 until it has answered.
    starts: Mutex<Vec<(u64, u64)>>,
}

/// The state shared by all clients of a run.
pub struct World {
    start: Instant,
    hosts: Vec<Host>,
    /// The first host that clients use. Those before it are members behind read replicas.
    first_entry: usize,
    /// How long a client waits for an answer.
    pub limit: Duration,
    /// Milliseconds between two requests of a client, at the most.
    pub pause: u64,
    /// Broadcasts the run's phase to clients and watchers.
    pub phase: watch::Sender<Phase>,
    /// Set once clients go through a proxy.
    pub front: OnceLock<ProxyAccess>,
    operations: Mutex<Vec<Operation>>,
    watches: Mutex<Vec<Watch>>,
    complaints: Mutex<Vec<String>>,
    /// Each encoded put whose client has given up, and the last term that may have its entry.
    pub abandoned: Mutex<Vec<(Bytes, u64)>>,
    next_client: AtomicU32,
    next_value: AtomicU64,
    newest: AtomicI64,
    answered: AtomicU64,
}

impl World {
    /// Creates the shared state of a run with members at `endpoints`, and starts its clock.
    pub fn new(endpoints: Vec<String>, limit: Duration, pause: u64) -> Self {
        let host = |endpoint| Host { endpoint, ..Host::default() };
        Self {
            start: Instant::now(),
            hosts: endpoints.into_iter().map(host).collect(),
            first_entry: 0,
            limit,
            pause,
            phase: watch::Sender::new(Phase::Load),
            front: OnceLock::new(),
            operations: Mutex::default(),
            watches: Mutex::default(),
            complaints: Mutex::default(),
            abandoned: Mutex::default(),
            next_client: AtomicU32::new(1),
            next_value: AtomicU64::new(1),
            newest: AtomicI64::new(1),
            answered: AtomicU64::new(0),
        }
    }

    /// Adds read replicas at these endpoints. If there are any, they get all clients.
    pub fn with_replicas(mut self, endpoints: Vec<String>) -> Self {
        self.first_entry = if endpoints.is_empty() { 0 } else { self.hosts.len() };
        self.hosts
            .extend(endpoints.into_iter().map(|endpoint| Host { endpoint, ..Host::default() }));
        self
    }

    /// Whether clients are on read replicas.
    pub fn has_replicas(&self) -> bool {
        self.first_entry > 0
    }

    /// Returns the nanoseconds since the start of the run.
    pub fn now_ns(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Returns a new client number that is unique within the run.
    pub fn client_number(&self) -> u32 {
        self.next_client.fetch_add(1, Ordering::Relaxed)
    }

    /// A number for a value or a lease, never given before.
    pub fn unique(&self) -> u64 {
        self.next_value.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the highest revision that any client has seen.
    pub fn newest(&self) -> i64 {
        self.newest.load(Ordering::Relaxed)
    }

    /// Records a revision from a response.
    pub fn saw(&self, revision: i64) {
        self.newest.fetch_max(revision, Ordering::Relaxed);
    }

    /// The hosts that clients use.
    pub fn entries(&self) -> Range<usize> {
        self.first_entry..self.hosts.len()
    }

    /// Picks a random host among those that clients use.
    pub fn any_host(&self, rng: &mut Rng) -> usize {
        // With a single host, do not consume a random number.
        let Range { start, end } = self.entries();
        if end == 1 { 0 } else { rng.between(start as u64, end as u64 - 1) as usize }
    }

    /// Returns the client URL of the member on `host`.
    pub fn endpoint(&self, host: usize) -> &str {
        &self.hosts[host].endpoint
    }

    /// Returns the URL that clients use for `host`, which is the proxy's URL if there is a proxy.
    pub fn entry(&self, host: usize) -> &str {
        self.front.get().map_or(self.endpoint(host), |front| &front.endpoint)
    }

    /// Returns the token of an arbitrary user, if auth is enabled.
    pub fn token(&self) -> Option<&str> {
        let tokens = &self.front.get()?.tokens;
        Some(&tokens[self.unique() as usize % tokens.len()])
    }

    /// Returns the last known member ID on `host`, or 0 if no member there has responded yet.
    pub fn member(&self, host: usize) -> u64 {
        let starts = lock(&self.hosts[host].starts);
        starts.iter().rev().map(|(_, member)| *member).find(|member| *member != 0).unwrap_or(0)
    }

    /// Records the member ID of the latest process on `host`.
    pub fn set_member(&self, host: usize, member: u64) {
        if let Some(newest) = lock(&self.hosts[host].starts).last_mut() {
            newest.1 = member;
        }
    }

    /// Records the start of a process on `host`.
    pub fn started(&self, host: usize) {
        let at = self.now_ns();
        lock(&self.hosts[host].starts).push((at, 0));
    }

    /// Returns how many processes were started on `host`, which identifies the latest process.
    pub fn process(&self, host: usize) -> usize {
        lock(&self.hosts[host].starts).len()
    }

    /// Returns the member that answered a request sent to `process`. Returns 0 if a cluster member
    /// restarted meanwhile: either process may have answered, and a restart may lower the revision.
    pub fn answered_by(&self, host: usize, process: usize) -> u64 {
        let is_clear = self.hosts.len() == 1 || self.process(host) == process;
        if is_clear { self.member(host) } else { 0 }
    }

    /// Like [`Self::answered_by`], for a proxy or replica, where only the response header
    /// identifies the member.
    pub fn named_by(&self, header: Option<&ResponseHeader>, sent_ns: u64) -> u64 {
        let member = header.map_or(0, |header| header.member_id);
        let has_restarted = self.starts().iter().any(|(id, at)| *id == member && *at >= sent_ns);
        if has_restarted { 0 } else { member }
    }

    /// Returns the member ID and the start time of every server process, ordered by start time.
    pub fn starts(&self) -> Vec<(u64, u64)> {
        let mut all = Vec::new();
        for host in &self.hosts {
            let starts = lock(&host.starts);
            for (at, (time, member)) in starts.iter().enumerate() {
                // A process that never responded gets the member ID of the next process, or else of
                // the previous one.
                let later = starts[at..].iter().map(|(_, member)| *member);
                let known = later.chain(starts[..at].iter().rev().map(|(_, member)| *member));
                let member =
                    if *member != 0 { Some(*member) } else { known.into_iter().find(|m| *m != 0) };
                all.push((member.unwrap_or(0), *time));
            }
        }
        all.sort_by_key(|(_, at)| *at);
        all
    }

    /// Requests answered so far.
    pub fn answered(&self) -> u64 {
        self.answered.load(Ordering::Relaxed)
    }

    /// True while requests are to be made.
    pub fn loading(&self) -> bool {
        *self.phase.borrow() == Phase::Load
    }

    /// Adds a finished request to the history.
    pub fn record(&self, operation: Operation) {
        if matches!(operation.outcome, Outcome::Ok(_)) {
            self.answered.fetch_add(1, Ordering::Relaxed);
        }
        lock(&self.operations).push(operation);
    }

    /// Adds a finished watch to the history.
    pub fn record_watch(&self, watch: Watch) {
        lock(&self.watches).push(watch);
    }

    /// Records a violation that the history checkers cannot detect.
    pub fn complain(&self, what: String) {
        lock(&self.complaints).push(what);
    }

    /// Takes the recorded operations, watches and violations, ordered by time.
    pub fn take(&self) -> (Vec<Operation>, Vec<Watch>, Vec<String>) {
        let mut operations = std::mem::take(&mut *lock(&self.operations));
        operations.sort_by_key(|o| o.sent_ns);
        let mut watches = std::mem::take(&mut *lock(&self.watches));
        watches.sort_by_key(|w| w.sent_ns);
        (operations, watches, std::mem::take(&mut *lock(&self.complaints)))
    }
}

/// Locks a mutex and ignores poisoning. The guarded lists are only appended to, so a panic leaves
/// them consistent.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_across_a_restart_is_nobodys() {
        let world = |hosts: &[&str]| {
            let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
            let world = World::new(hosts, Duration::ZERO, 1);
            world.started(0);
            world.set_member(0, 7);
            let process = world.process(0);
            let before = world.answered_by(0, process);
            world.started(0);
            [before, world.answered_by(0, process)]
        };
        assert_eq!(world(&["a", "b"]), [7, 0]);
        assert_eq!(world(&["a"]), [7, 7], "one that is alone never falls");
    }

    #[test]
    fn a_process_that_never_answered_has_the_member_of_the_next() {
        let world = World::new(vec!["a".into()], Duration::ZERO, 1);
        for member in [7, 0, 8, 0] {
            world.started(0);
            if member != 0 {
                world.set_member(0, member);
            }
        }
        let members: Vec<u64> = world.starts().iter().map(|(member, _)| *member).collect();
        assert_eq!((members, world.member(0)), (vec![7, 8, 8, 8], 8));
    }
}
