//! Operations on the data directory while the member is stopped. `etch_raft_node` implements the changes
//! to the files.

use std::path::Path;
use std::sync::Arc;

use anyhow::anyhow;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etch_cluster::{Row, Stored};
use etch_config::Config;
use etch_disk::backend::open_read_only;
use etch_disk::fs::{Disk, RealDisk};
use etch_member::clock::unix_ms;
use etch_member::start;
use etch_os::logging::Logger;
use etch_os::{log_error, log_info, log_warn};
use etch_raft_node::{Recovery, SnapshotFile};
use etch_state::copies::CopyPosition;
use etch_state::offline;

use crate::auth::password::Passwords;
use crate::process::commands::{Init, InitialData, NEEDS_PASSWORD};
use crate::process::host::blocking;
use crate::process::state::random;
use crate::run::memory_shares;

/// Reads the position of a snapshot file, or returns `None` if the file cannot be read.
pub(super) fn snapshot_position(path: &Path) -> Option<CopyPosition> {
    CopyPosition::read(&open_read_only(&RealDisk::new(), path).ok()?, None).ok()
}

/// Whether the cluster that `init` creates has authentication on.
pub(super) async fn has_auth(init: &Init) -> anyhow::Result<bool> {
    let path = match &init.data {
        _ if init.root_password.is_some() => return Ok(true),
        InitialData::Empty { .. } => return Ok(false),
        InitialData::Snapshot(upload) => upload.0.to_path_buf(),
        #[cfg(feature = "archive")]
        InitialData::Archive(.., upload) => upload.0.to_path_buf(),
    };
    let hash =
        blocking(move || offline::root_hash(&open_read_only(&RealDisk::new(), &path)?)).await;
    Ok(hash.map_err(|why| anyhow!("the snapshot cannot be used: {why}"))?.is_some())
}

/// The files of the member.
pub(super) struct Directory {
    disk: Arc<dyn Disk>,
    recovery: Recovery,
    /// The URL of the archive that the member writes to.
    archive_url: Option<String>,
    log: Logger,
}

impl Directory {
    pub(super) fn new(config: &Config, log: &Logger) -> anyhow::Result<Arc<Self>> {
        let recovery = start::recovery(config, memory_shares(config))?;
        let archive_url = config.archive.is_on().then(|| config.archive.store.url.clone());
        Ok(Arc::new(Self { disk: start::disk(config), recovery, archive_url, log: log.clone() }))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.recovery.is_empty(&*self.disk)
    }

    /// Inspects the member that is stored in the data directory. Reads at least one WAL segment.
    pub(super) async fn stored(self: Arc<Self>) -> Option<Stored> {
        blocking(move || self.recovery.inspect(&*self.disk)).await.map(Stored::from)
    }

    /// Checks the root password against the stopped member's database. Always succeeds if
    /// authentication is disabled in that database.
    pub(super) async fn check_root(
        self: Arc<Self>,
        password: Option<String>,
        passwords: &Passwords,
    ) -> anyhow::Result<()> {
        let hash = blocking(move || self.recovery.root_hash(&*self.disk)).await;
        let Some(hash) = hash.map_err(|why| anyhow!("cannot read the users: {why}"))? else {
            return Ok(());
        };
        let password = password.ok_or_else(|| anyhow!(NEEDS_PASSWORD))?;
        match passwords.matches("root", None, password, Some(hash)).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(anyhow!(etch_api::Error::AuthFailed.message())),
            Err(why) => Err(anyhow!("{why}")),
        }
    }

    /// Returns `true` if authentication is known to be disabled in the stopped member's database.
    pub(super) async fn is_auth_off(self: Arc<Self>) -> bool {
        matches!(blocking(move || self.recovery.root_hash(&*self.disk)).await, Ok(None))
    }

    /// Marks the data directory as damaged, so that the next start does not use it. Even if marking
    /// fails, this process does not use the data again.
    pub(super) fn mark_damaged(&self, why: &str) {
        if let Err(error) = self.recovery.mark_damaged(&*self.disk, why) {
            log_error!(self.log, "cannot mark the data directory as damaged", "error" => error.to_string());
        }
    }

    pub(super) async fn set_aside(self: Arc<Self>) -> anyhow::Result<()> {
        blocking(move || {
            let moved = self.recovery.set_aside(&*self.disk);
            moved.map_err(|why| anyhow!("cannot move the old data away: {why}"))?;
            log_warn!(self.log, "moved the old data to member.old in the data directory");
            Ok(())
        })
        .await
    }

    /// Initializes the data directory for a new cluster whose only member has this name and peer
    /// URL. A restored cluster gets a revision above `highest_archived`, and records `is_successor`.
    pub(super) async fn create_cluster(
        self: Arc<Self>,
        (name, url): (&str, &str),
        init: Init,
        highest_archived: i64,
        is_successor: bool,
        passwords: &Passwords,
    ) -> anyhow::Result<()> {
        let mut root_hash = None;
        if let Some(password) = init.root_password {
            let hash = passwords.hash(password).await;
            let hash = hash.map_err(|why| anyhow!("cannot use root's password: {why}"))?;
            root_hash = Some(STANDARD.decode(hash)?);
        }
        // A random token gives cluster and member IDs that differ from those of any earlier cluster
        // with the same member list.
        let token = format!("{:x}{:x}", random(), random());
        let us = Row::new(name, &[url.to_owned()], &token, None);
        blocking(move || {
            let snapshot = self.snapshot_file(&init.data, init.source, highest_archived, is_successor);
            let founded = self.recovery.create_cluster(&self.disk, us, snapshot.as_ref(), root_hash.as_deref());
            let cluster = format!("{:x}", founded?.cluster);
            log_info!(self.log, "founded a cluster", "cluster-id" => cluster, "from-snapshot" => snapshot.is_some());
            Ok(())
        })
        .await
    }

    /// Describes the file that has the `data` of a new cluster. An empty cluster has no file.
    fn snapshot_file(
        &self,
        data: &InitialData,
        source: Option<String>,
        highest_archived: i64,
        is_successor: bool,
    ) -> Option<SnapshotFile> {
        let (upload, archive_url) = match data {
            InitialData::Empty { .. } => return None,
            InitialData::Snapshot(upload) => (upload, self.archive_url.clone()),
            // This file names the timeline that the new cluster follows.
            #[cfg(feature = "archive")]
            InitialData::Archive(.., upload) => (upload, None),
        };
        Some(SnapshotFile {
            path: upload.0.to_path_buf(),
            unix_ms: unix_ms(),
            highest_archived,
            source: source.unwrap_or_default(),
            archive_url,
            is_successor,
        })
    }

    pub(super) async fn recover(self: Arc<Self>, last: (u64, u64)) -> anyhow::Result<()> {
        blocking(move || {
            let revision = self.recovery.recover_alone(&self.disk, last, unix_ms())?;
            log_warn!(
                self.log,
                "recovered the cluster with this member alone",
                "last-index" => last.1,
                "revision" => revision,
            );
            Ok(())
        })
        .await
    }
}
