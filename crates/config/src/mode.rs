//! The run mode that the flags select.

use crate::{Config, Mode};

impl Config {
    /// Returns the run mode. A valid configuration has at most one of `--replica-of`, `--observer`
    /// and `--auto-join`.
    pub fn mode(&self) -> Mode {
        if !self.replica_of.is_empty() {
            Mode::Replica
        } else if self.auto_join.is_observer {
            Mode::Observer
        } else if self.auto_join.is_on || !self.auto_join.file.is_empty() {
            Mode::AutoJoin
        } else {
            Mode::Manual
        }
    }
}
