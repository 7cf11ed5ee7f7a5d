//! The flags of etch's own integrity checks. The flags of etcd's corruption checks are in `flags`.

use std::time::Duration;

use crate::table::Kind::{Choice, Time};
use crate::table::{Flag, own};

/// The settings of checksums, scrubbing and the comparison of members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Integrity {
    /// The value of `--integrity-checks`: `on` or `off`.
    pub checks: String,
    /// The time between the starts of two scrubs (full checks of the database file). Zero disables
    /// scrubbing.
    pub scrub_interval: Duration,
}

impl Default for Integrity {
    fn default() -> Self {
        Self { checks: "on".into(), scrub_interval: Duration::from_secs(24 * 3600) }
    }
}

impl Integrity {
    /// Whether checksums and digests are checked.
    pub fn is_on(&self) -> bool {
        self.checks != "off"
    }
}

pub(super) static INTEGRITY: &[Flag] = &[
    own(
        "integrity-checks",
        Choice(&["on", "off"], |c| &mut c.integrity.checks),
        "With 'on', the member verifies the checksums of its database, and compares its data with the other members. With 'off', the member serves damaged data, as etcd does.",
    ),
    own(
        "scrub-interval",
        Time(|c| &mut c.integrity.scrub_interval),
        "Read the whole database file from the disk and check it this often, at 8 MiB/s. 0 turns this check off.",
    ),
];
