//! The console's lists of the largest key prefixes, and of the busiest prefixes, users and clients.

use std::rc::Rc;
use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etch_api::Status;
use etch_api::pb::etchpb as pb;
use etch_raft_node::requests::Claim;
use serde::Serialize;

use crate::calls::NetThreadState;
use crate::services::usage::{self, ms_since};
use crate::usage::load::{Load, Names};
use crate::usage::traffic::address_text;

/// The number of prefixes of each depth in the table of the largest prefixes.
const ROWS: u32 = 10;
/// The deepest level of that table. Each level costs a scan.
const MAX_DEPTH: usize = 4;

/// The largest prefixes of each depth. A single depth would hide a prefix that consists of many small groups, such as
/// `sessions/` with the keys `sessions/ID/data`.
#[derive(Default, Serialize)]
pub struct Largest {
    /// The largest prefixes of depth 1, of depth 2, and so on.
    levels: Vec<Vec<Group>>,
    /// The keys that are in no prefix of the first level.
    others: Space,
    total: Space,
}

/// A prefix and the space that its keys use.
#[derive(Serialize)]
struct Group {
    /// The key prefix in base64. It is empty for the keys without a separator.
    prefix: String,
    #[serde(flatten)]
    space: Space,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Space {
    bytes: u64,
    live_bytes: u64,
    keys: u64,
}

impl Space {
    fn of(usage: Option<pb::KeyUsage>) -> Self {
        let pb::KeyUsage { keys, live_bytes, bytes, .. } = usage.unwrap_or_default();
        Self { bytes, live_bytes, keys }
    }
}

/// The largest prefixes, down to `--usage-depth`. The caller needs permission to read all keys.
pub async fn largest(net: &Rc<NetThreadState>, claim: &Claim) -> Result<Largest, Status> {
    let own = usage::own_levels(&net.shared.usage.traffic);
    let mut largest = Largest::default();
    for depth in 1..=own.depth.min(MAX_DEPTH) {
        let mut levels = own.clone();
        levels.depth = depth;
        let request = pb::UsageRequest { limit: ROWS, ..pb::UsageRequest::default() };
        let response = usage::measure(net, claim, request, levels).await?;
        if depth == 1 {
            largest.others = Space::of(response.others);
            largest.total = Space::of(response.total);
        }
        // Keys with fewer levels are counted in the level above.
        let groups = response.groups.into_iter().filter(|group| depth == 1 || !group.is_rest);
        let row = |group: pb::KeyGroup| Group {
            prefix: STANDARD.encode(&group.prefix),
            space: Space::of(group.usage),
        };
        largest.levels.push(groups.map(row).collect());
    }
    Ok(largest)
}

/// The traffic counts of this member since its start, for the console's tables of the busiest prefixes, users and
/// clients.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Busiest {
    counted_ms: u64,
    /// The busiest key prefixes, with names in base64.
    prefixes: Vec<Row>,
    users: Vec<Row>,
    clients: Vec<Row>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    name: String,
    /// How long this row has been counted. The value drops when the row's counters restart from
    /// zero.
    counted_ms: u64,
    reads: u64,
    writes: u64,
    others: u64,
    failed: u64,
    events: u64,
    bytes: u64,
    time_us: u64,
    /// The connections that are open now.
    connections: u64,
    /// The watchers that exist now.
    watchers: u64,
}

/// The busiest prefixes, users and clients of this member.
pub fn busiest(net: &NetThreadState) -> Busiest {
    let top = net.shared.usage.traffic.top();
    Busiest {
        counted_ms: ms_since(top.began),
        prefixes: rows(top.prefixes, |name| STANDARD.encode(name)),
        users: rows(top.users, |name| String::from_utf8_lossy(name).into_owned()),
        clients: rows(top.addresses, address_text),
    }
}

fn rows(names: Names, text: fn(&[u8]) -> String) -> Vec<Row> {
    let row = |(name, (since, load)): (Vec<u8>, (Instant, Load))| Row {
        name: text(&name),
        counted_ms: ms_since(since),
        reads: load.reads,
        writes: load.writes,
        others: load.leases + load.watches + load.others,
        failed: load.failed,
        events: load.events,
        bytes: load.received + load.sent,
        time_us: load.time_us,
        connections: load.connections,
        watchers: load.watchers,
    };
    names.into_iter().map(row).collect()
}
