//! `import`: checks a whole file, and then reads it again to write its keys in batches.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Seek as _};

use anyhow::anyhow;
use aws_lc_rs::digest::{SHA256, digest};
use etch_cli::columns::visible;
use etch_cli::progress::Progress;
use etch_cli::{Command, Failure, Flag, Matches, print_line};
use etch_client::pb::response_op::Response;
use etch_client::{Compare, Error, EtcdError, get, put};
use etch_piecewise::Piecewise;
use etch_values::export::{self, Record};

use crate::connect::Ctl;
use crate::display::Format;
use crate::fail::failed_to;
use crate::line::invalid;
use crate::{bad_args, bad_feature, exit, groups};

const LONG: &str = "Writes the keys of a file from `export` or from `get -w json`; - is standard input. It checks the whole file first.
A key that exists with another value is left alone without --overwrite, and the exit status is then 1. No key is deleted.
The import is not one transaction. If it stops, run it again.";
/// The maximum number of keys in one transaction, which is etcd's default limit on operations.
const TXN_OPS: usize = 128;
/// The size limit of one batch of keys, in bytes. It is below etcd's default request limit.
const TXN_BYTES: usize = 1 << 20;
/// How often a batch is compared and written before it is split, if other clients change its keys.
const ATTEMPTS: usize = 3;

/// Returns the definition of the `import` command.
pub fn command() -> Command {
    let leases =
        "For keys that had a lease: skip leaves them out, permanent creates them without one";
    Command::new("import [options] <file>", "Writes the keys of an exported file", run)
        .long(LONG)
        .example("  etchctl import shop.jsonl --dry-run\n  etchutl export backup.db /shop/ | etchctl import -")
        .group(groups::KV)
        .own()
        .flags(vec![
            Flag::switch("dry-run", "List the changes, and write nothing"),
            Flag::switch("overwrite", "Replace the values of keys that exist; they keep their leases"),
            Flag::text("leases", "", leases).values(&["skip", "permanent"]),
        ])
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let [path] = &matches.args[..] else {
        return Err(bad_args("import command needs one argument as file, or - for standard input"));
    };
    let leases = matches.text("leases");
    if !["", "skip", "permanent"].contains(&leases) {
        return Err(bad_feature("--leases must be skip or permanent"));
    }
    let file = open(path).map_err(|why| Failure::new(exit::ERROR, format!("{path}: {why}")))?;
    let Summary { total, leased, revision } =
        check(&file).map_err(|why| invalid(format!("{path}: {why}; nothing was written")))?;
    if leased > 0 && leases.is_empty() {
        return Err(bad_args(format!(
            "{leased} of {total} key(s) had a lease, and leases are not imported: add --leases=skip to leave these keys \
             out, or --leases=permanent to create them so that they never expire; nothing was written"
        )));
    }
    let ctl = Ctl::for_large_requests(matches)?;
    if ctl.display.format != Format::Simple {
        return Err(ctl.display.unsupported());
    }
    let is_dry = matches.is_on("dry-run");
    let overwrites = matches.is_on("overwrite");
    let mut import =
        Import { ctl, is_dry, overwrites, counts: [0; 4], expiring: 0, revision: None };
    let result = import.write_file(&file, total, leases == "skip");
    let [created, replaced, equal, left] = import.counts;
    let title = match (&result, is_dry) {
        (Ok(()), false) => "Done",
        (Ok(()), true) => "Dry run",
        (Err(_), false) => "Stopped; run it again when the cause is gone. Confirmed so far",
        (Err(_), true) => return result,
    };
    print_line(&format!(
        "{title}: {created} created, {replaced} replaced, {equal} equal, {left} left alone."
    ))?;
    if let (Some(target), Some(exported)) = (import.revision, revision)
        && target < exported
    {
        eprintln!(
            "Warning: the cluster's revision before the import, {target}, is below the export's revision, {exported}. An import \
             cannot raise the revision. If clients that cache or watch these keys, such as Kubernetes API servers, \
             move here from the exported cluster, restart them, or they miss changes without an error. This cluster's own \
             clients need no restart."
        );
    }
    result?;
    if leased > 0 {
        let effect = if leases == "skip" {
            "they are skipped"
        } else {
            "those that are created never expire"
        };
        print_line(&format!("{leased} key(s) had a lease: {effect}."))?;
    }
    if import.expiring > 0 {
        print_line(&format!(
            "{} key(s) without a lease in the file have one here, and still expire; delete them and import again to keep them.",
            import.expiring
        ))?;
    }
    let why = if overwrites {
        "keep changing"
    } else {
        "exist with another value; --overwrite replaces them"
    };
    match left {
        0 => Ok(()),
        _ => Err(Failure::new(exit::ERROR, format!("{left} key(s) {why}"))),
    }
}

/// Opens the input so that it can be read twice. A pipe or standard input is first copied to an
/// unnamed temporary file.
fn open(path: &str) -> io::Result<File> {
    let pipe: Box<dyn io::Read> = match (path != "-").then(|| File::open(path)).transpose()? {
        Some(file)
            if file.metadata().map(|metadata| metadata.is_file() || metadata.is_dir())? =>
        {
            return Ok(file);
        }
        Some(pipe) => Box::new(pipe),
        None => Box::new(etch_cli::stdio::stdin()),
    };
    copy_to_temporary_file(pipe).map_err(|why| {
        io::Error::other(format!("cannot copy it to a temporary file in $TMPDIR or /tmp: {why}"))
    })
}

fn copy_to_temporary_file(mut pipe: impl io::Read) -> io::Result<File> {
    let copy = tempfile::tempfile()?;
    let writer = Piecewise::default();
    let mut buf = vec![0; 64 << 10];
    loop {
        match pipe.read(&mut buf) {
            Ok(0) => return Ok(copy),
            Ok(len) => writer.write_all(&copy, &buf[..len])?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

fn read(
    mut file: &File,
    mut each: impl FnMut(Record) -> anyhow::Result<()>,
) -> anyhow::Result<Option<i64>> {
    file.rewind()?;
    export::read(file, &mut each)
}

/// What a valid file contains.
struct Summary {
    /// The number of keys.
    total: u64,
    /// The number of keys that had a lease.
    leased: u64,
    /// The revision of the export, if the file names it.
    revision: Option<i64>,
}

/// Validates the whole file.
fn check(file: &File) -> anyhow::Result<Summary> {
    let mut progress = Progress::counting("checking", "keys", None).or_lines();
    // Detect duplicate keys by their hashes, so that memory use does not depend on the key length.
    let mut seen = BTreeSet::new();
    let mut leased = 0;
    let revision = read(file, |record| {
        progress.add(1);
        leased += u64::from(record.has_lease);
        match seen.insert(digest(&SHA256, &record.key).as_ref().first_chunk::<16>().copied()) {
            true => Ok(()),
            false => Err(anyhow!("the key {} is repeated", visible(&record.key))),
        }
    })?;
    Ok(Summary { total: seen.len() as u64, leased, revision })
}

#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    Created,
    Replaced,
    Equal,
    LeftAlone,
}

struct Import {
    ctl: Ctl,
    is_dry: bool,
    overwrites: bool,
    /// The number of keys, indexed by [`Outcome`].
    counts: [u64; 4],
    /// The number of keys that have no lease in the file, but keep their existing lease in the
    /// cluster.
    expiring: u64,
    /// The cluster's revision before the first write. `None` until the first batch is read.
    revision: Option<i64>,
}

impl Import {
    fn write_file(&mut self, file: &File, total: u64, skips_leased: bool) -> Result<(), Failure> {
        let what = if self.is_dry { "comparing" } else { "importing" };
        let mut progress = Progress::counting(what, "keys", Some(total)).or_lines();
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut written = Ok(());
        let parsed = read(file, |record| {
            let size = 2 * record.key.len() + record.value.len();
            if batch.len() == TXN_OPS || bytes + size > TXN_BYTES {
                written = self.write(&std::mem::take(&mut batch));
                bytes = 0;
            }
            if !(skips_leased && record.has_lease) {
                batch.push(record);
                bytes += size;
            }
            progress.add(1);
            written.clone().map_err(|failure| anyhow!(failure.text))
        });
        written?;
        parsed
            .map_err(|why| invalid(format!("the file has changed since it was checked: {why}")))?;
        self.write(&batch)
    }

    /// Writes a batch. If the batch fails because of a single key or a lower server limit, splits
    /// it in half and writes each half.
    fn write(&mut self, batch: &[Record]) -> Result<(), Failure> {
        let Some(first) = batch.first() else { return Ok(()) };
        let outcomes = match (0..ATTEMPTS).find_map(|_| self.attempt(batch).transpose()) {
            Some(Ok(outcomes)) => outcomes,
            Some(Err(error)) if batch.len() == 1 || !depends_on_batch(&error) => {
                let may_fit = !self.overwrites && error.is(EtcdError::RequestTooLarge);
                let failure = failed_to(&format!("import {}", visible(&first.key)), error);
                return Err(if may_fit {
                    failure.because("with --overwrite the request is a few bytes smaller")
                } else {
                    failure
                });
            }
            None if batch.len() == 1 => vec![Outcome::LeftAlone],
            _ => {
                return batch.chunks(batch.len().div_ceil(2)).try_for_each(|half| self.write(half));
            }
        };
        for (record, outcome) in batch.iter().zip(outcomes) {
            self.counts[outcome as usize] += 1;
            let sign = match outcome {
                Outcome::Created if self.is_dry => '+',
                Outcome::Replaced if self.is_dry => '~',
                Outcome::LeftAlone => '!',
                _ => continue,
            };
            clear_progress();
            print_line(&format!("{sign} {}", visible(&record.key)))?;
        }
        Ok(())
    }

    /// Reads the batch's keys, and writes the necessary changes in one transaction. Returns `None`,
    /// having written nothing, if a key changed between the read and the write.
    fn attempt(&mut self, batch: &[Record]) -> Result<Option<Vec<Outcome>>, Error> {
        let reads = batch.iter().map(|record| get(record.key.clone()));
        let answer = self.ctl.try_ask(async |client| client.txn().then_all(reads).await)?;
        self.revision = self.revision.or(answer.header.map(|header| header.revision));
        let mut found = answer.responses.into_iter();
        let mut outcomes = Vec::new();
        let mut guards = Vec::new();
        let mut puts = Vec::new();
        let mut expiring = 0;
        let mut lease = 0;
        for Record { key, value, has_lease, .. } in batch {
            let present = match found.next().and_then(|op| op.response) {
                Some(Response::ResponseRange(mut range)) => range.kvs.pop(),
                _ => None,
            };
            let outcome = match &present {
                None => Outcome::Created,
                Some(kv) if kv.value == *value => Outcome::Equal,
                Some(_) if self.overwrites => Outcome::Replaced,
                Some(_) => Outcome::LeftAlone,
            };
            lease = present.as_ref().map_or(0, |kv| kv.lease);
            expiring += u64::from(lease != 0 && !has_lease && outcome != Outcome::LeftAlone);
            if matches!(outcome, Outcome::Created | Outcome::Replaced) && !self.is_dry {
                let present = present.unwrap_or_default();
                guards.push(Compare::mod_revision(key.clone()).equal(present.mod_revision));
                puts.push(put(key.clone(), value.clone()).lease(lease));
            }
            outcomes.push(outcome);
        }
        let is_done = puts.is_empty()
            || match (
                self.ctl.try_ask(async |client| client.txn().when_all(guards).then_all(puts).await),
                batch,
            ) {
                // A value near the request size limit leaves no room for the transaction's
                // comparison, so use a plain put.
                (Err(error), [Record { key, value, .. }])
                    if self.overwrites && error.is(EtcdError::RequestTooLarge) =>
                {
                    self.ctl.try_ask(async |client| {
                        client.put(key.clone(), value.clone()).lease(lease).await
                    })?;
                    true
                }
                (answer, _) => answer?.succeeded,
            };
        self.expiring += if is_done { expiring } else { 0 };
        Ok(is_done.then_some(outcomes))
    }
}

/// Returns `true` if the error means that nothing was written, and that a smaller batch may
/// succeed.
fn depends_on_batch(error: &Error) -> bool {
    matches!(error.etcd(), Some(EtcdError::TooManyOps | EtcdError::PermissionDenied))
        || error.reports(EtcdError::RequestTooLarge)
}

/// Erases the progress bar from the terminal before a line of output is printed.
fn clear_progress() {
    use io::IsTerminal as _;
    if io::stdout().is_terminal() && io::stderr().is_terminal() {
        eprint!("\r\x1b[K");
    }
}
