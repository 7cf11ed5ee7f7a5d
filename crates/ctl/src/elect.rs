//! `elect`: campaigns in an election, or observes its leader.

use std::time::Duration;

use etch_api::lock_queue;
use etch_cli::{Command, Failure, Flag, Matches};
use etch_client::concurrency::{Election, Session};
use etch_client::{Error, GetResponse, pb};
use futures_util::StreamExt as _;

use crate::connect::Ctl;
use crate::fail::failed;
use crate::lock::{close, deleted, leave, signals, unless_told};
use crate::signals::Signals;
use crate::{bad_args, exit, groups, words};

/// How long `elect --listen` waits for its lease to be revoked on exit.
const SESSION_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the definition of the `elect` command.
pub fn command() -> Command {
    let usage = "elect <election-name> [proposal]";
    Command::new(usage, "Observes and participates in leader election", run)
        .group(groups::CONCURRENCY)
        .flags(vec![Flag::switch("listen", "observation mode").short('l')])
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let listens = matches.is_on("listen");
    let (name, proposal) = match &matches.args[..] {
        [name] if listens => (name, None),
        [name, proposal] if !listens => (name, Some(proposal)),
        [_] => return Err(bad_args("no proposal argument but -l not set")),
        [_, _] => return Err(bad_args("proposal given but -l is set")),
        _ => {
            let why = "elect takes one election name argument and an optional proposal argument";
            return Err(bad_args(why));
        }
    };
    let ctl = Ctl::for_long_run(matches)?;
    ctl.run(async {
        let session = Session::new(&ctl.client).await.map_err(failed)?;
        // Catch signals only now. Until there is a session to close, a signal should end the
        // process at once.
        let mut signals = signals()?;
        let election = Election::new(&session, words::bytes(name));
        if let Some(proposal) = proposal {
            let result = campaign(&ctl, &session, &election, proposal, &mut signals).await;
            close(&ctl, session).await;
            return result;
        }
        let result = tokio::select! {
            result = observe(&ctl, &election, name) => result,
            () = signals.wait() => Ok(()),
        };
        // No client waits for this lease, so its revocation gets little time.
        let _ = tokio::time::timeout(SESSION_CLOSE_TIMEOUT, session.close()).await;
        result
    })
}

async fn campaign(
    ctl: &Ctl,
    session: &Session,
    election: &Election,
    proposal: &str,
    signals: &mut Signals,
) -> Result<(), Failure> {
    let elected = async { election.campaign(words::bytes(proposal)).await.map_err(lost) };
    let leadership = unless_told(signals, elected).await?;
    let mine = async { ctl.client.get(leadership.key()).await.map_err(failed) };
    let mine = unless_told(signals, mine).await?;
    ctl.display.get(&mine)?;
    tokio::select! {
        () = signals.wait() => {}
        _ = session.lost() => return Err(expired()),
        () = deleted(&ctl.client, leadership.key()), if ctl.matches.program.has_own_name() => {
            return Err(Failure::new(exit::ERROR, "the leadership was lost (its key was deleted)"));
        }
    }
    leave(ctl, leadership.resign()).await
}

fn expired() -> Failure {
    Failure::new(exit::ERROR, "elect: session expired")
}

fn lost(error: Error) -> Failure {
    match error {
        Error::LeaseLost(_) => expired(),
        other => failed(other),
    }
}

/// Prints the leader's key and value whenever the leader or its value changes.
async fn observe(ctl: &Ctl, election: &Election, name: &str) -> Result<(), Failure> {
    // Observed leaders come without a response header. Fetch one header and reuse it, because the
    // responding member stays the same. The user may have no permission outside the election's prefix.
    let key = lock_queue::prefix(&words::bytes(name));
    let asked = ctl.client.get(key).count_only().serializable().await.map_err(failed)?;
    let header = asked.header.unwrap_or_default();
    let observer_lost = || Failure::new(exit::ERROR, "elect: observer lost");
    let mut leaders = election.observe();
    while let Some(leader) = leaders.next().await {
        let leader = leader.map_err(|error| observer_lost().because(error.to_string()))?;
        let header = pb::ResponseHeader { revision: leader.mod_revision, ..header };
        let header = Some(header);
        let kvs = vec![leader];
        ctl.display.get(&GetResponse { header, kvs, ..Default::default() })?;
    }
    Err(observer_lost())
}
