//! Asking the members behind the endpoints what they have counted. Who does not answer holds up the others once, and is
//! asked beside them after that. Not here: which answers belong together (`sample`).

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

use super::sample::{Answers, Id, id, sum};
use crate::connect::Parts;
use crate::endpoint;
use crate::fail;
use crate::usage::is_unknown;

/// What an etcd is said to lack.
const UNKNOWN: &str = "this server does not count requests by key, user or client: it is etcd, or an older etch. \
    Its metrics have them by method (grpc_server_handled_total), and `etchctl usage` shows its large prefixes";

/// What is said of a member whose flags turn the counts off.
const OFF: &str = "this member does not count requests: it runs with --usage-depth=0";

/// Why there are no rates of a member that has just come, is back, or takes turns with others behind one endpoint.
const ONCE: &str = "left out: rates need two answers of one member in a row";

/// What is said of an endpoint while it may still answer.
const SLOW: &str = "no answer yet";

/// A question's end: the client, for the next one, and the answer.
type Heard = (Option<Client>, Result<TopResponse, String>);

/// The names of members by their IDs.
type Names = Rc<RefCell<BTreeMap<u64, String>>>;

/// One of those that are asked.
struct Endpoint<'p> {
    name: String,
    client: Option<Client>,
    /// It goes on, however long it takes, until it is answered or has failed.
    question: Option<LocalBoxFuture<'p, Heard>>,
    /// The answer in this round.
    answer: Option<TopResponse>,
    /// The member that answered last, or the error. Before the first round no endpoint counts as silent.
    answered: Result<Id, String>,
}

/// The members behind the endpoints.
pub struct Members<'p> {
    parts: &'p Parts,
    endpoints: Vec<Endpoint<'p>>,
    answers: Answers,
    names: Names,
    /// When the last round began.
    asked: Instant,
}

impl<'p> Members<'p> {
    /// Those that the flags name. None is asked yet.
    pub fn new(parts: &'p Parts) -> Result<Self, Failure> {
        let endpoints = endpoint::all(parts)?.into_iter().map(Endpoint::new).collect();
        Ok(Self {
            parts,
            endpoints,
            answers: Answers::default(),
            names: Names::default(),
            asked: Instant::now(),
        })
    }

    /// Asks all of them at once, and waits for those that are not known to be silent: no longer than `patience`, if one
    /// has answered by then.
    pub async fn ask(&mut self, patience: Duration) {
        self.asked = Instant::now();
        self.endpoints.iter_mut().for_each(|endpoint| endpoint.ask(self.parts, &self.names));
        hear(&mut self.endpoints, patience).await;
        self.answers.take(self.endpoints.iter_mut().filter_map(|endpoint| endpoint.answer.take()));
    }

    /// Waits until so much time has passed since the last round began. Who is silent can come back meanwhile.
    pub async fn pause(&mut self, interval: Duration) {
        let again = join_all(self.endpoints.iter_mut().map(Endpoint::come_back));
        let end = self.asked + interval;
        let _ = timeout_at(end, beside(again)).await;
    }

    /// The total counts of the members that have answered, since their start; `None` if none has.
    pub fn since_start(&self) -> Option<TopResponse> {
        sum(self.answers.last.values())
    }

    /// Their counts between their last two answers; `None` if no member has answered twice.
    pub fn between(&self) -> Option<TopResponse> {
        sum(self.answers.between.values())
    }

    /// The names of the members that [`Self::since_start`] or else [`Self::between`] adds up.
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

    /// Why endpoints have not answered.
    pub fn failures(&self) -> Vec<String> {
        self.endpoints.iter().filter_map(|endpoint| endpoint.answered.clone().err()).collect()
    }

    /// Why endpoints have no part in what lies between the last two answers.
    pub fn left_out(&self) -> Vec<String> {
        let once = self.endpoints.iter().filter(|endpoint| {
            endpoint.answered.as_ref().is_ok_and(|id| !self.answers.between.contains_key(id))
        });
        let once = once.map(|endpoint| format!("{}: {ONCE}", endpoint.name));
        self.failures().into_iter().chain(once).collect()
    }
}

/// Background work, whose result is not awaited.
async fn beside<T>(work: impl Future<Output = T>) {
    work.await;
    pending().await
}

/// Waits for the answers of a round.
async fn hear(endpoints: &mut [Endpoint<'_>], patience: Duration) {
    let (awaited, silent): (Vec<_>, Vec<_>) =
        endpoints.iter_mut().partition(|endpoint| endpoint.answered.is_ok());
    let awaited = timeout(patience, join_all(awaited.into_iter().map(Endpoint::hear)));
    let silent = join_all(silent.into_iter().map(Endpoint::come_back));
    let is_late = tokio::select! {
        heard = awaited => heard.is_err(),
        () = beside(silent) => false,
    };
    if is_late && endpoints.iter().all(|endpoint| endpoint.answer.is_none()) {
        join_all(endpoints.iter_mut().map(Endpoint::hear)).await;
    }
    for endpoint in endpoints {
        if endpoint.question.is_some() && endpoint.answered.is_ok() {
            endpoint.answered = Err(format!("{}: {SLOW}", endpoint.name));
        }
    }
}

impl<'p> Endpoint<'p> {
    fn new(name: String) -> Self {
        Self { name, client: None, question: None, answer: None, answered: Ok(Id::default()) }
    }

    /// Begins a question, unless one goes on.
    fn ask(&mut self, parts: &'p Parts, names: &Names) {
        let (name, client) = (&self.name, &mut self.client);
        self.question.get_or_insert_with(|| {
            Box::pin(ask(parts, name.clone(), client.take(), Rc::clone(names)))
        });
    }

    /// Waits for the end of the question, if there is one.
    async fn hear(&mut self) {
        let Some(question) = &mut self.question else { return };
        let (client, answer) = question.await;
        (self.question, self.client) = (None, client);
        self.answered = answer.as_ref().map(id).map_err(Clone::clone);
        self.answer = answer.ok();
    }

    /// The same for one that was silent. Its answer only says that it is back: the question may be older than those to
    /// the others.
    async fn come_back(&mut self) {
        self.hear().await;
        self.answer = None;
    }
}

async fn ask(parts: &Parts, name: String, client: Option<Client>, names: Names) -> Heard {
    let client = match client {
        Some(client) => client,
        None => match connect(parts, &name, &names).await {
            Ok(client) => client,
            Err(error) => return (None, Err(fail::at(&name, &error))),
        },
    };
    let answer = match client.top(&name).await {
        Ok(answer) if answer.total.is_none() => Err(format!("{name}: {OFF}")),
        Ok(answer) => Ok(answer),
        Err(error) if is_unknown(&error) => Err(format!("{name}: {UNKNOWN}")),
        Err(error) => Err(fail::at(&name, &error)),
    };
    (Some(client), answer)
}

/// Also reads the members' names, before the first answer so that this request is in no interval.
async fn connect(parts: &Parts, endpoint: &str, names: &Names) -> etch_client::Result<Client> {
    let client = parts.client_of(endpoint).await?.with_timeout(parts.limit);
    match client.member_list_serializable().await {
        Ok(list) => {
            let started = list.members.into_iter().filter(|member| !member.name.is_empty());
            names.borrow_mut().extend(started.map(|member| (member.id, member.name)));
        }
        Err(error) if error.unreachable().is_some() => return Err(error),
        // IDs are shown instead.
        Err(_) => {}
    }
    Ok(client)
}

#[cfg(test)]
mod tests {
    use etch_client::etchpb::Load;
    use etch_client::pb::ResponseHeader;

    use super::*;

    fn endpoint(question: LocalBoxFuture<'static, Heard>) -> Endpoint<'static> {
        Endpoint { question: Some(question), ..Endpoint::new("one".to_owned()) }
    }

    fn answers(member_id: u64) -> LocalBoxFuture<'static, Heard> {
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
        runtime.block_on(hear(&mut endpoints, Duration::from_millis(1)));
        assert_eq!(has_answered(&mut endpoints), [true, false]);
        assert_eq!(endpoints[1].answered, Err(format!("one: {SLOW}")));
        // With all the time there is, it would wait for ever.
        endpoints[0].question = Some(answers(1));
        runtime.block_on(hear(&mut endpoints, Duration::MAX));
        assert_eq!(has_answered(&mut endpoints), [true, false]);
        // Who is back is heard from the next round on.
        endpoints[1].question = Some(answers(2));
        runtime.block_on(endpoints[1].come_back());
        assert_eq!(
            (endpoints[1].answered.clone(), has_answered(&mut endpoints)),
            (Ok((0, 2)), vec![false; 2])
        );
    }
}
