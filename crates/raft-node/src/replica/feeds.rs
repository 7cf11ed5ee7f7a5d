//! The source's side of replication to read replicas. A source sends applied entries to its
//! replicas, and submits their proposals and read-index requests as its own. It never waits for a
//! replica.

use std::collections::{BTreeMap, VecDeque};
use std::mem::{self, size_of};

use bytes::Bytes;
use etch_api::pb::raftpb::{self, MessageType};
use etch_mutant::mutant;
use etch_state::digest::Digest;

use super::drops::{DropReason, Drops};
use super::message::{End, Heartbeat, Message, Resume, hash};
use super::transit::Transit;
use crate::node::Node;
use crate::output::Output;
use crate::parts::Arrival;
use crate::policy::send_window::SendWindow;
use crate::reads::{PeerRead, Requester};
use crate::tuning::{FEED_PROPOSAL_BYTES_MAX, FEED_READS_MAX, FEED_RETENTION_MS};
use crate::{Caller, convert, wire};

/// The state of the read replicas that follow this node, by connection number (link).
#[derive(Default)]
pub(crate) struct Feeds {
    feeds: BTreeMap<u64, Feed>,
    /// Entries retained for replicas that may reconnect, as pairs of first index and deadline. Both
    /// values are in ascending order.
    kept: VecDeque<(u64, u64)>,
    /// The leader, term and proposal term of the last heartbeats; `None` if heartbeats must be sent
    /// to the replicas again.
    announced: Option<(u64, u64, Option<u64>)>,
    drops: Drops,
}

#[derive(Default)]
struct Feed {
    stage: Stage,
    /// The index of the last entry that was sent to the replica.
    sent: u64,
    /// The index of the last entry that the replica has acknowledged.
    acknowledged: u64,
    window: SendWindow,
    /// The ids and read indexes of the replica's confirmed rounds, which wait until the source has
    /// applied the index.
    reads: VecDeque<(u64, u64)>,
    transit: Transit,
    /// Bytes of proposals that have arrived, and that no [`Message::Received`] has confirmed yet.
    unconfirmed: usize,
    comparisons: u64,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    AwaitsCommit,
    Copies,
    Follows,
}

impl Feeds {
    /// Creates the feeds of a node that starts at index `applied`. Earlier entries are retained for
    /// a while, because reconnecting replicas may be behind.
    pub fn new(applied: u64, catchup_entries: u64) -> Self {
        // Never retain the whole log: a member that joins a cluster of one begins with a snapshot.
        let from = applied.saturating_sub(catchup_entries).max(2);
        let kept = (applied > 0).then_some((from, FEED_RETENTION_MS));
        Self { kept: kept.into_iter().collect(), ..Self::default() }
    }

    pub(super) fn close(&mut self, link: u64, now_ms: u64) {
        if let Some(feed) = self.feeds.remove(&link).filter(|feed| feed.stage == Stage::Follows) {
            self.kept.truncate(self.kept.partition_point(|(from, _)| *from < feed.acknowledged));
            self.kept.push_back((feed.acknowledged, now_ms + FEED_RETENTION_MS));
        }
    }

    pub fn tick(&mut self, now_ms: u64) {
        self.announced = None;
        self.kept.retain(|(_, until_ms)| *until_ms > now_ms);
        self.feeds.values_mut().for_each(|feed| feed.transit.tick());
    }

    /// The last entry that no replica needs. A replica's own last entry stays, to check its [`Resume`].
    pub fn unneeded(&self) -> u64 {
        let needed = self.feeds.values().map(|feed| feed.acknowledged);
        needed
            .chain(self.kept.front().map(|(from, _)| *from))
            .min()
            .unwrap_or(u64::MAX)
            .saturating_sub(1)
    }

    /// Counts a dropped proposal for the log, if the proposal is a replica's.
    pub fn count_drop(&mut self, arrival: Arrival, why: DropReason) {
        if arrival.link.is_some() {
            self.drops.count(why);
        }
    }

    /// Queues the confirmed read index for the round `id` of the replica on `link`.
    pub fn confirm(&mut self, link: u64, id: &[u8], index: u64) {
        if let (Some(feed), Ok(id)) = (self.feeds.get_mut(&link), id.try_into()) {
            // The response to a round completes the earlier ones too.
            feed.reads.truncate(FEED_READS_MAX - 1);
            feed.reads.push_back((u64::from_be_bytes(id), index));
        }
    }
}

impl<T: Caller> Node<T> {
    pub(super) fn step_replica(&mut self, link: u64, message: Message) -> Result<(), End> {
        let now_ms = self.now_ms;
        let applied = self.view.applied();
        let mut feed = self.feeds.feeds.get_mut(&link).filter(|feed| feed.stage == Stage::Follows);
        if let Some(feed) = &mut feed {
            feed.transit.hear(now_ms, self.config.election_ms);
        }
        match (message, feed) {
            (Message::Copy, None) => {
                let feed = Feed { sent: applied, acknowledged: applied, ..Feed::default() };
                self.feeds.feeds.insert(link, feed);
                self.tree.request();
            }
            (Message::Resume(resume), None) => self.resume_feed(link, &resume)?,
            (Message::Ack { time_ms, index, digests }, Some(feed)) => {
                feed.transit.undelayed_arrival_ms(time_ms, now_ms);
                feed.acknowledged = index.clamp(feed.acknowledged, feed.sent);
                feed.window.acknowledged(index);
                let ours = self.state.digests();
                match digests.iter().find_map(|theirs| Some(ours.at(theirs.index)? == *theirs)) {
                    Some(true) => feed.comparisons += 1,
                    Some(false) => return Err(End::Differs),
                    None => {}
                }
            }
            (Message::Propose { time_ms, bound_to, entries }, Some(feed)) => {
                let undelayed_arrival_ms = feed.transit.undelayed_arrival_ms(time_ms, now_ms);
                let us = self.config.id;
                let transfer_ms = feed.transit.transfer_ms(undelayed_arrival_ms, now_ms);
                let arrival = Arrival { link: Some(link), undelayed_arrival_ms, transfer_ms };
                feed.unconfirmed += entries.iter().map(|entry| entry.data().len()).sum::<usize>();
                let kind = Some(MessageType::MsgProp.into());
                let from = Some(us);
                let to = Some(us);
                let mut term = bound_to;
                mutant!(SourceRemovesTerm, term = None);
                let proposal =
                    raftpb::Message { r#type: kind, from, to, term, entries, ..<_>::default() };
                let proposal = wire::from_peer(proposal, us);
                self.take_proposals(proposal.map_err(|why| End::Failed(why.to_string()))?, arrival);
            }
            (Message::Read(id), Some(_)) => {
                let id = Bytes::copy_from_slice(&id.to_be_bytes());
                mutant!(ReplicaReadsUnconfirmed, self.feeds.confirm(link, &id, applied));
                self.reads.push_peer(PeerRead { from: Requester::Replica(link), id });
            }
            // The message is `Partial`. Or its connection has been ended, but the driver has not
            // closed it yet.
            _ => {}
        }
        Ok(())
    }

    fn resume_feed(&mut self, link: u64, resume: &Resume) -> Result<(), End> {
        let Digest { index, .. } = resume.digest;
        let is_our_copy = self.feeds.feeds.contains_key(&link);
        if index > self.view.applied() {
            return Err(End::OtherHistory);
        }
        // An entry may be applied before it is in the stored log, which may still have an older one in its place.
        let entry = self.raft.entry(index);
        let digest = self.state.digests().at(index);
        let differs = digest.is_some_and(|ours| ours != resume.digest);
        // The digest at this index may still be known after the entry has left memory. Prefer
        // `Differs` to `Behind` then, because a replica that differs keeps its data for the
        // operator.
        let without_entry = if differs { End::Differs } else { End::Behind };
        let term = match &entry {
            Some(entry) => entry.term,
            None if self.installing.is_some() => return Err(without_entry),
            None => self.raft.log().term_of(index).ok_or(without_entry)?,
        };
        let hashes = entry.as_ref().map(hash).zip(resume.hash);
        if term != resume.term || hashes.is_some_and(|(ours, theirs)| ours != Some(theirs)) {
            return Err(End::OtherHistory);
        }
        if differs {
            return Err(End::Differs);
        }
        if !is_our_copy && hashes.is_none() && digest.is_none() {
            return Err(End::Behind);
        }
        let mut feed = Feed {
            stage: Stage::Follows,
            sent: index,
            acknowledged: index,
            comparisons: digest.is_some().into(),
            ..Feed::default()
        };
        feed.transit.hear(self.now_ms, self.config.election_ms);
        feed.transit.undelayed_arrival_ms(resume.time_ms, self.now_ms);
        self.feeds.feeds.insert(link, feed);
        self.feeds.announced = None;
        Ok(())
    }

    /// Sends the replicas to another source while this node's disk hangs. The node still knows a
    /// leader, but no longer passes on proposals and read-index requests.
    pub(super) fn dismiss_replicas_if_disk_hangs(&mut self) {
        if !self.disk_hangs() {
            return;
        }
        // A database copy needs no disk write, and would be expensive to repeat.
        let feeds = self.feeds.feeds.iter().filter(|(_, feed)| feed.stage != Stage::Copies);
        let links: Vec<u64> = feeds.map(|(link, _)| *link).collect();
        for link in links {
            self.end_link(link, "the source's disk hangs".into());
        }
    }

    pub(super) fn report_drops(&mut self, out: &mut Output<T>) {
        self.feeds.drops.report(self.now_ms, &mut out.notes);
    }

    pub(super) fn feed_replicas(&mut self) {
        // A snapshot restarts the log before it replaces the state.
        if self.feeds.feeds.is_empty() || self.installing.is_some() {
            return;
        }
        let heartbeat = self.next_heartbeat();
        let mut feeds = mem::take(&mut self.feeds.feeds);
        feeds.retain(|&link, feed| {
            if feed.sent < self.raft.log().compacted() {
                self.outbox.send_on_link(link, Message::End(End::Behind));
                return false;
            }
            match feed.stage {
                Stage::AwaitsCommit if self.tree.index() >= feed.sent => {
                    feed.stage = Stage::Copies;
                    self.outbox.send_on_link(link, Message::Copy);
                }
                Stage::AwaitsCommit | Stage::Copies => {}
                Stage::Follows => self.feed(link, feed, heartbeat.as_ref()),
            }
            true
        });
        self.feeds.feeds = feeds;
    }

    fn feed(&mut self, link: u64, feed: &mut Feed, heartbeat: Option<&Heartbeat>) {
        let applied = self.view.applied();
        let bytes_max = self.config.append_bytes_max();
        let mut send = |message| self.outbox.send_on_link(link, message);
        if let Some(heartbeat) = heartbeat {
            send(Message::Heartbeat(Heartbeat {
                comparisons: feed.comparisons,
                ..heartbeat.clone()
            }));
        }
        // Confirm only the proposals that have left the queue, forwarded or dropped. Further
        // proposals then wait in the replica, which knows when their calls end.
        let left = feed.unconfirmed.saturating_sub(self.proposals.bytes_of_link(link));
        if left >= FEED_PROPOSAL_BYTES_MAX / 4 {
            feed.unconfirmed -= left;
            send(Message::Received(left));
        }
        while feed.sent < applied && feed.window.has_room(self.config.peer_queue_bytes) {
            let entries = self.raft.committed_entries(feed.sent + 1..applied + 1, Some(bytes_max));
            let bytes = entries.iter().map(|entry| size_of::<raftpb::Entry>() + entry.data.len());
            feed.sent += entries.len() as u64;
            feed.window.sent(feed.sent, bytes.sum());
            send(Message::Entries(entries.iter().map(convert::entry_to_wal).collect()));
        }
        // Send a read index only after applying it. If apply is stalled, the replicas time out and
        // switch to another source.
        while let Some((id, index)) = feed.reads.pop_front_if(|(_, index)| *index <= applied) {
            send(Message::ReadIndex(id, index));
        }
    }

    fn next_heartbeat(&mut self) -> Option<Heartbeat> {
        // A learner's raft never forgets a silent leader, so check for silence here.
        let is_cut_off = self.view.is_learner() && self.raft.is_leader_silent();
        let leader = if is_cut_off { 0 } else { self.raft.leader() };
        let term = self.raft.term();
        let proposal_term = self.proposal_term();
        let news = (leader, term, proposal_term);
        if self.feeds.announced.replace(news) == Some(news) {
            return None;
        }
        let mut heartbeat = self.view.source_heartbeat().unwrap_or_else(|| {
            let connected_ms = self.connections.ages_ms(self.now_ms).collect();
            Heartbeat {
                applied: self.view.applied(),
                connected_ms,
                has_only_etch: self.view.has_only_etch(),
                ..Heartbeat::default()
            }
        });
        heartbeat.path.push(self.config.id);
        Some(Heartbeat { leader, term, proposal_term, ..heartbeat })
    }
}
