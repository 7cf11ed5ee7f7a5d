//! `etchpb.Ledger`: the space that keys take by prefix, and the requests by prefix, user and
//! client.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use etch_api::decode::decode;
use etch_api::levels::Levels;
use etch_api::pb::etchpb as pb;
use etch_api::{KeyRange, Status};
use etch_raft_node::requests::Claim;
use etch_state::Reply;
use etch_state::mvcc::{Group, Order, Usage};
use prost::Message as _;

use crate::calls::{NetThreadState, internal};
use crate::usage::load::{Load, Names};
use crate::usage::traffic::{Traffic, address_text};

/// The maximum number of groups in a response.
const GROUPS_MAX: u32 = 1000;

/// Handles the `Usage` RPC, which reports the space that keys take by prefix.
pub async fn usage(
    net: &Rc<NetThreadState>,
    claim: &Claim,
    message: &Bytes,
) -> Result<Reply, Status> {
    let request: pb::UsageRequest = decode(message)?;
    let levels = levels(&request, &own_levels(&net.shared.usage.traffic));
    let response = measure(net, claim, request, levels).await?;
    Ok(Reply::new(net.member.store.revision(), response.encode_to_vec().into()))
}

/// Measures the space that keys take, if the caller may read them. Dropping the future cancels the scan.
pub async fn measure(
    net: &Rc<NetThreadState>,
    claim: &Claim,
    request: pb::UsageRequest,
    levels: Levels,
) -> Result<pb::UsageResponse, Status> {
    let range = KeyRange::prefix(request.prefix.clone());
    let (key, end) = range.to_parts();
    net.frontend().require(claim, |view, who| view.check_read(who, &key, &end))?;
    let store = Arc::clone(&net.member.store);
    let mut response = pb::UsageResponse::default();
    if levels.depth == 0 {
        response.total = Some(key_usage(store.usage(&range)));
    } else {
        let order = order(request.order());
        let limit =
            if request.limit == 0 { GROUPS_MAX } else { request.limit.min(GROUPS_MAX) } as usize;
        let caller = Arc::new(());
        let waits = Arc::downgrade(&caller);
        let is_wanted = move || waits.strong_count() > 0;
        let scan = move || store.largest(request.prefix, levels, order, limit, is_wanted);
        let largest = net.shared.scans.run(scan).await.map_err(|error| internal(&error))?;
        drop(caller);
        let largest = largest.unwrap_or_default();
        response.total = Some(key_usage(largest.total()));
        response.others = Some(key_usage(largest.others));
        response.groups = largest.groups.into_iter().map(group).collect();
    }
    net.frontend().check_unchanged(claim)?;
    Ok(response)
}

/// The prefix levels from the flags. A depth of 0 disables only the traffic counts, so usage gets the default depth.
pub fn own_levels(traffic: &Traffic) -> Levels {
    let mut levels = traffic.levels().clone();
    if !traffic.is_on() {
        levels.depth = Levels::default().depth;
    }
    levels
}

/// The prefix levels of a request, with the member's own as defaults.
fn levels(request: &pb::UsageRequest, own: &Levels) -> Levels {
    let mut levels = match &request.separators[..] {
        b"" => own.clone(),
        separators => Levels::new(separators, own.depth),
    };
    if !request.own_depth {
        levels.depth = request.depth as usize;
    }
    levels
}

fn order(order: pb::usage_request::Order) -> Order {
    match order {
        pb::usage_request::Order::Bytes => Order::Bytes,
        pb::usage_request::Order::LiveBytes => Order::LiveBytes,
        pb::usage_request::Order::Versions => Order::Versions,
        pb::usage_request::Order::Keys => Order::Keys,
    }
}

fn key_usage(usage: Usage) -> pb::KeyUsage {
    let Usage { keys, live_bytes, versions, bytes } = usage;
    pb::KeyUsage { keys, live_bytes, versions, bytes }
}

fn group(group: Group) -> pb::KeyGroup {
    let Group { prefix, is_rest, usage } = group;
    pb::KeyGroup { prefix: prefix.into(), is_rest, usage: Some(key_usage(usage)) }
}

/// `Top`. If counting is disabled the total is omitted: zeros would suggest that there is no traffic.
pub fn top(net: &NetThreadState) -> Reply {
    let traffic = &net.shared.usage.traffic;
    let top = traffic.top();
    let response = pb::TopResponse {
        header: None,
        counted_ms: ms_since(top.began),
        total: traffic.is_on().then(|| load(&top.total)),
        prefixes: loads(top.prefixes, |prefix| pb::NamedLoad {
            prefix: prefix.into(),
            ..<_>::default()
        }),
        users: loads(top.users, |name| named(String::from_utf8_lossy(&name).into_owned())),
        addresses: loads(top.addresses, |name| named(address_text(&name))),
        // Only `etchctl` 0.8.0 reads this field.
        has_costs: true,
        has_failures: true,
    };
    Reply::new(net.member.store.revision(), response.encode_to_vec().into())
}

/// The milliseconds since `began`.
pub fn ms_since(began: Instant) -> u64 {
    u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX)
}

fn named(name: String) -> pb::NamedLoad {
    pb::NamedLoad { name, ..pb::NamedLoad::default() }
}

fn loads(names: Names, named: impl Fn(Vec<u8>) -> pb::NamedLoad) -> Vec<pb::NamedLoad> {
    let loads = names.into_iter().map(|(name, (since, counted))| pb::NamedLoad {
        counted_ms: ms_since(since),
        load: Some(load(&counted)),
        ..named(name)
    });
    loads.collect()
}

fn load(load: &Load) -> pb::Load {
    pb::Load {
        reads: load.reads,
        writes: load.writes,
        leases: load.leases,
        watches: load.watches,
        others: load.others,
        events: load.events,
        received_bytes: load.received,
        sent_bytes: load.sent,
        time_us: load.time_us,
        connections: load.connections,
        watchers: load.watchers,
        failed: load.failed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_default_to_those_of_the_flags() {
        let own = own_levels(&Traffic::new(Levels::new(b":/", 1)));
        let of = |separators: &'static str, depth, own_depth| {
            let separators = separators.into();
            levels(&pb::UsageRequest { separators, depth, own_depth, ..<_>::default() }, &own)
        };
        assert_eq!(of("", 2, true), Levels::new(b":/", 1));
        assert_eq!(of("", 2, false), Levels::new(b":/", 2));
        assert_eq!(of(".", 0, false), Levels::new(b".", 0));
        let uncounted = own_levels(&Traffic::new(Levels::new(b":", 0)));
        assert_eq!(uncounted, Levels::new(b":", 2));
    }
}
