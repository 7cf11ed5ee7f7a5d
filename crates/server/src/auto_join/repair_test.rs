//! Tests whether this process could replace its member now, since the first repair may be months away. Not here: the
//! repair, and what the result means for the cluster's health (`etch_membership`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use etch_host::{log_info, log_warn};
use etch_member::Member;
use etch_member::auto_join::{Calls, probe};
use etch_membership::{Answer, CallError, Row};

use super::room;
use crate::host::blocking;
use crate::join_state::{Admins, JoinState, Tested};

/// How often the inputs are compared with those of the last test.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const ROOM_INTERVAL: Duration = Duration::from_secs(10);
/// Between two logins with the same inputs. Each costs a voter a password hash and two entries.
const LOGIN_INTERVAL: Duration = Duration::from_secs(600);
/// The longest pause after a failure whose cause may be on another machine.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// Calls without an answer that change no result: the voter may be busy, or restart.
const UNANSWERED_MAX: u32 = 3;

/// What decides whether the member calls succeed.
#[derive(PartialEq)]
struct Inputs {
    admins: Admins,
    /// The contents of the files with the password and the certificates.
    files: [Option<Vec<u8>>; 6],
    via: Vec<Row>,
}

/// The test of the credentials.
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
        if join.config.max_learners == 0 {
            return Err(CallError::Denied(
                "a repair needs a learner, and --max-learners is 0".into(),
            ));
        }
        // A process whose disk was replaced has only the files, and not what this one has loaded from them.
        let fresh = Calls::new(&join.config, &join.log).map_err(CallError::Denied)?;
        self.calls.get_or_insert(fresh).test(&inputs.via, inputs.admins.0.is_some()).await?;
        reaches_itself(join).await.map_err(CallError::Other)
    }
}

/// A repair begins only if the process answers at its own peer URL.
async fn reaches_itself(join: &JoinState) -> Result<(), String> {
    let dialer = join.current().member.as_ref().map(|member| Arc::clone(&member.peers.dialer));
    let peers = etch_peer::Client::new(dialer.ok_or("no member runs")?);
    let urls = etch_config::urls::strings(&join.config.initial_advertise_peer_urls);
    let answers = probe(&peers, &urls, &join.config).await;
    Answer::check_own(answers.first(), &urls.concat(), join.current().instance)
}

/// Runs for as long as it is polled.
pub(super) async fn run(join: &Arc<JoinState>) {
    let (mut login, mut logged) = (Login::default(), Vec::new());
    let (mut room, mut room_due) = (Ok(()), Instant::now());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some((inputs, database_bytes)) = inputs(join).await else { continue };
        if Instant::now() >= room_due {
            let join = Arc::clone(join);
            room = blocking(move || room::check(&join.config, database_bytes)).await;
            room_due = Instant::now() + ROOM_INTERVAL;
        }
        let admins = inputs.admins.clone();
        login.update(join, inputs).await;
        let Some(credentials) = login.result.clone() else {
            join.current().tested = None;
            continue;
        };
        let obstacles: Vec<String> =
            credentials.err().into_iter().chain(room.clone().err()).collect();
        for why in obstacles.iter().filter(|why| !logged.contains(*why)) {
            log_warn!(join.log, "this member could not repair itself", "error" => why);
        }
        if obstacles.is_empty() && !logged.is_empty() {
            log_info!(join.log, "this member can repair itself again");
        }
        logged.clone_from(&obstacles);
        join.current().tested = Some(Tested { at: Instant::now(), admins, obstacles });
    }
}

/// The inputs and the size of the database, if a member serves beside others.
async fn inputs(join: &Arc<JoinState>) -> Option<(Inputs, u64)> {
    let member = join.current().member.clone()?;
    let is_published = member.lifecycle.progress().is_published;
    if !is_published || member.view.leader() == 0 {
        return None;
    }
    let (admins, via, database_bytes) = (Admins::of(&member), via(&member)?, member.sizes().0);
    // A member stops only when its last handle is gone.
    drop(member);
    let flags = &join.config.auto_join;
    let paths = [
        &flags.password_file,
        &flags.cert,
        &flags.key,
        &flags.cacert,
        &join.config.client_tls.options.cert_file,
        &join.config.peer_tls.options.cert_file,
    ]
    .map(String::clone);
    let files = blocking(move || paths.map(|path| std::fs::read(path).ok())).await;
    Some((Inputs { admins, files, via }, database_bytes))
}

/// The voters that a repair would call: the leader, which promotes; or those that could follow this one as leader.
fn via(member: &Member) -> Option<Vec<Row>> {
    let (us, leader) = (member.identity.member, member.view.leader());
    let is_called = |row: &&Row| row.id != us && !row.is_learner && [us, row.id].contains(&leader);
    let mut via: Vec<Row> = member.members().iter().filter(is_called).cloned().collect();
    via.retain(|row| member.peers.transport.active_since(row.id).is_some());
    (!via.is_empty()).then_some(via)
}
