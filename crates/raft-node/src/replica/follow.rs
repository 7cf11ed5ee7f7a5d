//! A read replica's side of replication. It translates between the source's messages and raft's,
//! and decides when to disconnect from the source.

use bytes::Bytes;
use etch_api::pb::raftpb;
use raft::eraftpb::{self, MessageType};

use super::message::{End, Message, Resume, hash};
use crate::comparison::digests_to_compare;
use crate::node::Node;
use crate::tuning::{FEED_ACK_BYTES, FEED_ACK_MESSAGES, FEED_ACK_TICKS, FEED_PROPOSAL_BYTES_MAX};
use crate::{Caller, wire};

/// A placeholder leader id for appends while no leader is known. Raft is told to forget the id
/// right after the append.
const NO_LEADER: u64 = u64::MAX;

/// The state of a replica.
#[derive(Default)]
pub(crate) struct Follower {
    source: Option<SourceLink>,
    /// Ticks since a source with a leader was last heard. A change of source within the election
    /// timeout is invisible to clients.
    silent_ticks: u64,
}

#[derive(Default)]
struct SourceLink {
    link: u64,
    since_ms: u64,
    stage: Stage,
    silent_ticks: u64,
    /// Whether a large message from the source has been partially received.
    is_receiving: bool,
    has_sent_entries: bool,
    /// Bytes of proposals that were sent to the source and are not yet acknowledged.
    proposed: usize,
    /// The earliest `Arrival::undelayed_arrival_ms` among the forwarded proposals that are about to be sent.
    oldest_arrival_ms: Option<u64>,
    /// The `proposal_term` of this source's last heartbeat.
    proposal_term: Option<u64>,
    /// Whether the source could not pass a proposal on, by its last heartbeat.
    is_cut_off: bool,
    acknowledged: u64,
    unacknowledged: Unacknowledged,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    /// The replica is still applying entries from its previous source, and has not yet asked the
    /// new source to resume.
    #[default]
    Applies,
    Resumes,
    Follows,
}

/// The ticks elapsed, and the messages and bytes received, since the replica's last
/// acknowledgement.
#[derive(Default)]
struct Unacknowledged {
    ticks: u64,
    messages: usize,
    bytes: usize,
}

impl Follower {
    pub(super) fn has(&self, link: u64) -> bool {
        self.source.as_ref().is_some_and(|source| source.link == link)
    }

    /// Dates the next message of proposals no later than `arrival_ms`. The age of a forwarded proposal
    /// then adds up over a chain of relays, so that each relay does not restart the request timeout.
    pub fn backdate_proposals(&mut self, arrival_ms: u64) {
        if let Some(SourceLink { oldest_arrival_ms, .. }) = &mut self.source {
            *oldest_arrival_ms =
                Some(oldest_arrival_ms.map_or(arrival_ms, |oldest| oldest.min(arrival_ms)));
        }
    }

    /// Whether the replica may send more proposals to its source. False without a source, and while
    /// too many bytes of proposals are unacknowledged.
    pub fn has_room(&self) -> bool {
        self.source.as_ref().is_some_and(|source| source.proposed < FEED_PROPOSAL_BYTES_MAX)
    }

    /// Whether the source has reported that it cannot reach the leader. Proposals then wait in the
    /// replica, which knows when their calls end.
    pub fn is_cut_off(&self) -> bool {
        self.source.as_ref().is_some_and(|source| source.is_cut_off)
    }

    /// The term to which the current source allows proposals to be bound.
    pub fn proposal_term(&self) -> Option<u64> {
        self.source.as_ref()?.proposal_term
    }

    /// Returns the link number and the connection time, if a source has accepted this replica.
    pub fn following(&self) -> Option<(u64, u64)> {
        let source = self.source.as_ref().filter(|source| source.stage == Stage::Follows)?;
        Some((source.link, source.since_ms))
    }
}

impl<T: Caller> Node<T> {
    /// Makes a replica follow the source behind this link. The previous link must be closed.
    pub fn follow(&mut self, link: u64) {
        if let Some(follower) = &mut self.follower {
            follower.source = Some(SourceLink { link, since_ms: self.now_ms, ..<_>::default() });
        }
    }

    pub(super) fn source_closed(&mut self, link: u64) {
        if let Some(follower) = self.follower.as_mut().filter(|follower| follower.has(link)) {
            follower.source = None;
            self.reads.repeat_rounds();
        }
    }

    pub(super) fn step_source(&mut self, message: Message) -> Result<(), End> {
        let Some(Follower { source: Some(source), silent_ticks }) = &mut self.follower else {
            return Ok(());
        };
        let (leader, term) = match &message {
            Message::Heartbeat(heartbeat) => (heartbeat.leader, heartbeat.term),
            _ => (self.raft.leader(), self.raft.term()),
        };
        if leader != 0 {
            (source.silent_ticks, *silent_ticks) = (0, 0);
        }
        source.is_receiving = matches!(message, Message::Partial);
        match message {
            Message::Heartbeat(heartbeat) if heartbeat.path.contains(&self.config.id) => {
                Err("the sources form a circle".into())
            }
            Message::Heartbeat(heartbeat) => {
                source.stage = Stage::Follows;
                source.proposal_term = heartbeat.proposal_term;
                source.is_cut_off = heartbeat.is_cut_off();
                self.view.set_source_heartbeat(heartbeat);
                self.append(leader, term, Vec::new())
            }
            Message::Entries(entries) => {
                source.has_sent_entries = true;
                source.unacknowledged.messages += 1;
                source.unacknowledged.bytes +=
                    entries.iter().map(|e| e.data().len()).sum::<usize>();
                self.append(leader, term, entries)
            }
            Message::Received(bytes) => {
                source.proposed = source.proposed.saturating_sub(bytes);
                Ok(())
            }
            Message::ReadIndex(id, index) => {
                let mut response = eraftpb::Message { term, index, ..<_>::default() };
                response.set_msg_type(MessageType::MsgReadIndexResp);
                wire::set_read_id(&mut response, Bytes::copy_from_slice(&id.to_be_bytes()));
                self.raft.step(response);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Passes committed entries to raft as if they were an append from `leader`.
    fn append(&mut self, leader: u64, term: u64, entries: Vec<raftpb::Entry>) -> Result<(), End> {
        let last_index = self.raft.last_index();
        let append = raftpb::Message {
            r#type: Some(raftpb::MessageType::MsgApp.into()),
            from: Some(if leader == 0 { NO_LEADER } else { leader }),
            to: Some(self.config.id),
            // An earlier source may have been in a higher term.
            term: Some(term.max(self.raft.term())),
            index: Some(last_index),
            log_term: Some(self.raft.last_term()),
            commit: Some(last_index + entries.len() as u64),
            entries,
            ..raftpb::Message::default()
        };
        let append = wire::from_peer(append, self.config.id);
        self.raft.step_append(append.map_err(|why| End::Failed(why.to_string()))?, |_| false);
        if leader == 0 {
            self.raft.forget_leader();
        }
        Ok(())
    }

    /// Advances a read replica's timers. Called instead of raft's tick.
    pub(crate) fn tick_follower(&mut self) {
        let Some(follower) = &mut self.follower else { return };
        let ticks_max = self.config.election_ms / self.config.heartbeat_ms.max(1);
        follower.silent_ticks += 1;
        if follower.silent_ticks > ticks_max && self.raft.leader() != 0 {
            self.raft.forget_leader();
        }
        let Some(source) = follower.source.as_mut().filter(|s| s.stage != Stage::Applies) else {
            return;
        };
        source.silent_ticks += 1;
        source.unacknowledged.ticks += 1;
        if source.silent_ticks >= ticks_max {
            let link = source.link;
            self.end_link(link, "no news of a leader within the election timeout".into());
        }
    }

    /// Disconnects from a source that sends heartbeats, but has let a read-index round time out.
    /// The link stays open while the source's first entries are still arriving, so that a replica
    /// whose links are all slow makes progress.
    pub(crate) fn leave_stalled_source(&mut self) {
        if let Some(Follower { source: Some(source), .. }) = &self.follower
            && source.since_ms + self.config.request_timeout_ms <= self.now_ms
            && (source.has_sent_entries || !source.is_receiving)
        {
            self.end_link(source.link, "no read index within the request timeout".into());
        }
    }

    /// Sends the source the proposals and read-index requests that raft has addressed to the
    /// leader.
    pub(crate) fn send_to_source(&mut self, messages: Vec<eraftpb::Message>) {
        let Some(Follower {
            source: Some(source @ SourceLink { stage: Stage::Follows, .. }), ..
        }) = &mut self.follower
        else {
            return;
        };
        let link = source.link;
        let has_proposals = messages.iter().any(|m| m.get_msg_type() == MessageType::MsgPropose);
        let time_ms = source.oldest_arrival_ms.take_if(|_| has_proposals).unwrap_or(self.now_ms);
        let translated = messages.into_iter().filter_map(|message| match message.get_msg_type() {
            MessageType::MsgPropose => {
                let bound_to = Some(message.term).filter(|term| *term != 0);
                let entries = wire::to_peer(message).entries;
                source.proposed += entries.iter().map(|entry| entry.data().len()).sum::<usize>();
                Some(Message::Propose { time_ms, bound_to, entries })
            }
            MessageType::MsgReadIndex => {
                Some(Message::Read(u64::from_be_bytes(*wire::read_id(&message).first_chunk()?)))
            }
            _ => None,
        });
        for message in translated {
            self.outbox.send_on_link(link, message);
        }
    }

    pub(super) fn report_to_source(&mut self) {
        // Back pressure: the source's window stays full while the B+tree is behind.
        let has_room = self.follower.is_some() && self.has_room_for(self.applier.tail());
        let Some(Follower { source: Some(source), .. }) = &mut self.follower else { return };
        let time_ms = self.now_ms;
        let applied = self.view.applied();
        let index = if has_room { applied } else { source.acknowledged };
        let Unacknowledged { ticks, messages, bytes } = source.unacknowledged;
        let is_due = ticks > 0 || messages >= FEED_ACK_MESSAGES || bytes >= FEED_ACK_BYTES;
        let message = match source.stage {
            Stage::Applies if applied == self.raft.last_index() => {
                (source.stage, source.acknowledged) = (Stage::Resumes, applied);
                let digest = self.state.digests().latest();
                let term = self.raft.last_term();
                let hash = self.raft.entry(applied).as_ref().and_then(hash);
                Message::Resume(Resume { time_ms, digest, term, hash })
            }
            Stage::Follows if is_due && index > source.acknowledged || ticks >= FEED_ACK_TICKS => {
                (source.acknowledged, source.unacknowledged) = (index, Unacknowledged::default());
                Message::Ack { time_ms, index, digests: digests_to_compare(self.state.digests()) }
            }
            _ => return,
        };
        self.outbox.send_on_link(source.link, message);
    }
}
