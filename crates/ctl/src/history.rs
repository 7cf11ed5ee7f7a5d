//! `history`: the versions of a key that are not compacted. They are read with a watch, so it works
//! with etcd too.

use std::collections::{BTreeMap, VecDeque};
use std::io::{IsTerminal as _, stdout};
use std::time::Duration;

use etch_cli::columns::{columns, shorten, visible};
use etch_cli::progress::Progress;
use etch_cli::{Command, Failure, Flag, Matches, print_line};
use etch_client::{Client, Compare, Error, EtcdError, KeyValue, Watch, put};
use etch_values::{Decoded, View};

use crate::connect::Ctl;
use crate::display::{Display, Format, decoded, json, print};
use crate::fail::failed;
use crate::{bad_args, exit, groups, words};

const LONG: &str = "Lists the versions of a key since the last compaction, newest first, also if the key is deleted.
A version is named by its revision in this list. Objects of Kubernetes are shown as YAML, without the data of Secrets.";
/// How often a progress request is repeated. The server answers one only once the watch has caught
/// up.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);
const SUMMARY_WIDTH: usize = 60;

/// Returns the definition of the `history` command.
pub fn command() -> Command {
    Command::new("history [options] <key>", "Shows the earlier versions of a key, or puts one back", run)
        .long(LONG)
        .example("  etchctl history config\n  etchctl history config --diff 17\n  etchctl history config --put-back 17\n  etchctl history --deleted /registry/pods/\n  etchctl history --prefix shop/ --since 17")
        .group(groups::KV)
        .own()
        .flags(vec![
            Flag::int("limit", 20, "Maximum number of versions in the list (0 is no limit)"),
            Flag::int("rev", 0, "Print the value of this revision"),
            Flag::int("diff", 0, "Print the changes from this revision to --rev, or else to the present"),
            Flag::int("put-back", 0, "Write the value of this revision again. A key that exists keeps its lease, and a deleted key needs its old lease"),
            Flag::switch("show-secrets", "Print the data of Kubernetes' Secrets"),
            Flag::switch("show-managed-fields", "Print the managedFields of Kubernetes' objects"),
            Flag::switch("raw", "With --rev, print the stored bytes, also of an object of Kubernetes"),
            Flag::switch("deleted", "Take the key as a prefix, and list the keys with it that are deleted"),
            Flag::switch("prefix", "Take the key as a prefix, and list the changes of all keys with it"),
            Flag::int("since", 0, "With --prefix, list all changes after this revision"),
        ])
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let [key] = &matches.args[..] else {
        return Err(bad_args("history command needs one argument as key"));
    };
    let key = words::bytes(key).to_vec();
    let [rev, diff, put_back] = ["rev", "diff", "put-back"].map(|flag| matches.number(flag));
    if put_back != 0 && (rev, diff) != (0, 0) {
        return Err(bad_args("`--put-back` cannot be set with `--rev` or `--diff`"));
    }
    let is_list = (rev, diff, put_back) == (0, 0, 0);
    if matches.is_on("deleted") && !is_list {
        return Err(bad_args("`--deleted` cannot be set with `--rev`, `--diff` or `--put-back`"));
    }
    if matches.is_on("prefix") && (!is_list || matches.is_on("deleted")) {
        return Err(bad_args(
            "`--prefix` cannot be set with `--rev`, `--diff`, `--put-back` or `--deleted`",
        ));
    }
    if matches.is_given("since") && (!matches.is_on("prefix") || matches.number("since") < 0) {
        return Err(bad_args("`--since` needs `--prefix`, and cannot be negative"));
    }
    if matches.is_on("raw") && (rev == 0 || diff != 0) {
        return Err(bad_args("`--raw` needs `--rev`, without `--diff`"));
    }
    let ctl = Ctl::new(matches)?;
    if ctl.display.format != Format::Simple && !(is_list && ctl.display.format == Format::Json) {
        return Err(ctl.display.unsupported());
    }
    let limit = usize::try_from(matches.number("limit")).ok().filter(|limit| is_list && *limit > 0);
    let limit = limit.unwrap_or(usize::MAX);
    if matches.is_on("deleted") {
        return list_deleted(&ctl, &key, limit);
    }
    if matches.is_on("prefix") {
        let lists_all = matches.is_given("since") && !matches.is_given("limit");
        return list_changes(&ctl, &key, if lists_all { usize::MAX } else { limit });
    }
    let mut kept = VecDeque::new();
    let keep = |kv: KeyValue| {
        if is_list || [rev, diff, put_back].contains(&kv.mod_revision) {
            kept.push_front(kv);
            // Keep one version more than the limit, to show what the oldest listed version has
            // changed.
            kept.truncate(limit.saturating_add(1));
        }
    };
    let (present, compacted) = ctl
        .run(read(&ctl.client.with_timeout(ctl.limit()), &key, ctl.limit(), keep))
        .map_err(failed)?;
    let view = decoded::view(matches);
    if is_list {
        if kept.is_empty() && ctl.display.format != Format::Json {
            return Err(nothing_found("the key has no versions", compacted));
        }
        return list(ctl.display.format, kept.make_contiguous(), limit, view);
    }
    let version = |revision: i64| {
        let found = kept.iter().find(|kv| kv.mod_revision == revision);
        found.ok_or_else(|| no_version(revision, compacted))
    };
    let value = |revision: i64| match version(revision)? {
        kv if is_deletion(kv) => {
            Err(Failure::new(exit::ERROR, format!("revision {revision} has deleted the key")))
        }
        kv => Ok(kv),
    };
    if put_back != 0 {
        return write(&ctl, value(put_back)?, present.as_ref());
    }
    if diff == 0 {
        return print_value(ctl.display, value(rev)?, view, matches.is_on("raw"));
    }
    let new = if rev == 0 { present.as_ref() } else { Some(version(rev)?) };
    let [old, new] = [Some(version(diff)?), new]
        .map(|kv| kv.filter(|kv| !is_deletion(kv)).map(|kv| &kv.value[..]));
    print(view.diff(&key, old, new).as_bytes())
}

/// Returns the failure for an empty list. `compacted` is the revision of the last compaction, or 0.
fn nothing_found(text: &str, compacted: i64) -> Failure {
    let since = if compacted > 0 { " since the last compaction" } else { "" };
    Failure::new(exit::ERROR, format!("{text}{since}"))
}

/// Returns the failure for a revision that is not in the key's history.
fn no_version(revision: i64, compacted: i64) -> Failure {
    let text = format!("the key has no version of revision {revision}");
    if (1..=compacted).contains(&revision) {
        return Failure::new(exit::ERROR, format!("{text}, or it is compacted"));
    }
    Failure::new(exit::ERROR, text).because(
        "that revision did not change the key; `history KEY` lists the revisions that did, and `get KEY --rev` \
         reads the key at any revision",
    )
}

fn is_hidden(kv: &KeyValue, view: View) -> bool {
    !view.shows_secrets
        && etch_values::is_secret(&kv.key, &kv.value, etch_values::decode(&kv.value).as_ref())
}

/// Prints the value of one version. Piped output is the raw stored bytes, unless the value is in a
/// Kubernetes storage format.
fn print_value(display: Display, kv: &KeyValue, view: View, is_raw: bool) -> Result<(), Failure> {
    let is_piped = !stdout().is_terminal() && etch_values::decode(&kv.value).is_none();
    if !(is_raw || is_piped || display.hex) {
        return print(view.text(&kv.key, &kv.value).as_bytes());
    }
    if is_hidden(kv, view) {
        return Err(bad_args("this prints the data of a Secret: add --show-secrets"));
    }
    if !display.hex {
        return print(&kv.value);
    }
    let mut out = Vec::new();
    Display { value_only: true, ..display }.key_value(kv, &mut out);
    print(&out)
}

/// Folds the changes below `prefix` up to the present into a value, oldest first. It begins after
/// the revision `since`, or else after the last compaction, whose revision (or 0) it returns too.
async fn changes<T: Default>(
    client: &Client,
    prefix: &[u8],
    since: Option<i64>,
    limit: Duration,
    mut add: impl FnMut(&mut T, KeyValue),
) -> Result<(T, i64), Error> {
    let counted = client.get(prefix.to_vec()).prefix().count_only().await?;
    let last = counted.header.unwrap_or_default().revision;
    if since > Some(last) {
        return Err(EtcdError::FutureRev.into());
    }
    let mut progress = Progress::counting("reading", "changes", None).or_lines();
    let (mut all, mut next, mut compacted) = (T::default(), since.unwrap_or(0) + 1, 0);
    while next <= last {
        let mut each = |kv| {
            progress.add(1);
            add(&mut all, kv);
        };
        let keys = client.watch(prefix.to_vec()).prefix();
        match watch(client, keys, &mut next, last, limit, &mut each).await {
            Err(Error::Compacted { revision }) if since.is_none() => {
                (all, next, compacted) = (T::default(), revision + 1, revision);
            }
            other => other?,
        }
    }
    Ok((all, compacted))
}

/// Lists the newest `limit` changes below `prefix`.
fn list_changes(ctl: &Ctl, prefix: &[u8], limit: usize) -> Result<(), Failure> {
    let Ctl { matches, display, .. } = ctl;
    let is_json = display.format == Format::Json;
    let keep = |kept: &mut VecDeque<KeyValue>, kv: KeyValue| {
        // Copy the bytes, because a `Bytes` slice would keep the whole response in memory.
        let value = if is_json { kv.value.to_vec() } else { Vec::new() };
        kept.push_front(KeyValue { key: kv.key.to_vec().into(), value: value.into(), ..kv });
        kept.truncate(limit.saturating_add(1));
    };
    let since = matches.is_given("since").then(|| matches.number("since"));
    let read = ctl.try_ask(async |client| changes(&client, prefix, since, ctl.limit(), keep).await);
    let (mut kept, compacted) = read.map_err(|error| match error {
        Error::Compacted { revision } => failed(error)
            .because(format!("the cluster still has the changes for --since {revision}")),
        _ => failed(error),
    })?;
    let kept = &*kept.make_contiguous();
    if is_json && kept.iter().take(limit).any(|kv| is_hidden(kv, decoded::view(matches))) {
        return Err(bad_args("`-w json` prints the data of Secrets: add --show-secrets"));
    }
    if compacted > 0 && kept.len() <= limit {
        eprintln!("The changes up to revision {compacted} are compacted.");
    }
    let row = |at: usize| {
        let change = match kept[at].version {
            0 => "deleted",
            1 => "created",
            _ => "changed",
        };
        vec![kept[at].mod_revision.to_string(), change.into(), visible(&kept[at].key)]
    };
    print_list(display.format, kept, limit, &["REVISION", "CHANGE", "KEY"], row)
}

/// Returns the deletions of the keys with `prefix` that have not been recreated, newest first, and
/// the revision of the last compaction, or 0.
async fn deletions(
    client: &Client,
    prefix: &[u8],
    limit: Duration,
) -> Result<(Vec<KeyValue>, i64), Error> {
    // Copy the key, because a `Bytes` slice would keep the whole response in memory.
    let note = |deleted: &mut BTreeMap<Vec<u8>, i64>, kv: KeyValue| {
        match is_deletion(&kv) {
            true => deleted.insert(kv.key.to_vec(), kv.mod_revision),
            false => deleted.remove(&kv.key[..]),
        };
    };
    let (deleted, compacted) = changes(client, prefix, None, limit, note).await?;
    let mut deleted: Vec<_> = deleted
        .into_iter()
        .map(|(key, mod_revision)| KeyValue {
            key: key.into(),
            mod_revision,
            ..KeyValue::default()
        })
        .collect();
    deleted.sort_by_key(|kv| std::cmp::Reverse(kv.mod_revision));
    Ok((deleted, compacted))
}

fn list_deleted(ctl: &Ctl, prefix: &[u8], limit: usize) -> Result<(), Failure> {
    let (deleted, compacted) = ctl
        .run(deletions(&ctl.client.with_timeout(ctl.limit()), prefix, ctl.limit()))
        .map_err(failed)?;
    if deleted.is_empty() && ctl.display.format != Format::Json {
        return Err(nothing_found("the prefix has no deleted keys", compacted));
    }
    let row = |at: usize| vec![deleted[at].mod_revision.to_string(), visible(&deleted[at].key)];
    print_list(ctl.display.format, &deleted, limit, &["REVISION", "KEY"], row)
}

fn print_list(
    format: Format,
    all: &[KeyValue],
    limit: usize,
    headings: &[&str],
    row: impl Fn(usize) -> Vec<String>,
) -> Result<(), Failure> {
    let shown = 0..all.len().min(limit);
    if format == Format::Json {
        let messages: Vec<String> = all[shown].iter().map(|kv| json::message(kv, false)).collect();
        print_line(&format!("[{}]", messages.join(",")))?;
    } else {
        print(columns(headings, &shown.map(row).collect::<Vec<_>>()).as_bytes())?;
    }
    if all.len() > limit {
        eprintln!("These are the newest {limit}; --limit 0 lists all.");
    }
    Ok(())
}

fn is_deletion(kv: &KeyValue) -> bool {
    kv.version == 0
}

/// Calls `each` for every uncompacted version of `key`, oldest first. Returns the current version,
/// and the revision of the last compaction, or 0. `limit` is the timeout for each response.
async fn read(
    client: &Client,
    key: &[u8],
    limit: Duration,
    mut each: impl FnMut(KeyValue),
) -> Result<(Option<KeyValue>, i64), Error> {
    let mut response = client.get(key.to_vec()).await?;
    let present = response.kvs.pop();
    let last =
        present.as_ref().map_or(response.header.unwrap_or_default().revision, |kv| kv.mod_revision);
    let mut compacted = 0;
    let mut next = 1;
    while next <= last {
        match watch(client, client.watch(key.to_vec()), &mut next, last, limit, &mut each).await {
            Err(Error::Compacted { revision }) => {
                let base = client.get(key.to_vec()).rev(revision).await?.kvs.pop();
                base.into_iter().filter(|kv| kv.mod_revision >= next).for_each(&mut each);
                (next, compacted) = (revision + 1, revision);
            }
            other => other?,
        }
    }
    Ok((present, compacted))
}

/// Returns `true` for etcd before 3.5.13, which can report progress for a watch that has not caught
/// up. Such a watch gets more time before each progress request.
async fn reports_progress_early(client: &Client) -> bool {
    let asked: Vec<_> =
        client.endpoints().into_iter().map(|endpoint| Box::pin(client.status(endpoint))).collect();
    let Ok((status, _)) = futures_util::future::select_ok(asked).await else { return false };
    status.version.split('.').map_while(|number| number.parse::<u32>().ok()).lt([3, 5, 13])
}

async fn watch(
    client: &Client,
    keys: Watch,
    next: &mut i64,
    last: i64,
    limit: Duration,
    each: &mut impl FnMut(KeyValue),
) -> Result<(), Error> {
    let interval = if reports_progress_early(client).await {
        20 * PROGRESS_INTERVAL
    } else {
        PROGRESS_INTERVAL
    };
    let mut stream = keys.rev(*next).await?;
    let mut waited = Duration::ZERO;
    while *next <= last {
        let Ok(response) = tokio::time::timeout(interval, stream.next()).await else {
            waited += interval;
            if waited > limit {
                return Err(Error::Deadline { sent: true });
            }
            client.request_progress().await?;
            continue;
        };
        let response = response.ok_or(Error::Closed)??;
        if response.is_progress() {
            *next = (*next).max(response.header.revision + 1);
        }
        for kv in response.events.into_iter().filter_map(|event| event.kv) {
            (*next, waited) = (kv.mod_revision + 1, Duration::ZERO);
            if kv.mod_revision <= last {
                each(kv);
            }
        }
    }
    Ok(())
}

fn list(format: Format, versions: &[KeyValue], limit: usize, view: View) -> Result<(), Failure> {
    if format == Format::Json && versions.iter().take(limit).any(|kv| is_hidden(kv, view)) {
        return Err(bad_args("`-w json` prints the data of this Secret: add --show-secrets"));
    }
    let row = |at: usize| {
        let kv = &versions[at];
        let revision = kv.mod_revision.to_string();
        if is_deletion(kv) {
            return vec![revision, "-".into(), "-".into(), "(deleted)".into()];
        }
        let summary = match etch_values::decode(&kv.value) {
            Some(Decoded::Object(object)) => {
                let name = format!("({} {})", object.kind(), object.text(&["metadata", "name"]));
                visible(name.as_bytes())
            }
            _ => view.text(&kv.key, &kv.value).trim_end().replace('\n', " "),
        };
        let size = etch_gotext::size(kv.value.len() as u64);
        let mut summary = shorten(&summary, SUMMARY_WIDTH);
        let changed =
            versions.get(at + 1).map(|older| etch_values::changed_fields(&older.value, &kv.value));
        if let Some(changed) = changed.filter(|changed| !changed.is_empty()) {
            summary += &format!(
                " {}",
                shorten(&visible(changed.join(", ").as_bytes()), 2 * SUMMARY_WIDTH)
            );
        }
        vec![revision, kv.version.to_string(), size, summary]
    };
    print_list(format, versions, limit, &["REVISION", "VERSION", "SIZE", "VALUE"], row)
}

/// Writes the version `old` again. A key that exists keeps its lease. A deleted key gets the lease of
/// that version, because a lock or a registration without its lease would stay for ever.
fn write(ctl: &Ctl, old: &KeyValue, present: Option<&KeyValue>) -> Result<(), Failure> {
    let (seen, lease) = present.map_or((0, old.lease), |kv| (kv.mod_revision, kv.lease));
    let guard = Compare::mod_revision(old.key.clone()).equal(seen);
    let op = put(old.key.clone(), old.value.clone()).lease(lease);
    match ctl.try_ask(async |client| client.txn().when(guard).then(op).await) {
        Ok(answer) if answer.succeeded => print_line("OK"),
        Ok(_) => {
            Err(Failure::new(exit::ERROR, "the key has changed meanwhile, and was left alone"))
        }
        Err(error) if error.is(EtcdError::LeaseNotFound) => {
            let why = format!("the key was not put back, because its lease {lease:016x} has ended");
            let advice = "to create a key that never expires, use `put`";
            Err(Failure::new(exit::ERROR, why).because(advice))
        }
        Err(error) => Err(failed(error)),
    }
}
