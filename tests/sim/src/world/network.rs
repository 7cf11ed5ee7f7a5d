//! The network: what becomes of a message between two members, or between a client and a member. It
//! may be lost, late, doubled, and overtaken by others; a link may be cut, in one direction only
//! too. A link may also connect in one direction only, and then carries raft's messages both ways.

use std::collections::{BTreeMap, BTreeSet};

use crate::params::{Delays, Order, Params};
use crate::rng::Rng;

/// Who sends or receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Endpoint {
    /// A member.
    Member(usize),
    /// A client that sends unary requests.
    Client(usize),
    /// A client that watches.
    Watcher(usize),
}

/// Returns the pairs for [`Network::blocked_dials`] that close the peer port of the member `to`.
pub fn dials_to(to: usize, members: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..members).filter(move |from| *from != to).map(move |from| (from, to))
}

/// All links.
pub struct Network {
    rng: Rng,
    delays: Delays,
    /// Links that are cut, from whom to whom. A link may be cut by several faults at once.
    cut: Vec<(Endpoint, Endpoint)>,
    /// The pairs of members of which the first cannot open a connection to the second.
    pub blocked_dials: BTreeSet<(usize, usize)>,
    order: Order,
    /// The arrival time of the latest raft message, by sender, receiver and whether the message is an append. Used to
    /// deliver messages in order.
    last: BTreeMap<(usize, usize, bool), u64>,
    healed: bool,
    /// A member whose messages are neither lost nor reordered unless a link is cut, as on a connection that holds.
    pub reliable: Option<usize>,
}

impl Network {
    /// Creates a network without partitions.
    pub fn new(seed: u64, params: &Params) -> Self {
        let delays = params.delays.clone();
        let rng = Rng::new(seed, 3);
        let order = params.order;
        Self {
            rng,
            delays,
            cut: Vec::new(),
            blocked_dials: (0..params.closed_ports)
                .flat_map(|to| dials_to(to, params.members))
                .collect(),
            order,
            last: BTreeMap::new(),
            healed: false,
            reliable: None,
        }
    }

    /// Cuts a link in one direction.
    pub fn cut(&mut self, from: Endpoint, to: Endpoint) {
        self.cut.push((from, to));
    }

    /// Takes back one cut of a link.
    pub fn mend(&mut self, from: Endpoint, to: Endpoint) {
        if let Some(at) = self.cut.iter().position(|c| *c == (from, to)) {
            self.cut.swap_remove(at);
        }
    }

    /// Ends message loss, partitions and long delays. An election timeout may be as short as ten
    /// normal delays.
    pub fn heal(&mut self) {
        self.healed = true;
        self.cut.clear();
        self.blocked_dials.clear();
    }

    /// Whether a link is cut.
    pub fn is_cut(&self, from: Endpoint, to: Endpoint) -> bool {
        let has_no_connection = matches!((from, to), (Endpoint::Member(a), Endpoint::Member(b))
            if !self.can_dial(a, b) && !self.can_dial(b, a));
        has_no_connection || self.cut.contains(&(from, to))
    }

    /// Whether a member can open a connection to another member, unless their link is cut.
    pub fn can_dial(&self, from: usize, to: usize) -> bool {
        !self.blocked_dials.contains(&(from, to))
    }

    /// Returns the delay of each delivered copy of a message: usually one, none if lost, two if
    /// duplicated.
    pub fn send(&mut self, from: Endpoint, to: Endpoint) -> Vec<u64> {
        let between_members = matches!((from, to), (Endpoint::Member(_), Endpoint::Member(_)));
        let mean = if between_members { self.delays.peer } else { self.delays.client };
        let delay = if self.healed { self.rng.short_delay(mean) } else { self.rng.delay(mean) };
        let is_lossy = !(self.healed || between_members && self.is_reliable(from, to));
        if self.is_cut(from, to) || is_lossy && self.rng.chance(self.delays.loss) {
            return Vec::new();
        }
        let mut copies = vec![delay];
        // Peer messages may be duplicated, but client requests never are.
        if between_members && is_lossy && self.rng.chance(self.delays.loss) {
            copies.push(delay + self.rng.delay(mean));
        }
        copies
    }

    fn is_reliable(&self, from: Endpoint, to: Endpoint) -> bool {
        self.reliable.is_some_and(|member| [from, to].contains(&Endpoint::Member(member)))
    }

    /// Returns the arrival time of each delivered copy of a raft message that was sent at the time `sent`. The result
    /// is empty if the message is lost.
    pub fn send_raft(&mut self, from: usize, to: usize, is_append: bool, sent: u64) -> Vec<u64> {
        let here = Endpoint::Member(from);
        let there = Endpoint::Member(to);
        let mut copies = self.send(here, there);
        copies.iter_mut().for_each(|delay| *delay += sent);
        if self.order != Order::Free || self.is_reliable(here, there) {
            let last = self.last.entry((from, to, is_append)).or_default();
            for at in &mut copies {
                *at = (*at).max(*last);
                *last = *at;
            }
        }
        copies
    }

    /// The delay on a connection that keeps order and loses nothing.
    pub fn stream_delay(&mut self) -> u64 {
        let mean = self.delays.client;
        self.rng.delay(mean)
    }

    /// Cuts all links between `member` and the other members, in both directions, and returns the cut links. `members`
    /// is the total number of members.
    pub fn isolate(&mut self, member: usize, members: usize) -> Vec<(Endpoint, Endpoint)> {
        let us = Endpoint::Member(member);
        let others = (0..members).filter(|other| *other != member);
        let links: Vec<_> =
            others.map(Endpoint::Member).flat_map(|other| [(us, other), (other, us)]).collect();
        self.cut.extend(&links);
        links
    }

    /// Like [`Network::isolate`], but cuts only the links that lead to `member`.
    pub fn deafen(&mut self, member: usize, members: usize) -> Vec<(Endpoint, Endpoint)> {
        let others = (0..members).filter(|other| *other != member).map(Endpoint::Member);
        let links: Vec<_> = others.map(|other| (other, Endpoint::Member(member))).collect();
        self.cut.extend(&links);
        links
    }

    /// Creates a random partition and returns the cut links. Either separates two non-empty groups
    /// in one or both directions, or cuts each link independently.
    pub fn partition(&mut self, members: &[usize], rng: &mut Rng) -> Vec<(Endpoint, Endpoint)> {
        let side = rng.between(1, (1 << members.len()) - 2);
        let inside = |at: usize| side >> at & 1 == 1;
        let (back, partial) =
            rng.pick(&[(true, false), (true, false), (false, false), (true, true)]);
        let mut links = BTreeSet::new();
        for (a, from) in members.iter().enumerate() {
            for (b, to) in members.iter().enumerate().filter(|(b, _)| *b != a) {
                let across = inside(a) && !inside(b) || back && inside(b) && !inside(a);
                let cut = if partial { rng.chance(500) } else { across };
                if cut {
                    links.insert((Endpoint::Member(*from), Endpoint::Member(*to)));
                }
            }
        }
        for (from, to) in &links {
            self.cut(*from, *to);
        }
        links.into_iter().collect()
    }
}
