//! `ls`: lists one level of keys, like a directory.
//!
//! It reads a page of keys, and continues after the folder of the page's last key. The server
//! counts all keys of a range despite the limit, so a range with many keys is split in two. The
//! parts are read at the same time, which also hides the latency of the network.

use std::collections::BTreeMap;

use bytes::Bytes;
use etch_api::range::prefix_end;
use etch_cli::columns::visible;
use etch_cli::progress::Progress;
use etch_cli::{Command, Failure, Matches, print};
use etch_client::{GetResponse, KeyRange};
use etch_values::View;
use futures_util::future::try_join_all;

use crate::connect::Ctl;
use crate::{bad_args, groups, words};

const LONG: &str = "Lists the keys and folders directly below a prefix, at one revision. A folder is a prefix that ends in /.";
/// The maximum number of keys in a response.
const PAGE: i64 = 500;
/// The maximum number of pages that are requested at the same time.
const IN_FLIGHT: usize = 16;
/// The `range_end` of a range that has no end.
const NO_END: &[u8] = b"\0";

/// Returns the definition of the `ls` command.
pub fn command() -> Command {
    Command::new("ls [prefix]", "Lists one level of keys, like a directory", run)
        .long(LONG)
        .example("  etchctl ls\n  etchctl ls shop/")
        .group(groups::KV)
        .own()
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let prefix = match &matches.args[..] {
        [] => Bytes::new(),
        [prefix] => words::bytes(prefix),
        _ => return Err(bad_args("ls command needs one argument as prefix, or none")),
    };
    let ctl = Ctl::new(matches)?;
    let is_json = ctl.display.is_json()?;
    let mut progress = Progress::counting("listing", "names", None).or_lines();
    let unread = BTreeMap::from([KeyRange::prefix(prefix.clone()).to_parts()]);
    let mut listing = Listing { base: prefix.len(), unread, names: BTreeMap::new() };
    let mut revision = 0;
    while !listing.unread.is_empty() {
        let ranges: Vec<_> =
            std::iter::from_fn(|| listing.unread.pop_first()).take(IN_FLIGHT).collect();
        let pages = ctl.ask(async |client| {
            let read = |(start, end): &(Bytes, Bytes)| {
                let get = client.get(start.clone()).range(end.clone());
                get.rev(revision).keys_only().limit(PAGE).into_future()
            };
            try_join_all(ranges.iter().map(read)).await
        })?;
        if revision == 0 {
            revision = pages[0].header.unwrap_or_default().revision;
        }
        let before = listing.names.len();
        ranges.into_iter().zip(pages).for_each(|((_, end), page)| listing.add(&page, end));
        progress.add((listing.names.len() - before) as u64);
    }
    drop(progress);
    let names = listing.names.iter();
    if !is_json {
        return print(names.map(|(name, _)| visible(name) + "\n").collect::<String>().as_bytes());
    }
    let object = |(name, is_folder): (&Vec<u8>, &bool)| {
        format!(r#"{{{},"folder":{is_folder}}}"#, View::default().json_fields(name, &[]))
    };
    print(format!("[{}]\n", names.map(object).collect::<Vec<_>>().join(",")).as_bytes())
}

struct Listing {
    /// The length of the prefix.
    base: usize,
    /// The start and end of each range that is still to be read. No range begins within a folder.
    unread: BTreeMap<Bytes, Bytes>,
    /// The keys and folders, each with whether it is a folder.
    names: BTreeMap<Vec<u8>, bool>,
}

impl Listing {
    /// Adds the first page of a range that ends at `end`.
    fn add(&mut self, page: &GetResponse, end: Bytes) {
        let mut last = None;
        for kv in &page.kvs {
            let slash = kv.key[self.base..].iter().position(|byte| *byte == b'/');
            let name = slash.map_or(&kv.key[..], |at| &kv.key[..=self.base + at]);
            if last.replace((name, slash.is_some())).is_none_or(|(last, _)| last != name) {
                self.names.insert(name.to_vec(), slash.is_some());
            }
        }
        let Some((name, is_folder)) = last.filter(|_| page.more) else { return };
        let next = if is_folder { prefix_end(name) } else { [name, b"\0"].concat().into() };
        let is_before_end = |key: &Bytes| end == NO_END || *key < end;
        if !is_before_end(&next) {
            return;
        }
        let mut ends = (self.base + 1..=name.len()).map(|length| prefix_end(&name[..length]));
        match ends.find(|middle| page.count > 4 * PAGE && next < *middle && is_before_end(middle)) {
            Some(middle) => self.unread.extend([(next, middle.clone()), (middle, end)]),
            None => self.unread.extend([(next, end)]),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use etch_client::KeyValue;

    use super::*;

    /// Lists `keys` and checks the result. Returns the numbers of transferred and counted keys.
    fn list(keys: impl Iterator<Item = Vec<u8>>) -> (usize, usize) {
        let keys = Vec::from_iter(keys.collect::<BTreeSet<_>>());
        let unread = BTreeMap::from([KeyRange::All.to_parts()]);
        let mut listing = Listing { base: 0, unread, names: BTreeMap::new() };
        let (mut transferred, mut counted) = (0, 0);
        while let Some((start, end)) = listing.unread.pop_first() {
            let rest = &keys[keys.partition_point(|key| key[..] < start[..])..];
            let count = rest.partition_point(|key| end == NO_END || key[..] < end[..]);
            let kv = |key: &Vec<u8>| KeyValue { key: key.clone().into(), ..KeyValue::default() };
            let kvs: Vec<_> = rest[..count].iter().take(PAGE as usize).map(kv).collect();
            (transferred, counted) = (transferred + kvs.len(), counted + count);
            let more = kvs.len() < count;
            listing.add(&GetResponse { kvs, more, count: count as i64, header: None }, end);
        }
        let wanted = keys.iter().filter_map(|key| key.split_inclusive(|byte| *byte == b'/').next());
        assert!(listing.names.keys().map(Vec::as_slice).eq(wanted.collect::<BTreeSet<_>>()));
        (transferred, counted)
    }

    #[test]
    fn a_large_folder_costs_one_page() {
        let keys = (0..10_000).map(|n| format!("{}/{n}", n % 4).into_bytes());
        assert_eq!(list(keys).0, 4 * PAGE as usize);
    }

    #[test]
    fn the_server_does_not_count_all_keys_for_each_page() {
        // Without the splits, the server would count each key 100 times.
        let keys = (0..100_000).map(|n| format!("tenant-{:05}/{n}", n / 10).into_bytes());
        assert!(list(keys).1 < 25 * 100_000);
    }

    #[test]
    fn no_name_is_lost_at_the_end_of_a_range() {
        let bytes = [0, b'.', b'/', b'0', 0xff];
        let key =
            |n: u32| (0..=n.ilog(5)).map(|at| bytes[(n / 5u32.pow(at) % 5) as usize]).collect();
        list((1..20_000).map(key));
    }
}
