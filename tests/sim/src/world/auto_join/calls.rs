//! The ports of a machine: the status page, the member calls with the server's checks, and a client
//! that puts keys. Any request and any answer may be lost.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use etch_api::Error;
use etch_api::pb::etcdserverpb::PutRequest;
use etch_api::pb::raftpb::ConfChangeType;
use etch_cluster::health::{Checks, RepairTest};
use etch_cluster::{Added, CallError, Mode, ProbeResult, Roster, Status};
use etch_state::Reply;
use etch_state::members::Admission;

use super::tasks::Sim;
use super::{NAMES, OBSERVER, REQUEST_TIMEOUT_MS, World, host_at};
use crate::history::{Outcome, Request, Response};
use crate::world::member::{Caller, Command, Process};

const PROBE_TIMEOUT_MS: u64 = 1000;
/// The mean pause between two puts.
const PUT_INTERVAL_MS: u64 = 400;

impl World {
    pub(super) fn status(&self, host: usize) -> Option<Status> {
        let agent = self.auto.hosts[host].agent.as_ref()?;
        Some(Status {
            instance: agent.instance,
            name: NAMES[host].into(),
            mode: if host == OBSERVER { Mode::Observer } else { Mode::AutoJoin },
            state: agent.report.state,
            reason: agent.report.reason.clone(),
            reason_kind: agent.report.reason_kind,
            list: self.auto.hosts[host].list.clone(),
            is_recovering: agent.report.is_recovering,
            member: self.running(host).map(Process::status),
            url: self.url(host),
            stored: agent.report.stored.clone(),
            // The server runs these checks, so here they always pass.
            checks: Checks {
                read_age_ms: Some(0),
                repair: Some(RepairTest::default()),
                ..Checks::default()
            },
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
            us: member.id,
            is_strict: true,
            connected_for: &|id| {
                Some(Duration::from_millis(self.members[host].now_ms(self.now) - since(id)?))
            },
        })
    }
}

impl Sim {
    /// Fetches the status of each URL. Virtual time passes between the fetches.
    pub async fn probe(&self, from: usize, urls: &[String]) -> Vec<ProbeResult> {
        let mut answers = Vec::new();
        let mut timeout = 0;
        for url in urls {
            let to = host_at(url).unwrap_or(from);
            let transit = self.with(|w| Some(w.transit(from, to)? + w.transit(to, from)?));
            self.sleep(transit.unwrap_or(0)).await;
            answers.push(
                match transit.map(|_| self.world().status(to).filter(|status| status.url == *url)) {
                    Some(Some(status)) => ProbeResult::Etch(Box::new(status)),
                    Some(None) => ProbeResult::Silent("connection refused".into()),
                    None => {
                        timeout = PROBE_TIMEOUT_MS;
                        ProbeResult::Silent("timeout".into())
                    }
                },
            );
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
        if !self.world().running(to).is_some_and(|m| m.serves() && !m.node.view().is_learner()) {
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

    /// Sends a command to the raft node on `host`, and waits for the reply. Returns `Error::Stopped` if the member is
    /// not running, or stops or restarts before the reply arrives.
    pub async fn ask(
        &self,
        host: usize,
        timeout_ms: u64,
        command: impl FnOnce(Caller) -> Command,
    ) -> Result<Reply, Error> {
        let run = |w: &World| w.running(host).map(|_| w.members[host].epoch);
        let asked = run(&self.world()).ok_or(Error::Stopped)?;
        let reply = Rc::new(RefCell::new(None));
        self.with(|w| w.tell(host, command(Caller::Task(w.auto.tasks.current, Rc::clone(&reply)))));
        let reply = self.wait(timeout_ms, |_| reply.take()).await.unwrap_or(Err(Error::Timeout));
        if run(&self.world()) == Some(asked) { reply } else { Err(Error::Stopped) }
    }

    pub async fn change(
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
        let second = self.world().now_ms() / 1000;
        let urls = [self.world().url(joiner)];
        let us = self.world().admit(host, |admission| {
            let mut learner = admission.table.newcomer(&urls, second);
            learner.is_learner = true;
            admission.check_add(&learner).map(|()| learner)
        })?;
        self.with(|w| w.auto.truth.eras.insert(us.id, w.members[host].era));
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

    /// A new client for [`Sim::put`].
    pub fn new_client(&self) -> usize {
        self.world().push_client().is_passive = true;
        self.world().clients.len() - 1
    }

    /// Puts a new key through this machine. Returns whether that was acknowledged.
    pub async fn put(&self, client: usize, host: usize) -> bool {
        let (operation, sent_in) = self.with(|w| (w.history.operations.len(), w.eras.len() - 1));
        let key = Bytes::from(operation.to_string());
        let put = PutRequest { key: key.clone(), value: key.clone(), ..PutRequest::default() };
        self.world().ask(client, host, Request::Put(put));
        while self.world().open.contains_key(&operation) {
            self.sleep(20).await;
        }
        self.with(|w| {
            let is_done =
                matches!(w.history.operations[operation].outcome, Outcome::Ok(Response::Put(_)));
            if is_done {
                w.record_write(key, sent_in, w.targets[operation].era);
            }
            is_done
        })
    }
}

/// Puts keys through random machines while there are faults. No client deletes them.
pub async fn write_keys(sim: Sim) {
    let client = sim.new_client();
    while !sim.world().healed {
        let host = sim.world().rng.below(OBSERVER as u64) as usize;
        sim.put(client, host).await;
        sim.delay(PUT_INTERVAL_MS).await;
    }
}
