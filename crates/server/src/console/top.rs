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

/// The number of rows in the table of the largest prefixes.
const ROWS: u32 = 10;

/// A prefix and the space that its keys use.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Largest {
    /// The key prefix in base64.
    prefix: String,
    /// Whether the row counts only the keys directly below the prefix.
    is_rest: bool,
    bytes: u64,
    live_bytes: u64,
    keys: u64,
}

/// The largest prefixes. The caller needs permission to read all keys.
pub async fn largest(net: &Rc<NetThreadState>, claim: &Claim) -> Result<Vec<Largest>, Status> {
    let levels = usage::own_levels(&net.shared.usage.traffic);
    let request = pb::UsageRequest { limit: ROWS, ..pb::UsageRequest::default() };
    let response = usage::measure(net, claim, request, levels).await?;
    let row = |group: pb::KeyGroup| {
        let pb::KeyUsage { keys, live_bytes, bytes, .. } = group.usage.unwrap_or_default();
        Largest {
            prefix: STANDARD.encode(&group.prefix),
            is_rest: group.is_rest,
            bytes,
            live_bytes,
            keys,
        }
    };
    Ok(response.groups.into_iter().map(row).collect())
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
        events: load.events,
        bytes: load.received + load.sent,
        time_us: load.time_us,
        connections: load.connections,
        watchers: load.watchers,
    };
    names.into_iter().map(row).collect()
}
