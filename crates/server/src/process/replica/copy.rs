//! Gets a copy of a source's database, and starts a node on it.

use std::io::{self, Write as _};
use std::sync::Arc;

use etch_config::Config;
use etch_gotext::os_error_text;
use etch_member::Member;
use etch_member::peers::frames::{self, Frame, Welcome};
use etch_member::peers::replicas::REPORT_INTERVAL;
use etch_raft_node::Identity;
use etch_raft_node::replica::{End, Message};
use etch_raft_transport::duplex::{Receiver, Sender};
use tokio::time::sleep;

use super::Replica;
use super::connect::Connection;
use super::previous::{self, Evidence};
use crate::process::host::blocking;
use crate::process::room;

/// The error of a copy during which the source has dropped entries that the replica would need.
const TOO_MANY_WRITES: &str = "the writes during the copy exceeded what the source keeps for \
    replicas, which is an eighth of its --memory-limit and at most 256 MiB or half its database; \
    raise that limit, or use a faster link";

impl Replica {
    /// Downloads the source's database and starts a node on the copy. `has_begun` is set when the
    /// source has sent a part of its database.
    pub(super) async fn copy(
        &self,
        connection: &mut Connection,
        has_begun: &mut bool,
    ) -> Result<Arc<Member>, End> {
        let Connection { welcome, to, from, .. } = connection;
        let copying = async {
            let config = self.configure(welcome);
            let cluster = welcome.cluster;
            self.make_room(&config, welcome).await?;
            frames::send(to, [Frame::Node(Message::Copy)]).await?;
            self.download(from, has_begun).await.map_err(|why| match why {
                End::Behind => TOO_MANY_WRITES.into(),
                why => why,
            })?;
            self.compare_previous(cluster, Evidence::Database).await?;
            self.check_room(&config, 0).await?;
            let recorded = self.on_disk(move |directory, _| directory.set_cluster(cluster));
            recorded.await.map_err(|error| self.write_error(&error))?;
            let identity = Identity { member: self.id, cluster };
            let started = self.host.start(config, move |startup| startup.recover_copy(identity));
            started.await.map_err(|why| End::Failed(why.to_string()))
        };
        tokio::select! {
            member = copying => member,
            never = self.keep_reporting(to, &welcome.name) => never,
        }
    }

    /// Checks the room for a download. Decides about the previous database now if both do not fit.
    async fn make_room(&self, config: &Config, source: &Welcome) -> Result<(), End> {
        let bytes = source.database_bytes;
        // The WAL needs its room only after the comparison.
        let can_compare = self.on_disk(move |directory, _| {
            let previous = directory.previous();
            previous.try_exists().map(|has| has && room::check_directory(&previous, bytes).is_ok())
        });
        if can_compare.await.map_err(|error| self.write_error(&error))? {
            return Ok(());
        }
        // A source that was absent may have been restored, which its position does not always show.
        if self.offered.get().is_none() {
            self.compare_previous(source.cluster, Evidence::Position(source.position)).await?;
        }
        self.check_room(config, bytes).await
    }

    /// Checks the room for a WAL and for a database of `bytes`.
    async fn check_room(&self, config: &Config, bytes: u64) -> Result<(), End> {
        let config = config.clone();
        let checked = self.on_disk(move |directory, _| {
            room::check(&config, bytes).map_err(|why| match &directory.kept_files()[..] {
                [] => why.to_string(),
                kept => format!("{why}; move {} elsewhere", kept.join(" and ")),
            })
        });
        checked.await.map_err(End::Failed)
    }

    /// Deletes or keeps the previous database, if there is one.
    async fn compare_previous(&self, cluster: u64, evidence: Evidence) -> Result<(), End> {
        self.offered.set(None);
        self.on_disk(move |directory, log| {
            previous::delete_or_keep(directory, cluster, evidence, log)
        })
        .await
        .map_err(|error| self.write_error(&error))
    }

    fn write_error(&self, error: &io::Error) -> End {
        let path = self.directory.path().display();
        End::Failed(format!("cannot write to {path}: {}", os_error_text(error)))
    }

    /// Builds the part of the node's configuration that does not depend on a source.
    pub(super) fn node_config(&self) -> Config {
        let mut config = self.state.process.config.clone();
        config.data_dir = self.directory.path().to_string_lossy().into_owned();
        config.wal_dir.clear();
        // A replica takes a new copy at each start, so it needs neither fsync nor old WAL files.
        (config.unsafe_no_fsync, config.max_wals) = (true, 1);
        config
    }

    /// Builds the configuration of the replica's node. Settings that affect how entries are applied
    /// are taken from the source.
    fn configure(&self, source: &Welcome) -> Config {
        let mut config = self.node_config();
        (config.heartbeat_interval, config.election_timeout) =
            (source.heartbeat_ms, source.election_ms);
        (config.max_learners, config.quota_backend_bytes) =
            (source.max_learners, source.quota_bytes);
        config
    }

    async fn download(&self, from: &mut Receiver, has_begun: &mut bool) -> Result<(), End> {
        let failed = |error: io::Error| self.write_error(&error);
        let mut file =
            self.on_disk(|directory, _| directory.create_database()).await.map_err(failed)?;
        loop {
            match frames::receive(from).await? {
                Frame::Piece(piece) if piece.is_empty() => return Ok(()),
                Frame::Piece(piece) => {
                    if !std::mem::replace(has_begun, true) {
                        self.state.copies.inc();
                    }
                    file = blocking(move || file.write_all(&piece).map(|()| file))
                        .await
                        .map_err(failed)?;
                }
                _ => {}
            }
        }
    }

    /// Periodically sends the replica's status to the source, which also keeps the link alive while
    /// the database loads. Send errors are ignored, since the receiving side detects a closed link.
    pub(super) async fn keep_reporting(&self, to: &Sender, source: &str) -> ! {
        self.state.current().source = source.to_owned();
        loop {
            let kept_files = self.on_disk(|directory, _| directory.kept_files()).await;
            self.state.current().kept_files = kept_files;
            let _ = frames::send(to, [Frame::Report(self.state.replicas())]).await;
            sleep(REPORT_INTERVAL).await;
        }
    }
}
