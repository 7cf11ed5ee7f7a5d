//! Checks settings against the flags that each etcd release has removed or added. A test compares
//! the tables with the real binaries.

use super::finding::{Finding, Severity, Target};
use super::settings::{Form, Setting, Settings};

/// Removed flags: the minor version that removed them, their names, and what to use instead.
static GONE: &[(u32, &[&str], &str)] = &[
    (5, &["debug"], "use --log-level=debug"),
    (5, &["log-output"], "use --log-outputs"),
    (5, &["log-package-levels"], "use --log-level"),
    (5, &["experimental-backend-bbolt-freelist-type"], "use --backend-bbolt-freelist-type"),
    (
        6,
        &["enable-v2", "experimental-enable-v2v3"],
        "remove it: etcd 3.6 has no v2 API. If you need the v2 keys, write them as v3 keys while etcd 3.5 still runs",
    ),
    (
        6,
        &[
            "proxy",
            "proxy-dial-timeout",
            "proxy-failure-wait",
            "proxy-read-timeout",
            "proxy-refresh-interval",
            "proxy-write-timeout",
        ],
        "remove it. To run a proxy, use `etcd gateway` or `etcd grpc-proxy`",
    ),
    (7, &["discovery", "discovery-proxy"], "use --discovery-token and --discovery-endpoints"),
    (7, &["experimental-compact-hash-check-enabled"], "use --feature-gates=CompactHashCheck=true"),
    (7, &["experimental-initial-corrupt-check"], "use --feature-gates=InitialCorruptCheck=true"),
    (7, &["experimental-enable-lease-checkpoint"], "use --feature-gates=LeaseCheckpoint=true"),
    (
        7,
        &["experimental-enable-lease-checkpoint-persist"],
        "use --feature-gates=LeaseCheckpointPersist=true",
    ),
    (
        7,
        &["experimental-stop-grpc-service-on-defrag"],
        "use --feature-gates=StopGRPCServiceOnDefrag=true",
    ),
    (
        7,
        &["experimental-txn-mode-write-with-shared-buffer"],
        "use --feature-gates=TxnModeWriteWithSharedBuffer=true",
    ),
    (
        7,
        &[
            "experimental-bootstrap-defrag-threshold-megabytes",
            "experimental-compact-hash-check-time",
            "experimental-compaction-batch-limit",
            "experimental-compaction-sleep-interval",
            "experimental-corrupt-check-time",
            "experimental-distributed-tracing-address",
            "experimental-distributed-tracing-instance-id",
            "experimental-distributed-tracing-sampling-rate",
            "experimental-distributed-tracing-service-name",
            "experimental-downgrade-check-time",
            "experimental-enable-distributed-tracing",
            "experimental-memory-mlock",
            "experimental-peer-skip-client-san-verification",
            "experimental-snapshot-catchup-entries",
            "experimental-warning-apply-duration",
            "experimental-warning-unary-request-duration",
            "experimental-watch-progress-notify-interval",
        ],
        "use the flag without `experimental-`",
    ),
];

/// Configuration file keys whose name or replacement differs from that of their flag: the key, the
/// flag, and what to use instead.
static KEYS: &[(&str, &str, &str)] = &[
    (
        "experimental-snapshot-catch-up-entries",
        "experimental-snapshot-catchup-entries",
        "use the key snapshot-catchup-entries",
    ),
    ("discovery", "discovery", "use the key discovery-config"),
    ("discovery-proxy", "discovery-proxy", "use the key discovery-config"),
];

/// Flags that were added in etcd 3.6.
static SINCE_3_6: &[&str] = &[
    "bootstrap-defrag-threshold-megabytes",
    "compact-hash-check-time",
    "compaction-batch-limit",
    "compaction-sleep-interval",
    "corrupt-check-time",
    "discovery-cacert",
    "discovery-cert",
    "discovery-dial-timeout",
    "discovery-endpoints",
    "discovery-insecure-skip-tls-verify",
    "discovery-insecure-transport",
    "discovery-keepalive-time",
    "discovery-keepalive-timeout",
    "discovery-key",
    "discovery-password",
    "discovery-request-timeout",
    "discovery-token",
    "discovery-user",
    "distributed-tracing-address",
    "distributed-tracing-instance-id",
    "distributed-tracing-sampling-rate",
    "distributed-tracing-service-name",
    "downgrade-check-time",
    "enable-distributed-tracing",
    "experimental-warning-unary-request-duration",
    "feature-gates",
    "log-format",
    "max-learners",
    "memory-mlock",
    "peer-skip-client-san-verification",
    "snapshot-catchup-entries",
    "warning-apply-duration",
    "warning-unary-request-duration",
    "watch-progress-notify-interval",
];

/// Removed flag values: the minor version that removed the value, the flag, the value, and what to
/// use instead.
static OLD_VALUES: &[(u32, &str, &str, &str)] =
    &[(5, "logger", "capnslog", "use --logger=zap"), (6, "v2-deprecation", "not-yet", "remove it")];

/// Feature gates that were added in etcd 3.7.
const GATES_SINCE_3_7: &[&str] = &["FastLeaseKeepAlive", "PriorityRequest"];

/// Checks the server's settings for each target, and adds the findings to `out`.
pub fn check(settings: &Settings, targets: &[Target], out: &mut Vec<Finding>) {
    for setting in &settings.list {
        let key = KEYS.iter().find(|(key, ..)| setting.is_key() && *key == setting.name);
        let name = key.map_or(setting.name.as_str(), |(_, flag, _)| flag);
        if let Some((since, _, instead)) = GONE.iter().find(|(_, names, _)| names.contains(&name)) {
            let code = "removed-flag";
            let instead = key.map_or(instead, |(.., instead)| instead);
            out.push(unknown(setting, code, instead, targets, |target| {
                target.minor() >= *since && !has_flag(target, name)
            }));
        }
        if SINCE_3_6.contains(&name) {
            let former = format!("experimental-{name}");
            let action =
                match has_flag(Target::Etcd(5), &former) && !has_flag(Target::Etcd(7), &former) {
                    true => format!("use the name {former}"),
                    false => "remove it for this release".to_owned(),
                };
            out.push(unknown(setting, "new-flag", &action, targets, |target| target.minor() < 6));
        }
        let old =
            OLD_VALUES.iter().find(|(_, flag, value, _)| (*flag, *value) == (name, &setting.value));
        // etcd does not validate `v2-deprecation` in a configuration file.
        let counts = !setting.is_key() || name == "logger";
        if let Some((since, _, value, instead)) = old.filter(|_| counts) {
            let what = format!("line {}: {} has the value {value}", setting.line, setting.shown());
            let finding = Finding::new("removed-value", what, *instead).on(targets, |target| {
                let text = "does not start: the value is invalid";
                matches!(target, Target::Etcd(minor) if minor >= *since)
                    .then_some((Severity::Error, text))
            });
            out.push(finding);
        }
        if name == "feature-gates" {
            out.extend(new_gate(setting, targets));
        }
    }
    dangerous(settings, targets, out);
}

/// Returns `false` if the flag `name` was removed before this release of etcd, or added after it.
/// For etch, the server's own table answers.
pub fn has_flag(target: Target, name: &str) -> bool {
    if target == Target::Etch {
        return etch_config::unknown_flag(&[format!("--{name}")]).is_none();
    }
    let is_gone =
        GONE.iter().any(|(since, names, _)| target.minor() >= *since && names.contains(&name));
    !is_gone && (target.minor() >= 6 || !SINCE_3_6.contains(&name))
}

fn new_gate(setting: &Setting, targets: &[Target]) -> Option<Finding> {
    let gate = GATES_SINCE_3_7.iter().find(|gate| setting.value.contains(**gate))?;
    let what = format!("{} has the gate {gate}", setting.place());
    Some(Finding::new("new-gate", what, "remove the gate").on(targets, |target| {
        let text = "does not start: unrecognized feature gate";
        (target == Target::Etcd(6)).then_some((Severity::Error, text))
    }))
}

/// Returns the finding for a setting that some releases do not know. An unknown flag prevents
/// startup, while an unknown key or environment variable is ignored.
fn unknown(
    setting: &Setting,
    code: &'static str,
    action: &str,
    targets: &[Target],
    is_unknown: impl Fn(Target) -> bool,
) -> Finding {
    Finding::new(code, setting.place(), action).on(targets, |target| {
        let effect = match setting.form {
            Form::Flag => (Severity::Error, undefined(setting)),
            Form::Key(_) | Form::Variable => (Severity::Warning, "ignores it".to_owned()),
        };
        is_unknown(target).then_some(effect)
    })
}

/// Returns the effect of a flag that the target does not know.
pub fn undefined(flag: &Setting) -> String {
    format!("does not start: flag provided but not defined: -{}", flag.name)
}

/// Warns about settings that are dangerous to leave enabled.
fn dangerous(settings: &Settings, targets: &[Target], out: &mut Vec<Finding>) {
    let rows = [
        (
            "force-new-cluster",
            ["removes all other members at each start", "can remove all other members"],
            "remove it, unless the cluster has lost its majority and this member must continue alone",
        ),
        (
            "unsafe-no-fsync",
            ["loses acknowledged writes, or all data, when the machine stops"; 2],
            "remove it, unless the data is for tests",
        ),
    ];
    for (name, [of_etcd, of_etch], action) in rows {
        let last = settings.list.iter().rev().find(|s| s.name == name);
        let Some(setting) = last.filter(|s| s.is_on()) else { continue };
        let finding = Finding::new(name, setting.place(), action);
        let effect = |target| if target == Target::Etch { of_etch } else { of_etcd };
        out.push(finding.on(targets, |target| Some((Severity::Warning, effect(target)))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::settings::Shape;

    const KEY: Form = Form::Key(Shape::Plain);

    #[test]
    fn a_key_is_replaced_by_a_key() {
        let setting = Setting { name: "discovery".into(), value: "u".into(), line: 1, form: KEY };
        let mut out = Vec::new();
        check(&Settings { list: vec![setting], ..Settings::default() }, &[Target::Etch], &mut out);
        assert_eq!(out[0].action, "use the key discovery-config");
    }

    fn codes(form: Form, name: &str, value: &str, target: Target) -> Vec<(&'static str, Severity)> {
        let setting = Setting { name: name.into(), value: value.into(), line: 1, form };
        let mut out = Vec::new();
        check(&Settings { list: vec![setting], ..Settings::default() }, &[target], &mut out);
        out.iter().filter_map(|f| Some((f.code, f.severity()?))).collect()
    }

    #[test]
    fn a_flag_that_is_gone_stops_the_program_and_a_key_does_not() {
        use Severity::{Error, Warning};
        use Target::{Etcd, Etch};
        assert_eq!(codes(Form::Flag, "enable-v2", "true", Etcd(6)), [("removed-flag", Error)]);
        assert_eq!(codes(KEY, "enable-v2", "true", Etch), [("removed-flag", Warning)]);
        assert_eq!(codes(Form::Flag, "enable-v2", "true", Etcd(5)), []);
        assert_eq!(codes(Form::Flag, "max-learners", "2", Etcd(5)), [("new-flag", Error)]);
        let brief = "experimental-warning-unary-request-duration";
        assert_eq!(codes(Form::Flag, brief, "1s", Etcd(5)), [("new-flag", Error)]);
        assert_eq!(codes(Form::Flag, brief, "1s", Etcd(6)), []);
        assert_eq!(codes(Form::Flag, brief, "1s", Etcd(7)), [("removed-flag", Error)]);
        assert_eq!(codes(Form::Flag, brief, "1s", Etch), []);
        assert_eq!(codes(Form::Flag, "name", "2", Etch), []);
        let value = codes(Form::Flag, "v2-deprecation", "not-yet", Etcd(6));
        assert_eq!(value, [("removed-value", Error)]);
        let key = "experimental-snapshot-catch-up-entries";
        assert_eq!(codes(KEY, key, "5", Etcd(7)), [("removed-flag", Warning)]);
        assert_eq!(codes(KEY, "force-new-cluster", "false", Etch), []);
        assert_eq!(
            codes(Form::Flag, "force-new-cluster", "", Etch),
            [("force-new-cluster", Warning)]
        );
    }
}
