//! Flags of etcd 3.5 and 3.6 that etcd 3.7 has renamed or replaced with feature gates.
//!
//! etcd 3.7 refuses the old names. etch accepts them, so that it can replace an older etcd, for
//! example under an older kubeadm.

use crate::table::{Flag, Kind, own};
use crate::unapplied::IfUnapplied::Warn;

const fn renamed(name: &'static str, current: &'static str) -> Flag {
    own(name, Kind::Renamed(current), "").if_unapplied(Warn)
}

const fn gate(name: &'static str, gate: &'static str) -> Flag {
    own(name, Kind::Gate(gate), "").if_unapplied(Warn)
}

/// Settings that etcd has removed and ignores in a file. Its sample configuration and many templates
/// still have them, so they do not fail `--check-config`.
pub(super) const REMOVED: &[&str] = &[
    "debug",
    "discovery",
    "discovery-proxy",
    "enable-v2",
    "experimental-backend-bbolt-freelist-type",
    "experimental-enable-v2v3",
    "log-output",
    "log-package-levels",
    "proxy",
    "proxy-dial-timeout",
    "proxy-failure-wait",
    "proxy-read-timeout",
    "proxy-refresh-interval",
    "proxy-write-timeout",
];

/// The old flag names. The help text does not list them.
pub(super) static FORMER: &[Flag] = &[
    renamed(
        "experimental-bootstrap-defrag-threshold-megabytes",
        "bootstrap-defrag-threshold-megabytes",
    ),
    gate("experimental-compact-hash-check-enabled", "CompactHashCheck"),
    renamed("experimental-compact-hash-check-time", "compact-hash-check-time"),
    renamed("experimental-compaction-batch-limit", "compaction-batch-limit"),
    renamed("experimental-compaction-sleep-interval", "compaction-sleep-interval"),
    renamed("experimental-corrupt-check-time", "corrupt-check-time"),
    renamed("experimental-distributed-tracing-address", "distributed-tracing-address"),
    renamed("experimental-distributed-tracing-instance-id", "distributed-tracing-instance-id"),
    renamed("experimental-distributed-tracing-sampling-rate", "distributed-tracing-sampling-rate"),
    renamed("experimental-distributed-tracing-service-name", "distributed-tracing-service-name"),
    renamed("experimental-downgrade-check-time", "downgrade-check-time"),
    renamed("experimental-enable-distributed-tracing", "enable-distributed-tracing"),
    gate("experimental-enable-lease-checkpoint", "LeaseCheckpoint"),
    gate("experimental-enable-lease-checkpoint-persist", "LeaseCheckpointPersist"),
    gate("experimental-initial-corrupt-check", "InitialCorruptCheck"),
    renamed("experimental-memory-mlock", "memory-mlock"),
    renamed("experimental-peer-skip-client-san-verification", "peer-skip-client-san-verification"),
    // The configuration file spells this name with `catch-up`.
    renamed("experimental-snapshot-catch-up-entries", "snapshot-catchup-entries"),
    renamed("experimental-snapshot-catchup-entries", "snapshot-catchup-entries"),
    gate("experimental-stop-grpc-service-on-defrag", "StopGRPCServiceOnDefrag"),
    gate("experimental-txn-mode-write-with-shared-buffer", "TxnModeWriteWithSharedBuffer"),
    renamed("experimental-warning-apply-duration", "warning-apply-duration"),
    renamed("experimental-warning-unary-request-duration", "warning-unary-request-duration"),
    renamed("experimental-watch-progress-notify-interval", "watch-progress-notify-interval"),
];

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::tests::{config, run};
    use super::*;
    use crate::table;

    #[test]
    fn each_former_flag_maps_to_a_current_one() {
        for flag in FORMER {
            assert!(table::find(flag.name).is_some(), "--{}", flag.name);
            if let Kind::Renamed(current) = flag.kind {
                assert!(table::all().any(|flag| flag.name == current), "--{current}");
            }
        }
    }

    /// The flags with which kubeadm starts etcd 3.5 and 3.6.
    #[test]
    fn kubeadms_flags_have_their_effect() {
        let args = [
            "--experimental-initial-corrupt-check=true",
            "--experimental-watch-progress-notify-interval=5s",
            "--snapshot-count=10000",
        ];
        let config = config(&args, &[]);
        assert!(config.feature_gates.enabled("InitialCorruptCheck"));
        assert_eq!(config.watch_progress_notify_interval, Duration::from_secs(5));
        let (_, notes) = run(&args, &[]);
        let said = |text: &str| notes.iter().any(|note| note.message.starts_with(text));
        assert!(said("--experimental-initial-corrupt-check is deprecated"), "{notes:?}");
        assert!(said("--experimental-watch-progress-notify-interval is deprecated"));
    }

    #[test]
    fn former_variables_apply_unless_the_current_flag_is_given() {
        let old = ("ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME", "1h");
        let by_old = config(&[], &[old]);
        assert_eq!(by_old.corrupt_check_time, Duration::from_secs(3600));
        for both in [
            config(&["--corrupt-check-time=2h"], &[old]),
            config(&[], &[old, ("ETCD_CORRUPT_CHECK_TIME", "2h")]),
        ] {
            assert_eq!(both.corrupt_check_time, Duration::from_secs(7200));
        }
        let old = ("ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK", "true");
        assert!(config(&[], &[old]).feature_gates.enabled("InitialCorruptCheck"));
        let both = config(&["--feature-gates=InitialCorruptCheck=false"], &[old]);
        assert!(!both.feature_gates.enabled("InitialCorruptCheck"));
    }
}
