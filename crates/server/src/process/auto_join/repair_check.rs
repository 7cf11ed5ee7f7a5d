//! A periodic dry run of self-repair: checks that this process has the credentials and disk space
//! to replace its member. Otherwise a misconfiguration could stay unnoticed until the first repair,
//! months later.

use std::sync::Arc;
use std::time::{Duration, Instant};

use etch_cluster::{CallError, ProbeResult, Row};
use etch_member::Member;
use etch_member::auto_join::{Calls, CredentialFiles, probe};
use etch_os::{log_info, log_warn};

use crate::process::host::blocking;
use crate::process::join_state::{Admins, JoinState, RepairCheckResult};
use crate::process::room;

/// How often to check whether the credentials or the voters have changed since the last dry run.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const ROOM_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between test logins while nothing changes. Each login costs a voter one password
/// hash and two log entries.
const LOGIN_INTERVAL: Duration = Duration::from_secs(600);
/// The longest pause after a failure whose cause may be on another machine.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The number of consecutive unanswered calls that are tolerated before a failure is reported,
/// since the voter may be busy or restarting.
const UNANSWERED_MAX: u32 = 3;

/// The state that determines whether the membership RPCs of a repair succeed.
#[derive(PartialEq)]
struct Inputs {
    admins: Admins,
    files: CredentialFiles,
    via: Vec<Row>,
}

/// The state of the periodic test login with the auto-join credentials.
#[derive(Default)]
struct Login {
    calls: Option<Calls>,
    /// The inputs of the last attempt, and when the next is due.
    last: Option<(Inputs, Instant)>,
    failures: u32,
    result: Option<Result<(), String>>,
}

impl Login {
    async fn update(&mut self, join: &JoinState, inputs: Inputs) {
        match &self.last {
            Some((last, due)) if *last == inputs && Instant::now() < *due => return,
            Some((last, _)) if (&last.admins, &last.files) == (&inputs.admins, &inputs.files) => {}
            _ => (self.result, self.failures) = (None, 0),
        }
        let result = self.attempt(join, &inputs).await;
        self.failures = if result.is_ok() { 0 } else { self.failures.saturating_add(1) };
        let is_final =
            result.is_ok() || self.calls.as_ref().is_some_and(Calls::is_password_refused);
        let retry = (POLL_INTERVAL * self.failures).min(RETRY_INTERVAL_MAX);
        // The voter may not have applied a new password yet, so one failure is never final.
        let pause = if is_final && self.failures != 1 { LOGIN_INTERVAL } else { retry };
        self.last = Some((inputs, Instant::now() + pause));
        match result {
            Ok(()) => self.result = Some(Ok(())),
            Err(CallError::Denied(why)) => self.result = Some(Err(why)),
            Err(CallError::Other(why)) if self.failures > UNANSWERED_MAX => {
                self.result = Some(Err(why))
            }
            Err(_) => {}
        }
    }

    async fn attempt(&mut self, join: &JoinState, inputs: &Inputs) -> Result<(), CallError> {
        if join.process.config.max_learners == 0 {
            return Err(CallError::Denied(
                "a repair needs a learner, and --max-learners is 0".into(),
            ));
        }
        let new = || Calls::new(&join.process.config, &join.process.log, &join.credentials);
        let peers = etch_raft_transport::Client::new(join.process.tls.dialer.clone());
        let has_auth = inputs.admins.0.is_some();
        self.calls.get_or_insert_with(new).test(&peers, &inputs.via, has_auth).await?;
        reaches_itself(join, &peers).await.map_err(|why| CallError::Other(why.to_string()))
    }
}

/// Checks that this process answers at its own peer URL, which a repair requires.
async fn reaches_itself(
    join: &JoinState,
    peers: &etch_raft_transport::Client,
) -> anyhow::Result<()> {
    let urls = etch_config::urls::strings(&join.process.config.initial_advertise_peer_urls);
    let answers = probe(peers, &urls, &join.process.config).await;
    ProbeResult::check_own(answers.first(), &urls.concat(), join.process.current().instance)
}

/// Repeats the dry run of a repair and publishes the results. Never returns.
pub(super) async fn run(join: &Arc<JoinState>) {
    let mut login = Login::default();
    let mut logged = Vec::new();
    let mut room = Ok(());
    let mut room_due = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some((inputs, database_bytes)) = inputs(join).await else { continue };
        if Instant::now() >= room_due {
            let join = Arc::clone(join);
            room = blocking(move || room::check(&join.process.config, database_bytes)).await;
            room_due = Instant::now() + ROOM_INTERVAL;
        }
        let admins = inputs.admins.clone();
        login.update(join, inputs).await;
        let Some(credentials) = login.result.clone() else {
            join.current().tested = None;
            continue;
        };
        let no_room = room.as_ref().err().map(ToString::to_string);
        let obstacles: Vec<String> = credentials.err().into_iter().chain(no_room).collect();
        for why in obstacles.iter().filter(|why| !logged.contains(*why)) {
            log_warn!(join.process.log, "this member could not repair itself", "error" => why);
        }
        if obstacles.is_empty() && !logged.is_empty() {
            log_info!(join.process.log, "this member can repair itself again");
        }
        logged.clone_from(&obstacles);
        join.current().tested = Some(RepairCheckResult { at: Instant::now(), admins, obstacles });
    }
}

/// Returns the inputs of the dry run and the database size. Returns `None` unless the member is
/// serving, has a leader and is connected to a voter that a repair would call.
async fn inputs(join: &Arc<JoinState>) -> Option<(Inputs, u64)> {
    let member = join.process.member()?;
    let is_published = member.lifecycle.progress().is_published;
    if !is_published || member.view.leader() == 0 {
        return None;
    }
    let admins = Admins::of(&member);
    let via = via(&member)?;
    let database_bytes = member.sizes().0;
    // Drop the handle before waiting, since the member cannot finish stopping while a handle
    // exists.
    drop(member);
    let files = join.credentials.files().await;
    Some((Inputs { admins, files, via }, database_bytes))
}

/// Returns the connected voters that a repair would call: the leader, which promotes learners, or
/// all other voters if this member is the leader.
fn via(member: &Member) -> Option<Vec<Row>> {
    let us = member.identity.member;
    let leader = member.view.leader();
    let is_called = |row: &&Row| row.id != us && !row.is_learner && [us, row.id].contains(&leader);
    let mut via: Vec<Row> = member.members().iter().filter(is_called).cloned().collect();
    via.retain(|row| member.peers.transport.active_since(row.id).is_some());
    (!via.is_empty()).then_some(via)
}
