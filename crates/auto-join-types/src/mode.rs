//! The run modes of a process.

use serde::{Deserialize, Serialize};

/// The run mode of a process: how its membership is managed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// `--auto-join`: the process joins as a voter and repairs itself.
    AutoJoin,
    /// `--observer`: the process joins as a permanent learner.
    Observer,
    /// `--replica-of`: the process is a read replica, not a member.
    Replica,
    /// The operator manages the membership, as with etcd.
    #[default]
    #[serde(other)]
    Manual,
}

impl Mode {
    /// Whether the process is in the cluster's member table, and takes part in raft.
    pub fn is_member(self) -> bool {
        match self {
            Self::Manual | Self::AutoJoin | Self::Observer => true,
            Self::Replica => false,
        }
    }

    /// Whether the process adds itself to a cluster, and replaces its member if the data is wrong.
    pub fn joins_by_itself(self) -> bool {
        match self {
            Self::AutoJoin | Self::Observer => true,
            Self::Manual | Self::Replica => false,
        }
    }
}
