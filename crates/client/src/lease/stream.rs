//! The task that renews many leases on one stream, and reopens it when it breaks or stalls.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use etch_api::Method;
use etch_api::pb::etcdserverpb as pb;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::handle::{Holder, KeepAlive};
use super::keeper::Keeper;
use super::silence::Silence;
use super::until;
use crate::call::hub::Hub;
use crate::call::link::{Link, LinkEvent};
use crate::call::{CallOptions, Core};
use crate::error::{Error, EtcdError, Result};

/// How long to wait between attempts to open the stream.
const REOPEN_PAUSE: Duration = Duration::from_millis(100);
/// The timeout for a lease's first keep-alive response if no dial timeout is configured. As in Go's
/// client, one second is added to either timeout.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A command from a `KeepAlive` handle to the renewal task.
pub(super) enum Command {
    Keep(i64, Holder),
    /// A handle of the lease with this ID was dropped.
    Release(i64),
}

/// Starts to renew a lease, without waiting for the first response.
pub(super) fn keep(
    hub: &Arc<Hub<Command>>,
    core: &Arc<Core>,
    options: CallOptions,
    id: i64,
) -> KeepAlive {
    let run = |options, commands| Task::new(core.clone(), hub.clone(), options, commands).run();
    hub.send(core, options, "leases", run, |commands| KeepAlive::start(id, commands))
}

struct Task {
    core: Arc<Core>,
    hub: Arc<Hub<Command>>,
    options: CallOptions,
    commands: mpsc::UnboundedReceiver<Command>,
    keeper: Keeper,
    /// The IDs of the leases whose renewals are waiting to be sent.
    queue: VecDeque<i64>,
    /// The renewals on this stream that await a response.
    asked: HashSet<i64>,
    /// Whether renewals are sent one at a time, to find out which lease the server refuses. A
    /// refusal ends the stream without naming the lease.
    singly: bool,
    link: Link<pb::LeaseKeepAliveRequest, pb::LeaseKeepAliveResponse>,
    silence: Silence,
}

impl Drop for Task {
    /// Reports all leases as lost when the task's runtime shuts down, because the handles may be
    /// waiting in another runtime.
    fn drop(&mut self) {
        while let Ok(command) = self.commands.try_recv() {
            self.command(command);
        }
        self.keeper.lose_all(&Error::Closed);
    }
}

impl Task {
    fn new(
        core: Arc<Core>,
        hub: Arc<Hub<Command>>,
        options: CallOptions,
        commands: mpsc::UnboundedReceiver<Command>,
    ) -> Task {
        Task {
            link: Link::new(core.clone(), options.clone(), Method::LeaseKeepAlive),
            core,
            hub,
            options,
            commands,
            keeper: Keeper::default(),
            queue: VecDeque::new(),
            asked: HashSet::new(),
            singly: false,
            silence: Silence::default(),
        }
    }

    async fn run(mut self) {
        let core = self.core.clone();
        let ended = core.until_ended(self.options.epoch);
        tokio::pin!(ended);
        loop {
            if self.keeper.is_empty() && self.hub.unregister(&self.options, &mut self.commands) {
                return;
            }
            // Run the lease timer in every state of the stream, because leases also expire while
            // the stream is closed.
            let due = until(self.keeper.next());
            tokio::select! {
                biased;
                why = &mut ended => return self.close(&why),
                command = self.commands.recv() => match command {
                    None => return self.close(&Error::Closed),
                    Some(command) => self.command(command),
                },
                event = self.link.next() => match event {
                    LinkEvent::Opening => self.keeper.on_broken(Instant::now()),
                    LinkEvent::Message(response) => self.answer(response).await,
                    LinkEvent::Broken(error) => self.on_broken(error).await,
                },
                () = self.silence.redialed(&core.balancer) => self.reopen_after(Duration::ZERO),
                () = due => self.due(),
            }
        }
    }

    fn command(&mut self, command: Command) {
        match command {
            Command::Keep(id, holder) => {
                let limit = self.core.config.dial_timeout;
                let first = if limit.is_zero() { FIRST_RESPONSE_TIMEOUT } else { limit }
                    + Duration::from_secs(1);
                self.keeper.add(id, holder, Instant::now(), first);
            }
            Command::Release(id) => self.keeper.release(id),
        }
    }

    fn due(&mut self) {
        let now = Instant::now();
        let has_one_endpoint = self.core.balancer.endpoints().len() == 1;
        let due = self.keeper.due(now, has_one_endpoint);
        if let Some(timeout) = due.first_timeout {
            self.silence.expect_by(timeout);
        }
        if self.link.is_down() {
            // Postpone the due renewals until the stream is open again.
            return self.keeper.on_broken(now + REOPEN_PAUSE);
        }
        self.queue.extend(due.ask);
        self.ask();
        if due.must_reopen {
            self.silence.redial(&self.core.balancer);
            self.down("no answer in time");
        }
    }

    /// Sends the queued renewals that may be sent now.
    fn ask(&mut self) {
        while !self.singly || self.asked.is_empty() {
            let Some(id) = self.queue.pop_front() else { return };
            if self.keeper.keeps(id) {
                self.asked.insert(id);
                self.link.send(pb::LeaseKeepAliveRequest { id });
            }
        }
    }

    async fn answer(&mut self, response: pb::LeaseKeepAliveResponse) {
        match self.link.check_cluster(response.header.as_ref()).await {
            Ok(()) => {}
            Err(error) if error.is_transient() => return self.down(&error.to_string()),
            Err(error) => return self.keeper.lose_all(&error),
        }
        self.link.on_accepted();
        self.silence.end();
        self.asked.remove(&response.id);
        self.keeper.answer(response, Instant::now(), fastrand::f64());
        self.ask();
        self.singly &= !self.asked.is_empty();
    }

    async fn on_broken(&mut self, mut error: Error) {
        let asked = std::mem::take(&mut self.asked);
        if error.wants_token() {
            // The endpoint works. Avoiding it could lead back to a silent endpoint.
            self.link.forget_endpoint();
        }
        self.down(&error.to_string());
        if error.wants_token() {
            match self.renew_token().await {
                Ok(true) => return,
                // The login has failed temporarily. Do not treat that as a refusal of any lease.
                Err(why) if why.is_transient() => error = why,
                Ok(false) | Err(_) => {}
            }
        }
        // A lease can outlast a leader election, so "no leader" ends the renewals only with
        // `require_leader`. Otherwise, transient errors are retried until the lease expires.
        if self.options.require_leader && error.is(EtcdError::NoLeader) {
            return self.keeper.lose_all(&error);
        }
        if error.is_transient() || asked.is_empty() {
            return;
        }
        // A refusal of one lease must not end the renewals of other leases, so retry the renewals
        // one at a time. Do so even if only one renewal was pending: a proxy may have ended the
        // stream because of another client's lease.
        let was_singly = std::mem::replace(&mut self.singly, true);
        if let (true, Some(id)) = (was_singly, asked.iter().next()) {
            self.silence.end();
            self.keeper.refused(*id, &error, Instant::now());
        }
        if !error.wants_token() {
            self.link.reopen_after(Duration::ZERO);
        }
    }

    /// Logs in again. That can take longer than a TTL, so expiries and commands are handled meanwhile.
    async fn renew_token(&mut self) -> Result<bool> {
        let renewing = self.link.renew_token();
        tokio::pin!(renewing);
        loop {
            let due = until(self.keeper.next());
            tokio::select! {
                renewed = &mut renewing => return renewed,
                Some(command) = self.commands.recv() => self.command(command),
                // The login moves to the new connection by itself, and the stream follows.
                () = self.silence.redialed(&self.core.balancer) => {}
                () = due => self.due(),
            }
        }
    }

    fn down(&mut self, why: &str) {
        tracing::debug!(why, "the keep-alive stream broke");
        metrics::counter!("etch_client_keep_alive_streams_broken_total").increment(1);
        self.link.suspect_endpoint();
        self.reopen_after(REOPEN_PAUSE);
    }

    /// Drops the stream, and schedules a new stream that repeats the unanswered renewals.
    fn reopen_after(&mut self, pause: Duration) {
        self.queue.clear();
        self.asked.clear();
        self.keeper.on_broken(Instant::now());
        self.link.reopen_after(pause);
    }

    /// Reports all leases as lost and unregisters the task, after the client was closed or its
    /// cluster has got a new ID.
    fn close(mut self, why: &Error) {
        loop {
            self.keeper.lose_all(why);
            if self.hub.unregister(&self.options, &mut self.commands) {
                return;
            }
            while let Ok(command) = self.commands.try_recv() {
                self.command(command);
            }
        }
    }
}
