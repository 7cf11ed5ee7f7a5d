//! A follower misses several peer queues' worth of entries, and returns over a slow link. The
//! leader must send little more than the missed bytes.

use std::collections::BTreeSet;
use std::iter;

use etch_api::pb::raftpb::Message;

use super::link::data_bytes;
use super::network::Endpoint;
use super::workload::Bulk;
use super::{Event, World};
use crate::params::{Focus, Kind, MS, SMALL_QUEUE_BYTES};

const VALUE_BYTES: usize = 4 << 10;
const MISSED_BYTES: usize = 3 * SMALL_QUEUE_BYTES;
/// The bytes that may be sent a second time: probes, and what was on its way when the follower refused the first append.
const REPEATED_BYTES_MAX: usize = SMALL_QUEUE_BYTES;
const PER_WORLD: u64 = 2;
const POLL_INTERVAL: u64 = 50 * MS;

pub struct CatchUp {
    leader: usize,
    follower: usize,
    /// The leader's term and the follower's process epoch. If either changes, resending entries is
    /// legitimate.
    session: (u64, u64),
    /// The index that the follower has to reach; none while it is cut off.
    target: Option<u64>,
    sent: BTreeSet<u64>,
    sent_bytes: usize,
    repeated_bytes: usize,
}

impl World {
    pub(super) fn begin_catch_up(&mut self, follower: usize) -> bool {
        let is_due = self.catch_up.is_none()
            && self.begun(Kind::Focus(Focus::CatchUp)) < PER_WORLD
            && self.live().len() > 2;
        let Some(leader) = self.leader().filter(|leader| is_due && *leader != follower) else {
            return false;
        };
        let Some(session) = self.session(leader, follower) else { return false };
        self.network.cut(Endpoint::Member(leader), Endpoint::Member(follower));
        self.clients[0]
            .burst
            .extend(iter::repeat_n(Bulk::Value(VALUE_BYTES), MISSED_BYTES / VALUE_BYTES));
        self.catch_up = Some(CatchUp {
            leader,
            follower,
            session,
            target: None,
            sent: BTreeSet::new(),
            sent_bytes: 0,
            repeated_bytes: 0,
        });
        self.after(POLL_INTERVAL, Event::CatchUp);
        true
    }

    /// Returns the leader's term and the follower's process epoch, or `None` if they are not
    /// connected both ways.
    fn session(&self, leader: usize, follower: usize) -> Option<(u64, u64)> {
        let term = self.members[leader].process.as_ref()?.view.term();
        let is_connected = self.reaches(leader, follower) && self.reaches(follower, leader);
        is_connected.then_some((term, self.members[follower].epoch))
    }

    pub(super) fn follow_catch_up(&mut self) {
        let Some(mut catch_up) = self.catch_up.take() else { return };
        let CatchUp { leader, follower, session, sent_bytes, repeated_bytes, .. } = catch_up;
        let last = |member: usize| {
            self.members[member].process.as_ref().map_or(0, |p| p.view.last_entry().1)
        };
        match catch_up.target {
            _ if self.healed => return,
            None if self.clients[0].burst.is_empty() => {
                catch_up.target = Some(last(leader));
                self.network.mend(Endpoint::Member(leader), Endpoint::Member(follower));
                self.network.reliable = Some(follower);
                self.members[follower].link_slow_until = u64::MAX;
            }
            Some(_) if self.session(leader, follower) != Some(session) => {
                return self.end_catch_up(follower);
            }
            Some(_) if repeated_bytes > REPEATED_BYTES_MAX => {
                return self.violation(format!(
                    "member {follower} catches up: {repeated_bytes} of {sent_bytes} bytes were sent before"
                ));
            }
            Some(target) if last(follower) >= target => {
                self.stats.count("catch-ups measured");
                self.stats.add("catch-ups: bytes sent", sent_bytes as u64);
                self.stats.add("catch-ups: bytes repeated", repeated_bytes as u64);
                return self.end_catch_up(follower);
            }
            _ => {}
        }
        self.catch_up = Some(catch_up);
        self.after(POLL_INTERVAL, Event::CatchUp);
    }

    fn end_catch_up(&mut self, follower: usize) {
        self.network.reliable = None;
        self.members[follower].link_slow_until = 0;
    }

    /// Counts the new and repeated bytes of an append to the follower that is catching up.
    pub(super) fn count_append(&mut self, to: usize, append: &Message) {
        let is_measured = |c: &&mut CatchUp| c.follower == to && c.target.is_some();
        let Some(catch_up) = self.catch_up.as_mut().filter(is_measured) else { return };
        for entry in &append.entries {
            catch_up.sent_bytes += data_bytes(entry);
            if !catch_up.sent.insert(entry.index()) {
                catch_up.repeated_bytes += data_bytes(entry);
            }
        }
    }
}
