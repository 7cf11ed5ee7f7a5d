//! The endpoints of a gateway: which one gets the next connection, and which are skipped because
//! they have failed.

use parking_lot::Mutex;

use crate::discover::Target;

/// All endpoints. Threads share them, so that the round robin covers all connections.
pub(super) struct Remotes {
    all: Vec<Target>,
    state: Mutex<State>,
}

struct State {
    active: Vec<bool>,
    turn: usize,
    random: fastrand::Rng,
}

/// An endpoint's index in the list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RemoteId(usize);

/// If some endpoints have an SRV weight, the endpoints without one get one in this many
/// connections.
const UNWEIGHTED_ONE_IN: u32 = 100;

impl Remotes {
    /// Creates the list of endpoints, with every endpoint marked as active.
    pub(super) fn new(targets: &[Target], random: fastrand::Rng) -> Self {
        let state = State { active: vec![true; targets.len()], turn: 0, random };
        Self { all: targets.to_vec(), state: Mutex::new(state) }
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        self.all.iter().map(Target::address).collect()
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = RemoteId> + use<> {
        (0..self.all.len()).map(RemoteId)
    }

    pub(super) fn target(&self, remote_id: RemoteId) -> &Target {
        &self.all[remote_id.0]
    }

    pub(super) fn address(&self, remote_id: RemoteId) -> String {
        self.target(remote_id).address()
    }

    /// Picks the endpoint for a new connection, among the active endpoints that are not in `except`
    /// and have the lowest SRV priority value. Picks by SRV weight, or round robin if there are no
    /// weights.
    pub(super) fn pick(&self, except: &[RemoteId]) -> Option<RemoteId> {
        let state = &mut *self.state.lock();
        let in_use = || {
            (0..self.all.len()).filter(|at| state.active[*at] && !except.contains(&RemoteId(*at)))
        };
        let best = in_use().map(|at| self.all[at].priority).min()?;
        let class = || in_use().filter(|at| self.all[*at].priority == best);
        let weighted = || class().filter(|at| self.all[*at].weight > 0);
        let unweighted = || class().filter(|at| self.all[*at].weight == 0);
        let sum: u32 = weighted().map(|at| u32::from(self.all[at].weight)).sum();
        if sum == 0
            || (state.random.u32(0..UNWEIGHTED_ONE_IN) == 0 && unweighted().next().is_some())
        {
            let remote_id = unweighted().nth(state.turn % unweighted().count())?;
            state.turn = state.turn.wrapping_add(1);
            return Some(RemoteId(remote_id));
        }
        let mut chosen = state.random.u32(0..sum);
        for at in weighted() {
            let weight = u32::from(self.all[at].weight);
            if chosen < weight {
                return Some(RemoteId(at));
            }
            chosen -= weight;
        }
        None
    }

    /// Marks an endpoint as failed. False if it was already.
    pub(super) fn mark_inactive(&self, remote_id: RemoteId) -> bool {
        std::mem::replace(&mut self.state.lock().active[remote_id.0], false)
    }

    /// Marks an endpoint as active. False if it was already.
    pub(super) fn mark_active(&self, remote_id: RemoteId) -> bool {
        !std::mem::replace(&mut self.state.lock().active[remote_id.0], true)
    }

    /// The endpoints that are marked as failed.
    pub(super) fn inactive(&self) -> Vec<RemoteId> {
        let state = self.state.lock();
        (0..self.all.len()).filter(|at| !state.active[*at]).map(RemoteId).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remotes(rows: &[(u16, u16)]) -> Remotes {
        let targets: Vec<Target> = rows
            .iter()
            .map(|(priority, weight)| Target {
                priority: *priority,
                weight: *weight,
                ..Target::plain("h", 1)
            })
            .collect();
        Remotes::new(&targets, fastrand::Rng::with_seed(7))
    }

    fn picks(remotes: &Remotes, count: usize) -> Vec<usize> {
        (0..count).filter_map(|_| remotes.pick(&[])).map(|remote_id| remote_id.0).collect()
    }

    #[test]
    fn turns_are_taken() {
        let remotes = remotes(&[(0, 0), (0, 0), (0, 0)]);
        assert_eq!(picks(&remotes, 7), [0, 1, 2, 0, 1, 2, 0]);
    }

    #[test]
    fn one_that_is_set_aside_gets_nothing_until_it_is_back() {
        let remotes = remotes(&[(0, 0), (0, 0)]);
        assert!(remotes.mark_inactive(RemoteId(0)));
        assert!(!remotes.mark_inactive(RemoteId(0)));
        assert_eq!(picks(&remotes, 3), [1, 1, 1]);
        assert!(remotes.mark_inactive(RemoteId(1)));
        assert_eq!(remotes.pick(&[]), None);
        assert_eq!(remotes.inactive(), [RemoteId(0), RemoteId(1)]);
        remotes.mark_active(RemoteId(0));
        assert_eq!(picks(&remotes, 2), [0, 0]);
    }

    #[test]
    fn a_lower_priority_goes_first_and_a_higher_one_only_where_all_of_it_failed() {
        let remotes = remotes(&[(20, 0), (10, 0), (10, 0), (20, 0)]);
        assert_eq!(picks(&remotes, 4), [1, 2, 1, 2]);
        remotes.mark_inactive(RemoteId(1));
        assert_eq!(picks(&remotes, 2), [2, 2]);
        remotes.mark_inactive(RemoteId(2));
        let mut last = picks(&remotes, 2);
        last.sort_unstable();
        assert_eq!(last, [0, 3]);
    }

    #[test]
    fn weights_share_connections_out() {
        let remotes = remotes(&[(0, 1), (0, 3), (0, 0), (5, 60_000)]);
        let mut counts = [0; 4];
        picks(&remotes, 40_000).into_iter().for_each(|at| counts[at] += 1);
        assert!((9_300..10_500).contains(&counts[0]), "{counts:?}");
        assert!((28_700..30_700).contains(&counts[1]), "{counts:?}");
        assert!((250..600).contains(&counts[2]), "{counts:?}");
        assert_eq!(counts[3], 0);
    }
}
