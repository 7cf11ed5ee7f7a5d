//! `history`: the versions of a key that are not compacted. They are read with a watch, so it works with etcd too. Not
//! here: decoding values (`etch_values`), older versions (`etch archive`).

use std::collections::VecDeque;
use std::time::Duration;

use etch_cli::columns::{columns, shorten};
use etch_cli::{Command, Failure, Flag, Matches, print_line};
use etch_client::{Client, Compare, Error, KeyValue, put};
use etch_values::Decoded;

use crate::connect::Ctl;
use crate::display::{Format, json, print};
use crate::fail::failed;
use crate::{bad_args, exit, program, words};

const LONG: &str = "Lists the versions of a key since the last compaction, newest first, also if the key is deleted.
A version is named by its revision in this list. Objects of Kubernetes are shown as YAML, without the data of Secrets.";
/// A watch answers a request for its progress only when it has caught up, so the request is repeated.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);
const SUMMARY_WIDTH: usize = 60;

/// The command.
pub fn command() -> Command {
    Command::new("history [options] <key>", "Shows the earlier versions of a key, or puts one back", run)
        .long(LONG)
        .example("  etchctl history config\n  etchctl history config --diff 17\n  etchctl history config --put-back 17")
        .group(program::KV)
        .own()
        .flags(vec![
            Flag::int("limit", 20, "Maximum number of versions in the list (0 is no limit)"),
            Flag::int("rev", 0, "Print the value of this revision"),
            Flag::int("diff", 0, "Print the changes from this revision to --rev, or else to the present"),
            Flag::int("put-back", 0, "Write the value of this revision again; a key that exists keeps its lease"),
            Flag::switch("show-secrets", "Print the data of Kubernetes' Secrets"),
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
    let ctl = Ctl::new(matches)?;
    if ctl.display.format != Format::Simple && !(is_list && ctl.display.format == Format::Json) {
        return Err(ctl.display.unsupported());
    }
    let limit = usize::try_from(matches.number("limit")).ok().filter(|limit| is_list && *limit > 0);
    let mut kept = VecDeque::new();
    let keep = |kv: KeyValue| {
        if is_list || [rev, diff, put_back].contains(&kv.mod_revision) {
            kept.push_front(kv);
            kept.truncate(limit.unwrap_or(usize::MAX));
        }
    };
    let present = ctl
        .run(read(&ctl.client.with_timeout(ctl.limit()), &key, ctl.limit(), keep))
        .map_err(failed)?;
    let shows_secrets = matches.is_on("show-secrets");
    if is_list {
        return list(ctl.display.format, kept.make_contiguous(), shows_secrets);
    }
    let version = |revision: i64| {
        let why = format!("the key has no version of revision {revision}, or it is compacted");
        kept.iter().find(|kv| kv.mod_revision == revision).ok_or(Failure::new(exit::ERROR, why))
    };
    let value = |revision: i64| match version(revision)? {
        kv if is_deletion(kv) => {
            Err(Failure::new(exit::ERROR, format!("revision {revision} has deleted the key")))
        }
        kv => Ok(kv),
    };
    let text = |kv: Option<&KeyValue>| {
        let kv = kv.filter(|kv| !is_deletion(kv));
        kv.map_or_else(String::new, |kv| etch_values::text(&key, &kv.value, shows_secrets))
    };
    if put_back != 0 {
        return write(&ctl, value(put_back)?, present.as_ref());
    }
    if diff == 0 {
        return print(text(Some(value(rev)?)).as_bytes());
    }
    let new = if rev == 0 { present.as_ref() } else { Some(version(rev)?) };
    print(etch_values::diff(&text(Some(version(diff)?)), &text(new)).as_bytes())
}

fn is_deletion(kv: &KeyValue) -> bool {
    kv.version == 0
}

/// Passes on all changes, oldest first, and returns the present version. `limit` is the timeout of each response.
async fn read(
    client: &Client,
    key: &[u8],
    limit: Duration,
    mut each: impl FnMut(KeyValue),
) -> Result<Option<KeyValue>, Error> {
    let mut response = client.get(key.to_vec()).await?;
    let present = response.kvs.pop();
    let last =
        present.as_ref().map_or(response.header.unwrap_or_default().revision, |kv| kv.mod_revision);
    let mut next = 1;
    while next <= last {
        match watch(client, key, &mut next, last, limit, &mut each).await {
            Err(Error::Compacted { revision }) => {
                let base = client.get(key.to_vec()).rev(revision).await?.kvs.pop();
                base.into_iter().filter(|kv| kv.mod_revision >= next).for_each(&mut each);
                next = revision + 1;
            }
            other => other?,
        }
    }
    Ok(present)
}

async fn watch(
    client: &Client,
    key: &[u8],
    next: &mut i64,
    last: i64,
    limit: Duration,
    each: &mut impl FnMut(KeyValue),
) -> Result<(), Error> {
    let mut stream = client.watch(key.to_vec()).rev(*next).await?;
    let mut waited = Duration::ZERO;
    while *next <= last {
        let Ok(response) = tokio::time::timeout(PROGRESS_INTERVAL, stream.next()).await else {
            waited += PROGRESS_INTERVAL;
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

fn list(format: Format, versions: &[KeyValue], shows_secrets: bool) -> Result<(), Failure> {
    if format == Format::Json {
        let is_secret = |kv: &KeyValue| {
            etch_values::is_secret(&kv.key, etch_values::decode(&kv.value).as_ref())
        };
        if !shows_secrets && versions.iter().any(is_secret) {
            return Err(bad_args("`-w json` prints the data of this Secret: add --show-secrets"));
        }
        let messages: Vec<String> = versions.iter().map(|kv| json::message(kv, false)).collect();
        return print_line(&format!("[{}]", messages.join(",")));
    }
    if versions.is_empty() {
        return Err(Failure::new(exit::ERROR, "the key has no versions since the last compaction"));
    }
    let row = |kv: &KeyValue| {
        let revision = kv.mod_revision.to_string();
        if is_deletion(kv) {
            return vec![revision, "-".into(), "-".into(), "(deleted)".into()];
        }
        let summary = match etch_values::decode(&kv.value) {
            Some(Decoded::Object(object)) => {
                let name = format!("({} {})", object.kind(), object.text(&["metadata", "name"]));
                etch_cli::columns::visible(name.as_bytes())
            }
            _ => etch_values::text(&kv.key, &kv.value, shows_secrets).trim_end().replace('\n', " "),
        };
        let size = etch_gotext::size(kv.value.len() as u64);
        vec![revision, kv.version.to_string(), size, shorten(&summary, SUMMARY_WIDTH)]
    };
    let rows: Vec<_> = versions.iter().map(row).collect();
    print(columns(&["REVISION", "VERSION", "SIZE", "VALUE"], &rows).as_bytes())
}

fn write(ctl: &Ctl, old: &KeyValue, present: Option<&KeyValue>) -> Result<(), Failure> {
    let (seen, lease) = present.map_or((0, 0), |kv| (kv.mod_revision, kv.lease));
    let guard = Compare::mod_revision(old.key.clone()).equal(seen);
    let op = put(old.key.clone(), old.value.clone()).lease(lease);
    match ctl.ask(async |client| client.txn().when(guard).then(op).await)?.succeeded {
        true => print_line("OK"),
        false => {
            Err(Failure::new(exit::ERROR, "the key has changed meanwhile, and was left alone"))
        }
    }
}
