//! Connects a replica's node to one source after another, for as long as its data is of use.

use std::time::{Duration, Instant};

use etch_cluster::State;
use etch_member::Member;
use etch_member::clock::unix_ms;
use etch_member::peers::frames::{self, Frame};
use etch_member::peers::replicas::{OpenLink, Outbox, REPORT_INTERVAL};
use etch_os::log_warn;
use etch_raft_node::replica::{End, Message};
use etch_raft_transport::duplex::{Receiver, Sender};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::connect::Connection;
use super::{Backoff, Replica};

/// How often the node is checked for damage, and for the first comparison of its data with the
/// source's.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the last proposals may take to reach a source that has ended the link.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// Why a replica stops serving its data.
pub(super) enum Discard {
    /// The replica cannot continue with its data, but knows of no write that the cluster has lost.
    Unusable(String),
    /// The data is not the cluster's, or the replica may no longer serve it. The data may have
    /// writes that the cluster has lost, so the replica keeps the database file.
    Withdrawn(String),
}

impl Discard {
    fn withdrawn(why: impl ToString) -> Self {
        Self::Withdrawn(why.to_string())
    }
}

impl Replica {
    /// Follows the cluster until the replica's data must be replaced, and returns the reason.
    pub(super) async fn serve(&self, member: &Member, first: Connection) -> Discard {
        tokio::select! {
            discard = self.follow_sources(member, first) => discard,
            why = self.failure(member) => Discard::Unusable(why),
            never = self.measure_lag(member) => never,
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
    async fn measure_lag(&self, member: &Member) -> ! {
        let state = &self.state;
        loop {
            let began = Instant::now();
            state.lag.begin();
            while member.linearize().await.is_err() || member.integrity().compared_at.is_none() {
                sleep(POLL_INTERVAL).await;
            }
            state.lag.end(began.elapsed());
            state.current().failed_copies = None;
            member.lifecycle.set_published();
            sleep(REPORT_INTERVAL).await;
        }
    }

    async fn follow_sources(&self, member: &Member, mut connection: Connection) -> Discard {
        let mut backoff = Backoff::default();
        let copied = connection.welcome.clone();
        let mut is_restored = false;
        loop {
            // A restored or recovered source may have other settings, or lack the entry that would
            // show its other history. Then only its position reveals the restore.
            let outdated = move |why: String| match is_restored {
                true => Discard::withdrawn(End::OtherHistory),
                false => Discard::Unusable(why),
            };
            // Start over if the source's settings no longer fit. With another learner limit, the
            // node would apply membership changes differently from the cluster. With much slower
            // heartbeats, it would keep timing out on a healthy source.
            let now = &connection.welcome;
            if now.max_learners != copied.max_learners || now.heartbeat_ms > copied.election_ms / 2
            {
                let why =
                    "its source has another --max-learners, or a much longer --heartbeat-interval";
                return outdated(why.into());
            }
            self.state.current().source_quota = now.quota_bytes;
            self.state.current().source_needs_certificates = now.needs_certificates;
            let source = connection.source;
            let began = Instant::now();
            let why = self.follow(member, connection).await;
            log_warn!(member.log, "left a source", "source" => self.urls[source], "error" => why.to_string());
            if self.sources.borrow_mut().ended(source, &why) {
                return Discard::withdrawn(why);
            }
            if began.elapsed() > Backoff::MAX {
                backoff = Backoff::default();
            }
            connection = loop {
                backoff.wait().await;
                match self.find_source().await {
                    Ok(found) => break found,
                    Err(none) if none.is_replaced => return Discard::withdrawn(End::OtherHistory),
                    // Discard the data if the last source or a majority of sources refuse the
                    // replica, which would otherwise keep serving with stale users and permissions.
                    // A refusal by one other source may only be a misconfiguration.
                    Err(none)
                        if none.refusers.contains(&source)
                            || none.refusers.len() > self.urls.len() / 2 =>
                    {
                        return Discard::withdrawn(none.describe());
                    }
                    Err(none) if none.withdrawn.contains(&source) => {
                        return Discard::withdrawn("its source has discarded the same data");
                    }
                    Err(_) if self.sources.borrow().is_behind() => {
                        return outdated(End::Behind.to_string());
                    }
                    Err(none) => self.report(State::Replica, none.describe(), false),
                }
            };
            let theirs = connection.welcome.position;
            is_restored = theirs.is_some_and(|theirs| !theirs.may_follow(member.position()));
        }
    }

    async fn follow(&self, member: &Member, connection: Connection) -> End {
        let Connection { source, welcome, to, mut from } = connection;
        let (link, outbox) = member.peers.links.open(&member.inbox, Some(&self.urls[source]));
        let (queue, queued) = mpsc::unbounded_channel();
        let mut sending = std::pin::pin!(send(queued, &to));
        let why = tokio::select! {
            why = pass_on(outbox, &queue) => return why,
            Err(why) = self.receive(member, source, &link, &mut from) => why,
            never = &mut sending => never,
            never = self.keep_reporting(&to, &welcome.name) => never,
        };
        drop(link);
        let _ = queue.send(Message::End(why.clone()));
        tokio::select! {
            never = sending => never,
            _ = timeout(CLOSE_TIMEOUT, async { while frames::receive(&mut from).await.is_ok() {} }) => why,
        }
    }

    async fn receive(
        &self,
        member: &Member,
        source: usize,
        link: &OpenLink,
        from: &mut Receiver,
    ) -> Result<!, End> {
        let mut comparisons = 0;
        let mut path = Vec::new();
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
async fn send(mut queued: Outbox, to: &Sender) -> ! {
    let mut batch = Vec::new();
    loop {
        queued.recv_many(&mut batch, frames::BATCH_MAX).await;
        let _ = frames::send(to, batch.drain(..).map(Frame::Node)).await;
    }
}
