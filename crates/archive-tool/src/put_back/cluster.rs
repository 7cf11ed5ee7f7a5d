//! Reads the selected keys of the running cluster.

use std::time::{Duration, Instant};

use etch_cli::Failure;
use etch_cli::progress::Progress;
use etch_client::{Client, Error, EtcdError};
use etch_ctl::Ctl;

use crate::keys::Selection;
use crate::tool::{Tool, warn};

/// The number of keys read per request from a server that cannot stream ranges.
const PAGE: u32 = 500;
/// How often watch progress is requested. etcd does not answer until the watch has caught up.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for a watch response. Proxies and old etcd releases may never answer a progress
/// request.
const WATCH_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Cluster<'m> {
    pub ctl: Ctl,
    pub tool: Tool<'m>,
    pub selection: Selection,
}

impl Cluster<'_> {
    /// Returns the current revision if `given` is 0. Otherwise checks that revision `given` is
    /// readable, and returns it.
    pub fn revision(&self, given: i64) -> Result<i64, Failure> {
        let (key, _) = self.selection.ranges().swap_remove(0);
        let get = self.ask(async |client| client.get(key).count_only().rev(given).await)?;
        Ok(if given > 0 { given } else { get.header.unwrap_or_default().revision })
    }

    /// Visits each key, with its value and `mod_revision`.
    pub fn scan(
        &self,
        revision: i64,
        mut visit: impl FnMut(&[u8], &[u8], i64),
    ) -> Result<(), Failure> {
        let mut progress = Progress::counting("comparing", "keys", None).or_lines();
        for (key, end) in self.selection.ranges() {
            let mut pieces = self.ctl.client.get(key).range(end).rev(revision).stream().page(PAGE);
            while let Some(piece) = self.ask(async |_| pieces.next().await.transpose())? {
                progress.add(piece.kvs.len() as u64);
                let selected = piece.kvs.iter().filter(|kv| self.selection.select(&kv.key));
                selected.for_each(|kv| visit(&kv.key, &kv.value, kv.mod_revision));
            }
        }
        Ok(())
    }

    /// Visits the keys that were deleted after the revision `since`, at least up to `until`.
    pub fn deletions(
        &self,
        since: i64,
        until: i64,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<(), Failure> {
        let client = &self.ctl.client;
        for (key, end) in self.selection.ranges() {
            let mut watch =
                self.ask(async |_| client.watch(key).range(end).rev(since + 1).no_put().await)?;
            let mut answered = Instant::now();
            loop {
                let response = self.ask(async |_| {
                    let Ok(next) = tokio::time::timeout(PROGRESS_INTERVAL, watch.next()).await
                    else {
                        return client.request_progress().await.map(|()| None);
                    };
                    next.unwrap_or(Err(Error::Closed)).map(Some)
                })?;
                if let Some(response) = response {
                    let deleted = || response.events.iter().flat_map(|event| &event.kv);
                    deleted().for_each(|kv| visit(&kv.key));
                    if deleted().next_back().map_or(response.header.revision, |kv| kv.mod_revision)
                        >= until
                    {
                        break;
                    }
                    answered = Instant::now();
                } else if answered.elapsed() >= WATCH_TIMEOUT {
                    warn(
                        "the cluster does not confirm which keys were deleted since the plan; some of these keys may be created again",
                    );
                    break;
                }
            }
        }
        Ok(())
    }

    /// Runs a read request, which a signal cancels immediately.
    fn ask<T>(&self, read: impl AsyncFnOnce(Client) -> Result<T, Error>) -> Result<T, Failure> {
        let mut is_compacted = false;
        let result = self.ctl.ask(async |client| {
            let result = self.tool.cancel.unless_canceled(read(client)).await.transpose();
            result.inspect_err(|error| {
                is_compacted =
                    error.is(EtcdError::Compacted) || matches!(error, Error::Compacted { .. });
            })
        });
        match result {
            Err(failure) if is_compacted => Err(failure.because(
                "the cluster no longer has the revision of the plan; make a new plan, without --apply and --unchanged-since",
            )),
            result => result?.ok_or_else(|| self.tool.failed(etch_archive::Error::Interrupted)),
        }
    }
}
