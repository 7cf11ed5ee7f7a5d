//! The ports of a machine: the status page, the member calls with the server's checks, and a client that puts keys. Any
//! request and any answer may be lost. Not here: raft's messages (`member`).

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use etch_api::Error;
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb::PutRequest;
use etch_api::pb::raftpb::ConfChangeType;
use etch_membership::{Added, Answer, CallError, Mode, Roster, Status};
use etch_state::Reply;
use etch_state::members::Admission;
use prost::Message as _;

use super::member::{Caller, Command};
use super::tasks::Sim;
use super::{NAMES, OBSERVER, REQUEST_TIMEOUT_MS, World, host_at, url};

const PROBE_TIMEOUT_MS: u64 = 1000;
/// The mean pause between two puts.
const PUT_INTERVAL_MS: u64 = 400;

impl World {
    fn status(&self, host: usize) -> Option<Status> {
        let process = self.hosts[host].process.as_ref()?;
        Some(Status {
            instance: process.instance,
            name: NAMES[host].into(),
            mode: if host == OBSERVER { Mode::Observer } else { Mode::AutoJoin },
            state: process.report.state,
            reason: process.report.reason.clone(),
            list: self.hosts[host].list.clone(),
            is_recovering: process.report.is_recovering,
            member: process.member.as_ref().map(|member| member.status()),
            ..Status::default()
        })
    }

    fn admit<T>(
        &self,
        host: usize,
        check: impl FnOnce(&Admission<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let member = self.running(host).ok_or(Error::Stopped)?;
        let since = |id| member.connected.get(&id);
        check(&Admission {
            table: &member.node.state().members(),
            us: member.identity.member,
            is_strict: true,
            connected_for: &|id| Some(Duration::from_millis(self.now - since(id)?)),
        })
    }
}

impl Sim {
    /// Each status is read at a time of its own.
    pub async fn probe(&self, from: usize, urls: &[String]) -> Vec<Answer> {
        let (mut answers, mut timeout) = (Vec::new(), 0);
        for url in urls {
            let to = host_at(url).expect("only simulated machines are listed");
            let transit = self.with(|w| Some(w.transit(from, to)? + w.transit(to, from)?));
            self.sleep(transit.unwrap_or(0)).await;
            answers.push(match transit.map(|_| self.world().status(to)) {
                Some(Some(status)) => Answer::Etch(Box::new(status)),
                Some(None) => Answer::Silent("connection refused".into()),
                None => {
                    timeout = PROBE_TIMEOUT_MS;
                    Answer::Silent("timeout".into())
                }
            });
        }
        self.sleep(timeout).await;
        answers
    }

    /// Sends a request to a client port, where `serve` answers it.
    pub async fn call<T>(
        &self,
        (from, to): (usize, usize),
        serve: impl AsyncFnOnce() -> Result<T, Error>,
    ) -> Result<T, CallError> {
        self.travel(from, to).await?;
        if !self.world().running(to).is_some_and(|m| m.is_serving && !m.node.view().is_learner()) {
            return Err(CallError::Other("unavailable".into()));
        }
        let result = serve().await;
        self.travel(to, from).await?;
        result.map_err(|error| match error {
            Error::TooManyLearners => CallError::TooManyLearners,
            error => CallError::Other(error.message().into()),
        })
    }

    async fn travel(&self, from: usize, to: usize) -> Result<(), CallError> {
        let transit = self.world().transit(from, to);
        self.sleep(transit.unwrap_or(REQUEST_TIMEOUT_MS)).await;
        transit.map(drop).ok_or_else(|| CallError::Other("timeout".into()))
    }

    /// Gives a node a command, and waits for the reply. It is a success only while the same member runs.
    pub async fn ask(
        &self,
        host: usize,
        timeout_ms: u64,
        command: impl FnOnce(Caller) -> Command,
    ) -> Result<Reply, Error> {
        let run = |w: &World| w.running(host).map(|member| member.run);
        let asked = run(&self.world()).ok_or(Error::Stopped)?;
        let reply = Rc::new(RefCell::new(None));
        self.with(|w| w.tell(host, command(Caller::Task(w.timers.current, Rc::clone(&reply)))));
        let reply = self.wait(timeout_ms, |_| reply.take()).await.unwrap_or(Err(Error::Timeout));
        if run(&self.world()) == Some(asked) { reply } else { Err(Error::Stopped) }
    }

    async fn change(
        &self,
        host: usize,
        kind: ConfChangeType,
        id: u64,
        context: Bytes,
    ) -> Result<(), Error> {
        let command = |caller| Command::ProposeChange(kind, id, context, caller);
        self.ask(host, REQUEST_TIMEOUT_MS, command).await.map(drop)
    }

    fn roster(&self, host: usize) -> Result<Roster, Error> {
        let status = self.world().running(host).ok_or(Error::Stopped)?.status();
        Ok(Roster { cluster: status.cluster, members: status.members })
    }

    pub async fn member_list(&self, host: usize) -> Result<Roster, Error> {
        self.ask(host, REQUEST_TIMEOUT_MS, Command::Read).await?;
        self.roster(host)
    }

    pub async fn member_add(&self, host: usize, joiner: usize) -> Result<Added, Error> {
        let second = self.world().now / 1000;
        let us = self.world().admit(host, |admission| {
            let mut learner = admission.table.newcomer(&[url(joiner)], second);
            learner.is_learner = true;
            admission.check_add(&learner).map(|()| learner)
        })?;
        let kind = ConfChangeType::ConfChangeAddLearnerNode;
        self.change(host, kind, us.id, us.change_context(false)).await?;
        let Roster { cluster, members: mut others } = self.roster(host)?;
        others.retain(|row| row.id != us.id);
        Ok(Added { cluster, us, others })
    }

    pub async fn member_remove(&self, host: usize, id: u64) -> Result<(), Error> {
        self.world().admit(host, |admission| admission.check_remove(id))?;
        self.world().check_removal(id);
        self.change(host, ConfChangeType::ConfChangeRemoveNode, id, Bytes::new()).await
    }

    pub async fn member_promote(&self, host: usize, id: u64) -> Result<(), Error> {
        self.ask(host, REQUEST_TIMEOUT_MS, |caller| Command::CheckLearner(id, caller)).await?;
        let context = self.world().admit(host, |admission| admission.check_promote(id))?;
        self.change(host, ConfChangeType::ConfChangeAddNode, id, context).await
    }

    /// Puts a new key through this machine. Returns whether that was acknowledged.
    pub async fn put(&self, host: usize) -> bool {
        let serving = |w: &mut World| w.running(host).filter(|m| m.is_serving).map(|m| m.identity);
        let Some(identity) = self.with(serving).filter(|_| host != OBSERVER) else { return false };
        let (key, era) = self.with(|w| (Bytes::from(w.timers.number().to_string()), w.truth.era));
        let put = PutRequest { key: key.clone(), value: "v".into(), ..PutRequest::default() };
        let command =
            |caller| Command::Propose(RequestKind::Put, put.encode_to_vec().into(), caller);
        let Ok(reply) = self.ask(host, REQUEST_TIMEOUT_MS, command).await else { return false };
        self.world().record_write(key, era, identity.cluster, reply.revision);
        true
    }
}

/// Puts keys through random machines while there are faults.
pub async fn write_keys(sim: Sim) {
    while !sim.world().is_calm() {
        sim.delay(PUT_INTERVAL_MS).await;
        let (client, host) = (sim.clone(), sim.world().rng.below(OBSERVER as u64) as usize);
        sim.spawn(async move {
            client.put(host).await;
        });
    }
}
