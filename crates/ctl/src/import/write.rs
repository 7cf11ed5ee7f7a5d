//! Compares the keys of an import with the cluster, and writes the differences.
//!
//! The changes are held back while they fit into one transaction. A larger import writes while it
//! still compares, so that its memory does not grow with the source, and it deletes last.

use anyhow::anyhow;
use bytes::Bytes;
use etch_cli::Failure;
use etch_cli::columns::visible;
use etch_cli::progress::Progress;
use etch_client::{Error, EtcdError, KeyValue};

use super::report::Report;
use super::source::Source;
use crate::connect::Ctl;
use crate::exit;
use crate::fail::failed_to;
use crate::line::invalid;
use crate::plan::{self, Change, Outcome, Pipeline, TXN_BYTES, Writer};

/// Marks a change that is not compared yet, and whose key had a lease in the source.
const HAD_LEASE: i64 = -1;

pub struct Import<'i, 'c> {
    ctl: &'c Ctl,
    report: &'i mut Report<'c>,
    reader: Pipeline<'c, (i64, Vec<Option<KeyValue>>)>,
    writer: Writer<'c>,
    /// All changes so far, and their size, until they are too large for one transaction.
    held: Option<(Vec<Change>, usize)>,
    progress: Progress,
}

impl<'i, 'c> Import<'i, 'c> {
    pub fn new(ctl: &'c Ctl, report: &'i mut Report<'c>, total: u64) -> Self {
        let what = if report.is_dry { "comparing" } else { "importing" };
        Self {
            ctl,
            report,
            reader: Pipeline::new(ctl, |client, batch| tokio::spawn(plan::read(client, batch))),
            writer: Writer::new(ctl),
            held: Some((Vec::new(), 0)),
            progress: Progress::counting(what, "keys", Some(total)).or_lines(),
        }
    }

    /// Imports `source`, and makes the deletions in `extra`.
    pub fn run(
        mut self,
        source: &Source,
        prefix: Option<&[u8]>,
        extra: Vec<Change>,
    ) -> Result<(), Failure> {
        let result = self.compare_all(source, prefix).and_then(|()| self.finish(extra));
        // After a failure, count the batches that were in flight.
        self.writer.stop();
        for (change, _) in self.writer.flatten().filter(|(_, outcome)| *outcome == Outcome::Done) {
            self.report.changed(&change, None)?;
        }
        result
    }

    fn compare_all(&mut self, source: &Source, prefix: Option<&[u8]>) -> Result<(), Failure> {
        let skips_leased = self.ctl.matches.text("leases") == "skip";
        let mut result = Ok(());
        let parsed = source.read(prefix, |record| {
            if !(skips_leased && record.has_lease) {
                let lease = if record.has_lease { HAD_LEASE } else { 0 };
                let value = Some(record.value.into());
                self.reader.add(Change { key: record.key.into(), value, lease, seen: 0 });
            }
            while result.is_ok() && self.reader.is_full() {
                result = self.compare_batch().map(drop);
            }
            result.clone().map_err(|failure| anyhow!(failure.text))
        });
        result?;
        parsed.map_err(|why| {
            invalid(format!("the source has changed since it was checked: {why}"))
        })?;
        while self.compare_batch()? {}
        Ok(())
    }

    /// Compares the next batch with the cluster. Returns `false` if no batch is left.
    fn compare_batch(&mut self) -> Result<bool, Failure> {
        let Some((batch, response)) = self.reader.next() else { return Ok(false) };
        let (revision, found) = response.map_err(|error| failure(&batch[0].key, error))?;
        self.report.revision.get_or_insert(revision);
        self.progress.add(batch.len() as u64);
        for (change, present) in batch.into_iter().zip(found) {
            let old = present.as_ref().map(|kv| &kv.value[..]);
            let (seen, lease) = present.as_ref().map_or((0, 0), |kv| (kv.mod_revision, kv.lease));
            let is_equal = old == change.value.as_deref();
            if !is_equal && seen != 0 && !self.ctl.matches.is_on("overwrite") {
                self.report.differs(&change, old)?;
                continue;
            }
            self.report.expiring += u64::from(lease != 0 && change.lease != HAD_LEASE);
            let change = Change { lease, seen, ..change };
            match (is_equal, self.report.is_dry) {
                (true, _) => self.report.equal += 1,
                (false, true) => self.report.changed(&change, old)?,
                (false, false) => self.add(change)?,
            }
        }
        Ok(true)
    }

    fn add(&mut self, change: Change) -> Result<(), Failure> {
        match &mut self.held {
            // The cluster may refuse a value of this size, so try it before the held changes.
            Some(_) if change.size() > TXN_BYTES => {
                self.writer.add(change);
                return self.flush();
            }
            Some((held, bytes)) if *bytes + change.size() <= TXN_BYTES => {
                *bytes += change.size();
                held.push(change);
            }
            _ => {
                let held = self.held.take().unwrap_or_default().0;
                held.into_iter().chain([change]).for_each(|change| self.writer.add(change));
            }
        }
        while self.writer.is_full() {
            self.write_batch()?;
        }
        Ok(())
    }

    fn finish(&mut self, extra: Vec<Change>) -> Result<(), Failure> {
        if self.report.is_dry {
            return extra.iter().try_for_each(|change| self.report.changed(change, None));
        }
        if let Some((held, bytes)) = self.held.take() {
            let fits = bytes + extra.iter().map(Change::size).sum::<usize>() <= TXN_BYTES;
            if fits && self.write_at_once([&held[..], &extra[..]].concat())? {
                return Ok(());
            }
            held.into_iter().for_each(|change| self.writer.add(change));
        }
        self.flush()?;
        self.progress = Progress::counting("deleting", "keys", Some(extra.len() as u64)).or_lines();
        extra.into_iter().for_each(|change| self.writer.add(change));
        self.flush()
    }

    /// Writes all of `changes` or none. Returns `false` if the server's limits are too low for them.
    fn write_at_once(&mut self, changes: Vec<Change>) -> Result<bool, Failure> {
        let mut pending = changes.clone();
        while !pending.is_empty() {
            let outcomes =
                match self.ctl.try_ask(async |client| plan::write(client, pending.clone()).await) {
                    Err(error) if plan::is_too_large(&error) => return Ok(false),
                    outcomes => outcomes.map_err(|error| failed_to("import the keys", error))?,
                };
            if let Some(at) = outcomes.iter().position(|known| *known == Some(Outcome::Changed)) {
                let why =
                    format!("another client has changed {} meanwhile", visible(&pending[at].key));
                return Err(Failure::new(exit::ERROR, why));
            }
            // A key that another client has given the planned value needs no write.
            let mut outcomes = outcomes.into_iter();
            pending.retain(|_| outcomes.next().flatten().is_none());
        }
        changes.iter().try_for_each(|change| self.report.changed(change, None))?;
        Ok(true)
    }

    fn flush(&mut self) -> Result<(), Failure> {
        while self.write_batch()? {}
        Ok(())
    }

    /// Waits for the next written batch. Returns `false` if no batch is left.
    fn write_batch(&mut self) -> Result<bool, Failure> {
        let Some(outcomes) = self.writer.next() else { return Ok(false) };
        for (change, outcome) in outcomes {
            self.progress.add(u64::from(change.value.is_none()));
            let is_done = match outcome {
                Outcome::Refused(error) => self.write_refused(&change, error)?,
                outcome => outcome == Outcome::Done,
            };
            match is_done {
                true => self.report.changed(&change, None)?,
                false => self.report.conflicts(&change)?,
            }
        }
        self.writer.error.take().map_or(Ok(true), |(key, error)| Err(failure(&key, error)))
    }

    /// Writes a value that leaves no room for the transaction's comparison with a read and a plain
    /// put. Returns `false` if the key has changed, and fails for any other refusal.
    fn write_refused(&self, change: &Change, error: Error) -> Result<bool, Failure> {
        let Change { key, value, lease, seen } = change;
        let Some(value) = value.as_ref().filter(|_| error.is(EtcdError::RequestTooLarge)) else {
            return Err(failure(key, error));
        };
        if !self.ctl.matches.is_on("overwrite") {
            return Err(
                failure(key, error).because("with --overwrite the request is a few bytes smaller")
            );
        }
        let written = self.ctl.try_ask(async |client| {
            let present = client.get(key.clone()).await?.kvs.pop().unwrap_or_default();
            if present.mod_revision != *seen {
                return Ok(false);
            }
            client.put(key.clone(), value.clone()).lease(*lease).await.map(|_| true)
        });
        written.map_err(|error| failure(key, error))
    }
}

fn failure(key: &Bytes, error: Error) -> Failure {
    failed_to(&format!("import {}", visible(key)), error)
}
