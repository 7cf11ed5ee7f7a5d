//! `watch`: prints the events of keys, and optionally runs a command for each event.

use std::collections::BTreeSet;

use anyhow::{anyhow, bail};
use etch_cli::{Command, Failure, Flag, Matches};
use etch_client::mirror::PrefixUpdate;
use etch_client::{
    Client, Code, Error, Event, EventType, KeyRange, KeyValue, Watch, WatchStream, pb,
};
use etch_gotext as go;
use tokio::sync::mpsc;
use tokio::task::{LocalSet, spawn_local};

use crate::connect::Ctl;
use crate::display::watch::{WatchOutput, kind};
use crate::display::{Display, decoded, print};
use crate::fail::{failed, text};
use crate::follow::Follower;
use crate::line::{self, invalid};
use crate::read_ahead::ReadAhead;
use crate::{bad_args, exec, exit, groups, surplus, trace, words};

/// The environment variable for the key to watch.
const KEY: &str = "ETCDCTL_WATCH_KEY";
/// The environment variable for the end of the key range to watch.
const RANGE_END: &str = "ETCDCTL_WATCH_RANGE_END";

/// The longest quoted value that fits into Linux's limit of 128 KiB for a variable.
const VALUE_BYTES: usize = (128 << 10) - "ETCD_WATCH_VALUE=\0".len();

const NUMBER: &str = "bad number of arguments";
const CONFLICT: &str = "bad number of arguments (found conflicting environment key)";
const SEPARATOR: &str = "bad number of arguments (found separator --, but no commands)";
const EXCLUSIVE: &str = "`range_end` and `--prefix` are mutually exclusive";

/// Returns the definition of the `watch` command.
pub fn command() -> Command {
    let usage = "watch [options] [key or prefix] [range_end] [--] [exec-command arg1 arg2 ...]";
    let initial = "First report the existing keys as events, and continue after a compaction";
    let initial = Flag::switch("initial", initial).own();
    Command::new(usage, "Watches events stream on keys or prefixes", run)
        .group(groups::KV)
        .flags(flags().into_iter().chain(decoded::flags()).chain([initial]).collect())
}

fn flags() -> Vec<Flag> {
    vec![
        Flag::switch("interactive", "Interactive mode").short('i'),
        Flag::switch("prefix", "Watch on a prefix if prefix is set"),
        Flag::int("rev", 0, "Revision to start watching"),
        Flag::switch("prev-kv", "get the previous key-value pair before the event happens"),
        Flag::switch("progress-notify", "get periodic watch progress notification from server"),
    ]
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let given = EnvRange::from_env()?;
    let excluded = ["interactive", "rev", "prev-kv", "progress-notify"];
    if matches.is_on("initial")
        && let Some(flag) = excluded.iter().find(|flag| matches.is_given(flag))
    {
        return Err(bad_args(format!("--initial cannot be set with --{flag}")));
    }
    if matches.is_on("interactive") {
        if !matches.args.is_empty() {
            surplus::refuse(matches, bad_args("watch --interactive takes no arguments"))?;
        }
        let ctl = connect(matches)?;
        // The watches print, so they must not run on the runtime's worker thread.
        return ctl.run(LocalSet::new().run_until(interactive(&ctl, &given)));
    }
    let asked = WatchCommand::new(matches, &given).map_err(bad_args)?;
    surplus::check_keys(matches, &asked.spec.keys)?;
    let ctl = connect(matches)?;
    let spec = asked.spec.check().map_err(bad_args)?;
    if matches.is_on("initial") {
        return ctl.run(keep_current(&ctl, &spec.range(), &asked.exec));
    }
    ctl.run(async {
        follow(spec.watch(&ctl.client).await, ctl.display, &asked.exec).await?;
        Err(Failure::new(exit::INTERRUPTED, "watch is canceled by the server"))
    })
}

fn connect(matches: &Matches) -> Result<Ctl, Failure> {
    if !matches.is_on("debug") {
        trace::connections("watch");
    }
    let mut ctl = Ctl::for_long_run(matches)?;
    ctl.display.set_decode(matches, false)?;
    Ok(ctl)
}

/// The key and range end from `ETCDCTL_WATCH_KEY` and `ETCDCTL_WATCH_RANGE_END`.
#[derive(Default)]
struct EnvRange {
    key: Option<String>,
    end: Option<String>,
}

impl EnvRange {
    fn from_env() -> Result<Self, Failure> {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let given = Self {
            key: variable(KEY).map(words::from_os),
            end: variable(RANGE_END).map(words::from_os),
        };
        match (&given.key, &given.end) {
            (None, Some(end)) => {
                let end = go::quote(words::bytes(end));
                Err(bad_args(format!("{KEY} is empty but got {RANGE_END}={end}")))
            }
            _ => Ok(given),
        }
    }
}

/// A watch, and the command to run for each of its events.
#[derive(Debug, PartialEq, Eq)]
struct WatchCommand {
    spec: Spec,
    exec: Vec<String>,
}

impl WatchCommand {
    fn new(matches: &Matches, given: &EnvRange) -> anyhow::Result<Self> {
        let (keys, exec) = matches.args.split_at(matches.dash.unwrap_or(matches.args.len()));
        if matches.dash.is_some() && exec.is_empty() {
            bail!(SEPARATOR);
        }
        if given.key.is_some() && !keys.is_empty() {
            bail!(CONFLICT);
        }
        let from_env = given.key.iter().chain(given.end.iter()).cloned();
        let keys: Vec<String> = from_env.chain(keys.iter().cloned()).collect();
        // If there is a command to execute but no key, `Spec::check` reports the missing key
        // instead.
        if keys.is_empty() && exec.is_empty() {
            bail!(NUMBER);
        }
        let spec = Spec {
            keys,
            prefix: matches.is_on("prefix"),
            rev: matches.number("rev"),
            prev_kv: matches.is_on("prev-kv"),
            progress: matches.is_on("progress-notify"),
        };
        Ok(Self { spec, exec: exec.to_vec() })
    }
}

/// The keys and options of a watch.
#[derive(Debug, PartialEq, Eq)]
struct Spec {
    keys: Vec<String>,
    prefix: bool,
    rev: i64,
    prev_kv: bool,
    progress: bool,
}

impl Spec {
    /// Validates the keys. In interactive mode, these errors reject only the current line, and the
    /// earlier watches keep running.
    fn check(&self) -> anyhow::Result<&Self> {
        if self.keys.is_empty() {
            bail!(NUMBER);
        }
        let is_range = self.keys.len() == 2;
        if is_range && self.prefix { Err(anyhow!(EXCLUSIVE)) } else { Ok(self) }
    }

    fn range(&self) -> KeyRange {
        let key = words::bytes(&self.keys[0]);
        match self.prefix {
            true => KeyRange::prefix(key),
            false => KeyRange::new(
                key,
                self.keys.get(1).map(|end| words::bytes(end)).unwrap_or_default(),
            ),
        }
    }

    fn watch(&self, client: &Client) -> Watch {
        let mut watch = client.watch(words::bytes(&self.keys[0])).rev(self.rev).require_leader();
        if let [_, end] = &self.keys[..] {
            watch = watch.range(words::bytes(end));
        }
        if self.prefix {
            watch = watch.prefix();
        }
        if self.prev_kv {
            watch = watch.prev_kv();
        }
        if self.progress {
            watch = watch.progress_notify();
        }
        watch
    }
}

/// Prints the responses of a watch, and runs `exec` for each event, until the watch ends.
async fn follow(
    watch: Result<WatchStream, Error>,
    display: Display,
    exec: &[String],
) -> Result<(), Failure> {
    let watch = match watch {
        Ok(watch) => watch,
        Err(error) => return print_canceled(&display, &refused(&error), WatchOutput::default()),
    };
    let created = *watch.created();
    let mut watch = ReadAhead::new(watch);
    while let Some(message) = watch.next().await {
        let message = match message {
            Ok(message) => message,
            Err(error) => {
                return print_canceled(&display, &text(&error), final_response(created, &error));
            }
        };
        let revision = message.header.revision;
        if message.is_progress() {
            match display.decode {
                // With `--decode`, print to stderr, so that stdout stays valid YAML or JSON.
                Some(_) => eprintln!("progress notify: {revision}"),
                None => print(format!("progress notify: {revision}\n").as_bytes())?,
            }
        }
        let header = message.header;
        let events = message.events;
        let watched = WatchOutput { header, events, ..WatchOutput::default() };
        display.watched(&watched)?;
        for event in watched.events.iter().filter(|_| !exec.is_empty()) {
            run_for(event, revision, exec, usize::MAX).await?;
        }
    }
    Ok(())
}

/// Like [`follow`], but begins with a `PUT` for each existing key. After a lost watch, it reports
/// all keys again, after a `DELETE` for each key that is gone.
async fn keep_current(ctl: &Ctl, range: &KeyRange, exec: &[String]) -> Result<(), Failure> {
    let deletion = |key: Vec<u8>, mod_revision| {
        let kv = KeyValue { key: key.into(), mod_revision, ..KeyValue::default() };
        Event { r#type: EventType::Delete as i32, kv: Some(kv), prev_kv: None }
    };
    let mut follower = Follower::new(&ctl.client, range);
    let mut known: BTreeSet<Vec<u8>> = BTreeSet::new();
    loop {
        let (revision, update) = follower.next().await?;
        let events = match update {
            PrefixUpdate::Changes(events) => events,
            PrefixUpdate::State(kvs) => {
                let mut gone = std::mem::take(&mut known);
                for kv in &kvs {
                    gone.remove(&kv.key[..]);
                }
                let puts = kvs.into_iter().map(|kv| Event { kv: Some(kv), ..Event::default() });
                gone.into_iter().map(|key| deletion(key, revision)).chain(puts).collect()
            }
        };
        for (event, kv) in events.iter().filter_map(|event| Some((event, event.kv.as_ref()?))) {
            match event.r#type() {
                EventType::Put => known.insert(kv.key.to_vec()),
                EventType::Delete => known.remove(&kv.key[..]),
            };
        }
        // The command also learns that there is no key, so that it can remove outdated files.
        let absence = events.is_empty().then(|| deletion(range.start().to_vec(), revision));
        let header = pb::ResponseHeader { revision, ..pb::ResponseHeader::default() };
        let watched = WatchOutput { header, events, ..WatchOutput::default() };
        ctl.display.watched(&watched)?;
        for event in watched.events.iter().chain(&absence).filter(|_| !exec.is_empty()) {
            run_for(event, revision, exec, VALUE_BYTES).await?;
        }
    }
}

/// Formats the error of a watch that could not be created. As in Go's client, the server's text is
/// shown unchanged: a full gRPC status for an authorization error, and only the reason for an
/// invalid range.
fn refused(error: &Error) -> String {
    let Error::Refused(refusal) = error else { return text(error) };
    match (refusal.code, refusal.error) {
        (Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument, Some(_)) => {
            format!("rpc error: code = {:?} desc = {}", refusal.code, refusal.message)
        }
        (Code::FailedPrecondition, None) => refusal.message.clone(),
        _ => text(error),
    }
}

/// Builds the final response of a canceled watch. The server sends such a response only if the
/// watched revision was compacted.
fn final_response(created: pb::ResponseHeader, error: &Error) -> WatchOutput {
    let Error::Compacted { revision } = *error else { return WatchOutput::default() };
    let header = pb::ResponseHeader { revision: 0, ..created };
    WatchOutput { header, compact_revision: revision, ..WatchOutput::default() }
}

/// Prints why a watch was canceled, and its final response.
fn print_canceled(display: &Display, why: &str, last: WatchOutput) -> Result<(), Failure> {
    eprintln!("watch was canceled ({why})");
    display.watched(&WatchOutput { canceled: true, ..last })
}

/// Runs `exec` for an event. A value is left out if it is longer than `limit` when quoted.
async fn run_for(
    event: &Event,
    revision: i64,
    exec: &[String],
    limit: usize,
) -> Result<(), Failure> {
    let kv = event.kv.clone().unwrap_or_default();
    let mut variables: Vec<(&'static str, std::ffi::OsString)> = vec![
        ("ETCD_WATCH_REVISION", revision.to_string().into()),
        ("ETCD_WATCH_EVENT_TYPE", go::quote(kind(event)).into()),
        ("ETCD_WATCH_KEY", go::quote(&kv.key).into()),
    ];
    let value = go::quote(&kv.value);
    if value.len() <= limit {
        variables.push(("ETCD_WATCH_VALUE", value.into()));
    } else {
        eprintln!(
            "Warning: ETCD_WATCH_VALUE is not set, because the value of {} is too large.",
            go::quote(&kv.key)
        );
    }
    exec::run(exec, variables).await.map_err(|ended| {
        let exec: Vec<String> = exec.iter().map(|word| go::quote(words::bytes(word))).collect();
        eprintln!("command [{}] error ({})", exec.join(" "), ended.why);
        Failure::silent(exit::ERROR)
    })
}

/// Reads `watch` and `progress` commands, one on each line.
async fn interactive(ctl: &Ctl, given: &EnvRange) -> Result<(), Failure> {
    let (send, mut lines) = mpsc::unbounded_channel();
    // A blocking read of stdin cannot be canceled, so this thread is left running until the process
    // exits.
    std::thread::spawn(move || {
        let mut input = etch_cli::stdio::stdin();
        loop {
            let line = line::next(&mut input);
            let is_last = !matches!(line, Ok(Some(_)));
            if send.send(line).is_err() || is_last {
                return;
            }
        }
    });
    let (tell, mut failures) = mpsc::unbounded_channel();
    loop {
        let line = tokio::select! {
            Some(failure) = failures.recv() => return Err(failure),
            line = lines.recv() => line,
        };
        let what = "error reading watch request line:";
        let Some(line) = line.transpose()?.flatten() else {
            return Err(invalid(format!("{what} EOF")));
        };
        run_line(ctl, given, &line, &tell).await?;
    }
}

/// Executes one `watch` or `progress` line in interactive mode.
async fn run_line(
    ctl: &Ctl,
    given: &EnvRange,
    line: &[u8],
    tell: &mpsc::UnboundedSender<Failure>,
) -> Result<(), Failure> {
    let words = line::split(line, ctl.matches.program.has_own_name())?;
    let line = String::from_utf8_lossy(line);
    let Some((first, rest)) = words.split_first() else {
        eprintln!("Invalid command: {line} (watch and progress supported)");
        return Ok(());
    };
    match first.as_str() {
        "watch" if rest.is_empty() && given.key.is_none() => {
            eprintln!("Invalid command {line} (command type or key is not provided)");
        }
        "watch" => {
            let matches = ctl.matches.again(flags(), rest).map_err(bad_args)?;
            let asked = WatchCommand::new(&matches, given).map_err(bad_args)?;
            surplus::check_keys(&matches, &asked.spec.keys)?;
            if let Err(why) = asked.spec.check() {
                eprintln!("Invalid command {line} ({why})");
                return Ok(());
            }
            let watch = asked.spec.watch(&ctl.client);
            let display = ctl.display;
            let tell = tell.clone();
            spawn_local(async move {
                if let Err(failure) = follow(watch.await, display, &asked.exec).await {
                    // The receiver is gone if the command has ended.
                    let _ = tell.send(failure);
                }
            });
        }
        "progress" => {
            if !rest.is_empty() {
                surplus::refuse(&ctl.matches, invalid("progress takes no arguments"))?;
            }
            let client = ctl.client.with_require_leader();
            client.request_progress().await.map_err(failed)?;
        }
        _ => eprintln!("Invalid command {line} (only support watch)"),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(line: &str, given: &EnvRange) -> Result<(Vec<String>, Vec<String>), String> {
        let matches = words::tests::matches(flags(), line).map_err(|f| f.text)?;
        let asked = WatchCommand::new(&matches, given).map_err(|why| why.to_string())?;
        asked.spec.check().map_err(|why| why.to_string())?;
        Ok((asked.spec.keys, asked.exec))
    }

    fn list(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn arguments_are_keys_up_to_the_dashes() {
        let none = EnvRange::default();
        let rows = [
            ("a", Ok((list(&["a"]), list(&[])))),
            ("a b --rev 3", Ok((list(&["a", "b"]), list(&[])))),
            ("a --rev 3 b -- ls -l a", Ok((list(&["a", "b"]), list(&["ls", "-l", "a"])))),
            ("", Err(NUMBER.to_owned())),
            ("-- ls", Err(NUMBER.to_owned())),
            ("a --", Err(SEPARATOR.to_owned())),
            ("a b --prefix", Err(EXCLUSIVE.to_owned())),
        ];
        for (line, want) in rows {
            assert_eq!(asked(line, &none), want, "{line}");
        }
    }

    #[test]
    fn keys_may_be_variables() {
        let given = EnvRange { key: Some("k".into()), end: Some("l".into()) };
        assert_eq!(asked("-- ls", &given), Ok((list(&["k", "l"]), list(&["ls"]))));
        assert_eq!(asked("--rev 1", &given), Ok((list(&["k", "l"]), list(&[]))));
        assert_eq!(asked("a -- ls", &given), Err(CONFLICT.into()));
        assert_eq!(asked("a", &given), Err(CONFLICT.into()));
    }
}
