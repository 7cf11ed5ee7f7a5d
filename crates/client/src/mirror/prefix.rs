//! A stream that keeps a copy of a prefix current: it lists, watches, and lists again when it must.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use futures_util::TryStreamExt as _;
use tokio::time::Instant;

use crate::bytes::IntoBytes;
use crate::client::Client;
use crate::error::{Error, EtcdError, Result};
use crate::header::HasHeader;
use crate::kv::{BoxStream, RangeStream, get};
use crate::sync_stream::SyncStream;
use crate::watch::{WatchStream, revision_of};
use crate::{Event, EventType, KeyRange, KeyValue};

/// The first and the longest pause before a retry. Jitter shortens each pause by up to a half.
const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// If a watch has lasted this long, the backoff starts again.
const STABLE_WATCH_AGE: Duration = Duration::from_secs(1);

/// An item of a [`PrefixStream`].
#[derive(Debug, Clone, PartialEq)]
pub enum PrefixUpdate {
    /// All keys under the prefix, in order. They replace the whole copy.
    State(Vec<KeyValue>),
    /// The next changes, in order. The changes of one revision arrive together.
    Changes(Vec<Event>),
}

impl PrefixUpdate {
    /// Applies the update to a map from keys to values.
    pub fn apply_to(self, copy: &mut BTreeMap<Bytes, Bytes>) {
        match self {
            PrefixUpdate::State(kvs) => {
                *copy = kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
            }
            PrefixUpdate::Changes(events) => {
                for event in events {
                    let kind = event.r#type();
                    let Some(kv) = event.kv else { continue };
                    match kind {
                        EventType::Put => copy.insert(kv.key, kv.value),
                        EventType::Delete => copy.remove(&kv.key),
                    };
                }
            }
        }
    }
}

/// The stream of [`Client::follow_prefix`].
#[must_use = "nothing happens until it is read"]
pub struct PrefixStream(SyncStream<Result<PrefixUpdate>>);

debug_fields!(PrefixStream {});

impl PrefixStream {
    /// Returns the next update or error, and `None` after [`Error::Closed`].
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel. No update is lost.
    pub async fn next(&mut self) -> Option<Result<PrefixUpdate>> {
        std::future::poll_fn(|cx| self.0.poll_next(cx)).await
    }
}

impl Stream for PrefixStream {
    type Item = Result<PrefixUpdate>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next(cx)
    }
}

impl Client {
    /// Streams all keys under a prefix, and then their changes, to keep a copy current.
    ///
    /// The stream yields all keys again if the changes that it needs are compacted, or if the cluster
    /// has a new ID. It also does so if the cluster has a lower revision after a reconnection. Restart
    /// your program after any other restore, because the stream cannot notice it.
    ///
    /// An error means that the copy may be out of date. The stream then retries, with pauses of up to
    /// 5 s, and ends only when the client is closed. It leaves a member that has no leader.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    /// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
    /// let mut config = std::collections::BTreeMap::new();
    /// let mut updates = client.follow_prefix("config/");
    /// while let Some(update) = updates.next().await {
    ///     match update {
    ///         Ok(update) => update.apply_to(&mut config),
    ///         Err(error) => eprintln!("the copy may be out of date: {error}"),
    ///     }
    ///     # break;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn follow_prefix(&self, prefix: impl IntoBytes) -> PrefixStream {
        let updates = self.range_updates(&KeyRange::prefix(prefix.into_bytes()), true);
        PrefixStream(SyncStream::new(updates.map_ok(|(_, update)| update)))
    }

    /// Like [`Client::follow_prefix`], for any range. Each update has the revision up to which the
    /// reader then knows all changes. After any lost watch, the stream yields all keys again, so it
    /// also notices a restore that keeps the cluster's ID.
    #[doc(hidden)]
    pub fn follow_range(&self, range: &KeyRange) -> BoxStream<Result<(i64, PrefixUpdate)>> {
        self.range_updates(range, false)
    }

    fn range_updates(
        &self,
        range: &KeyRange,
        resumes: bool,
    ) -> BoxStream<Result<(i64, PrefixUpdate)>> {
        let (key, end) = range.to_parts();
        let follower = Follower {
            client: self.seeking_leader(),
            key,
            end,
            resumes,
            state: State::Empty,
            pause: Duration::ZERO,
            retry_at: None,
        };
        Box::pin(futures_util::stream::unfold(Some(follower), |follower| async {
            let mut follower = follower?;
            let update = follower.next().await.map(|update| (follower.revision(), update));
            let is_closed = matches!(update, Err(Error::Closed));
            Some((update, (!is_closed).then_some(follower)))
        }))
    }
}

/// The cluster and the revision up to which the reader has all changes.
#[derive(Clone, Copy)]
struct Position {
    cluster: u64,
    revision: i64,
    /// The highest revision that the cluster has reported.
    seen: i64,
}

enum State {
    /// The reader needs all keys.
    Empty,
    /// The reader needs the changes after this position, and no watch runs.
    Behind(Position),
    Watching {
        position: Position,
        watch: WatchStream,
        since: Instant,
    },
}

struct Follower {
    client: Client,
    /// The `key` and `range_end` of the followed range.
    key: Bytes,
    end: Bytes,
    /// Whether a lost watch continues at its position. Otherwise the keys are listed again.
    resumes: bool,
    state: State,
    /// The last pause, before its jitter.
    pause: Duration,
    retry_at: Option<Instant>,
}

impl Follower {
    fn revision(&self) -> i64 {
        match &self.state {
            State::Empty => 0,
            State::Behind(position) | State::Watching { position, .. } => position.revision,
        }
    }

    async fn next(&mut self) -> Result<PrefixUpdate> {
        loop {
            if let Some(time) = self.retry_at.take() {
                tokio::select! {
                    () = tokio::time::sleep_until(time) => {}
                    () = self.client.core.until_closed() => return Err(Error::Closed),
                }
            }
            if let Some(update) = self.step().await.inspect_err(|_| self.back_off())? {
                return Ok(update);
            }
        }
    }

    async fn step(&mut self) -> Result<Option<PrefixUpdate>> {
        match &mut self.state {
            State::Empty => return self.list().await.map(|kvs| Some(PrefixUpdate::State(kvs))),
            &mut State::Behind(position) => match self.resume(position).await {
                Ok(state) => self.state = state,
                Err(error) => self.interrupt(position, error)?,
            },
            State::Watching { position, watch, since } => {
                match watch.next().await.unwrap_or(Err(Error::Closed)) {
                    Ok(response) => {
                        let last = response.events.last().map(revision_of);
                        position.revision = last.unwrap_or(response.header.revision);
                        position.seen = position.seen.max(response.header.revision);
                        return Ok(last.map(|_| PrefixUpdate::Changes(response.events)));
                    }
                    Err(error) => {
                        if since.elapsed() >= STABLE_WATCH_AGE {
                            self.pause = Duration::ZERO;
                        }
                        let position = *position;
                        match self.interrupt(position, error) {
                            // A lost connection is reported only if the watch cannot resume.
                            Err(error) if error.is_transient() => self.back_off(),
                            other => other?,
                        }
                    }
                }
            }
        }
        Ok(None)
    }

    /// Reads all keys at one revision.
    async fn list(&mut self) -> Result<Vec<KeyValue>> {
        let request = get(&self.key).range(&self.end).into_request();
        let options = self.client.options.clone();
        let mut pages = RangeStream::by_pages(self.client.kv(), options, request);
        let mut kvs = Vec::new();
        let mut first = None;
        while let Some(page) = pages.next().await.transpose()? {
            let header = page.header.unwrap_or_default();
            let found = header.cluster_id;
            let position =
                Position { cluster: found, revision: header.revision, seen: header.revision };
            let expected = first.get_or_insert(position).cluster;
            if found != expected {
                return Err(Error::ClusterMismatch { expected, found });
            }
            kvs.extend(page.kvs);
        }
        self.state = first.map_or(State::Empty, State::Behind);
        Ok(kvs)
    }

    /// Watches the changes after `position`, unless the cluster has gone back to an earlier state.
    async fn resume(&self, position: Position) -> Result<State> {
        let watch = self.client.watch(&self.key).range(&self.end).rev(position.revision + 1);
        let watch = watch.progress_notify().require_leader().end_with_stream().await?;
        // The read comes second, so that any later restore ends the watch.
        let now = self.client.get(&self.key).count_only().await?;
        let cluster = now.header.map_or(0, |header| header.cluster_id);
        if cluster != position.cluster || now.revision() < position.seen {
            return Ok(State::Empty);
        }
        let position = Position { seen: now.revision(), ..position };
        Ok(State::Watching { position, watch, since: Instant::now() })
    }

    /// Handles the failure of a watch. Returns the error, unless listing the keys again is the remedy.
    fn interrupt(&mut self, position: Position, error: Error) -> Result<()> {
        let has_other_data =
            matches!(error, Error::ClusterMismatch { .. } | Error::RevisionFell { .. });
        if error.is(EtcdError::Compacted) || has_other_data {
            self.state = State::Empty;
            self.back_off();
            return Ok(());
        }
        self.state = if self.resumes { State::Behind(position) } else { State::Empty };
        Err(error)
    }

    /// Delays the next step.
    fn back_off(&mut self) {
        self.pause = (self.pause * 2).clamp(PAUSE_FIRST, PAUSE_MAX);
        self.retry_at = Some(Instant::now() + self.pause.mul_f64(1.0 - fastrand::f64() / 2.0));
    }
}
