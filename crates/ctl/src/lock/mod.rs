//! `lock`: holds a lock until a signal arrives, or while a child command runs.

pub mod guard;
mod job;
mod tree;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;

use etch_cli::{Command, Failure, Flag, Matches};
use etch_client::concurrency::{Guard, Mutex, Session};
use etch_client::{Bytes, Client, Error};

use self::job::Job;
use crate::connect::Ctl;
use crate::fail::failed;
use crate::signals::Signals;
use crate::{bad_args, exit, groups, log, words};

const LOST: &str = "SIGTERM and SIGHUP are passed on to the command, and the lock is held until the command has ended.
If the lock is about to expire or is lost, or if this tool is killed, the command gets SIGTERM and then SIGKILL.
On Linux, so do its descendants. After the loss of the lock, the exit status is 1.
Set --ttl to at least twice the longest outage that the command should survive, plus a few seconds.";

/// Returns the definition of the `lock` command.
pub fn command() -> Command {
    let usage = "lock <lockname> [exec-command arg1 arg2 ...]";
    Command::new(usage, "Acquires a named lock", run)
        .extension(LOST)
        .group(groups::CONCURRENCY)
        .flags(vec![Flag::int("ttl", 10, "timeout for session")])
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let [name, command @ ..] = &matches.args[..] else {
        let why = "lock takes a lock name argument and an optional command to execute";
        return Err(bad_args(why));
    };
    let ctl = Ctl::for_long_run(matches)?;
    ctl.run(async {
        let session = session(&ctl.client, matches.number("ttl")).await.map_err(failed)?;
        // Catch signals only now. Until there is a session to close, a signal should end the
        // process at once.
        let mut signals = signals()?;
        let result = hold(&ctl, &session, name, command, &mut signals).await;
        close(&ctl, session).await;
        result
    })
}

/// Starts catching SIGINT and SIGTERM.
pub fn signals() -> Result<Signals, Failure> {
    Signals::new().map_err(|e| Failure::new(exit::ERROR, e.to_string()))
}

/// Creates a session with a TTL in seconds. A TTL of 0 or less logs a warning and uses the default.
async fn session(client: &Client, ttl: i64) -> Result<Session, Error> {
    if ttl > 0 {
        return Session::new(client).ttl(ttl).await;
    }
    let why = "WithTTL(): TTL should be > 0, preserving current TTL";
    log::line("warn", why, &[("current-session-ttl", "60")]);
    Session::new(client).await
}

/// Awaits `work`, but fails with "context canceled" if a signal arrives first.
pub async fn unless_told<T>(
    signals: &mut Signals,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    tokio::select! {
        result = work => result,
        () = signals.wait() => Err(Failure::new(exit::ERROR, "context canceled")),
    }
}

/// Awaits `work`, which releases a lock, leadership or lease, within `--command-timeout` or 1 s,
/// whichever is longer. Giving up is safe, because the lease eventually expires.
pub async fn leave(
    ctl: &Ctl,
    work: impl Future<Output = Result<(), Error>>,
) -> Result<(), Failure> {
    let limit = ctl.limit().max(Duration::from_secs(1));
    let late = |_| Err(Error::Deadline { sent: true });
    tokio::time::timeout(limit, work).await.unwrap_or_else(late).map_err(failed)
}

/// Closes a session, which revokes its lease.
pub async fn close(ctl: &Ctl, session: Session) {
    if !session.is_lost() {
        // Ignore a failure: the lease then expires by itself.
        let _ = leave(ctl, session.close()).await;
    }
}

async fn hold(
    ctl: &Ctl,
    session: &Session,
    name: &str,
    command: &[String],
    signals: &mut Signals,
) -> Result<(), Failure> {
    let mutex = Mutex::exclusive(session, words::bytes(name));
    let guard = unless_told(signals, async { mutex.lock().await.map_err(lost) }).await?;
    if !command.is_empty() {
        return run_under(ctl, session, guard, command, signals).await;
    }
    let held = async { ctl.client.get(guard.key()).await.map_err(failed) };
    let held = unless_told(signals, held).await?;
    if held.kvs.is_empty() {
        return Err(Failure::new(exit::ERROR, "lock lost on init"));
    }
    ctl.display.get(&held)?;
    tokio::select! {
        () = signals.wait() => {}
        _ = session.lost() => return Err(Failure::new(exit::ERROR, "session expired")),
        () = deleted(&ctl.client, guard.key()) => {
            // The key also goes with its lease, for which etcdctl has its own message.
            let client = ctl.client.with_timeout(ctl.limit());
            let lease = client.lease_time_to_live(session.lease()).await;
            let why = match lease {
                Ok(lease) if lease.ttl < 0 => "session expired",
                _ => "the lock was lost (its key was deleted)",
            };
            return Err(Failure::new(exit::ERROR, why));
        }
    }
    release(ctl, session, guard).await
}

/// Releases the lock. If the member does not answer, revokes the lease, which the client sends to its
/// next endpoint.
async fn release(ctl: &Ctl, session: &Session, guard: Guard) -> Result<(), Failure> {
    let Err(failure) = leave(ctl, guard.unlock()).await else { return Ok(()) };
    let revoke = async { ctl.client.lease_revoke(session.lease()).await.map(drop) };
    leave(ctl, revoke).await.map_err(|_| failure)
}

fn lost(error: Error) -> Failure {
    match error {
        Error::LeaseLost(_) => Failure::new(exit::ERROR, "mutex: session is expired"),
        other => failed(other),
    }
}

/// Runs a command, and stops it if the lock is lost.
async fn run_under(
    ctl: &Ctl,
    session: &Session,
    guard: Guard,
    command: &[String],
    signals: &mut Signals,
) -> Result<(), Failure> {
    let key = OsString::from_vec(guard.key().to_vec());
    let revision = guard.header().revision.to_string();
    let variables = vec![("ETCD_LOCK_KEY", key), ("ETCD_LOCK_REV", revision.into())];
    let job = Job::start(session, command, variables, signals).await?;
    let ended = job.finish(session, deleted(&ctl.client, guard.key()), signals).await?;
    let unlocked = release(ctl, session, guard).await;
    ended.map_err(|ended| Failure::new(ended.code, ended.why))?;
    unlocked
}

/// Resolves when the key of a lock or an election is gone. The session notices a revoked lease only at
/// its next renewal, and a deleted key not at all.
pub async fn deleted(client: &Client, key: &Bytes) {
    let mut updates = client.follow_prefix(key);
    let mut keys = BTreeMap::new();
    while let Some(update) = updates.next().await {
        // The stream tries again after an error, and the lease's deadline holds meanwhile.
        let Ok(update) = update else { continue };
        update.apply_to(&mut keys);
        if !keys.contains_key(key) {
            return;
        }
    }
    std::future::pending().await
}
