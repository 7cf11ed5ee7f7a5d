//! Budgets: the limits of `--limits-file`, by user, certificate name, address or key prefix. A
//! request is accepted if none of the budgets that apply to it is used up, and waits if the
//! exhausted budget is a rate limit. The request is charged when it starts, and its response when
//! it ends.

mod bucket;
mod delay;
mod exempt;
mod file;
mod index;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use etch_api::{Code, KeyRange, Method, Status};
use etch_config::Network;
use etch_config::limits::Rule;
use etch_os::logging::Logger;
use etch_raft_node::requests::{Adds, Subject};
use etch_state::mvcc;
use parking_lot::RwLock;

use self::bucket::{Bucket, Rate, SECOND};
pub use self::delay::{Delay, Paid};
use self::delay::{MAX_WAIT, Queue};
pub use self::exempt::is_release;
use self::exempt::{is_limited, is_vital};
use self::file::LimitsFile;
use self::index::Index;
use super::{ClientIdentity, EndedRequest, RequestInfo};

/// A rule and its current usage.
struct Budget {
    rule: Rule,
    requests: Option<RateLimit>,
    bytes: Option<RateLimit>,
    /// The keys with the rule's prefix.
    keys: Option<KeyRange>,
    /// The usage counters, which survive a reload of the limits file.
    taken: Arc<Usage>,
    /// The requests that wait for this budget's rate limits.
    queue: Queue,
}

/// A rate and its token bucket.
struct RateLimit {
    rate: Rate,
    taken: Arc<Bucket>,
}

impl RateLimit {
    /// Keeps the bucket from before a reload of the file, unless the rate has changed: the debt is stored as a time,
    /// which is only valid for the same rate.
    fn new(rate: Rate, before: Option<&RateLimit>) -> Self {
        let same = before.filter(|before| before.rate == rate);
        Self { rate, taken: same.map(|before| Arc::clone(&before.taken)).unwrap_or_default() }
    }

    fn ready_at(&self) -> u64 {
        self.taken.ready_at(self.rate)
    }

    fn take(&self, amount: u64, now: u64) {
        self.taken.take(amount, self.rate, now);
    }
}

#[derive(Debug, Default)]
struct Usage {
    large_ranges: AtomicU64,
    watchers: AtomicU64,
    guards: AtomicU64,
    /// Bytes reserved by writes in flight.
    adding: AtomicU64,
    refused: AtomicU64,
    delayed: AtomicU64,
}

/// How many requests a limit has refused, and how many have waited for it.
#[derive(Debug, PartialEq, Eq)]
pub struct Counts {
    /// The limit's name.
    pub name: String,
    /// Requests that the limit has refused, at once or after a wait.
    pub refused: u64,
    /// Requests that have entered the limit's queue.
    pub delayed: u64,
}

/// The decision on a request that is not refused.
pub enum Admission {
    /// The request runs now, and holds these reservations of space until it has ended.
    Now(Vec<SpaceReservation>),
    /// The request has to wait, and has not been charged.
    Later(Box<Delay>),
}

/// A permit for one large range or one watcher, of which a budget allows a limited number at a time. Released on drop.
#[derive(Debug)]
pub struct Permit {
    taken: Arc<Usage>,
    what: PermitKind,
}

/// Space reserved for a write in flight. It counts in addition to the stored bytes until the write has ended, so that
/// concurrent writes cannot exceed the limit together.
#[derive(Debug)]
pub struct SpaceReservation {
    taken: Arc<Usage>,
    bytes: u64,
}

/// The kinds of permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PermitKind {
    /// A permit for one range request with a large response.
    LargeRanges,
    /// A permit for one watcher.
    Watchers,
    /// Watchers without events, by which the gRPC proxy checks permissions. They have the same
    /// limit as other watchers, but are counted separately.
    Guards,
}

impl Usage {
    fn count(&self, what: PermitKind) -> &AtomicU64 {
        match what {
            PermitKind::LargeRanges => &self.large_ranges,
            PermitKind::Watchers => &self.watchers,
            PermitKind::Guards => &self.guards,
        }
    }
}

#[cfg(test)]
impl Permit {
    /// A permit that belongs to no budget.
    pub fn detached() -> Self {
        let taken = Usage { large_ranges: AtomicU64::new(1), ..Usage::default() };
        Self { taken: Arc::new(taken), what: PermitKind::LargeRanges }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.taken.count(self.what).fetch_sub(1, Ordering::Relaxed);
    }
}

impl Drop for SpaceReservation {
    fn drop(&mut self) {
        self.taken.adding.fetch_sub(self.bytes, Ordering::Release);
    }
}

impl Budget {
    /// Creates the budget for a rule. After a reload, the usage carries over from `before`, the
    /// previous budget with the same name.
    fn new(rule: Rule, before: Option<&Budget>) -> Self {
        let rate = |per_second| Rate::new(per_second, !is_personal(&rule));
        let requests = before.and_then(|budget| budget.requests.as_ref());
        let bytes = before.and_then(|budget| budget.bytes.as_ref());
        Self {
            taken: before.map(|budget| Arc::clone(&budget.taken)).unwrap_or_default(),
            keys: rule.prefix.clone().map(Bytes::from).map(KeyRange::prefix),
            requests: rule.requests.map(|most| RateLimit::new(rate(most), requests)),
            bytes: rule.bytes.map(|most| RateLimit::new(rate(most), bytes)),
            queue: Queue::default(),
            rule,
        }
    }

    /// Whether the budget is for a single client. Such a budget is also charged for requests that are not permitted; a
    /// shared one only for those with permission for the keys.
    fn is_personal(&self) -> bool {
        is_personal(&self.rule)
    }

    fn refuse(&self, most: u64, of_what: &str) -> Status {
        self.taken.refused.fetch_add(1, Ordering::Relaxed);
        let name = &self.rule.name;
        let why = format!("etcdserver: the limit {name:?} allows {most} {of_what}");
        Status::new(Code::ResourceExhausted, why)
    }

    /// The time from which this budget's rate limits allow a request.
    fn ready_at(&self) -> u64 {
        self.requests.iter().chain(&self.bytes).map(RateLimit::ready_at).max().unwrap_or(0)
    }

    /// The refusal of a request. It names the rate that would delay the request longest.
    fn refuse_rate(&self) -> Status {
        let rates = [(&self.bytes, "bytes a second"), (&self.requests, "requests a second")];
        let rates = rates.into_iter().filter_map(|(flow, unit)| Some((flow.as_ref()?, unit)));
        let slowest = rates.max_by_key(|(flow, _)| flow.ready_at());
        let (most, unit) = slowest.map_or((0, ""), |(flow, unit)| (flow.rate.per_second, unit));
        self.refuse(most, unit)
    }

    /// A new watcher cannot wait, as that would block the other requests of its stream. It overdraws the rates instead:
    /// it usually follows a read that has just used them up, and its refusal would make the client repeat that read.
    fn admit_watcher(&self, now: u64) -> Result<(), Status> {
        let rates = [
            (&self.requests, SECOND, "requests a second"),
            (&self.bytes, MAX_WAIT, "bytes a second"),
        ];
        for (flow, overdraft, unit) in rates {
            if let Some(flow) = flow.as_ref().filter(|flow| flow.ready_at() > now + overdraft) {
                return Err(self.refuse(flow.rate.per_second, unit));
            }
        }
        Ok(())
    }

    fn take(&self, requests: u64, bytes: usize, now: u64) {
        if let Some(flow) = self.requests.as_ref().filter(|_| requests > 0) {
            flow.take(requests, now);
        }
        if let Some(flow) = &self.bytes {
            flow.take(bytes as u64, now);
        }
    }

    /// Reserves the space that a write adds, if the rule limits it. `stored` returns the size of a range in the
    /// database.
    fn add(
        &self,
        adds: &Adds,
        stored: impl Fn(&KeyRange) -> mvcc::Usage,
    ) -> Result<Option<SpaceReservation>, Status> {
        let (Some(most), Some(keys)) = (self.rule.stored, &self.keys) else { return Ok(None) };
        let bytes = adds.within(keys);
        if bytes == 0 {
            return Ok(None);
        }
        // Reserve first, then call `stored`: the index then includes every write that has released its reservation.
        let adding = self.taken.adding.fetch_add(bytes, Ordering::Acquire) + bytes;
        let added = SpaceReservation { taken: Arc::clone(&self.taken), bytes };
        let mvcc::Usage { bytes, live_bytes, .. } = stored(keys);
        if bytes.saturating_add(adding) <= most {
            return Ok(Some(added));
        }
        let old = bytes.saturating_sub(live_bytes);
        let why = format!(
            "bytes in the database; the live keys take {live_bytes} bytes, and their history takes {old} bytes \
             until it is compacted"
        );
        Err(self.refuse(most, &why))
    }

    fn permit(&self, what: PermitKind) -> Result<Option<Permit>, Status> {
        let (most, name) = match what {
            PermitKind::LargeRanges => (self.rule.large_ranges, "large ranges at a time"),
            PermitKind::Watchers | PermitKind::Guards => (self.rule.watchers, "watchers at a time"),
        };
        let Some(most) = most else { return Ok(None) };
        let one_more = |taken| (taken < most).then_some(taken + 1);
        let count = self.taken.count(what);
        match count.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more) {
            Ok(_) => Ok(Some(Permit { taken: Arc::clone(&self.taken), what })),
            Err(_) => Err(self.refuse(most, name)),
        }
    }
}

fn is_personal(rule: &Rule) -> bool {
    rule.user.is_some()
        || rule.certificate.is_some()
        || rule.address.is_some_and(Network::is_single)
}

/// The budgets from one version of the limits file, in file order.
#[derive(Default)]
struct Table {
    budgets: Vec<Budget>,
    index: Index,
}

/// A thread's cached reference to the table of budgets, refreshed only after a change of the file.
#[derive(Default)]
pub struct CachedBudgets {
    generation: u64,
    table: Arc<Table>,
    /// The indexes of the budgets that the last lookup found.
    found: Vec<usize>,
}

impl CachedBudgets {
    fn found(&self) -> impl Iterator<Item = &Budget> {
        self.found.iter().map(|position| &self.table.budgets[*position])
    }
}

/// The budgets of this member.
pub struct Budgets {
    file: Option<LimitsFile>,
    /// Incremented by every change; 0 until a file is loaded.
    generation: AtomicU64,
    current: RwLock<Arc<Table>>,
    /// The bytes of the requests in all queues.
    waiting_bytes: AtomicU64,
    is_stopping: AtomicBool,
    began: Instant,
}

impl Budgets {
    /// Loads the budgets from the file at `path`. There are none if the path is empty, or until the file is valid.
    pub fn open(path: &str, log: &Logger) -> Self {
        let budgets = Self {
            file: (!path.is_empty()).then(|| LimitsFile::new(path, log)),
            generation: AtomicU64::new(0),
            current: RwLock::default(),
            waiting_bytes: AtomicU64::new(0),
            is_stopping: AtomicBool::new(false),
            began: now(),
        };
        budgets.reload();
        budgets
    }

    /// Reads the file again and returns whether the limits were replaced. If it is invalid, they stay in force.
    pub fn reload(&self) -> bool {
        self.file.as_ref().is_some_and(|file| file.reload(|rules| self.replace(rules)))
    }

    fn replace(&self, rules: Vec<Rule>) {
        let old = self.table();
        let by_name: HashMap<&str, &Budget> =
            old.budgets.iter().map(|budget| (budget.rule.name.as_str(), budget)).collect();
        let index = Index::new(&rules);
        let budget = |rule: Rule| {
            let before = by_name.get(rule.name.as_str()).copied();
            Budget::new(rule, before)
        };
        let table = Arc::new(Table { budgets: rules.into_iter().map(budget).collect(), index });
        *self.current.write() = table;
        self.generation.fetch_add(1, Ordering::Release);
    }

    /// Whether a limits file is configured.
    pub fn have_a_file(&self) -> bool {
        self.file.is_some()
    }

    /// Whether the limits file cannot be used as it is; `None` if none is configured.
    pub fn is_file_invalid(&self) -> Option<bool> {
        self.file.as_ref().map(LimitsFile::is_invalid)
    }

    /// The number of limits that select a user.
    pub fn count_with_user(&self) -> usize {
        self.table().budgets.iter().filter(|budget| budget.rule.user.is_some()).count()
    }

    /// Whether limits have ever been loaded.
    pub fn are_set(&self) -> bool {
        self.generation.load(Ordering::Relaxed) > 0
    }

    /// Fails the requests that wait, so that they do not delay the server's stop.
    pub fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    fn table(&self) -> Arc<Table> {
        Arc::clone(&self.current.read())
    }

    /// Looks up the budgets for a request of this client about these keys. The result is in [`CachedBudgets::found`].
    fn find(
        &self,
        cached: &mut CachedBudgets,
        who: &ClientIdentity<'_>,
        subject: &Subject,
        is_permitted: bool,
    ) {
        let generation = self.generation.load(Ordering::Acquire);
        if cached.generation != generation {
            (cached.generation, cached.table) = (generation, self.table());
        }
        let CachedBudgets { table, found, .. } = cached;
        table.index.find(who, subject, found);
        found.retain(|position| is_permitted || table.budgets[*position].is_personal());
    }

    fn nanos(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.began).as_nanos()).unwrap_or(u64::MAX)
    }

    /// Admits or delays a request, or refuses it with the name of the budget that is used up. `deadline` is that of its
    /// call, and `stored` returns the size of a range in the database.
    pub fn admit(
        &self,
        cached: &RefCell<CachedBudgets>,
        request: &RequestInfo<'_>,
        deadline: Option<Instant>,
        stored: impl Fn(&KeyRange) -> mvcc::Usage,
    ) -> Result<Admission, Status> {
        let RequestInfo { method, who, subject, is_permitted, received, .. } = request;
        if !self.are_set() || !is_limited(*method) || is_vital(*method, subject) {
            return Ok(Admission::Now(Vec::new()));
        }
        let now = self.nanos(now());
        let mut cached = cached.borrow_mut();
        self.find(&mut cached, who, subject, *is_permitted);
        let adding = reserve_space(&cached, subject, stored)?;
        if *method == Method::Watch {
            cached.found().try_for_each(|budget| budget.admit_watcher(now))?;
        } else if !cached.found().all(|budget| budget.is_open(now)) {
            return Delay::new(self, &cached, request, deadline, now).map(Admission::Later);
        }
        cached.found().for_each(|budget| budget.take(1, *received, now));
        Ok(Admission::Now(adding))
    }

    /// Admits a request that has paid for the rates while it waited: only the space that it adds is left to check.
    pub fn admit_paid(
        &self,
        cached: &RefCell<CachedBudgets>,
        request: &RequestInfo<'_>,
        stored: impl Fn(&KeyRange) -> mvcc::Usage,
    ) -> Result<Vec<SpaceReservation>, Status> {
        let mut cached = cached.borrow_mut();
        self.find(&mut cached, &request.who, request.subject, request.is_permitted);
        reserve_space(&cached, request.subject, stored)
    }

    /// Charges the length of a request's answer.
    pub fn charge(&self, cached: &RefCell<CachedBudgets>, ended: &EndedRequest<'_>) {
        // Running watches are never limited, so their events are not charged.
        let waits = matches!(ended.method, Method::Watch | Method::Observe);
        if !self.are_set() || ended.sent == 0 || waits || !is_limited(ended.method) {
            return;
        }
        let now = self.nanos(ended.at);
        let mut cached = cached.borrow_mut();
        self.find(&mut cached, &ended.who, ended.subject, true);
        cached.found().for_each(|budget| budget.take(0, ended.sent, now));
    }

    /// Acquires a permit from every budget of the request that limits this kind.
    pub fn permits(
        &self,
        cached: &RefCell<CachedBudgets>,
        what: PermitKind,
        request: &RequestInfo<'_>,
    ) -> Result<Vec<Permit>, Status> {
        if !self.are_set() {
            return Ok(Vec::new());
        }
        let mut cached = cached.borrow_mut();
        self.find(&mut cached, &request.who, request.subject, request.is_permitted);
        cached.found().filter_map(|budget| budget.permit(what).transpose()).collect()
    }

    /// The counts of each limit. With `is_confidential`, a limit without a name goes by its position in the file, since
    /// its default name has its user and prefix.
    pub fn counts(&self, is_confidential: bool) -> Vec<Counts> {
        let counts = |(budget, position): (&Budget, usize)| Counts {
            name: match is_confidential && budget.rule.is_unnamed {
                true => format!("#{position}"),
                false => budget.rule.name.clone(),
            },
            refused: budget.taken.refused.load(Ordering::Relaxed),
            delayed: budget.taken.delayed.load(Ordering::Relaxed),
        };
        self.table().budgets.iter().zip(1..).map(counts).collect()
    }
}

/// Reserves the space that a write adds, in the budgets that were found for it.
fn reserve_space(
    cached: &CachedBudgets,
    subject: &Subject,
    stored: impl Fn(&KeyRange) -> mvcc::Usage,
) -> Result<Vec<SpaceReservation>, Status> {
    cached.found().filter_map(|budget| budget.add(&subject.adds, &stored).transpose()).collect()
}

/// The time by the runtime's clock, which tests can pause.
fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}
