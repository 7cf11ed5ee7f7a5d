//! Connects a replica's node to one source after another, for as long as its data is of use.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use etch_host::log_warn;
use etch_member::Member;
use etch_member::clock::unix_ms;
use etch_member::peers::frames::{self, Frame};
use etch_member::peers::replicas::{OpenLink, Outbox, REPORT_INTERVAL};
use etch_membership::State;
use etch_node::replica::{End, Message};
use etch_peer::duplex::{Receiver, Sender};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::connect::Connection;
use super::{Backoff, Replica};

/// How often the node is checked for damage, and for the first comparison of its data with the
/// source's.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the last proposals may take to reach a source that has ended the link.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

impl Replica {
    /// Follows the cluster until the replica's data must be replaced, and returns the reason.
    pub(super) async fn serve(&self, member: &Member, first: Connection) -> String {
        tokio::select! {
            why = self.follow_sources(member, first) => why,
            why = self.failure(member) => why,
            never = self.measure_lag(member) => match never {},
        }
    }

    async fn failure(&self, member: &Member) -> String {
        loop {
            if let Some(fatal) = self.host.fatal() {
                return fatal.to_string();
            }
            if let Some(damage) = member.backend.damage().first() {
                return format!("its database is damaged: {damage}");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Measures the replica's lag as the duration of periodic linearizable reads. These reads also
    /// reveal a source that has stopped applying entries.
    async fn measure_lag(&self, member: &Member) -> Infallible {
        let join = &self.host.join;
        loop {
            let began = Instant::now();
            join.lag.begin();
            while member.linearize().await.is_err() || member.integrity().compared_at.is_none() {
                sleep(POLL_INTERVAL).await;
            }
            join.lag.end(began.elapsed());
            join.current().failed_copies = None;
            member.lifecycle.set_published();
            sleep(REPORT_INTERVAL).await;
        }
    }

    async fn follow_sources(&self, member: &Member, mut connection: Connection) -> String {
        let (mut backoff, copied) = (Backoff::default(), connection.welcome.clone());
        loop {
            // Start over if the source's settings no longer fit. With another learner limit, the
            // node would apply membership changes differently from the cluster. With much slower
            // heartbeats, it would keep timing out on a healthy source.
            let now = &connection.welcome;
            if now.max_learners != copied.max_learners || now.heartbeat_ms > copied.election_ms / 2
            {
                return "its source has another --max-learners, or a much longer --heartbeat-interval".into();
            }
            let join = &self.host.join;
            join.source_quota.store(now.quota_bytes, Ordering::Relaxed);
            join.source_needs_certificates.store(now.needs_certificates, Ordering::Relaxed);
            join.current().source_shares_ca = now.shares_ca;
            let (source, began) = (connection.source, Instant::now());
            let why = self.follow(member, connection).await;
            log_warn!(member.log, "left a source", "source" => self.urls[source], "error" => why.to_string());
            if self.sources.borrow_mut().ended(source, &why) {
                return self.withdraw(why);
            }
            if began.elapsed() > Backoff::MAX {
                backoff = Backoff::default();
            }
            connection = loop {
                backoff.wait().await;
                match self.find_source().await {
                    Ok(found) => break found,
                    Err(none) if none.is_replaced => return self.withdraw(End::OtherHistory),
                    // Discard the data if the last source or a majority of sources refuse the
                    // replica, which would otherwise keep serving with stale users and permissions.
                    // A refusal by one other source may only be a misconfiguration.
                    Err(none)
                        if none.refusers.contains(&source)
                            || none.refusers.len() > self.urls.len() / 2 =>
                    {
                        return self.withdraw(none.describe());
                    }
                    Err(none) if none.withdrawn.contains(&source) => {
                        return self.withdraw("its source has discarded the same data");
                    }
                    Err(_) if self.sources.borrow().is_behind() => return End::Behind.to_string(),
                    Err(none) => self.report(State::Replica, none.describe(), false),
                }
            };
        }
    }

    fn withdraw(&self, why: impl ToString) -> String {
        self.host.join.current().has_withdrawn = true;
        why.to_string()
    }

    async fn follow(&self, member: &Member, connection: Connection) -> End {
        let Connection { source, welcome, to, mut from } = connection;
        let (link, outbox) = member.peers.links.open(&member.inbox, Some(&self.urls[source]));
        let (queue, queued) = mpsc::unbounded_channel();
        let mut sending = std::pin::pin!(send(queued, &to));
        let why = tokio::select! {
            why = pass_on(outbox, &queue) => return why,
            Err(why) = self.receive(member, source, &link, &mut from) => why,
            never = &mut sending => match never {},
            never = self.keep_reporting(&to, &welcome.name) => match never {},
        };
        drop(link);
        let _ = queue.send(Message::End(why.clone()));
        tokio::select! {
            never = sending => match never {},
            _ = timeout(CLOSE_TIMEOUT, async { while frames::receive(&mut from).await.is_ok() {} }) => why,
        }
    }

    async fn receive(
        &self,
        member: &Member,
        source: usize,
        link: &OpenLink,
        from: &mut Receiver,
    ) -> Result<Infallible, End> {
        let (mut comparisons, mut path) = (0, Vec::new());
        loop {
            let Frame::Node(message) = frames::receive(from).await? else {
                return Err("it has sent a wrong frame".into());
            };
            if let Message::Heartbeat(heartbeat) = &message {
                if heartbeat.comparisons
                    > std::mem::replace(&mut comparisons, heartbeat.comparisons)
                {
                    member.integrity().compared_at = Some(unix_ms() / 1000);
                }
                if heartbeat.path != path {
                    path.clone_from(&heartbeat.path);
                    self.set_upstream(path.iter().copied());
                    self.sources.borrow_mut().following();
                    self.report(State::Replica, format!("follows {}", self.urls[source]), true);
                }
            }
            link.deliver(message);
        }
    }
}

/// Moves the node's messages to the send queue until the node closes the link. The separate queue
/// keeps the close from waiting behind proposals when the source has stopped reading.
async fn pass_on(mut outbox: Outbox, queue: &mpsc::UnboundedSender<Message>) -> End {
    loop {
        match outbox.recv().await {
            Some(Message::End(why)) => return why,
            Some(message) => drop(queue.send(message)),
            None => return "the replica stops".into(),
        }
    }
}

/// Sends queued messages to the source. Errors are ignored: the receiving side detects a closed
/// link, and may also learn the reason.
async fn send(mut queued: Outbox, to: &Sender) -> Infallible {
    let mut batch = Vec::new();
    loop {
        queued.recv_many(&mut batch, frames::BATCH_MAX).await;
        let _ = frames::send(to, batch.drain(..).map(Frame::Node)).await;
    }
}
