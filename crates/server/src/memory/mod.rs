//! The memory limit (`--memory-limit`): measures how much memory the server uses, and delays or
//! refuses requests near the limit, so that the kernel does not kill the process. This affects only
//! requests that need a large part of the free memory, so a member still serves all others if its
//! keys alone take nearly all memory. Memory that is reserved for a request counts before it is
//! measured, since many can come at once. If the kernel does not report the memory in use, only the
//! reservations count.

mod cgroup;

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use etch_api::{Code, Status};
use parking_lot::Mutex;

use self::cgroup::Cgroup;

/// The time between two measurements.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The cgroup is read only in every nth measurement, since the kernel takes longer for that.
const CGROUP_POLL_STRIDE: u64 = 10;
/// From this fraction of the limit on, every read is checked, not only large ones.
const NEAR_FRACTION: f64 = 0.9;
/// Near the limit, one read may reserve the free memory divided by this, since others run at the same time.
const NEAR_SHARE_DIVISOR: u64 = 4;
/// How long a request waits for memory before it is refused: less than the default timeout of clients, five seconds, so
/// that they get the reason.
const WAIT_TIMEOUT: Duration = Duration::from_secs(3);

/// The bytes that the process may use: the lower of `limit` (0 means the cgroup's) and the machine's memory. 0 if
/// neither is known.
pub fn available(limit: u64) -> u64 {
    let own = match limit {
        0 => Cgroup::of_this_process().and_then(|cgroup| cgroup.limit()).unwrap_or(0),
        limit => limit,
    };
    let machine = fs::read_to_string("/proc/meminfo").ok();
    let machine = machine.and_then(|text| total(&text)).unwrap_or(0);
    [own, machine].into_iter().filter(|bytes| *bytes > 0).min().unwrap_or(0)
}

/// The bytes that the large requests of one protocol may take while they arrive. This is less than the node's share for
/// proposals, so that large puts wait in the client instead of being refused.
pub fn share_of_uploads(limit: u64) -> usize {
    const MAX: u64 = 64 << 20;
    let share = Some(available(limit) / 16).filter(|share| *share > 0);
    share.map_or(MAX, |share| share.clamp(4 << 20, MAX)) as usize
}

/// The machine's memory, from the text of `/proc/meminfo`.
fn total(meminfo: &str) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.trim().strip_suffix("kB")?.trim_end().parse().ok()?;
    kib.checked_mul(1024)
}

/// The limit, the measured use and the reservations.
pub struct Memory {
    limit: AtomicU64,
    used: AtomicU64,
    is_near: AtomicBool,
    refused: AtomicU64,
    reserved: Arc<Reserved>,
    /// The cgroup's memory that is not the process's own: mainly the kernel's socket buffers.
    overhead: AtomicU64,
    /// The cgroup with the lowest limit, once one has been found.
    cgroup: Mutex<Option<Cgroup>>,
    /// `/proc/self/statm`, kept open because it is read up to fifty times a second.
    statm: Option<File>,
}

/// The bytes reserved for admitted requests.
#[derive(Debug, Default)]
struct Reserved {
    all: AtomicU64,
    /// Whether an urgent request is running although its memory was not free.
    is_overdrawn: AtomicBool,
    /// The part of `all` that has been allocated or is no longer needed. The next measurement replaces it.
    settled: AtomicU64,
}

/// The memory that a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// The request needs too little memory for a reservation.
    Nothing,
    /// The request must reserve this many bytes.
    Bytes(u64),
    /// Bytes for a small delete, which is how a member gets below its limit again. If they are not free, such requests
    /// run one at a time.
    Urgent(u64),
}

impl From<u64> for Need {
    fn from(bytes: u64) -> Self {
        Self::Bytes(bytes)
    }
}

/// Memory reserved for a request. Hold it until the request has allocated that memory.
#[derive(Debug)]
pub struct Reservation {
    reserved: Arc<Reserved>,
    bytes: u64,
    /// Whether the reservation was granted although the memory was not free.
    overdraws: bool,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.reserved.settled.fetch_add(self.bytes, Ordering::Release);
        if self.overdraws {
            self.reserved.is_overdrawn.store(false, Ordering::Release);
        }
    }
}

impl Memory {
    /// Creates a tracker with a memory limit of `limit` bytes. 0 selects the cgroup's limit, if
    /// there is one.
    pub fn new(limit: u64) -> Self {
        Self::within(limit, if limit == 0 { Cgroup::of_this_process() } else { None })
    }

    fn within(limit: u64, cgroup: Option<Cgroup>) -> Self {
        let memory = Self {
            limit: AtomicU64::new(limit),
            used: AtomicU64::new(0),
            is_near: AtomicBool::new(false),
            refused: AtomicU64::new(0),
            reserved: Arc::default(),
            overhead: AtomicU64::new(0),
            cgroup: Mutex::new(cgroup),
            statm: File::open("/proc/self/statm").ok(),
        };
        memory.measure(0);
        memory
    }

    /// Looks for the cgroup with the lowest limit again, because any cgroup can get a limit while the process runs. The
    /// limit of that cgroup replaces the present limit.
    pub fn find_cgroup(&self) {
        // If no cgroup has a limit, the previous cgroup stays, and shows that its limit was lifted.
        if let Some(found) = Cgroup::of_this_process() {
            *self.cgroup.lock() = Some(found);
            self.measure(0);
        }
    }

    /// The limit in bytes; 0 is none.
    pub fn limit(&self) -> u64 {
        self.limit.load(Ordering::Relaxed)
    }

    /// Bytes in use that the kernel cannot reclaim, as last measured.
    pub fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// Requests that were refused for lack of memory.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Measures the memory in use. `number` counts the measurements.
    pub fn measure(&self, number: u64) {
        let settled = self.reserved.settled.swap(0, Ordering::Acquire);
        let own = self.own();
        if let Some(cgroup) =
            self.cgroup.lock().as_ref().filter(|_| number.is_multiple_of(CGROUP_POLL_STRIDE))
        {
            // A container's limit can change while it runs. If a value cannot be read, the previous one stays.
            if let Some(limit) = cgroup.limit() {
                self.limit.store(limit, Ordering::Relaxed);
            }
            if let Some((all, own)) = cgroup.used().zip(own) {
                self.overhead.store(all.saturating_sub(own), Ordering::Relaxed);
            }
        }
        self.measured(own.map_or(0, |own| own + self.overhead.load(Ordering::Relaxed)));
        self.reserved.all.fetch_sub(settled, Ordering::Relaxed);
    }

    fn measured(&self, used: u64) {
        self.used.store(used, Ordering::Relaxed);
        let limit = self.limit();
        let is_near = limit > 0 && used as f64 >= limit as f64 * NEAR_FRACTION;
        self.is_near.store(is_near, Ordering::Relaxed);
    }

    /// Whether the kernel reports the memory in use. If not, [`Memory::used`] is 0.
    pub fn is_measured(&self) -> bool {
        self.own().is_some()
    }

    /// The process's resident memory, without file-backed pages. `None` if that is unknown.
    fn own(&self) -> Option<u64> {
        let mut text = [0; 128];
        let read = self.statm.as_ref()?.read_at(&mut text, 0).ok()?;
        let text = std::str::from_utf8(&text[..read]).ok()?;
        let mut pages = text.split(' ').skip(1).map(|number| number.parse::<u64>().ok());
        let (resident, shared) = (pages.next()??, pages.next()??);
        // On Linux, the program's code always has shared pages. gVisor reports none, and counts the
        // whole mapping of the database as resident.
        (shared > 0).then(|| resident.saturating_sub(shared) * rustix::param::page_size() as u64)
    }

    /// Whether the limit is so near that every read is checked, not only large ones.
    #[inline]
    pub fn is_near(&self) -> bool {
        self.is_near.load(Ordering::Relaxed)
    }

    /// Bytes below the limit, as last measured.
    pub fn free(&self) -> u64 {
        self.limit().saturating_sub(self.used())
    }

    /// The free bytes that no request has reserved.
    pub fn unreserved(&self) -> u64 {
        self.free().saturating_sub(self.reserved.all.load(Ordering::Relaxed))
    }

    /// Reserves memory for a request, if enough is free now.
    pub fn try_reserve(&self, need: impl Into<Need>) -> Option<Reservation> {
        let (bytes, is_urgent) = match need.into() {
            Need::Nothing => (0, false),
            Need::Bytes(bytes) => (bytes, false),
            Need::Urgent(bytes) => (bytes, true),
        };
        let limit = self.limit();
        let used = self.used();
        let with_these = |reserved: u64| {
            let rest = limit.saturating_sub(used).saturating_sub(reserved);
            let most = if self.is_near() { rest / NEAR_SHARE_DIVISOR } else { rest };
            (limit == 0 || bytes <= most).then(|| reserved.saturating_add(bytes))
        };
        let all = &self.reserved.all;
        let overdraws = all.try_update(Ordering::Relaxed, Ordering::Relaxed, with_these).is_err();
        if overdraws {
            if !is_urgent || self.reserved.is_overdrawn.swap(true, Ordering::Acquire) {
                return None;
            }
            all.fetch_add(bytes, Ordering::Relaxed);
        }
        Some(Reservation { reserved: Arc::clone(&self.reserved), bytes, overdraws })
    }

    /// Waits until the memory for a request can be reserved, or refuses it after a timeout. A request
    /// that needs more than the whole limit is refused at once.
    pub async fn reserve(&self, need: impl Into<Need>) -> Result<Reservation, Status> {
        let need = need.into();
        // The runtime's clock, which tests can pause.
        let began = tokio::time::Instant::now();
        loop {
            if let Some(reservation) = self.try_reserve(need) {
                return Ok(reservation);
            }
            if let Need::Bytes(bytes) = need
                && bytes > self.limit()
            {
                let size = format!("more than the whole limit: about {} MiB", mib(bytes));
                return Err(self.refusal(&size));
            }
            if began.elapsed() >= WAIT_TIMEOUT {
                return Err(self.refuse());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Counts a refusal and returns its error. The error does not say how much the request needs: a client that may
    /// only write would learn the sizes of values.
    pub fn refuse(&self) -> Status {
        self.refusal("more")
    }

    fn refusal(&self, needs: &str) -> Status {
        self.refused.fetch_add(1, Ordering::Relaxed);
        let reserved = self.reserved.all.load(Ordering::Relaxed);
        let why = format!(
            "etcdserver: the memory limit is near: {} of {} MiB are in use, and this request needs {needs}",
            mib(self.used().saturating_add(reserved)),
            mib(self.limit())
        );
        Status::new(Code::ResourceExhausted, why)
    }
}

fn mib(bytes: u64) -> u64 {
    bytes.div_ceil(1 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_memory_is_measured() {
        let memory = Memory::new(u64::MAX);
        let before = memory.used();
        let much = vec![1_u8; 64 << 20];
        memory.measure(1);
        assert!(memory.used() >= before + (60 << 20), "{before}, {}", memory.used());
        assert!(!memory.is_near());
        drop(much);
    }

    #[test]
    fn the_lower_of_limit_and_machine_is_available() {
        let table = "MemTotal:       24583424 kB\nMemFree:        21000000 kB\n";
        assert_eq!(total(table), Some(24_583_424 << 10));
        assert_eq!(total("MemFree: 1 kB\n"), None);
        let machine = available(u64::MAX);
        assert!(machine > 0 && machine < u64::MAX, "{machine}");
        assert_eq!(available(1 << 20), 1 << 20);
    }

    #[test]
    fn the_limit_of_a_container_is_followed() {
        let dir = tempfile::tempdir().expect("a directory");
        let write =
            |name, text: &str| std::fs::write(dir.path().join(name), text).expect("written");
        write("memory.max", "1000");
        write("memory.current", "1000");
        write("memory.stat", "inactive_file 1000\n");
        let memory = Memory::within(0, Cgroup::find(dir.path(), "0::/\n"));
        assert!(memory.is_near());
        for (limit, bytes) in [(u64::MAX >> 1, 0), (1 << 50, 1 << 50), (500, 500)] {
            write("memory.max", &limit.to_string());
            memory.measure(0);
            assert_eq!((memory.limit(), memory.is_near()), (bytes, bytes == 500));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn near_the_limit_there_is_a_wait_and_then_a_refusal() {
        let memory = Memory::new(100 << 20);
        memory.measured(90 << 20);
        let patient = async {
            tokio::time::sleep(POLL_INTERVAL * 3).await;
            memory.measured(80 << 20);
        };
        assert!(tokio::join!(memory.reserve(3 << 20), patient).0.is_ok());
        memory.measure(1);
        memory.measured(90 << 20);
        assert!(memory.reserve(2 << 20).await.is_ok(), "a small part of what is left");
        memory.measure(1);
        memory.measured(90 << 20);
        let began = tokio::time::Instant::now();
        let refused = memory.reserve(3 << 20).await.expect_err("there is never room");
        assert!(began.elapsed() < Duration::from_secs(5), "clients are gone by then");
        assert_eq!(refused.code, Code::ResourceExhausted);
        let why = "90 of 100 MiB are in use, and this request needs more";
        assert!(refused.message.ends_with(why), "{}", refused.message);
        assert_eq!(memory.refused(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_can_never_fit_is_refused_at_once_with_its_size() {
        use futures_util::FutureExt as _;
        let memory = Memory::new(100 << 20);
        memory.measured(27 << 20);
        assert!(memory.reserve(100 << 20).now_or_never().is_none(), "memory may become free");
        let refused = memory.reserve(700 << 20).now_or_never().expect("no wait").unwrap_err();
        assert_eq!((refused.code, memory.refused()), (Code::ResourceExhausted, 1));
        assert!(refused.message.ends_with("the whole limit: about 700 MiB"), "{}", refused.message);
    }

    #[test]
    fn over_the_limit_small_deletes_run_one_at_a_time() {
        let memory = Memory::new(1);
        assert!(memory.try_reserve(1000).is_none());
        let first = memory.try_reserve(Need::Urgent(1000)).expect("it passes");
        assert!(memory.try_reserve(Need::Urgent(1000)).is_none());
        drop(first);
        assert!(memory.try_reserve(Need::Urgent(1000)).is_some());
    }

    #[test]
    fn a_reservation_counts_until_it_is_measured() {
        let memory = Memory::new(1 << 40);
        memory.measured(0);
        let first = memory.try_reserve(600 << 30).expect("there is room");
        assert!(memory.try_reserve(600 << 30).is_none(), "not for both");
        let second = memory.try_reserve(400 << 30).expect("for less there is");
        drop(first);
        assert!(
            memory.try_reserve(600 << 30).is_none(),
            "it may have taken that since the last look"
        );
        memory.measure(1);
        assert!(memory.try_reserve(600 << 30).is_some());
        drop(second);
        assert!(
            Memory::new(0).try_reserve(u64::MAX).is_some(),
            "without a limit there is room for all"
        );
    }
}
