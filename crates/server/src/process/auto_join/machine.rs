//! Implements [`Machine`], through which the auto-join logic of `etch_cluster` controls the
//! server.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use etch_api::pb::raftpb::ConfChangeType;
use etch_cluster::{
    Added, CallError, Command, CommandError, CopyPosition, Ended, List, Machine, MemberStatus,
    Mode, ProbeResult, Report, RestoredCopy, Roster, Row, Settings, Start, State, Stored,
};
use etch_member::Member;
use etch_member::auto_join::{Calls, member_status, probe};
use etch_member::clock::Clock;
use etch_member::inbox::{self, answer_channel};
use etch_member::lifecycle::{End, Fatal, Progress};
use etch_member::start::StartError;
use etch_os::{log_error, log_warn};
use etch_raft_node::Initiator;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::directory::{Directory, has_auth, snapshot_position};
use crate::auth::password::Passwords;
use crate::ports::founder;
use crate::process::commands::{Init, InitialData, Reply, Request, Requests};
use crate::process::host::{Driver, Host, blocking};
use crate::process::join_state::JoinState;
use crate::process::room;
use crate::process::state::random;

/// The driver of a process that runs with `--auto-join` or `--observer`.
pub struct AutoJoin {
    join: Arc<JoinState>,
    settings: Settings,
    clock: Clock,
    directory: Arc<Directory>,
    peers: etch_raft_transport::Client,
    calls: Calls,
    passwords: Passwords,
    requests: Mutex<Requests>,
    /// The channel for the result of the current operator command.
    reply: RefCell<Option<Reply>>,
    /// The options of the current operator command, if the command is `Init`.
    init: RefCell<Option<Init>>,
    host: Host,
}

impl Driver for AutoJoin {
    const THREAD: &'static str = "auto-join";

    fn host(&self) -> &Host {
        &self.host
    }

    async fn run(&self) -> String {
        let join = &self.join;
        let founds =
            join.process.config.auto_join.founds && join.process.config.mode() == Mode::AutoJoin;
        let beside = async {
            tokio::select! {
                () = super::repair_check::run(join) => {}
                () = super::self_init::run(join), if founds => {}
            }
            std::future::pending().await
        };
        tokio::select! {
            why = etch_cluster::run(self) => why.to_string(),
            why = beside => why,
        }
    }
}

impl AutoJoin {
    /// Creates the driver, which takes the commands of the operator from `requests`.
    pub fn new(host: Host, join: Arc<JoinState>, requests: Requests) -> anyhow::Result<Self> {
        let config = &join.process.config;
        let log = &join.process.log;
        let url = config
            .initial_advertise_peer_urls
            .first()
            .ok_or_else(|| anyhow!("no peer URL is advertised"))?;
        let is_observer = config.mode() == Mode::Observer;
        Ok(Self {
            settings: Settings { name: config.name.clone(), url: url.to_string(), is_observer },
            clock: Clock::start(),
            directory: Directory::new(config, log)?,
            peers: etch_raft_transport::Client::new(join.process.tls.dialer.clone()),
            calls: Calls::new(config, log, &join.credentials),
            passwords: Passwords::new(config.bcrypt_cost, &host.lifecycle.threads),
            requests: Mutex::new(requests),
            reply: RefCell::default(),
            init: RefCell::default(),
            host,
            join,
        })
    }

    /// Warns if the restored data has authentication off, although the members have a password.
    async fn warn_if_open(&self) {
        const WARNING: &str = "authentication is off in the restored data, so any client has full \
            access; run `etchctl auth enable`, or restore again with --enable-auth";
        let config = &self.join.process.config;
        let expects_auth =
            !config.auto_join.password_file.is_empty() || !config.certs_dir.is_empty();
        if expects_auth && Arc::clone(&self.directory).is_auth_off().await {
            log_warn!(self.join.process.log, WARNING);
            #[cfg(feature = "archive")]
            super::from_archive::warn(&self.join, WARNING);
        }
    }

    /// Returns the position of the data of a new cluster, before its revision is raised.
    async fn position_of(&self, data: &InitialData) -> Option<CopyPosition> {
        match data {
            InitialData::Empty { .. } => None,
            InitialData::Snapshot(upload) => {
                let path = upload.0.to_path_buf();
                blocking(move || snapshot_position(&path)).await
            }
            #[cfg(feature = "archive")]
            InitialData::Archive(..) => self.join.current().restored.as_ref()?.position.clone(),
        }
    }

    fn current(&self) -> Option<Arc<Member>> {
        self.join.process.member()
    }
}

impl Machine for AutoJoin {
    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn list(&self) -> List {
        self.join.list()
    }

    fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    fn report(&self, report: Report) {
        self.join.process.set_report(report);
    }

    fn instance(&self) -> u64 {
        self.join.process.current().instance
    }

    fn new_instance(&self) {
        self.join.process.current().instance = random();
    }

    async fn pause(&self, ms: u64) -> Option<Command> {
        let mut requests = self.requests.lock().await;
        let member_ends = async {
            match self.host.member_lifecycle() {
                Some(member) => member.until(Progress::is_ending).await,
                None => std::future::pending().await,
            }
        };
        let (request, reply) = tokio::select! {
            request = requests.recv() => request?,
            () = sleep(Duration::from_millis(ms)) => return None,
            () = member_ends => return None,
        };
        // The operator has given up, and does not expect the command to run later.
        if reply.is_closed() {
            return None;
        }
        self.reply.replace(Some(reply));
        Some(match request {
            Request::Init(init) => {
                self.init.replace(Some(init));
                Command::Init
            }
            Request::Recover(code) => Command::Recover(code),
            Request::CheckRoot(password) => {
                let directory = Arc::clone(&self.directory);
                self.answer(
                    directory.check_root(password, &self.passwords).await.map_err(Into::into),
                );
                return None;
            }
        })
    }

    fn answer(&self, result: Result<(), CommandError>) {
        self.init.take();
        match (self.reply.take(), result) {
            (Some(reply), result) => drop(reply.send(result)),
            (None, Ok(())) => {}
            // `stop` has already answered the recovery request, so log and record the failure.
            (None, Err(CommandError { why, .. })) => {
                log_error!(self.join.process.log, "recovery has failed", "error" => why);
                self.join.current().failed_recovery = Some(why.clone());
            }
        }
    }

    async fn probe(&self, urls: &[String]) -> Vec<ProbeResult> {
        probe(&self.peers, urls, &self.join.process.config).await
    }

    async fn callers(&self) -> Vec<String> {
        self.join.current().caller = None;
        sleep(founder::listening_time(&self.join.process.config).unwrap_or_default()).await;
        self.join.current().caller.take().into_iter().collect()
    }

    fn probers(&self) -> Vec<String> {
        self.join.current().probers.recent()
    }

    async fn members(&self, via: &[Row]) -> Result<Roster, CallError> {
        self.calls.members(via).await
    }

    async fn remove(&self, via: &[Row], id: u64) -> Result<(), CallError> {
        self.calls.remove(via, id).await
    }

    async fn add(&self, via: &[Row]) -> Result<Added, CallError> {
        self.calls.add(&self.peers, via, &self.settings.url).await
    }

    async fn promote(&self, leader: &Row, id: u64) -> Result<(), CallError> {
        self.calls.promote(leader, id).await
    }

    fn is_empty(&self) -> bool {
        self.directory.is_empty()
    }

    async fn stored(&self) -> Option<Stored> {
        Arc::clone(&self.directory).stored().await
    }

    async fn check_room(&self, database_bytes: u64) -> anyhow::Result<()> {
        let join = Arc::clone(&self.join);
        blocking(move || room::check(&join.process.config, database_bytes)).await
    }

    async fn create_cluster(&self) -> Result<(), CommandError> {
        let init = self.init.take().ok_or("no command has asked for a cluster")?;
        let config = &self.join.process.config;
        // This check precedes the long read of an archive.
        config.check_may_create_cluster(true)?;
        #[cfg(feature = "archive")]
        let init =
            Init { data: super::from_archive::prepare(&self.join, init.data).await?, ..init };
        if config.root_password_variable.is_some() {
            config.check_may_create_cluster(has_auth(&init).await?)?;
        }
        #[cfg(feature = "archive")]
        let (highest_archived, archive) =
            super::from_archive::look_before_restore(&self.join, &init.data).await;
        #[cfg(feature = "archive")]
        let is_successor = super::moved::is_successor(&self.join, &init, highest_archived).await?;
        #[cfg(not(feature = "archive"))]
        let (highest_archived, archive, is_successor) = (Some(0), None, false);
        let is_restored = init.source.is_some();
        let position = self.position_of(&init.data).await;
        self.join.current().restored_copy =
            is_restored.then(|| Box::new(RestoredCopy { position, archive }));
        let Settings { name, url, .. } = &self.settings;
        let directory = Arc::clone(&self.directory);
        let highest_archived = highest_archived.unwrap_or(0);
        directory
            .create_cluster((name, url), init, highest_archived, is_successor, &self.passwords)
            .await?;
        if is_restored {
            self.warn_if_open().await;
        }
        Ok(())
    }

    async fn set_aside(&self) -> anyhow::Result<()> {
        // The data of a removed member is set aside too, but that is not a repair.
        if self.join.process.report.borrow().state == State::Damaged {
            let join = Arc::clone(&self.join);
            blocking(move || join.record_repair()).await;
        }
        Arc::clone(&self.directory).set_aside().await
    }

    async fn recover(&self, last: (u64, u64)) -> anyhow::Result<()> {
        Arc::clone(&self.directory).recover(last).await
    }

    async fn start(&self, start: Start) -> Result<(), Ended> {
        let started = self.host.start(self.join.process.config.clone(), |mut startup| {
            if let Start::Joined(Added { cluster, us, others }) = start {
                startup.adopt(cluster, us, others);
            }
            // Skip the check for an already bootstrapped member: auto-join creates clusters with
            // random IDs, so no other cluster can know this member.
            startup.recover(|_| Ok(()))
        });
        started.await.map(drop).map_err(|error| match error {
            StartError::Damaged(why) => Ended::Damaged(why.to_string()),
            StartError::Removed(_) => Ended::Removed,
            StartError::AddressInUse(_) | StartError::Other(_) => Ended::Failed(error.to_string()),
        })
    }

    fn member(&self) -> Result<MemberStatus, Ended> {
        let member = self.current().ok_or_else(|| Ended::Failed("no member runs".into()))?;
        let end = member.lifecycle.progress().end;
        match (self.host.fatal(), end) {
            (Some(Fatal::LogLost(why)), _) => {
                self.directory.mark_damaged(&why);
                Err(Ended::Damaged(why))
            }
            (Some(fatal), _) => Err(Ended::Failed(fatal.to_string())),
            (None, Some(End::Removed)) => Err(Ended::Removed),
            (None, _) => Ok(member_status(&member)),
        }
    }

    async fn is_up_to_date(&self) -> bool {
        let Some(member) = self.current() else { return false };
        let election_timeout = Duration::from_millis(member.election_ms);
        matches!(timeout(election_timeout, member.linearize()).await, Ok(Ok(())))
    }

    fn dial(&self, id: u64, url: &str) {
        if let Some(member) = self.current() {
            member.peers.transport.add_url(id, url);
        }
    }

    async fn update_url(&self, id: u64, url: &str) -> Result<(), CallError> {
        let member = self.current().ok_or_else(|| CallError::Other("no member runs".into()))?;
        #[cfg(feature = "archive")]
        if id == member.identity.member && super::moved::may_be_copy(&self.join, &member).await {
            let step = format!("`etchctl member update {id:x} --peer-urls {url}`");
            return Err(CallError::Other(format!(
                "it has an archive, so confirm the move with {step}"
            )));
        }
        let peer_urls = vec![url.into()];
        etch_config::peer_urls::check_new(
            &peer_urls,
            member.members().iter().flat_map(|row| &row.peer_urls),
        )
        .map_err(|e| CallError::Other(e.to_string()))?;
        let context = Row { id, peer_urls, ..Row::default() }.change_context(false);
        let kind = ConfChangeType::ConfChangeUpdateNode;
        let updated = member.ask(|caller| inbox::Command::ProposeChange(kind, id, context, caller));
        updated.await.map(drop).map_err(|error| CallError::Other(error.message().into()))
    }

    async fn transfer_leadership(&self, to: u64) {
        let Some(member) = self.current() else { return };
        let (answer, answered) = answer_channel();
        member.inbox.push(inbox::Command::TransferLeader(to, Initiator::Leader, answer));
        // The result is ignored, since the next round of auto-join checks who the leader is.
        let _ = timeout(Duration::from_millis(member.election_ms), answered).await;
    }

    async fn stop(&self) {
        // Answer a pending recovery request now, because its connection closes when the member
        // stops.
        if let Some(reply) = self.reply.take() {
            self.join.current().failed_recovery = None;
            let _ = reply.send(Ok(()));
        }
        self.host.stop().await;
    }
}
