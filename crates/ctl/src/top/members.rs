//! Polls the endpoints for their request counters.
//!
//! An endpoint that does not answer delays only one round. After that it is polled in the
//! background until it answers again.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use etch_cli::Failure;
use etch_client::Client;
use etch_client::etchpb::TopResponse;
use futures_util::future::{LocalBoxFuture, join_all};
use tokio::time::{Instant, timeout, timeout_at};

use super::sample::{Id, MemberCounters, id, sum};
use crate::connect::Parts;
use crate::fail;
use crate::targets::{Reached, Targets};
use crate::usage::is_unknown;
use crate::wait::Attempt;

/// The message for a member that has not answered twice in a row: it is new, has just come back, or
/// shares a load-balanced endpoint with other members.
const ONCE: &str = "left out: rates need two answers of one member in a row";

/// The reason why an endpoint has no counters to show. Each message begins with the endpoint.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum TopError {
    /// The connection or the request has failed.
    #[error("{0}")]
    Failed(String),
    /// The server with this member ID does not implement `Top`.
    #[error(
        "{0}: this server does not count requests by key, user or client: it is etcd. \
    Its metrics have them by method (grpc_server_handled_total), and `etchctl usage` shows its large prefixes"
    )]
    Unsupported(String, u64),
    /// The member with this ID has request counting turned off.
    #[error("{0}: this member does not count requests: it runs with --usage-depth=0")]
    CountingOff(String, u64),
    /// The response has not arrived yet.
    #[error("{0}: no answer yet")]
    Pending(String),
}

/// The result of one `Top` request: the client to reuse, and the response or error.
type TopOutcome = (Option<Client>, Result<TopResponse, TopError>);

/// The names of members by their IDs.
type Names = Rc<RefCell<BTreeMap<u64, String>>>;

/// The polling state of one endpoint.
struct Endpoint<'p> {
    name: String,
    client: Option<Client>,
    /// The request in flight. It is kept across rounds until it succeeds or fails.
    request: Option<LocalBoxFuture<'p, TopOutcome>>,
    /// The answer in this round.
    answer: Option<TopResponse>,
    /// The ID of the member that answered last, or the last error. Initially `Ok`, so that the
    /// first round waits for every endpoint.
    answered: Result<Id, TopError>,
}

/// Polls all endpoints in rounds, and keeps their latest counters.
pub struct Members<'p> {
    parts: &'p Parts,
    targets: Targets,
    endpoints: Vec<Endpoint<'p>>,
    answers: MemberCounters,
    names: Names,
    /// When the last round began.
    asked: Instant,
}

impl<'p> Members<'p> {
    /// Creates a poller for the endpoints that the flags select. Sends no `Top` request yet.
    pub fn new(parts: &'p Parts) -> Result<Self, Failure> {
        let targets = Targets::find(parts).map_err(|attempt| attempt.failure)?;
        let endpoints = targets.endpoints.iter().cloned().map(Endpoint::new).collect();
        Ok(Self {
            parts,
            targets,
            endpoints,
            answers: MemberCounters::default(),
            names: Names::default(),
            asked: Instant::now(),
        })
    }

    /// Polls all endpoints concurrently, and waits for those that answered in the last round. Stops
    /// waiting after `patience`, provided that at least one endpoint has answered.
    pub async fn ask(&mut self, patience: Duration) {
        self.asked = Instant::now();
        self.endpoints.iter_mut().for_each(|endpoint| endpoint.ask(self.parts, &self.names));
        wait_for_round(&mut self.endpoints, patience).await;
        self.answers.take(self.endpoints.iter_mut().filter_map(|endpoint| endpoint.answer.take()));
    }

    /// Sleeps until `interval` has passed since the last round began. Requests to unresponsive
    /// endpoints keep running meanwhile.
    pub async fn pause(&mut self, interval: Duration) {
        let again = join_all(self.endpoints.iter_mut().map(Endpoint::receive_and_discard));
        let end = self.asked + interval;
        let _ = timeout_at(end, run_then_pend(again)).await;
    }

    /// The total counts of the members that have answered, since their start; `None` if none has.
    pub fn since_start(&self) -> Option<TopResponse> {
        sum(self.answers.last.values())
    }

    /// Returns the summed counts between each member's last two responses, or `None` if no member
    /// has answered twice in a row.
    pub fn between(&self) -> Option<TopResponse> {
        sum(self.answers.between.values())
    }

    /// Returns the names of the members that are included in [`Self::since_start`] if `since_start`
    /// is set, and otherwise in [`Self::between`].
    pub fn names(&self, since_start: bool) -> Vec<String> {
        let counted = if since_start { &self.answers.last } else { &self.answers.between };
        let known = self.names.borrow();
        // A proxy has no ID.
        let ids = counted.keys().map(|(_, id)| id).filter(|id| **id != 0);
        let mut names: Vec<String> =
            ids.map(|id| known.get(id).cloned().unwrap_or_else(|| format!("{id:x}"))).collect();
        names.sort();
        names
    }

    /// Returns the error of each endpoint that has not answered.
    pub fn failures(&self) -> Vec<String> {
        let errors = self.endpoints.iter().filter_map(|endpoint| endpoint.answered.as_ref().err());
        errors.map(ToString::to_string).collect()
    }

    /// Returns a reason for each endpoint that is not included in [`Self::between`].
    pub fn left_out(&self) -> Vec<String> {
        let once = self.endpoints.iter().filter(|endpoint| {
            endpoint.answered.as_ref().is_ok_and(|id| !self.answers.between.contains_key(id))
        });
        let once = once.map(|endpoint| format!("{}: {ONCE}", endpoint.name));
        self.failures().into_iter().chain(once).collect()
    }

    /// Fails if `--cluster` has not reached every voter in the last round.
    pub fn check_reached(&self) -> Result<(), Failure> {
        self.targets.check(&self.reached()).map_err(Attempt::give_up)
    }

    /// Returns a message for each member that `--cluster` has not reached in the last round.
    pub fn missed(&self) -> Vec<String> {
        self.targets.missed(&self.reached()).map(|(_, why)| why).collect()
    }

    fn reached(&self) -> Vec<Reached> {
        let reached = |endpoint: &Endpoint<'_>| {
            let member_id = match endpoint.answered {
                Ok((_, id)) | Err(TopError::Unsupported(_, id) | TopError::CountingOff(_, id)) => {
                    id
                }
                Err(TopError::Failed(_) | TopError::Pending(_)) => return None,
            };
            Some(Reached { endpoint: endpoint.name.clone(), member_id })
        };
        self.endpoints.iter().filter_map(reached).collect()
    }
}

/// Runs `work` but never completes, so that `work` makes progress in a `select!` or timeout without
/// ending it.
async fn run_then_pend<T>(work: impl Future<Output = T>) {
    work.await;
    pending().await
}

/// Waits for the endpoints' `Top` responses in one polling round.
async fn wait_for_round(endpoints: &mut [Endpoint<'_>], patience: Duration) {
    let (awaited, silent): (Vec<_>, Vec<_>) =
        endpoints.iter_mut().partition(|endpoint| endpoint.answered.is_ok());
    let awaited = timeout(patience, join_all(awaited.into_iter().map(Endpoint::receive)));
    let silent = join_all(silent.into_iter().map(Endpoint::receive_and_discard));
    let is_late = tokio::select! {
        result = awaited => result.is_err(),
        () = run_then_pend(silent) => false,
    };
    if is_late && endpoints.iter().all(|endpoint| endpoint.answer.is_none()) {
        join_all(endpoints.iter_mut().map(Endpoint::receive)).await;
    }
    for endpoint in endpoints {
        if endpoint.request.is_some() && endpoint.answered.is_ok() {
            endpoint.answered = Err(TopError::Pending(endpoint.name.clone()));
        }
    }
}

impl<'p> Endpoint<'p> {
    fn new(name: String) -> Self {
        Self { name, client: None, request: None, answer: None, answered: Ok(Id::default()) }
    }

    /// Starts a `Top` request, unless one is already in flight.
    fn ask(&mut self, parts: &'p Parts, names: &Names) {
        let name = &self.name;
        let client = &mut self.client;
        self.request.get_or_insert_with(|| {
            Box::pin(ask(parts, name.clone(), client.take(), Rc::clone(names)))
        });
    }

    /// Waits for the request in flight, if any, and stores its result.
    async fn receive(&mut self) {
        let Some(request) = &mut self.request else { return };
        let (client, answer) = request.await;
        (self.request, self.client) = (None, client);
        self.answered = answer.as_ref().map(id).map_err(Clone::clone);
        self.answer = answer.ok();
    }

    /// Like [`Self::receive`], for an endpoint that was unresponsive. The response only marks the
    /// endpoint as reachable again. Its counters are discarded, because the request may be from an
    /// earlier round.
    async fn receive_and_discard(&mut self) {
        self.receive().await;
        self.answer = None;
    }
}

async fn ask(parts: &Parts, name: String, client: Option<Client>, names: Names) -> TopOutcome {
    let client = match client {
        Some(client) => client,
        None => match connect(parts, &name, &names).await {
            Ok(client) => client,
            Err(error) => return (None, Err(TopError::Failed(fail::at(&name, &error)))),
        },
    };
    let answer = match client.top(&name).await {
        Ok(answer) if answer.total.is_none() => Err(TopError::CountingOff(name, id(&answer).1)),
        Ok(answer) => Ok(answer),
        Err(error) if is_unknown(&error) => {
            let header = client.status(&name).await.ok().and_then(|status| status.header);
            Err(TopError::Unsupported(name, header.map_or(0, |header| header.member_id)))
        }
        Err(error) => Err(TopError::Failed(fail::at(&name, &error))),
    };
    (Some(client), answer)
}

/// Connects to an endpoint and fetches the members' names. This happens before the first `Top`
/// request, so that the `MemberList` call is not counted in any interval.
async fn connect(parts: &Parts, endpoint: &str, names: &Names) -> etch_client::Result<Client> {
    let client = parts.client_of(endpoint).await?.with_timeout(parts.limit);
    match client.member_list_serializable().await {
        Ok(list) => {
            let started = list.members.into_iter().filter(|member| !member.name.is_empty());
            names.borrow_mut().extend(started.map(|member| (member.id, member.name)));
        }
        Err(error) if error.unreachable().is_some() => return Err(error),
        // Without the names, member IDs are shown instead.
        Err(_) => {}
    }
    Ok(client)
}

#[cfg(test)]
mod tests {
    use etch_client::etchpb::Load;
    use etch_client::pb::ResponseHeader;

    use super::*;

    fn endpoint(request: LocalBoxFuture<'static, TopOutcome>) -> Endpoint<'static> {
        Endpoint { request: Some(request), ..Endpoint::new("one".to_owned()) }
    }

    fn answers(member_id: u64) -> LocalBoxFuture<'static, TopOutcome> {
        let header = Some(ResponseHeader { member_id, ..ResponseHeader::default() });
        let total = Some(Load::default());
        Box::pin(async move { (None, Ok(TopResponse { header, total, ..TopResponse::default() })) })
    }

    #[test]
    fn who_never_answers_holds_up_the_others_once() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("a runtime");
        let mut endpoints = [endpoint(answers(1)), endpoint(Box::pin(pending()))];
        let has_answered = |endpoints: &mut [Endpoint<'_>]| {
            endpoints.iter_mut().map(|e| e.answer.take().is_some()).collect::<Vec<_>>()
        };
        runtime.block_on(wait_for_round(&mut endpoints, Duration::from_millis(1)));
        assert_eq!(has_answered(&mut endpoints), [true, false]);
        assert_eq!(endpoints[1].answered, Err(TopError::Pending("one".into())));
        // There is no timeout, so this round would hang if it waited for the unresponsive endpoint.
        endpoints[0].request = Some(answers(1));
        runtime.block_on(wait_for_round(&mut endpoints, Duration::MAX));
        assert_eq!(has_answered(&mut endpoints), [true, false]);
        // An endpoint that answers again is included from the next round on.
        endpoints[1].request = Some(answers(2));
        runtime.block_on(endpoints[1].receive_and_discard());
        assert_eq!(
            (endpoints[1].answered.clone(), has_answered(&mut endpoints)),
            (Ok((0, 2)), vec![false; 2])
        );
    }
}
