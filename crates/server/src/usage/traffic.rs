//! Counts requests by key prefix, user and client address, for `etchctl top`. Each network thread
//! has counts of its own, which are added up when a client asks.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use etch_api::KeyRange;
use etch_api::levels::Levels;
use etch_per_thread::PerThread;
use parking_lot::Mutex;

use super::busiest::{Busiest, MAX_NAME_BYTES};
use super::holders::Holders;
use super::load::{Load, Names};
use super::sums::{MAX_NAMES, Sums};
use super::{ClientIdentity, EndedRequest, sampler};

/// The thresholds, in events and in bytes, from which a batch or an answer is always counted instead of sampled.
const LARGE: (usize, usize) = (100, 64 << 10);
/// The number of matching keys from which a range is always counted, since its scan may take long.
const LARGE_SCAN: i64 = 10_000;

/// Whether a request is always counted instead of sampled, by the length of its response and the number of keys that
/// match its range. A few such requests make up most of the load.
#[inline]
pub fn is_large(sent: usize, matches: Option<i64>) -> bool {
    sent >= LARGE.1 || matches >= Some(LARGE_SCAN)
}

/// Calls `visit` with the name under which an address is counted. [`address_text`] formats that name.
fn with_address(address: Option<SocketAddr>, visit: impl FnOnce(&[u8])) {
    match address.map(|address| address.ip().to_canonical()) {
        Some(IpAddr::V4(address)) => visit(&address.octets()),
        Some(IpAddr::V6(address)) => visit(&address.octets()),
        None => visit(b""),
    }
}

/// The counts of one thread.
#[derive(Default)]
struct ThreadCounts {
    total: Load,
    prefixes: Busiest,
    users: Busiest,
    addresses: Busiest,
}

impl ThreadCounts {
    fn add_who(&mut self, who: ClientIdentity<'_>, load: &Load) {
        self.total += *load;
        if let Some(name) = who.user.or(who.certificate) {
            self.users.add(name.as_bytes(), load);
        }
        with_address(who.address, |address| self.addresses.add(address, load));
    }
}

/// The connections and watchers of each user, or of each address.
#[derive(Default)]
struct Held(BTreeMap<Vec<u8>, Load>);

impl Held {
    fn add(&mut self, name: &[u8], load: Load) {
        *self.0.entry(name[..name.len().min(MAX_NAME_BYTES)].to_vec()).or_default() += load;
    }

    /// Adds to `names` what each of them holds. Of the names without counted requests, it adds those that hold most.
    fn merge_into(self, names: &mut Names, now: Instant) {
        let mut quiet = Vec::new();
        for (name, held) in self.0 {
            match names.get_mut(&name) {
                Some((_, load)) => *load += held,
                None => quiet.push((name, (now, held))),
            }
        }
        quiet.sort_by_key(|(_, (_, held))| Reverse(held.connections + held.watchers));
        names.extend(quiet.into_iter().take(MAX_NAMES));
    }
}

/// The counts of all threads.
pub struct Traffic {
    levels: Levels,
    counted: PerThread<Mutex<ThreadCounts>>,
    /// The totals over all threads by prefix, by user and by address, in that order.
    sums: Mutex<[Sums; 3]>,
    began: Instant,
    /// The connections and the watchers.
    pub holders: Holders,
}

/// The traffic counts of all threads, in total and by prefix, user and address.
pub struct Top {
    /// When counting began.
    pub began: Instant,
    /// The total load of all requests.
    pub total: Load,
    /// The load by the prefix of the first key that a request names.
    pub prefixes: Names,
    /// The load by user, or by the name in the client's certificate.
    pub users: Names,
    /// The load by client address.
    pub addresses: Names,
}

impl Traffic {
    /// Empty counts. `levels` defines the prefixes; a depth of 0 turns counting off.
    pub fn new(levels: Levels) -> Self {
        let began = Instant::now();
        let sums = Mutex::new([(); 3].map(|()| Sums::new(began)));
        Self { levels, counted: PerThread::default(), sums, began, holders: Holders::default() }
    }

    /// Whether requests are counted.
    pub fn is_on(&self) -> bool {
        self.levels.depth > 0
    }

    /// How keys are split into prefixes.
    pub fn levels(&self) -> &Levels {
        &self.levels
    }

    fn prefix<'k>(&self, keys: &'k KeyRange) -> &'k [u8] {
        let key = keys.start();
        let (Ok(end) | Err(end)) = self.levels.prefix_len(key, 0);
        &key[..end]
    }

    /// The sample weight of this thread's next request: how many requests it represents, or 0 if it is not counted.
    #[inline]
    pub fn next(&self, now: Instant) -> u32 {
        if self.is_on() { sampler::next(now) } else { 0 }
    }

    /// The sample weight of a batch of events. A few large batches make up most of the load, so each is counted, with
    /// weight 1.
    pub fn next_events(&self, now: Instant, events: usize, bytes: usize) -> u32 {
        let is_large = events >= LARGE.0 || bytes >= LARGE.1;
        if is_large { u32::from(self.is_on()) } else { self.next(now) }
    }

    /// Counts a request with the sample weight `times`.
    pub fn count(&self, ended: &EndedRequest<'_>, times: u32) {
        if times == 0 || !self.is_on() {
            return;
        }
        let load = Load::of(ended).times(times);
        let mut own = self.counted.own().lock();
        own.add_who(ended.who, &load);
        if let Some(keys) = &ended.subject.keys {
            own.prefixes.add(self.prefix(keys), &load);
        }
    }

    /// Counts events sent on a stream, with the sample weight `times`. Each item of `sent` is a watcher's range, the
    /// number of its events and their bytes.
    pub fn count_events<'k>(
        &self,
        who: ClientIdentity<'_>,
        times: u32,
        sent: impl Iterator<Item = (Option<&'k KeyRange>, usize, usize)>,
    ) {
        let mut own = self.counted.own().lock();
        let mut all = Load::default();
        for (keys, events, bytes) in sent {
            let load = Load { events: events as u64, sent: bytes as u64, ..Load::default() };
            let load = load.times(times);
            all += load;
            if let Some(keys) = keys {
                own.prefixes.add(self.prefix(keys), &load);
            }
        }
        if all != Load::default() {
            own.add_who(who, &all);
        }
    }

    /// Collects the counts of all threads, and adds up what the clients hold.
    pub fn top(&self) -> Top {
        let mut sums = self.sums.lock();
        let mut total = Load::default();
        // Load that is added from here on may be in this answer or in the next.
        let now = Instant::now();
        for counted in self.counted.all() {
            let mut counted = counted.lock();
            total += counted.total;
            let ThreadCounts { prefixes, users, addresses, .. } = &mut *counted;
            sums.iter_mut().zip([prefixes, users, addresses]).for_each(|(s, of)| s.add(of.take()));
        }
        let [prefixes, mut users, mut addresses] = sums.each_mut().map(|sums| sums.finish(now));
        drop(sums);
        let (mut by_user, mut by_address) = (Held::default(), Held::default());
        self.holders.for_each(|who, held| {
            total += held;
            if let Some(name) = who.user.or(who.certificate) {
                by_user.add(name.as_bytes(), held);
            }
            with_address(who.address, |address| by_address.add(address, held));
        });
        by_user.merge_into(&mut users, now);
        by_address.merge_into(&mut addresses, now);
        Top { began: self.began, total, prefixes, users, addresses }
    }
}

/// Formats the octets of an address. An empty one stands for a Unix socket.
pub fn address_text(name: &[u8]) -> String {
    if let Ok(octets) = <[u8; 4]>::try_from(name) {
        return IpAddr::from(octets).to_string();
    }
    <[u8; 16]>::try_from(name).map_or_else(|_| "unix".to_owned(), |o| IpAddr::from(o).to_string())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use etch_api::Code;
    use etch_raft_node::requests::Subject;

    use etch_api::Method;

    use super::*;

    fn one(traffic: &Traffic, method: Method, key: &'static str, user: Option<&str>, sent: usize) {
        let address = "[::ffff:10.0.0.1]:1234".parse().ok();
        let subject = Subject { keys: Some(KeyRange::Single(key.into())), ..Subject::default() };
        let ended = EndedRequest {
            method,
            is_whole: true,
            who: ClientIdentity { user, certificate: Some("machine"), address },
            subject: &subject,
            received: 10,
            sent,
            matches: None,
            changed_at: None,
            took: Duration::ZERO,
            at: Instant::now(),
            code: Code::Ok,
            error: "",
        };
        traffic.count(&ended, 2);
    }

    #[test]
    fn threads_add_up_by_prefix_user_and_address() {
        let traffic = Traffic::new(Levels::default());
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    one(&traffic, Method::Range, "/registry/pods/a/b", Some("ann"), 5);
                    one(&traffic, Method::Put, "/registry/pods/a/c", None, 7);
                });
            }
        });
        let watched = KeyRange::prefix("/registry/leases/".into());
        let who = ClientIdentity { user: Some("ann"), ..ClientIdentity::default() };
        traffic.count_events(who, 1, [(Some(&watched), 2, 100), (None, 1, 50)].into_iter());
        let top = traffic.top();
        let requests = Load { reads: 6, writes: 6, received: 120, sent: 72, ..<_>::default() };
        let loads = |names: &Names| -> Vec<(String, Load)> {
            let text = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
            names.iter().map(|(name, (_, load))| (text(name), *load)).collect()
        };
        let events = Load { events: 2, sent: 100, ..Load::default() };
        let wanted = [("/registry/leases/".into(), events), ("/registry/pods/".into(), requests)];
        assert_eq!(loads(&top.prefixes), wanted);
        assert_eq!((top.total.writes, top.total.events, top.total.sent), (6, 3, 222));
        assert_eq!(
            top.users.keys().map(|name| &name[..]).collect::<Vec<_>>(),
            [&b"ann"[..], b"machine"]
        );
        let addresses: Vec<String> = top.addresses.keys().map(|name| address_text(name)).collect();
        assert_eq!(addresses, ["unix", "10.0.0.1"]);
    }

    #[test]
    fn a_large_batch_of_events_always_has_weight_1() {
        let traffic = Traffic::new(Levels::default());
        let now = Instant::now();
        let busy = |_| traffic.next_events(now + Duration::from_millis(150), 1, 10);
        (0..100_000).for_each(|_| _ = traffic.next_events(now, 1, 10));
        assert!((0..10_000).map(busy).any(|sample_weight| sample_weight > 100));
        for (events, bytes) in [(5000, 10), (1, 1 << 20)] {
            let large = |_| traffic.next_events(now + Duration::from_millis(150), events, bytes);
            assert!((0..1000).map(large).all(|sample_weight| sample_weight == 1));
        }
    }

    #[test]
    fn the_wait_for_a_lock_or_for_events_is_no_time_spent() {
        let traffic = Traffic::new(Levels::default());
        let subject = Subject::default();
        for method in [Method::Range, Method::Lock, Method::Campaign, Method::Observe] {
            traffic.count(&EndedRequest { method, ..EndedRequest::range(&subject) }, 2);
        }
        assert_eq!(traffic.top().total.time_us, 2 * 123);
    }

    #[test]
    fn a_client_that_stops_waiting_for_a_lock_has_not_failed() {
        let traffic = Traffic::new(Levels::default());
        let subject = Subject::default();
        for (method, code, times) in [
            (Method::Range, Code::Ok, 1),
            (Method::Range, Code::Canceled, 10),
            (Method::Lock, Code::PermissionDenied, 100),
            (Method::Lock, Code::DeadlineExceeded, 1000),
        ] {
            traffic.count(&EndedRequest { method, code, ..EndedRequest::range(&subject) }, times);
        }
        assert_eq!(traffic.top().total.failed, 110);
    }

    #[test]
    fn the_largest_holders_are_named_among_many() {
        let traffic = Traffic::new(Levels::default());
        one(&traffic, Method::Range, "/a", Some("busy"), 5);
        let hold = |user: &str, count| {
            let who = ClientIdentity { user: Some(user), ..ClientIdentity::default() };
            traffic.holders.add_watchers(who, count)
        };
        let crowd: Vec<_> = (0..2 * MAX_NAMES).map(|n| hold(&format!("crowd {n}"), 2)).collect();
        let own = [hold("busy", 1), hold("quiet", 1), hold("quiet", 1)];
        own[1].set_watchers(500);
        let top = traffic.top();
        let watchers = |name: &str| top.users[name.as_bytes()].1.watchers;
        assert_eq!((watchers("busy"), watchers("quiet"), top.users.len()), (1, 501, 1 + MAX_NAMES));
        drop((crowd, own));
        let top = traffic.top();
        assert_eq!((top.total.watchers, top.users.len()), (0, 1));
    }

    #[test]
    fn nothing_is_counted_without_levels() {
        let traffic = Traffic::new(Levels::new(b"/", 0));
        one(&traffic, Method::Put, "/a", None, 1);
        assert_eq!(traffic.top().total, Load::default());
    }
}
