//! The counters that `etchctl top` shows for a key prefix, user or client address.

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::time::Instant;

use etch_api::{Code, Method};
use etch_rpc::stop::{only_waits, waits_in_queue};

use super::EndedRequest;

/// The busiest names, each with when its counting began and its load.
pub type Names = BTreeMap<Vec<u8>, (Instant, Load)>;

/// Counts of requests, events, bytes and time, and what a client holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// Reads of keys.
    pub reads: u64,
    /// Puts, deletes and transactions, and requests for locks and elections.
    pub writes: u64,
    /// Grants, renewals, revocations and queries of leases.
    pub leases: u64,
    /// Watchers that were started.
    pub watches: u64,
    /// Other requests.
    pub others: u64,
    /// The requests of all kinds that have ended with an error, or whose client has not waited for the response.
    pub failed: u64,
    /// Events that were sent to watchers.
    pub events: u64,
    /// Bytes of requests.
    pub received: u64,
    /// Bytes of answers and events.
    pub sent: u64,
    /// Microseconds from the requests to their responses.
    pub time_us: u64,
    /// Connections that are open now.
    pub connections: u64,
    /// Watchers that exist now.
    pub watchers: u64,
}

impl AddAssign for Load {
    fn add_assign(&mut self, more: Load) {
        self.reads += more.reads;
        self.writes += more.writes;
        self.leases += more.leases;
        self.watches += more.watches;
        self.others += more.others;
        self.failed += more.failed;
        self.events += more.events;
        self.received += more.received;
        self.sent += more.sent;
        self.time_us += more.time_us;
        self.connections += more.connections;
        self.watchers += more.watchers;
    }
}

impl Load {
    /// The load of one request.
    pub(super) fn of(ended: &EndedRequest<'_>) -> Self {
        let mut load =
            Self { received: ended.received as u64, sent: ended.sent as u64, ..Self::default() };
        *match ended.method {
            Method::Range | Method::RangeStream => &mut load.reads,
            Method::Put | Method::DeleteRange | Method::Txn => &mut load.writes,
            Method::Watch => &mut load.watches,
            method => match method.service() {
                "etcdserverpb.Lease" => &mut load.leases,
                "v3lockpb.Lock" | "v3electionpb.Election" => &mut load.writes,
                _ => &mut load.others,
            },
        } = 1;
        // Other clients decide how long these calls last, and the wait costs the member nothing.
        let waits = waits_in_queue(ended.method) || (ended.is_whole && only_waits(ended.method));
        if !waits {
            load.time_us = u64::try_from(ended.took.as_micros()).unwrap_or(0);
        }
        // A client that no longer wants a lock or events ends its call.
        let has_left = matches!(ended.code, Code::Canceled | Code::DeadlineExceeded);
        load.failed = u64::from(ended.code != Code::Ok && !(waits && has_left));
        load
    }

    /// Multiplies all counts, for a sampled request that stands for `times` requests.
    pub(super) fn times(mut self, times: u32) -> Self {
        let Self {
            reads,
            writes,
            leases,
            watches,
            others,
            failed,
            events,
            received,
            sent,
            time_us,
            ..
        } = &mut self;
        for number in
            [reads, writes, leases, watches, others, failed, events, received, sent, time_us]
        {
            *number *= u64::from(times);
        }
        self
    }

    /// One number to rank names by: 1 for each request, event, KiB and 10 ms.
    pub fn weight(&self) -> u64 {
        let requests = self.reads + self.writes + self.leases + self.watches + self.others;
        requests + self.events + (self.received + self.sent) / 1024 + self.time_us / 10_000
    }
}
