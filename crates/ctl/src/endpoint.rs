//! `endpoint`: checks the health, status or KV hash of each endpoint.

use std::time::Instant;

use etch_api::pb::etcdserverpb::AlarmResponse;
use etch_cli::{Command, Failure, Flag, Matches};
use etch_client::{Client, Error, EtcdError, HasHeader};
use etch_gotext as go;
use futures_util::future::join_all;
use prost::Message;

use crate::connect::Parts;
use crate::display::cluster::{EndpointResponse, Health};
use crate::fail::{self, not_connected, text};
use crate::split::{self, EndpointView};
use crate::targets::{Reached, Targets};
use crate::wait::{self, Attempt, Wait};
use crate::{exit, groups};

/// Returns the definition of the `endpoint` command.
pub fn command() -> Command {
    let short = "Endpoint related commands. Use `etcdctl endpoint --help` to see subcommands";
    let rev = Flag::int("rev", 0, "maximum revision to hash (default: latest revision)");
    let children = vec![
        Command::new(
            "health",
            "Checks the healthiness of endpoints specified in `--endpoints` flag",
            health,
        )
        .extension("Fails if the endpoints are in different clusters, or if --cluster does not reach every voter.\nWith --wait, prints only the last result: when all are healthy, or waiting cannot help.")
        .flags(wait::flags()),
        Command::new(
            "status",
            "Prints out the status of endpoints specified in `--endpoints` flag",
            status,
        )
        .long(STATUS),
        Command::new(
            "hashkv",
            "Prints the KV history hash for each endpoint in --endpoints",
            hashkv,
        )
        .persistent(vec![rev]),
    ];
    Command::parent("endpoint <subcommand>", short, children)
        .long("Endpoint related commands")
        .group(groups::CLUSTER)
        .persistent(vec![cluster_flag()])
}

const STATUS: &str =
    "When --write-out is set to simple, this command prints out comma-separated status lists for each endpoint.
The items in the lists are endpoint, ID, version, db size, is leader, is learner, raft term, raft index, raft applied index, errors.
";

/// Returns the definition of the `--cluster` flag.
pub fn cluster_flag() -> Flag {
    Flag::switch("cluster", "use all endpoints from the cluster member list")
}

/// The result of a health check.
struct HealthCheck {
    health: Health,
    /// What the endpoint says of its cluster. Fetched only if there are several endpoints.
    view: Option<EndpointView>,
    /// The error of a login or call that failed.
    error: Option<Error>,
    /// The member that has answered.
    reached: Option<Reached>,
}

fn health(matches: &Matches) -> Result<(), Failure> {
    let parts = Parts::new(matches)?;
    let refuses_split = matches.program.has_own_name();
    let mut last = None;
    let verdict = Wait::new(matches).retry(|| {
        last = None;
        let targets = Targets::find(&parts)?;
        let (checks, views) = last.insert(check_all(&parts, &targets.endpoints));
        if refuses_split && let Some(split) = split::find(&parts, views) {
            return Err(Attempt::new(Failure::new(exit::ERROR, split.text), split.may_be_election));
        }
        verdict(checks)?;
        targets.check(&checks.iter().filter_map(|one| one.reached.clone()).collect::<Vec<_>>())
    });
    let Some((checks, views)) = last else { return verdict };
    parts.display.health(&checks.into_iter().map(|checked| checked.health).collect::<Vec<_>>())?;
    if !refuses_split {
        split::warn(&parts, &views);
    }
    verdict
}

/// Checks the endpoints at the same time. Also returns the views to compare.
fn check_all(parts: &Parts, endpoints: &[String]) -> (Vec<HealthCheck>, Vec<EndpointView>) {
    let mut asked: Vec<&String> = endpoints.iter().collect();
    // With `--cluster`, the member list comes from only one of the given endpoints. The others may
    // be in other clusters.
    let matches = &parts.matches;
    if matches.is_on("cluster") && matches.program.has_own_name() && parts.endpoints().len() > 1 {
        asked.extend(parts.endpoints().iter().filter(|given| !endpoints.contains(given)));
    }
    let checks = asked.iter().map(|endpoint| check(parts, endpoint, asked.len() > 1));
    let mut checks = parts.runtime.block_on(join_all(checks));
    let views = checks.iter_mut().filter_map(|checked| checked.view.take()).collect();
    checks.truncate(endpoints.len());
    (checks, views)
}

fn verdict(all: &[HealthCheck]) -> Result<(), Attempt> {
    let unhealthy = || all.iter().filter(|checked| !checked.health.is_healthy);
    let cause = |HealthCheck { health, error, .. }: &HealthCheck| match error {
        Some(error) => fail::at(&health.endpoint, error),
        None => format!("{}: {}", health.endpoint, health.error.trim_end()),
    };
    let causes: Vec<String> = unhealthy().map(cause).collect();
    if causes.is_empty() {
        return Ok(());
    }
    // An endpoint that is unhealthy because of an alarm has no `error`. That is not temporary: an
    // alarm stays until it is disarmed.
    let is_temporary =
        unhealthy().all(|checked| checked.error.as_ref().is_some_and(wait::is_temporary));
    let failure = Failure::new(exit::ERROR, "unhealthy cluster").because(causes.join("; "));
    Err(Attempt::new(failure, is_temporary))
}

/// An endpoint is healthy if a linearizable read succeeds there and no alarm is raised. A denied permission counts as
/// success, since it is checked after the leader was asked.
async fn check(parts: &Parts, endpoint: &str, is_compared: bool) -> HealthCheck {
    let result = |took, why: String, view, error| {
        let endpoint = endpoint.to_owned();
        let is_healthy = why.is_empty();
        let health = Health { endpoint, is_healthy, took, error: why };
        HealthCheck { health, view, error, reached: None }
    };
    let client = match parts.client_of(endpoint).await {
        Ok(client) => client.with_timeout(parts.limit),
        Err(error) => return result(String::new(), text(&error), None, Some(error)),
    };
    let started = Instant::now();
    let asked = client.get("health").await;
    let took = go::duration(started.elapsed());
    if let Err(error) = asked
        && !error.is(EtcdError::PermissionDenied)
    {
        return result(took, text(&error), None, Some(error));
    }
    match client.alarm_list().await {
        Ok(answer) => {
            let view = match is_compared {
                // Not every user may read the status.
                true => match client.status(endpoint).await {
                    Ok(status) => EndpointView::new(endpoint, &status),
                    Err(_) => answer.header.map(|header| EndpointView::of_header(endpoint, header)),
                },
                false => None,
            };
            let reached = Some(Reached::new(endpoint, &answer));
            HealthCheck { reached, ..result(took, alarms(&answer), view, None) }
        }
        Err(error) => result(took, "Unable to fetch the alarm list".to_owned(), None, Some(error)),
    }
}

/// The raised alarms as text; empty if there is none.
fn alarms(answer: &AlarmResponse) -> String {
    if answer.alarms.is_empty() {
        return String::new();
    }
    let names = answer.alarms.iter().map(|alarm| match alarm.alarm().as_str_name() {
        "NONE" => "UNKNOWN ".to_owned(),
        name => format!("{name} "),
    });
    format!("Active Alarm(s): {}", names.collect::<String>())
}

fn status(matches: &Matches) -> Result<(), Failure> {
    let parts = Parts::new(matches)?;
    let targets = Targets::find(&parts).map_err(|attempt| attempt.failure)?;
    let (list, failed) =
        each(&parts, &targets, "status", async |client, endpoint| client.status(endpoint).await)?;
    parts.display.status(&list)?;
    let seen = list.iter().filter_map(|one| EndpointView::new(&one.endpoint, &one.answer));
    split::warn(&parts, &seen.collect::<Vec<_>>());
    match failed {
        Some(failure) => Err(Failure { text: String::new(), ..failure }),
        None => check_reached(&targets, &list),
    }
}

fn hashkv(matches: &Matches) -> Result<(), Failure> {
    let parts = Parts::new(matches)?;
    let revision = parts.matches.number("rev");
    let targets = Targets::find(&parts).map_err(|attempt| attempt.failure)?;
    let (list, failed) = each(&parts, &targets, "hash", async |client, endpoint| {
        client.hash_kv(endpoint, revision).await
    })?;
    parts.display.hashes(&list)?;
    failed.map_or_else(|| check_reached(&targets, &list), Err)
}

fn check_reached<M: HasHeader>(
    targets: &Targets,
    list: &[EndpointResponse<M>],
) -> Result<(), Failure> {
    let reached: Vec<_> = list.iter().map(|one| Reached::new(&one.endpoint, &one.answer)).collect();
    targets.check(&reached).map_err(Attempt::give_up)
}

/// The responses of the endpoints that answered and, if any endpoint failed, a failure with the
/// last error.
type EndpointResponses<M> = (Vec<EndpointResponse<M>>, Option<Failure>);

fn each<M: Message>(
    parts: &Parts,
    targets: &Targets,
    what: &str,
    ask: impl AsyncFn(Client, String) -> etch_client::Result<M>,
) -> Result<EndpointResponses<M>, Failure> {
    let mut list = Vec::new();
    let mut causes = Vec::new();
    let mut failed = None;
    for endpoint in targets.endpoints.iter().cloned() {
        let client = parts.runtime.block_on(parts.client_of(&endpoint)).map_err(not_connected)?;
        let client = client.with_timeout(parts.limit);
        match parts.runtime.block_on(ask(client, endpoint.clone())) {
            Ok(answer) => list.push(EndpointResponse { endpoint, answer }),
            Err(error) => {
                let why = text(&error);
                eprintln!("Failed to get the {what} of endpoint {endpoint} ({why})");
                causes.push(fail::at(&endpoint, &error));
                failed = Some(Failure::new(exit::ERROR, why).because(causes.join("; ")));
            }
        }
    }
    Ok((list, failed))
}
