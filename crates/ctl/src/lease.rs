//! `lease`: grant, revoke, timetolive, list, keep-alive.

use etch_cli::{Command, Failure, Flag, Matches};
use etch_client::{Error, EtcdError};
use etch_gotext as go;

use crate::connect::Ctl;
use crate::display::{Format, fields::hexadecimal, print};
use crate::fail::{bad_connection, failed_to};
use crate::{bad_args, exit, groups};

/// Returns the definition of the `lease` command.
pub fn command() -> Command {
    let time_to_live =
        Command::new("timetolive <leaseID> [options]", "Get lease information", time_to_live)
            .flags(vec![
                Flag::switch("keys", "Get keys attached to this lease"),
                // Hidden, so that the help matches that of etcdctl, which lacks this flag.
                Flag::switch("exit-code", "Exit with 1 where the lease is gone").hidden(),
            ]);
    let once = "Resets the keep-alive time to its original value and exits immediately";
    let keep_alive = "Keeps leases alive (renew)";
    let keep_alive = Command::new("keep-alive [options] <leaseID>", keep_alive, keep_alive_run)
        .flags(vec![Flag::switch("once", once)]);
    let short = "Lease related commands. Use `etcdctl lease --help` to see subcommands";
    let children = vec![
        Command::new("grant <ttl>", "Creates leases", grant),
        Command::new("revoke <leaseID>", "Revokes leases", revoke),
        time_to_live,
        Command::new("list", "List all active leases", list),
        keep_alive,
    ];
    Command::parent("lease <subcommand>", short, children)
        .long("Lease related commands")
        .group(groups::KV)
}

fn grant(matches: &Matches) -> Result<(), Failure> {
    let [ttl] = &matches.args[..] else {
        return Err(bad_args("lease grant command needs TTL argument"));
    };
    let ttl = go::parse_int(ttl, 10).map_err(|why| bad_args(format!("bad TTL ({why})")))?;
    let ctl = Ctl::new(matches)?;
    let answer = ctl
        .try_ask(async |client| client.lease_grant(ttl).await)
        .map_err(|e| failed_to("grant lease", e))?;
    ctl.display.granted(&answer)
}

fn revoke(matches: &Matches) -> Result<(), Failure> {
    let [id] = &matches.args[..] else {
        return Err(bad_args("lease revoke command needs 1 argument"));
    };
    let id = lease(id)?;
    let ctl = Ctl::new(matches)?;
    let answer = ctl
        .try_ask(async |client| client.lease_revoke(id).await)
        .map_err(|e| failed_to("revoke lease", e))?;
    ctl.display.revoked(id, &answer)
}

fn time_to_live(matches: &Matches) -> Result<(), Failure> {
    let [id] = &matches.args[..] else {
        return Err(bad_args("lease timetolive command needs lease ID as argument"));
    };
    // etcdctl connects before it parses the lease ID. Parsing first gives the same error sooner.
    let id = lease(id)?;
    let ctl = Ctl::new(matches)?;
    let keys = matches.is_on("keys");
    let answer = ctl.try_ask(async |client| {
        if keys { client.lease_keys(id).await } else { client.lease_time_to_live(id).await }
    });
    let answer = answer.map_err(bad_connection)?;
    ctl.display.time_to_live(&answer, keys)?;
    if matches.is_on("exit-code") && answer.ttl < 0 {
        return Err(Failure::silent(exit::ERROR));
    }
    Ok(())
}

fn list(matches: &Matches) -> Result<(), Failure> {
    let ctl = Ctl::new(matches)?;
    let answer = ctl.try_ask(async |client| client.leases().await).map_err(bad_connection)?;
    ctl.display.leases(&answer)
}

fn keep_alive_run(matches: &Matches) -> Result<(), Failure> {
    let [id] = &matches.args[..] else {
        return Err(bad_args("lease keep-alive command needs lease ID as argument"));
    };
    let id = lease(id)?;
    if matches.is_on("once") {
        let ctl = Ctl::new(matches)?;
        let kept = ctl.try_ask(async |client| client.lease_keep_alive(id).await);
        return ctl.display.kept_alive(kept.map_err(bad_connection)?.first());
    }
    let ctl = Ctl::for_long_run(matches)?;
    ctl.run(keep(&ctl, id))
}

/// Keeps a lease alive until it is lost. That is a failure, except under the name `etcdctl`.
async fn keep(ctl: &Ctl, id: i64) -> Result<(), Failure> {
    let why = match ctl.client.lease_keep_alive(id).await {
        Ok(mut kept) => {
            ctl.display.kept_alive(kept.first())?;
            loop {
                match kept.next().await.unwrap_or(Err(Error::LeaseLost(id))) {
                    Ok(answer) => ctl.display.kept_alive(&answer)?,
                    Err(error) => break error,
                }
            }
        }
        Err(error) if error.is(EtcdError::LeaseNotFound) => error,
        Err(error) => return Err(bad_connection(error)),
    };
    if ctl.display.format == Format::Simple {
        let text = format!("lease {} expired or revoked.\n", hexadecimal(id));
        print(text.as_bytes())?;
    }
    match ctl.matches.program.has_own_name() {
        true => Err(failed_to("keep the lease alive", why)),
        false => Ok(()),
    }
}

/// Parses a hexadecimal lease ID.
fn lease(text: &str) -> Result<i64, Failure> {
    go::parse_int(text, 16)
        .map_err(|why| bad_args(format!("bad lease ID arg ({why}), expecting ID in Hex")))
}
