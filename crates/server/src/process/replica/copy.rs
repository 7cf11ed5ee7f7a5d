//! Gets a copy of a source's database, and starts a node on it.

use std::convert::Infallible;
use std::io::{self, Write as _};
use std::sync::Arc;

use etch_config::Config;
use etch_gotext::os_error_text;
use etch_member::Member;
use etch_member::peers::frames::{self, Frame, Welcome};
use etch_member::peers::replicas::REPORT_INTERVAL;
use etch_member::start::Startup;
use etch_raft_node::Identity;
use etch_raft_node::replica::{End, Message};
use etch_raft_transport::duplex::{Receiver, Sender};
use tokio::time::sleep;

use super::Replica;
use super::connect::Connection;
use crate::process::host::blocking;
use crate::process::room;
use crate::run;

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
            let checked = config.clone();
            let bytes = welcome.database_bytes;
            let directory = Arc::clone(&self.directory);
            let check_room = move || {
                room::check(&checked, bytes).map_err(|why| match &directory.kept_files()[..] {
                    [] => why.to_string(),
                    kept => format!("{why}; move {} elsewhere", kept.join(" and ")),
                })
            };
            blocking(check_room).await.map_err(End::Failed)?;
            frames::send(to, [Frame::Node(Message::Copy)]).await?;
            self.download(from, has_begun).await.map_err(|why| match why {
                End::Behind => TOO_MANY_WRITES.into(),
                why => why,
            })?;
            let identity = Identity { member: self.id, cluster: welcome.cluster };
            let started = self.host.start(config, move |config, log| {
                Startup::new(config, run::memory_shares(config), log)?.recover_copy(identity)
            });
            started.await.map_err(|why| End::Failed(why.to_string()))
        };
        tokio::select! {
            member = copying => member,
            never = self.keep_reporting(to, &welcome.name) => match never {},
        }
    }

    /// Builds the configuration of the replica's node. Settings that affect how entries are applied
    /// are taken from the source.
    fn configure(&self, source: &Welcome) -> Config {
        let mut config = self.host.join.config.clone();
        config.data_dir = self.directory.path().to_string_lossy().into_owned();
        config.wal_dir.clear();
        // A replica discards its data on restart, so it needs neither fsync nor old WAL files.
        (config.unsafe_no_fsync, config.max_wals) = (true, 1);
        (config.heartbeat_interval, config.election_timeout) =
            (source.heartbeat_ms, source.election_ms);
        (config.max_learners, config.quota_backend_bytes) =
            (source.max_learners, source.quota_bytes);
        config
    }

    async fn download(&self, from: &mut Receiver, has_begun: &mut bool) -> Result<(), End> {
        let failed = |error: io::Error| {
            End::Failed(format!(
                "cannot write to {}: {}",
                self.directory.path().display(),
                os_error_text(&error)
            ))
        };
        let directory = Arc::clone(&self.directory);
        let mut file = blocking(move || directory.create_database()).await.map_err(failed)?;
        loop {
            match frames::receive(from).await? {
                Frame::Piece(piece) if piece.is_empty() => return Ok(()),
                Frame::Piece(piece) => {
                    if !std::mem::replace(has_begun, true) {
                        self.host.join.copies.inc();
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
    pub(super) async fn keep_reporting(&self, to: &Sender, source: &str) -> Infallible {
        self.host.join.current().source = source.to_owned();
        loop {
            let directory = Arc::clone(&self.directory);
            let kept_files = blocking(move || directory.kept_files()).await;
            self.host.join.current().kept_files = kept_files;
            let _ = frames::send(to, [Frame::Report(self.host.join.replicas())]).await;
            sleep(REPORT_INTERVAL).await;
        }
    }
}
