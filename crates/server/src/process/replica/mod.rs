//! A server with `--replica-of`. It copies a source's database, serves clients from that copy while
//! it can follow the cluster, and otherwise begins again with a new copy.
//!
//! A replica never installs a snapshot over its data, and never serves old files. It continues with
//! any source that has its last entry, which it verifies by hash or digest. Otherwise the process
//! stops the node, and starts a new node on a new copy. `previous` decides whether the old
//! database is deleted, or kept for the operator.

mod connect;
mod copy;
mod directory;
mod follow;
mod previous;

use std::cell::{Cell, RefCell};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etch_cluster::{Report, State};
use etch_member::Member;
use etch_member::lifecycle::Fatal;
use etch_os::logging::Logger;
use etch_os::{log_error, log_warn};
use etch_raft_node::replica::Sources;
use tokio::time::sleep;

use self::connect::Connection;
use self::directory::Directory;
pub use self::directory::check_unused;
use self::follow::Discard;
use crate::process::host::{Driver, Host, blocking};
use crate::process::replica_state::ReplicaState;
use crate::process::state::random;

/// The pause after refused credentials or a refused copy. Each attempt makes the source write log
/// lines and hash a password.
const REFUSED_PAUSE: Duration = Duration::from_secs(3);

/// The driver of a process that runs with `--replica-of`.
pub struct Replica {
    /// Declared before `directory`, so that the member stops before the directory is unlocked.
    host: Host,
    state: Arc<ReplicaState>,
    /// The member ID in response headers. It is random, and does not appear in the cluster's member
    /// list.
    id: u64,
    urls: Vec<String>,
    sources: RefCell<Sources>,
    /// The password with which a source last accepted this replica.
    accepted_password: RefCell<Option<String>>,
    client: etch_raft_transport::Client,
    directory: Arc<Directory>,
    /// The revision of the previous database, while that file is offered to the operator.
    offered: Cell<Option<i64>>,
}

/// The pause between two searches for a source.
#[derive(Default)]
struct Backoff(Duration);

impl Backoff {
    const MIN: Duration = Duration::from_millis(50);
    const MAX: Duration = Duration::from_millis(500);

    async fn wait(&mut self) {
        sleep(self.0).await;
        self.0 = (self.0 * 2).clamp(Self::MIN, Self::MAX);
    }
}

impl Driver for Replica {
    const THREAD: &'static str = "replica";

    fn host(&self) -> &Host {
        &self.host
    }

    async fn run(&self) -> String {
        self.set_upstream([]);
        let mut backoff = Backoff::default();
        loop {
            self.state.lag.begin();
            if let Err(error) = self.set_aside().await {
                return format!("cannot empty {}: {error}", self.directory.path().display());
            }
            backoff.wait().await;
            match self.find_original().await {
                Ok(connection) => match self.use_copy(connection).await {
                    Ok(pause) => backoff = Backoff(pause),
                    Err(fatal) => return fatal.to_string(),
                },
                Err(none) => {
                    self.report_no_copy(none.describe()).await;
                    sleep(if none.refusers.is_empty() { Duration::ZERO } else { REFUSED_PAUSE })
                        .await;
                }
            }
        }
    }
}

impl Replica {
    /// Creates the driver, and locks the directory of the replica.
    pub fn new(host: Host, state: Arc<ReplicaState>) -> anyhow::Result<Self> {
        let config = &state.process.config;
        let urls = config.replica_sources()?;
        let id = state.process.current().instance;
        Ok(Self {
            id,
            sources: RefCell::new(Sources::new(urls.len(), random())),
            urls,
            accepted_password: RefCell::default(),
            client: etch_raft_transport::Client::new(state.process.tls.dialer.clone()),
            directory: Arc::new(Directory::open(Path::new(&config.data_dir))?),
            offered: Cell::default(),
            host,
            state,
        })
    }

    /// Runs `work` with the replica's directory on a blocking thread.
    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Directory, &Logger) -> T + Send + 'static,
    ) -> T {
        let directory = Arc::clone(&self.directory);
        let log = self.state.process.log.clone();
        blocking(move || work(&directory, &log)).await
    }

    /// Makes the database of the stopped node the previous database.
    async fn set_aside(&self) -> io::Result<()> {
        let config = self.node_config();
        self.on_disk(move |directory, log| previous::set_aside(directory, &config, log)).await
    }

    /// Reports why the replica gets no copy, and offers its previous database to the operator.
    async fn report_no_copy(&self, mut why: String) {
        if self.offered.get().is_none() {
            self.offered.set(self.on_disk(previous::offer).await);
        }
        if let Some(revision) = self.offered.get() {
            let path = self.directory.previous();
            why += &format!("; the previous data is in {} (revision {revision})", path.display());
        }
        self.report(State::Joining, why, false);
    }

    /// Copies the source's database and serves from the copy until it must be discarded. Returns
    /// how long to wait before copying again.
    async fn use_copy(&self, mut connection: Connection) -> Result<Duration, Fatal> {
        let state = &self.state;
        let source = connection.source;
        let mut has_begun = false;

        let mut activity = format!("copies the database of {}", self.urls[source]);
        if let Some(failed) = &state.current().failed_copies {
            activity = format!("{activity}; {failed}");
        }
        self.report(State::Joining, activity, false);
        let served = match self.copy(&mut connection, &mut has_begun).await {
            Ok(member) => {
                state.current().has_withdrawn = false;
                let began = Instant::now();
                let discard = self.serve(&member, connection).await;
                if let Some(fatal @ Fatal::Panicked(_)) = self.host.fatal() {
                    return Err(fatal);
                }
                self.discard(member, discard).await;
                began.elapsed()
            }
            Err(why) => {
                self.host.stop().await;
                self.sources.borrow_mut().ended(source, &why);
                self.report_no_copy(format!("no copy from {}: {why}", self.urls[source])).await;
                if !has_begun {
                    self.sources.borrow_mut().following();
                    return Ok(REFUSED_PAUSE);
                }
                log_warn!(
                    state.process.log,
                    "a copy of the database has failed",
                    "source" => self.urls[source],
                    "error" => why.to_string(),
                );
                self.count_failed_copy(why.to_string());
                Duration::ZERO
            }
        };
        Ok(Duration::from_millis(self.sources.borrow_mut().discarded(served.as_millis() as u64)))
    }

    /// Stops the node, and keeps its database file if that may have writes which the cluster lacks.
    async fn discard(&self, member: Arc<Member>, discard: Discard) {
        let state = &self.state;
        let is_withdrawn = matches!(discard, Discard::Withdrawn(_));
        let (Discard::Unusable(why) | Discard::Withdrawn(why)) = discard;
        log_warn!(state.process.log, "discarding the replica's data", "reason" => why);
        if !member.lifecycle.progress().is_published {
            self.count_failed_copy(why.clone());
        }
        state.current().has_withdrawn = is_withdrawn;
        self.report(State::Joining, why, false);
        state.lag.begin();
        // Halt instead of stopping gracefully: running calls cannot finish without a source, and
        // the data may be wrong.
        member.lifecycle.halt();
        drop(member);
        self.host.stop().await;
        if !is_withdrawn {
            return;
        }
        let kept = async {
            self.set_aside().await?;
            self.on_disk(previous::keep).await
        };
        if let Err(error) = kept.await {
            log_error!(state.process.log, "cannot keep the replica's data as a snapshot file", "error" => error.to_string());
        }
    }

    fn count_failed_copy(&self, error: String) {
        let mut current = self.state.current();
        let failed = current.failed_copies.get_or_insert_default();
        failed.count += 1;
        failed.error = error;
    }

    fn report(&self, state: State, reason: String, is_ready: bool) {
        if !is_ready {
            self.state.current().source.clear();
        }
        self.state.process.set_report(Report {
            state,
            reason: Some(reason),
            is_ready,
            ..Report::default()
        });
    }

    /// Publishes the replicas on which this one depends, so that they do not choose it as their source.
    fn set_upstream(&self, ids: impl IntoIterator<Item = u64>) {
        const IDS_MAX: usize = 256;
        self.state.current().upstream = ids.into_iter().take(IDS_MAX).chain([self.id]).collect();
    }
}
