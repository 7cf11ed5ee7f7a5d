//! `get`: reads a key or a range of keys. Large ranges are streamed.

use std::time::Duration;

use etch_cli::columns::visible;
use etch_cli::{Command, Failure, Flag, Matches};
use etch_client::{Client, Error, EtcdError, Get, RangeStream, SortOrder, SortTarget, pb};

use crate::connect::{Ctl, span};
use crate::display::{Display, Format, decoded, print};
use crate::fail::failed;
use crate::read_ahead::ReadAhead;
use crate::{bad_args, bad_feature, exit, follow, groups, surplus, trace, words};

/// Returns the definition of the `get` command.
pub fn command() -> Command {
    let usage = "get [options] <key> [range_end]";
    let flags = flags().into_iter().chain(decoded::flags()).chain(own_flags()).collect();
    Command::new(usage, "Gets the key or a range of keys", run).group(groups::KV).flags(flags)
}

fn own_flags() -> [Flag; 3] {
    [
        Flag::switch(
            "raw",
            "Print exactly the bytes of one value, and fail if the key does not exist",
        ),
        Flag::switch("wait", "Wait until the key, or a key of the range, exists"),
        Flag::duration("wait-timeout", 0, "Fail if --wait takes longer (0 is no limit)")
            .with_units(),
    ]
    .map(Flag::own)
}

/// Returns the flags of `get`, which `get` lines in `txn` also accept.
pub fn flags() -> Vec<Flag> {
    let sort_by = "Sort target; CREATE, KEY, MODIFY, VALUE, or VERSION";
    vec![
        Flag::text("consistency", "l", "Linearizable(l) or Serializable(s)").values(&["l", "s"]),
        Flag::text("order", "", "Order of results; ASCEND or DESCEND (ASCEND by default)")
            .values(&["ASCEND", "DESCEND"]),
        Flag::text("sort-by", "", sort_by).values(&["CREATE", "KEY", "MODIFY", "VALUE", "VERSION"]),
        Flag::int("limit", 0, "Maximum number of results"),
        Flag::switch("prefix", "Get keys with matching prefix"),
        Flag::switch(
            "from-key",
            "Get keys that are greater than or equal to the given key using byte compare",
        ),
        Flag::int("rev", 0, "Specify the kv revision"),
        Flag::switch("keys-only", "Get only the keys"),
        Flag::switch("count-only", "Get only the count"),
        Flag::switch(
            "print-value-only",
            "Only write values when using the \"simple\" output format",
        ),
        Flag::int("min-create-rev", 0, "Minimum create revision"),
        Flag::int("max-create-rev", 0, "Maximum create revision"),
        Flag::int("min-mod-rev", 0, "Minimum modification revision"),
        Flag::int("max-mod-rev", 0, "Maximum modification revision"),
        Flag::switch("stream", "Use the RangeStream RPC"),
    ]
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let request = request(matches)?.into_request();
    check_own_flags(matches, &request)?;
    let waits = matches.is_on("wait");
    if waits && !matches.is_on("debug") {
        trace::connections("get");
    }
    let mut ctl = if waits { Ctl::for_long_run(matches)? } else { Ctl::new(matches)? };
    ctl.display.value_only = matches.is_on("print-value-only");
    ctl.display.set_decode(matches, request.keys_only)?;
    let refused = refused(matches, &ctl.display);
    let is_raw = matches.is_on("raw");
    if is_raw && (ctl.display.format != Format::Simple || ctl.display.hex) {
        return Err(bad_args("--raw is only for `--write-out=simple`, without `--hex`"));
    }
    if !waits && refused.is_none() && ctl.display.format != Format::Table && is_long(&request) {
        return ctl.run(print_long(&ctl, request));
    }
    let key = visible(&request.key);
    let answer = if waits {
        refused.clone().map_or(Ok(()), Err)?;
        ctl.run(wait(&ctl, request))?
    } else if matches.is_on("stream") {
        ctl.ask(async |client| gather(stream(&client, request)).await)?
    } else {
        ctl.ask(async |client| client.kv().range(client.options().clone(), request).await)?
    };
    // As in etcdctl, an error from the cluster takes precedence over an unsuitable output format.
    match refused {
        Some(failure) => Err(failure),
        None if !is_raw => ctl.display.get(&answer),
        None => match answer.kvs.first() {
            Some(kv) => print(&kv.value),
            None => Err(Failure::new(exit::ERROR, format!("the key {key} does not exist"))),
        },
    }
}

/// Refuses the flags that `--raw` and `--wait` would ignore.
fn check_own_flags(matches: &Matches, request: &pb::RangeRequest) -> Result<(), Failure> {
    let has_no_value = request.keys_only || request.count_only || matches.is_on("decode");
    if matches.is_on("raw") && (has_no_value || !request.range_end.is_empty()) {
        return Err(bad_args(
            "--raw needs one key, without --keys-only, --count-only and --decode",
        ));
    }
    if matches.is_on("wait") && (request.revision > 0 || request.serializable || request.count_only)
    {
        return Err(bad_args("--wait cannot be set with --rev, --consistency=s or --count-only"));
    }
    if matches.is_given("wait-timeout")
        && (!matches.is_on("wait") || matches.duration_ns("wait-timeout") < 0)
    {
        return Err(bad_args("--wait-timeout needs --wait, and cannot be negative"));
    }
    Ok(())
}

/// Waits until `request` finds a key, for at most `--wait-timeout`.
async fn wait(ctl: &Ctl, request: pb::RangeRequest) -> Result<pb::RangeResponse, Failure> {
    let limit = span(&ctl.matches, "wait-timeout");
    let limit = if limit.is_zero() { Duration::MAX } else { limit };
    let why = format!("--wait-timeout has passed while waiting for {}", visible(&request.key));
    let answer = tokio::time::timeout(limit, follow::wait_for(&ctl.client, request)).await;
    answer.map_err(|_| Failure::new(exit::ERROR, why))?
}

/// Returns an error if the output format does not support `--count-only` or `--print-value-only`.
fn refused(matches: &Matches, display: &Display) -> Option<Failure> {
    if matches.is_on("count-only") && display.format != Format::Fields {
        return Some(bad_args("--count-only is only for `--write-out=fields`"));
    }
    if matches.is_on("print-value-only") && display.format != Format::Simple {
        return Some(bad_args("print-value-only is only for `--write-out=simple`"));
    }
    None
}

/// Returns `true` if the response may be too large to hold in memory, and can be streamed.
/// Streaming requires key order and no revision filters, because sorting and filtering read all
/// keys before the first result is known.
fn is_long(request: &pb::RangeRequest) -> bool {
    const SHORT: i64 = 1000;
    // A sort target other than the key implies sorting, even without a sort order.
    let in_order = request.sort_order == SortOrder::None as i32
        && request.sort_target == SortTarget::Key as i32;
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    let few = request.count_only || (1..=SHORT).contains(&request.limit);
    !request.range_end.is_empty() && in_order && filters == [0; 4] && !few
}

fn stream(client: &Client, request: pb::RangeRequest) -> RangeStream {
    client.kv().range_stream(client.options().clone(), request)
}

/// Streams and prints a range. `--command-timeout` applies to each chunk.
async fn print_long(ctl: &Ctl, mut request: pb::RangeRequest) -> Result<(), Failure> {
    let mut out = Vec::new();
    // All formats except simple begin with the header, but a stream sends the header last. So fetch
    // a header first, and read the keys at its revision.
    if ctl.display.format != Format::Simple {
        let head = pb::RangeRequest { limit: 1, ..request.clone() };
        let asked = ctl.client.kv().range(ctl.client.options().clone(), head);
        let answer = in_time(ctl, asked).await?.map_err(failed)?;
        if !answer.more {
            return ctl.display.get(&answer);
        }
        if request.revision <= 0 {
            request.revision = answer.header.map_or(0, |header| header.revision);
        }
        ctl.display.get_head(answer.header.as_ref(), &mut out);
    }
    let mut stream = ReadAhead::new(stream(&ctl.client, request.clone()));
    let mut next = in_time(ctl, stream.next()).await?;
    if matches!(&next, Some(Err(why)) if why.is(EtcdError::NotSupportedForLearner)) {
        // A learner serves serializable reads but not `RangeStream`, so read in pages instead.
        let options = ctl.client.options().clone();
        stream = ReadAhead::new(RangeStream::by_pages(ctl.client.kv(), options, request));
        next = in_time(ctl, stream.next()).await?;
    }
    let mut end = (false, 0);
    let mut first = true;
    while let Some(piece) = next {
        let piece = piece.map_err(failed)?;
        ctl.display.get_keys(&piece.kvs, first, &mut out);
        print(&out)?;
        out.clear();
        first &= piece.kvs.is_empty();
        end = (piece.more, piece.count);
        next = in_time(ctl, stream.next()).await?;
    }
    ctl.display.get_tail(end.0, end.1, &mut out);
    print(&out)
}

/// Awaits `work`, and fails if it takes longer than `--command-timeout`.
pub async fn in_time<T>(ctl: &Ctl, work: impl Future<Output = T>) -> Result<T, Failure> {
    let late = |_| failed(Error::Deadline { sent: true });
    tokio::time::timeout(ctl.limit(), work).await.map_err(late)
}

/// Collects the chunks of a range stream into one response.
async fn gather(mut stream: RangeStream) -> etch_client::Result<pb::RangeResponse> {
    let mut whole = pb::RangeResponse::default();
    while let Some(piece) = stream.next().await {
        let piece = piece?;
        let mut kvs = std::mem::take(&mut whole.kvs);
        kvs.extend(piece.kvs);
        whole = pb::RangeResponse { kvs, ..piece };
    }
    Ok(whole)
}

/// Refuses flags that exclude each other.
pub fn check_range(prefix: bool, from_key: bool, has_end: bool) -> Result<(), Failure> {
    if prefix && from_key {
        let why = "`--prefix` and `--from-key` cannot be set at the same time, choose one";
        return Err(bad_args(why));
    }
    if has_end && (prefix || from_key) {
        let why =
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set";
        return Err(bad_args(why));
    }
    Ok(())
}

/// Builds the range request from the arguments and flags.
pub fn request(matches: &Matches) -> Result<Get, Failure> {
    let Some(key) = matches.args.first() else {
        let why = "get command needs one argument as key and an optional argument as range_end";
        return Err(bad_args(why));
    };
    let prefix = matches.is_on("prefix");
    let from_key = matches.is_on("from-key");
    check_range(prefix, from_key, false)?;
    if matches.is_on("keys-only") && matches.is_on("count-only") {
        let why = "`--keys-only` and `--count-only` cannot be set at the same time, choose one";
        return Err(bad_args(why));
    }
    let serializable = is_serializable(matches.text("consistency"))?;
    let end = matches.args.get(1);
    check_range(prefix, from_key, end.is_some())?;
    surplus::check_keys(matches, &matches.args)?;
    let (target, order) = sort(matches)?;
    let mut get = etch_client::get(words::bytes(key)).limit(matches.number("limit"));
    if let Some(end) = end {
        get = get.range(words::bytes(end));
    }
    if prefix {
        get = get.prefix();
    }
    if from_key {
        get = get.from_key();
    }
    if serializable {
        get = get.serializable();
    }
    if matches.number("rev") > 0 {
        get = get.rev(matches.number("rev"));
    }
    if matches.is_on("keys-only") {
        get = get.keys_only();
    }
    if matches.is_on("count-only") {
        get = get.count_only();
    }
    filter(matches, get.sort(target, order))
}

/// Parses `--consistency`. Returns `true` for serializable, and `false` for linearizable.
pub fn is_serializable(consistency: &str) -> Result<bool, Failure> {
    match consistency {
        "s" => Ok(true),
        "l" => Ok(false),
        other => {
            let other = etch_gotext::quote(other);
            Err(bad_feature(format!("unknown consistency flag {other}")))
        }
    }
}

fn sort(matches: &Matches) -> Result<(SortTarget, SortOrder), Failure> {
    let order = matches.text("order");
    let target = matches.text("sort-by");
    let by = match order.to_uppercase().as_str() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(bad_feature(format!("bad sort order {order}"))),
    };
    let of = match target.to_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(bad_feature(format!("bad sort target {target}"))),
    };
    Ok((of, by))
}

fn filter(matches: &Matches, mut get: Get) -> Result<Get, Failure> {
    let bounds = |what: &str, least: i64, most: i64| {
        if most > 0 && least > most {
            let why = format!("getMin{what}Rev(={least}) > getMax{what}Rev(={most})");
            return Err(bad_feature(why));
        }
        Ok((least, most))
    };
    let number = |flag| matches.number(flag).max(0);
    let (least, most) = bounds("Create", number("min-create-rev"), number("max-create-rev"))?;
    get = get.min_create_rev(least).max_create_rev(most);
    let (least, most) = bounds("Mod", number("min-mod-rev"), number("max-mod-rev"))?;
    Ok(get.min_mod_rev(least).max_mod_rev(most))
}

#[cfg(test)]
mod tests {
    use super::*;
    use etch_client::KeyRange;

    fn asked(line: &str) -> Result<pb::RangeRequest, Failure> {
        crate::words::tests::matches(flags(), line).and_then(|m| request(&m)).map(Get::into_request)
    }

    #[test]
    fn flags_make_the_request() {
        let all = asked("'' --prefix --rev 7 --keys-only").expect("right");
        let range = KeyRange::All;
        assert_eq!(KeyRange::new(all.key.clone(), all.range_end.clone()), range);
        assert_eq!((all.revision, all.keys_only), (7, true));
        let sorted = asked("a --order descend --sort-by=MODIFY").expect("right");
        assert_eq!(sorted.sort_order, SortOrder::Descend as i32);
        assert_eq!(sorted.sort_target, SortTarget::Mod as i32);
    }

    #[test]
    fn wrong_calls_are_refused_in_etcdctls_words() {
        let rows = [
            (
                "",
                128,
                "get command needs one argument as key and an optional argument as range_end",
            ),
            ("a --order x", 4, "bad sort order x"),
            ("a --consistency x", 4, "unknown consistency flag \"x\""),
            ("a --min-mod-rev 3 --max-mod-rev 2", 4, "getMinModRev(=3) > getMaxModRev(=2)"),
            (
                "a b --prefix",
                128,
                "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
            ),
        ];
        for (line, code, why) in rows {
            assert_eq!(asked(line), Err(Failure::new(code, why)), "{line}");
        }
    }

    #[test]
    fn only_what_can_come_in_pieces_is_streamed() {
        let long = |line| is_long(&asked(line).expect("right"));
        assert!(long("a --prefix"));
        assert!(long("a b --limit 100000"));
        assert!(long("a --from-key --order ascend"));
        for short in [
            "a",
            "a --prefix --limit 5",
            "a --prefix --order descend",
            "a --prefix --sort-by MODIFY",
            "a b --min-mod-rev 2",
        ] {
            assert!(!long(short), "{short}");
        }
    }
}
