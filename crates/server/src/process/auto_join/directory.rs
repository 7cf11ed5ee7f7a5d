//! Operations on the data directory while the member is stopped. `etch_node` implements the changes
//! to the files.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etch_config::Config;
use etch_disk::fs::Disk;
use etch_host::logging::Logger;
use etch_host::{log_error, log_info, log_warn};
use etch_member::start;
use etch_membership::{Row, Stored};
use etch_node::Recovery;

use crate::auth::password::Passwords;
use crate::process::host::blocking;
use crate::process::join_state::{Data, Init, NEEDS_PASSWORD, random};
use crate::run::memory_shares;

/// The files of the member.
pub(super) struct Directory {
    disk: Arc<dyn Disk>,
    recovery: Recovery,
    log: Logger,
}

impl Directory {
    pub(super) fn new(config: &Config, log: &Logger) -> Result<Arc<Self>, String> {
        let recovery = start::recovery(config, memory_shares(config))?;
        Ok(Arc::new(Self { disk: start::disk(config), recovery, log: log.clone() }))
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
    ) -> Result<(), String> {
        let hash = blocking(move || self.recovery.root_hash(&*self.disk)).await;
        let Some(hash) = hash.map_err(|why| format!("cannot read the users: {why}"))? else {
            return Ok(());
        };
        let password = password.ok_or(NEEDS_PASSWORD)?;
        match passwords.matches("root", None, password, Some(hash)).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(etch_api::Error::AuthFailed.message().into()),
            Err(why) => Err(why.to_string()),
        }
    }

    /// Marks the data directory as damaged, so that the next start does not use it. Even if marking
    /// fails, this process does not use the data again.
    pub(super) fn mark_damaged(&self, why: &str) {
        if let Err(error) = self.recovery.mark_damaged(&*self.disk, why) {
            log_error!(self.log, "cannot mark the data directory as damaged", "error" => error.to_string());
        }
    }

    pub(super) async fn set_aside(self: Arc<Self>) -> Result<(), String> {
        blocking(move || {
            let moved = self.recovery.set_aside(&*self.disk);
            moved.map_err(|why| format!("cannot move the old data away: {why}"))?;
            log_warn!(self.log, "moved the old data to member.old in the data directory");
            Ok(())
        })
        .await
    }

    /// Initializes the data directory for a new cluster whose only member has this name and peer
    /// URL.
    pub(super) async fn found(
        self: Arc<Self>,
        (name, url): (&str, &str),
        init: Init,
        passwords: &Passwords,
    ) -> Result<(), String> {
        let mut root_hash = None;
        if let Some(password) = init.root_password {
            let hash = passwords.hash(password).await;
            let hash = hash.map_err(|why| format!("cannot use root's password: {why}"))?;
            root_hash = Some(STANDARD.decode(hash).map_err(|why| why.to_string())?);
        }
        // A random token gives cluster and member IDs that differ from those of any earlier cluster
        // with the same member list.
        let token = format!("{:x}{:x}", random(), random());
        let us = Row::new(name, &[url.to_owned()], &token, None);
        blocking(move || {
            let snapshot = match &init.data {
                Data::Empty { .. } => None,
                Data::Snapshot(file) => Some(file.0.as_path()),
#[cfg(feature = "archive")]
Data::Archive(.., file) => Some(file.0.as_path()),
            };
            let founded = self.recovery.found(&self.disk, us, snapshot, root_hash.as_deref());
            let cluster = format!("{:x}", founded.map_err(|why| why.to_string())?.cluster);
            log_info!(self.log, "founded a cluster", "cluster-id" => cluster, "from-snapshot" => snapshot.is_some());
            Ok(())
        })
        .await
    }

    pub(super) async fn recover(self: Arc<Self>, last: (u64, u64)) -> Result<(), String> {
        blocking(move || {
            let revision = self.recovery.recover_alone(&self.disk, last).map_err(|e| e.to_string())?;
            log_warn!(self.log, "recovered the cluster with this member alone", "last-index" => last.1, "revision" => revision);
            Ok(())
        })
        .await
    }
}
