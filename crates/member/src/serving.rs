//! Whether a member serves clients, and if not, why. Calls, new connections, health checks and the
//! replica feed all decide by [`Member::serving`].

use etch_config::Mode;

use crate::Member;
use crate::refusal::Cause;
use crate::stage::Stage;

/// The serving state of a member. If several apply, the first one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Serving {
    /// The member was removed from the cluster.
    Removed,
    /// The member's keys differ from those of a majority of the voters.
    Outvoted,
    /// The database is damaged, and either an intact voter can take the clients or the member
    /// cannot apply entries.
    Damaged,
    /// The member has not caught up with a quorum since its start.
    Starting,
    /// The member runs with `--auto-join`, and has no vote yet.
    Joining,
    /// The member is stopping. It is not ready, but serves its clients until it has sent them away.
    Stopping,
    /// The member has no leader. It keeps its clients, since the other members may have none either.
    Leaderless,
    /// The member serves clients.
    Ready,
}

impl Serving {
    /// Whether the member refuses ordinary calls, which another member may serve.
    pub fn sends_clients_away(self) -> bool {
        match self {
            Self::Removed | Self::Outvoted | Self::Damaged | Self::Starting | Self::Joining => true,
            Self::Stopping | Self::Leaderless | Self::Ready => false,
        }
    }
}

impl Member {
    /// Returns the current serving state.
    pub fn serving(&self) -> Serving {
        let stage = self.stage.load();
        if stage == Stage::Removed as u8 {
            Serving::Removed
        } else if self.refusal.has(Cause::Difference) {
            Serving::Outvoted
        } else if self.refusal.has(Cause::Damage) {
            Serving::Damaged
        } else if stage < Stage::Published as u8 {
            Serving::Starting
        } else if self.mode == Mode::AutoJoin && self.view.is_learner() {
            Serving::Joining
        } else if stage == Stage::Stopping as u8 {
            Serving::Stopping
        } else if self.view.leader() == 0 {
            Serving::Leaderless
        } else {
            Serving::Ready
        }
    }

    /// Records that the member has reached `stage`. A member never returns to an earlier stage.
    pub fn reach(&self, stage: Stage) {
        self.stage.reach(stage);
    }
}
