//! `make-mirror`: copies keys to another cluster, and then keeps replicating their changes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use etch_cli::progress::Progress;
use etch_cli::{Command, Failure, Flag, Matches};
use etch_client::mirror::Syncer;
use etch_client::{Client, EventType, GetResponse, Op, Tls, WatchResponse, delete, put, txn};
use etch_gotext as go;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};

use crate::connect::{self, Ctl, Files, Login};
use crate::display::print;
use crate::fail::{failed, failed_to, not_connected};
use crate::read_ahead::ReadAhead;
use crate::{bad_args, exit, groups, trace, words};

/// How often the number of mirrored keys is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// The number of concurrent puts during the initial copy. The keys are distinct, so their order
/// does not matter.
const UNDER_WAY: usize = 64;

const EXTRA_KEYS: &str = "Without --rev, the command first copies all keys. It fails before that copy if the destination's prefix has keys that
the source lacks, unless you give --delete-extra or --keep-extra.";

/// Returns the definition of the `make-mirror` command.
pub fn command() -> Command {
    let short = "Makes a mirror at the destination etcd cluster";
    Command::new("make-mirror [options] <destination>", short, run)
        .extension(EXTRA_KEYS)
        .group(groups::UTILITY)
        .flags(flags())
}

fn flags() -> Vec<Flag> {
    vec![
        Flag::text("prefix", "", "Key-value prefix to mirror"),
        Flag::int("rev", 0, "Specify the kv revision to start to mirror"),
        Flag::uint(
            "max-txn-ops",
            128,
            "Maximum number of operations permitted in a transaction during syncing updates.",
        ),
        Flag::text(
            "dest-prefix",
            "",
            "destination prefix to mirror a prefix to a different prefix in the destination cluster",
        ),
        Flag::switch("no-dest-prefix", "mirror key-values to the root of the destination cluster"),
        Flag::switch(
            "delete-extra",
            "delete the keys in the destination's prefix that the source lacks",
        )
        .own(),
        Flag::switch(
            "keep-extra",
            "keep the keys in the destination's prefix that the source lacks",
        )
        .own(),
        Flag::text(
            "dest-cert",
            "",
            "Identify secure client using this TLS certificate file for the destination cluster",
        ),
        Flag::text("dest-key", "", "Identify secure client using this TLS key file"),
        Flag::text(
            "dest-cacert",
            "",
            "Verify certificates of TLS enabled secure servers using this CA bundle",
        ),
        Flag::switch_with(
            "dest-insecure-transport",
            true,
            "Disable transport security for client connections",
        ),
        Flag::text(
            "dest-user",
            "",
            "Destination username[:password] for authentication (prompt if password is not supplied)",
        ),
        Flag::text(
            "dest-password",
            "",
            "Destination password for authentication (if this option is used, --user option shouldn't include password)",
        ),
    ]
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let [destination] = &matches.args[..] else {
        return Err(bad_args("make-mirror takes one destination argument"));
    };
    let renaming = Renaming::new(matches)?;
    let extra = Extra::new(matches)?;
    // etcdctl asks for this password before that of the source.
    let user = matches.text("dest-user");
    let password = matches.text("dest-password");
    let login = Login::asking("Destination Password: ", user, password)?;
    if !matches.is_on("debug") {
        trace::connections("make-mirror");
    }
    let ctl = Ctl::for_long_run(matches)?;
    let config = target(&ctl.matches, destination, login)?;
    ctl.run(async {
        let limit = connect::span(&ctl.matches, "dial-timeout");
        let target = connect::connect(config, limit).await.map_err(not_connected)?;
        let done = AtomicU64::new(0);
        let mirror =
            Mirror { target, renaming, extra, done: &done, most: matches.unsigned("max-txn-ops") };
        let told = async {
            loop {
                tokio::time::sleep(REPORT_INTERVAL).await;
                let line = format!("{}\n", done.load(Ordering::Relaxed));
                // The mirror goes on if nothing reads the output.
                let printed = tokio::task::spawn_blocking(move || print(line.as_bytes())).await;
                printed.map_err(|e| Failure::new(exit::ERROR, e))??;
            }
        };
        tokio::select! {
            result = mirror.run(&ctl.client, matches.number("rev")) => result,
            told = told => told,
        }
    })
}

/// Builds the client configuration for the destination cluster.
fn target(matches: &Matches, endpoint: &str, login: Login) -> Result<etch_client::Config, Failure> {
    let files = Files {
        cert: matches.text("dest-cert"),
        key: matches.text("dest-key"),
        ca: matches.text("dest-cacert"),
    };
    let mut tls = files.tls()?;
    if !matches.is_on("dest-insecure-transport") {
        tls = Some(tls.unwrap_or_else(Tls::new));
    }
    let endpoints = connect::usable(vec![endpoint.to_owned()], tls.is_some())?;
    let mut config = connect::config(matches, endpoints);
    config.tls = tls;
    config.dial_timeout = Duration::ZERO;
    login.put_into(&mut config);
    Ok(config)
}

/// Maps source keys to destination keys by replacing their prefix.
#[derive(Debug, PartialEq, Eq)]
struct Renaming {
    from: Bytes,
    to: Bytes,
}

impl Renaming {
    fn new(matches: &Matches) -> Result<Self, Failure> {
        let to = matches.text("dest-prefix");
        let at_root = matches.is_on("no-dest-prefix");
        if at_root && !to.is_empty() {
            let why =
                "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one";
            return Err(bad_args(why));
        }
        let from = words::bytes(matches.text("prefix"));
        let same = to.is_empty() && !at_root;
        let to = if same { from.clone() } else { words::bytes(to) };
        Ok(Self { from, to })
    }

    fn of(&self, key: &[u8]) -> Bytes {
        let rest = key.trim_prefix(&self.from[..]);
        [&self.to[..], rest].concat().into()
    }
}

/// What the initial copy does with the keys in the destination's prefix that the source lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Extra {
    Refuse,
    Delete,
    Keep,
}

impl Extra {
    fn new(matches: &Matches) -> Result<Self, Failure> {
        let keeps = matches.is_on("keep-extra");
        if !matches.is_on("delete-extra") {
            let refuses = !keeps && matches.program.has_own_name();
            return Ok(if refuses { Self::Refuse } else { Self::Keep });
        }
        if keeps {
            return Err(bad_args("--delete-extra excludes --keep-extra"));
        }
        if matches.number("rev") > 1 {
            return Err(bad_args("--delete-extra excludes --rev, which skips the first copy"));
        }
        let is_empty = |flag: &&str| matches.is_given(flag) && matches.text(flag).is_empty();
        match ["prefix", "dest-prefix"].into_iter().find(is_empty) {
            Some(flag) => Err(bad_args(format!(
                "--{flag} is empty: with --delete-extra, give a prefix or leave out the flag"
            ))),
            None => Ok(Self::Delete),
        }
    }
}

/// Streams the keys under `prefix` in order. The revision 0 is the current revision.
fn keys(
    client: &Client,
    prefix: &Bytes,
    revision: i64,
) -> impl Stream<Item = etch_client::Result<Bytes>> + Unpin + use<> {
    let pieces = client.get(prefix).prefix().keys_only().rev(revision).stream();
    pieces.map_ok(|piece| stream::iter(piece.kvs).map(|kv| Ok(kv.key))).try_flatten()
}

struct Mirror<'a> {
    target: Client,
    renaming: Renaming,
    extra: Extra,
    done: &'a AtomicU64,
    /// The maximum number of operations in a transaction (`--max-txn-ops`).
    most: u64,
}

impl Mirror<'_> {
    async fn run(&self, source: &Client, from: i64) -> Result<(), Failure> {
        let mut bar = Progress::counting("mirroring", "keys", None);
        let mut syncer = Syncer::new(source, &self.renaming.from);
        // With `--rev`, skip the initial copy and mirror only the changes from that revision on.
        let base = if from > 1 {
            syncer = syncer.rev(from - 1);
            None
        } else {
            Some(ReadAhead::new(syncer.base().await.map_err(failed)?))
        };
        // Watch during the initial copy, because the source may compact its history meanwhile.
        let mut updates = ReadAhead::new(syncer.updates().await.map_err(failed)?);
        if let Some(pieces) = base {
            if self.extra == Extra::Delete {
                self.check_may_delete(source, syncer.revision()).await?;
            }
            if self.extra != Extra::Keep {
                self.settle_extra(source, syncer.revision()).await?;
            }
            self.base(pieces, &mut bar).await?;
        }
        while let Some(update) = updates.next().await {
            let update = update.map_err(failed)?;
            let count = update.events.len() as u64;
            self.apply(update).await?;
            self.count(count, &mut bar);
        }
        Ok(())
    }

    fn count(&self, more: u64, bar: &mut Progress) {
        self.done.fetch_add(more, Ordering::Relaxed);
        bar.add(more);
    }

    /// Fails if `--delete-extra` would delete all copies, or the source's own keys.
    async fn check_may_delete(&self, source: &Client, revision: i64) -> Result<(), Failure> {
        let Renaming { from, to } = &self.renaming;
        let count = |client: &Client, prefix: &Bytes| client.get(prefix).prefix().count_only();
        let originals = count(source, from).rev(revision).await.map_err(failed)?;
        let copies = count(&self.target, to).await.map_err(failed)?;
        let cluster = |response: &GetResponse| response.header.map(|header| header.cluster_id);
        let is_nested = from != to && (from.starts_with(to) || to.starts_with(from));
        let (text, advice) = if copies.count == 0 {
            return Ok(());
        } else if originals.count == 0 {
            (
                "the source has no key with this prefix, and the destination may have the last copy",
                "if the source has not lost its data, delete the destination's keys with `etchctl del`",
            )
        } else if is_nested && cluster(&originals) == cluster(&copies) {
            (
                "the destination has the source's cluster ID, and the two prefixes overlap",
                "give another --dest-prefix. If this is another cluster, first delete its keys with `etchctl del`",
            )
        } else {
            return Ok(());
        };
        Err(Failure::new(exit::ERROR, format!("{text}; nothing was deleted")).because(advice))
    }

    /// Deletes or refuses the keys in the destination's prefix that the source lacks at `revision`.
    async fn settle_extra(&self, source: &Client, revision: i64) -> Result<(), Failure> {
        let unreadable =
            |error| failed_to("list the destination's keys, which --keep-extra skips", error);
        let mut copies = keys(&self.target, &self.renaming.to, 0);
        let mut originals = keys(source, &self.renaming.from, revision).fuse();
        // The renaming keeps the order of the keys, so one pass over both lists is enough.
        let mut original: Option<Bytes> = None;
        let mut deletes: Vec<Op> = Vec::new();
        while let Some(key) = copies.try_next().await.map_err(unreadable)? {
            while original.as_ref().is_none_or(|original| *original < key) {
                let Some(next) = originals.try_next().await.map_err(failed)? else { break };
                original = Some(self.renaming.of(&next));
            }
            if original.as_ref() == Some(&key) {
                continue;
            }
            if self.extra == Extra::Refuse {
                let text = format!(
                    "the destination has keys that the source lacks, such as {}; nothing was copied",
                    go::quote(&key)
                );
                let advice =
                    "give --delete-extra to delete these keys, or --keep-extra to keep them";
                return Err(Failure::new(exit::ERROR, text).because(advice));
            }
            deletes.push(delete(key).into());
            if deletes.len() as u64 >= self.most {
                self.commit(std::mem::take(&mut deletes)).await?;
            }
        }
        if deletes.is_empty() { Ok(()) } else { self.commit(deletes).await }
    }

    /// Makes the initial copy of all keys at one revision.
    async fn base(
        &self,
        mut pieces: ReadAhead<GetResponse>,
        bar: &mut Progress,
    ) -> Result<(), Failure> {
        while let Some(piece) = pieces.next().await {
            let kvs = piece.map_err(failed)?.kvs;
            let puts = kvs.into_iter().map(|kv| async move {
                self.target.put(self.renaming.of(&kv.key), kv.value).await
            });
            let mut puts = stream::iter(puts).buffer_unordered(UNDER_WAY);
            while puts.try_next().await.map_err(failed)?.is_some() {
                self.count(1, bar);
            }
        }
        Ok(())
    }

    /// Applies watch events to the destination. Each source revision becomes one transaction, or
    /// several if it exceeds `--max-txn-ops`.
    async fn apply(&self, update: WatchResponse) -> Result<(), Failure> {
        for ops in transactions(update, &self.renaming, self.most) {
            self.commit(ops).await?;
        }
        Ok(())
    }

    /// Sends one transaction to the destination.
    async fn commit(&self, ops: Vec<Op>) -> Result<(), Failure> {
        let request = txn().then_all(ops).into_request();
        let options = self.target.options().clone();
        self.target.kv().txn(options, request).await.map(drop).map_err(failed)
    }
}

/// Groups watch events into transactions. Each transaction has the events of a single revision, and
/// at most `most` operations.
fn transactions(update: WatchResponse, renaming: &Renaming, most: u64) -> Vec<Vec<Op>> {
    let most = usize::try_from(most.max(1)).unwrap_or(usize::MAX);
    let mut transactions: Vec<Vec<Op>> = Vec::new();
    let mut last = None;
    for event in update.events {
        let kind = event.r#type();
        let kv = event.kv.unwrap_or_default();
        let key = renaming.of(&kv.key);
        let op: Op = match kind {
            EventType::Put => put(key, kv.value).into(),
            EventType::Delete => delete(key).into(),
        };
        let goes_on = last == Some(kv.mod_revision);
        last = Some(kv.mod_revision);
        match transactions.last_mut().filter(|ops| goes_on && ops.len() < most) {
            Some(ops) => ops.push(op),
            None => transactions.push(vec![op]),
        }
    }
    transactions
}

#[cfg(test)]
mod tests {
    use super::*;
    use etch_client::{Event, KeyValue};

    fn renaming(line: &str) -> Result<Renaming, Failure> {
        Renaming::new(&words::tests::matches(flags(), line).expect("right"))
    }

    #[test]
    fn keys_keep_their_names_unless_told_otherwise() {
        let name = |line: &str| renaming(line).map(|r| r.of(b"/a/x/a/"));
        assert_eq!(name(""), Ok("/a/x/a/".into()));
        assert_eq!(name("--prefix /a/"), Ok("/a/x/a/".into()));
        // The prefix is also kept with `--rev`, where etcdctl drops it.
        assert_eq!(name("--prefix /a/ --rev 7"), Ok("/a/x/a/".into()));
        assert_eq!(name("--prefix /a/ --dest-prefix /b/"), Ok("/b/x/a/".into()));
        assert_eq!(name("--dest-prefix /b"), Ok("/b/a/x/a/".into()));
        assert_eq!(name("--prefix /a/ --no-dest-prefix"), Ok("x/a/".into()));
        assert_eq!(name("--dest-prefix b --no-dest-prefix").map_err(|f| f.code), Err(128));
    }

    #[test]
    fn a_revision_is_a_transaction_and_never_too_large_a_one() {
        let event = |mod_revision| {
            let kv = KeyValue { key: "k".into(), mod_revision, ..Default::default() };
            Event { kv: Some(kv), ..Default::default() }
        };
        let events = [3, 3, 3, 4, 5, 5].map(event).into();
        let update = WatchResponse { events, ..Default::default() };
        let sizes: Vec<usize> =
            transactions(update, &renaming("").expect("right"), 2).iter().map(Vec::len).collect();
        assert_eq!(sizes, [2, 1, 1, 2]);
    }
}
