//! Starts a member in three steps, between which the server binds its ports and opens its own
//! files: [`Startup::new`] inspects the data directory, [`Startup::recover`] finds the cluster and
//! reads the data, and [`Stopped::run`] starts the threads.

mod running;
mod settings;

use std::sync::Arc;

use etch_config::Config;
use etch_disk::fs::Disk;
use etch_os::logging::Logger;
use etch_raft_node::directory::{DAMAGE_ADVICE, Mark};
use etch_raft_node::{Identity, MemoryShares, RecoverError, Recovered, Recovery};
use etch_raft_transport::Client;
use etch_state::members::Member as MemberRow;

pub use self::running::{Running, Stopped};
pub use self::settings::{disk, recovery};
use crate::cluster::founders;
use crate::join::{self, Origin, Removal};
pub use crate::join::{ListCheck, SoleFounder};
use crate::peers::MemberDialer;
pub use crate::start_error::{StartError, StartFailure};
use crate::{defrag, lease_times, report};

/// A member whose data directory was inspected, and not changed yet.
pub struct Startup<'a> {
    config: &'a Config,
    log: &'a Logger,
    disk: Arc<dyn Disk>,
    recovery: Recovery,
    dialer: Arc<MemberDialer>,
    /// Whether the data directory holds no member yet.
    is_new: bool,
    /// Whether the log has no entries, although the flags ask for a new cluster.
    has_blank_log: bool,
    /// Whether `--force-new-cluster` was given, and has had no effect on the existing data.
    ignores_force: bool,
    /// The members of the cluster that this one joins. It must answer them before it knows them from the log.
    remotes: Vec<MemberRow>,
    /// The peer URLs of the members that a recovery has removed. They may be in the table until the log is applied.
    removed_peers: Vec<String>,
}

impl<'a> Startup<'a> {
    /// Inspects the data directory, and logs the configuration.
    pub fn new(
        config: &'a Config,
        memory: MemoryShares,
        dialer: Arc<MemberDialer>,
        log: &'a Logger,
    ) -> Result<Self, StartError> {
        let disk = disk(config);
        let mut recovery = recovery(config, memory)?;
        let mut blank_log = None;
        if recovery.may_create && !config.mode().joins_by_itself() {
            blank_log = recovery.blank_log(disk.as_ref()).map_err(explain)?;
            // A member that has joined may restart without the flags of the join. Its log has other
            // ids than the flags give, and replacing it would create a second cluster.
            recovery.may_create =
                blank_log.map_or(Ok(false), |stored| join::may_create(config, stored, log))?;
        }
        let is_new = recovery.has_no_cluster(disk.as_ref()).map_err(explain)?;
        etch_config::log_starting(config, log, !is_new);
        report::wide_permissions(&recovery.snap_dir, log);
        if is_new && config.mode().is_member() {
            report::data_nearby(config, &recovery, disk.as_ref(), log);
        }
        let has_blank_log = blank_log.is_some();
        let (remotes, removed_peers) = (Vec::new(), Vec::new());
        Ok(Self {
            config,
            log,
            disk,
            recovery,
            dialer,
            is_new,
            has_blank_log,
            ignores_force: false,
            remotes,
            removed_peers,
        })
    }

    /// Continues with `config`, which may differ only in the advertised client URLs.
    pub fn with_config(self, config: &'a Config) -> Self {
        Self { config, ..self }
    }

    /// Makes [`Startup::recover`] create the empty directory for `us`, a member that `cluster` has added. The flags that
    /// describe an initial cluster are not used then.
    pub fn adopt(&mut self, cluster: u64, us: MemberRow, others: Vec<MemberRow>) {
        let recovery = &mut self.recovery;
        (recovery.new_member, recovery.joins, self.remotes) = (us, Some(cluster), others);
    }

    /// Finds the cluster of a new member, and opens or creates the files. A member that is about to begin a cluster
    /// alone first calls `check_alone`, which fails if a running cluster has it already.
    pub fn recover(
        mut self,
        check_alone: impl Fn(SoleFounder) -> anyhow::Result<()>,
    ) -> Result<Stopped<'a>, StartError> {
        let recovered = self.open(&check_alone)?;
        self.ignores_force =
            self.config.force_new_cluster && !recovered.is_new && recovered.forced.is_none();
        if self.ignores_force {
            report::force_ignored(self.log);
        }
        self.check_recovery(&recovered)?;
        let recovery = &self.recovery;
        let log = self.log;
        report::recovered(&recovered, log);
        if self.has_blank_log && !recovered.is_new {
            report::waits_to_join(&recovery.wal_dir, log);
        }
        let us = recovered.identity.member;
        let is_alone = !self.is_new && recovered.sole_voter_members.is_some();
        if is_alone && !recovered.member.has_seen_election() {
            let row = recovered.member.state.members().get(us).cloned();
            let is_deliberate = !join::lists_others(self.config)
                && row.is_none_or(|row| report::may_run_at(self.config, &row.peer_urls));
            if !(is_deliberate && self.config.force_new_cluster) {
                let (identity, client) = (recovered.identity, self.client());
                check_alone(SoleFounder { identity, is_empty: false, is_deliberate, client })?;
            }
        }
        if recovered.founders.len() > 1 {
            if !self.is_new {
                join::check_none_alone(self.config, &self.client(), log)?;
            }
            let others = founders::Uncompared {
                began_empty: recovered.member.state.store().revision() == 1,
                members: recovered.founders.iter().copied().filter(|id| *id != us).collect(),
            };
            // Record now which initial members' keys must be compared with ours. After the first election, a
            // restart could no longer tell that they are initial members.
            founders::save_uncompared(self.disk.as_ref(), &recovery.snap_dir, &others).map_err(
                |error| format!("cannot write to {}: {error}", recovery.member_dir().display()),
            )?;
        }
        let state = &recovered.member.state;
        lease_times::resume(&recovery.snap_dir, state.index(), state.lessor());
        let threshold = self.config.bootstrap_defrag_threshold_megabytes;
        defrag::at_start(recovered.backend.as_ref(), threshold, log).map_err(|e| e.to_string())?;
        Stopped::new(self, recovered)
    }

    /// Opens the copy of a source's database, as a replica.
    pub fn recover_copy(mut self, identity: Identity) -> Result<Stopped<'a>, StartError> {
        // The voters enforce the quota when they apply an entry. A replica must raise no alarm.
        self.recovery.state.quota_bytes = 0;
        let recovered = self.recovery.open_copy(&self.disk, identity);
        Stopped::new(self, recovered.map_err(|error| error.to_string())?)
    }

    fn open(
        &mut self,
        check_alone: impl Fn(SoleFounder) -> anyhow::Result<()>,
    ) -> Result<Recovered, StartError> {
        if self.recovery.joins.is_some() {
            if !self.recovery.is_empty(self.disk.as_ref()) {
                let dir = self.recovery.member_dir().display();
                return Err(format!("cannot join as a new member: {dir} is not empty").into());
            }
        } else if self.config.mode().joins_by_itself() {
            // With auto-join, never bootstrap from the flags: that could create a second cluster.
            return self.recovery.open_existing(&self.disk).map_err(explain);
        } else if self.is_new {
            self.find_cluster(check_alone)?;
        }
        let may_force =
            |identity, us: &MemberRow, others: &[MemberRow], partner: Option<&MemberRow>| {
                let urls: Vec<String> = others.iter().flat_map(|m| m.peer_urls.clone()).collect();
                let own_urls = &us.peer_urls;
                let removal = Removal { identity, own_urls, urls: &urls, is_stored: false };
                if self.recovery.has_mark(self.disk.as_ref(), Mark::Forced)? {
                    return join::may_force_again(self.config, &self.client(), &removal, partner);
                }
                self.check_no_quorum(&removal).map(|()| true)
            };
        self.recovery.open_checked(&self.disk, &may_force).map_err(explain)
    }

    /// Checks a recovery after which the member has not served yet, and records what this start has forced.
    fn check_recovery(&mut self, recovered: &Recovered) -> anyhow::Result<()> {
        let (recovery, disk) = (&self.recovery, self.disk.as_ref());
        if let Some(forced) = &recovered.forced {
            recovery.save_removed_peers(disk, &forced.removed)?;
        }
        // A program that ignores the record may have added members since the recovery.
        if recovered.sole_voter_members.is_some() {
            self.removed_peers = recovery.removed_peers(disk)?;
        }
        if recovered.forced.as_ref().is_none_or(|forced| forced.removed.is_empty()) {
            let Recovered { identity, member, .. } = recovered;
            let us = member.state.members().get(identity.member).cloned().unwrap_or_default();
            let (own_urls, urls) = (&us.peer_urls, &self.removed_peers);
            self.check_no_quorum(&Removal {
                identity: *identity,
                own_urls,
                urls,
                is_stored: true,
            })?;
        }
        recovery.set_mark(disk, Mark::NeverStarted, false)?;
        Ok(recovery.set_mark(disk, Mark::Forced, self.config.force_new_cluster)?)
    }

    fn check_no_quorum(&self, removal: &Removal<'_>) -> anyhow::Result<()> {
        if removal.urls.is_empty() {
            return Ok(());
        }
        join::check_no_quorum(self.config, &self.client(), removal, self.log)
    }

    /// Returns a new client for one check. Its connections end with the runtime of that check.
    fn client(&self) -> Client {
        Client::new(self.dialer.clone())
    }

    fn find_cluster(
        &mut self,
        check_alone: impl Fn(SoleFounder) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        if self.config.initial_cluster_state != "existing" {
            self.recovery.check_no_data_nearby(self.disk.as_ref(), &self.config.own_peer_urls())?;
        }
        match join::find_cluster(self.config, &self.client(), self.log)? {
            Origin::Founded { us, others } => {
                // Check before creating the data directory, which would prevent joining an
                // existing cluster that has this member.
                if others.is_empty() {
                    let (identity, client) = (join::founder_identity(&us, &others), self.client());
                    check_alone(SoleFounder {
                        identity,
                        is_empty: true,
                        is_deliberate: false,
                        client,
                    })?;
                }
                (self.recovery.new_member, self.recovery.others) = (us, others);
            }
            Origin::Joined { cluster, us, others } => self.adopt(cluster, us, others),
        }
        Ok(())
    }
}

fn explain(error: RecoverError) -> StartError {
    let why = match &error {
        RecoverError::Wal(_) | RecoverError::Io(..) if error.is_damage() => {
            format!("{error}. {DAMAGE_ADVICE}")
        }
        other => other.to_string(),
    };
    match error {
        RecoverError::Removed => StartError::Removed(why),
        _ if error.is_damage() => StartError::Damaged(StartFailure::new(why, Some(error.into()))),
        _ => StartError::Other(why),
    }
}
