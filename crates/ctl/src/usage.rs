//! `usage`: shows the space that keys take, grouped by prefix. Calls etch's `Usage` method; on
//! etcd, scans all keys instead.

use std::collections::BTreeMap;

use bytes::Bytes;
use etch_api::levels::Levels;
use etch_cli::{Command, Failure, Flag, Matches};
use etch_client::etchpb::usage_request::Order;
use etch_client::etchpb::{KeyGroup, KeyUsage, UsageRequest, UsageResponse};
use etch_client::{Client, Code, Error};
use prost::Message as _;

use crate::connect::Ctl;
use crate::fail::failed;
use crate::{bad_args, bad_feature, groups, words};

const LONG: &str = "Shows the space that keys take in the database: all stored versions, and only the latest ones (LIVE).
The keys below the prefix are grouped by the parts between separators, and the largest groups are shown.

etcd does not have these numbers: etchctl then reads all keys, which takes time, and counts only their latest versions.";

/// The valid values of `--sort`.
const SORTS: &[&str] = &["bytes", "live", "versions", "keys"];

/// Returns the definition of the `usage` command.
pub fn command() -> Command {
    let short = "Shows the space that keys take, by prefix";
    Command::new("usage [options] [prefix]", short, run)
        .long(LONG)
        .example("  etchctl usage\n  etchctl usage /registry/pods/ --sort=keys")
        .group(groups::CLUSTER)
        .own()
        .flags(vec![
            Flag::uint32(
                "depth",
                0,
                "Parts of a key that make a group (if 0: 1 behind a prefix, otherwise the server's --usage-depth)",
            ),
            Flag::text(
                "separators",
                "",
                "Characters that end a part of a key (if not given, the server's --usage-separators)",
            ),
            Flag::text("sort", "bytes", "Order of the groups; bytes, live, versions, or keys")
                .values(SORTS),
            Flag::uint32("limit", 20, "Maximum number of groups"),
        ])
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let request = request(matches)?;
    let ctl = Ctl::new(matches)?;
    let asked = ctl.try_ask({
        let request = request.clone();
        async |client| client.usage(request).await
    });
    let answer = match asked {
        Err(error) if is_unknown(&error) => {
            eprintln!(
                "The server is etcd, which does not count usage: reading all keys; older versions are not counted."
            );
            ctl.run(count(&ctl.client, &request)).map_err(failed)?
        }
        asked => asked.map_err(failed)?,
    };
    ctl.display.usage(&answer)
}

/// Returns `true` if the server does not implement the called method.
pub fn is_unknown(error: &Error) -> bool {
    matches!(error, Error::Refused(refusal) if refusal.code == Code::Unimplemented)
}

fn request(matches: &Matches) -> Result<UsageRequest, Failure> {
    let prefix = match &matches.args[..] {
        [] => Bytes::new(),
        [prefix] => words::bytes(prefix),
        _ => return Err(bad_args("usage command needs one argument as prefix, or none")),
    };
    let order = match matches.text("sort") {
        "bytes" => Order::Bytes,
        "live" => Order::LiveBytes,
        "versions" => Order::Versions,
        "keys" => Order::Keys,
        other => return Err(bad_feature(format!("bad sort order {other}"))),
    };
    let separators = words::bytes(matches.text("separators"));
    if separators.is_empty() && matches.is_given("separators") {
        return Err(bad_args("--separators needs a character"));
    }
    let number = |name| u32::try_from(matches.unsigned(name)).unwrap_or(u32::MAX);
    // `own_depth` asks the server to use its `--usage-depth`. etcd lacks that flag, so
    // `depth` is the fallback.
    let (depth, own_depth) = match number("depth") {
        0 if prefix.is_empty() => (2, true),
        0 => (1, false),
        depth => (depth, false),
    };
    let limit = number("limit");
    Ok(UsageRequest { prefix, depth, separators, order: order.into(), limit, own_depth })
}

/// Computes the usage on the client by reading all keys, for a server without the `Usage` method.
async fn count(client: &Client, request: &UsageRequest) -> etch_client::Result<UsageResponse> {
    let mut counted = UsageCounter::new(request);
    let mut pieces = client.get(request.prefix.clone()).prefix().serializable().stream();
    let mut header = None;
    while let Some(piece) = pieces.next().await {
        let piece = piece?;
        header = piece.header.or(header);
        piece.kvs.iter().for_each(|kv| counted.add(kv));
    }
    Ok(UsageResponse { header, ..counted.finish(request) })
}

struct UsageCounter {
    base: usize,
    levels: Levels,
    groups: BTreeMap<(Bytes, bool), KeyUsage>,
}

impl UsageCounter {
    fn new(request: &UsageRequest) -> Self {
        let separators = if request.separators.is_empty() { b"/" } else { &request.separators[..] };
        let levels = Levels::new(separators, request.depth as usize);
        Self { base: request.prefix.len(), levels, groups: BTreeMap::new() }
    }

    fn add(&mut self, kv: &etch_client::KeyValue) {
        let (end, is_rest) = match self.levels.prefix_len(&kv.key, self.base) {
            Ok(end) => (end, false),
            Err(end) => (end, true),
        };
        let group = (Bytes::copy_from_slice(&kv.key[..end]), is_rest);
        let usage = self.groups.entry(group).or_default();
        usage.keys += 1;
        usage.live_bytes += kv.encoded_len() as u64;
    }

    fn finish(self, request: &UsageRequest) -> UsageResponse {
        let groups = self.groups.into_iter();
        let mut groups: Vec<KeyGroup> = groups
            .map(|((prefix, is_rest), usage)| KeyGroup { prefix, is_rest, usage: Some(usage) })
            .collect();
        let size = |group: &KeyGroup| {
            let usage = group.usage.unwrap_or_default();
            if request.order() == Order::Keys { usage.keys } else { usage.live_bytes }
        };
        groups.sort_by_key(|group| std::cmp::Reverse(size(group)));
        let limit = if request.limit == 0 { usize::MAX } else { request.limit as usize };
        let others = groups.split_off(limit.min(groups.len()));
        let named = sum(&groups);
        let others = sum(&others);
        let total = KeyUsage {
            keys: named.keys + others.keys,
            live_bytes: named.live_bytes + others.live_bytes,
            ..KeyUsage::default()
        };
        UsageResponse { header: None, total: Some(total), groups, others: Some(others) }
    }
}

fn sum(groups: &[KeyGroup]) -> KeyUsage {
    let mut sum = KeyUsage::default();
    for usage in groups.iter().filter_map(|group| group.usage) {
        sum.keys += usage.keys;
        sum.live_bytes += usage.live_bytes;
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::words::tests::matches;

    fn asked(line: &str) -> Result<UsageRequest, Failure> {
        request(&matches(command().flags, line)?)
    }

    #[test]
    fn a_prefix_is_grouped_one_level_down() {
        let request = asked("/registry/ --sort=keys").expect("valid");
        assert_eq!((request.depth, request.order(), request.limit), (1, Order::Keys, 20));
        assert!(!request.own_depth && request.separators.is_empty());
        let request = asked("").expect("valid");
        assert_eq!((request.depth, request.own_depth), (2, true));
        let request = asked("--depth=3 --separators=:").expect("valid");
        assert_eq!(
            (request.depth, request.own_depth, &request.separators[..]),
            (3, false, &b":"[..])
        );
        for wrong in ["a b", "--sort=size", "--separators=", "--depth=-1"] {
            assert!(asked(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn keys_of_an_etcd_are_counted_by_their_latest_versions() {
        let request = asked("a/ --limit=1").expect("valid");
        let mut counted = UsageCounter::new(&request);
        let mut bytes = 0;
        for (key, len) in [("a/b/1", 5), ("a/b/2", 5), ("a/c", 3)] {
            let value = vec![0; len].into();
            let kv = etch_client::KeyValue { key: key.into(), value, version: 1, ..<_>::default() };
            bytes += kv.encoded_len() as u64;
            counted.add(&kv);
        }
        let answer = counted.finish(&request);
        assert_eq!((answer.groups.len(), &answer.groups[0].prefix[..]), (1, &b"a/b/"[..]));
        assert_eq!(
            (answer.others.unwrap_or_default().keys, answer.total.unwrap_or_default().live_bytes),
            (1, bytes)
        );
    }
}
