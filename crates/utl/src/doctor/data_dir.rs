//! Checks whether the settings lead the target to the examined data directory. A server that looks
//! in another directory finds no data, and creates an empty cluster without authentication. The
//! server's own code says whether etch refuses to do so.

use std::fs;
use std::path::Path;

use etch_config::Config;
use etch_raft_node::Recovery;

use super::facts::Input;
use super::finding::{Finding, Severity, Target};
use super::for_etch::SERVICE_DIR;
use super::settings::{Form, Settings};
use crate::files;

/// Checks the settings against the data directory `dir`, and adds the findings to `out`. `config` is
/// what etch makes of the settings.
pub fn check(
    settings: &Settings,
    config: Option<&Config>,
    input: &Input,
    dir: &Path,
    targets: &[Target],
    out: &mut Vec<Finding>,
) {
    out.extend(daemon_args(settings, targets));
    let other_file = settings.find("config-file").filter(|file| !file.is_key());
    if let Some(file) = other_file {
        let what =
            format!("{} names the file {}, which needs its own check", file.place(), file.value);
        let finding = Finding::new("other-file", what, "give that file as --config-file");
        let effect = "takes all settings from that file";
        out.push(finding.on(targets, |_| Some((Severity::Warning, effect))));
    }
    // The data directory may be set in a file that was not read, which has a finding of its own.
    let is_unknown = settings.unit.has_other_files() && settings.find("data-dir").is_none();
    if !settings.is_given || is_unknown || !matches!(input, Input::Member { .. }) {
        return;
    }
    // Lossy: the path only serves to compare and to advise.
    let dir = fs::canonicalize(dir).unwrap_or_else(|_| dir.to_owned());
    let mut others = targets.to_vec();
    let for_etch = config.filter(|_| targets.contains(&Target::Etch));
    if let Some(why) = for_etch.and_then(|config| refusal(config, &dir)) {
        let finding = Finding::new("data-dir", why, "correct the settings");
        let effect = "refuses to create an empty cluster";
        out.push(finding.on(&[Target::Etch], |_| Some((Severity::Error, effect))));
        others.retain(|target| *target != Target::Etch);
    }
    if other_file.is_none() {
        out.push(data_dir(settings, &dir, &others));
    }
}

/// Returns the message with which etch refuses to create a cluster because of the data in `dir`.
fn refusal(config: &Config, dir: &Path) -> Option<String> {
    let disk = files::disk();
    let mut start = Recovery::of_data_dir(Path::new(&config.data_dir));
    start.meant_dirs = config.meant_data_dirs();
    let creates = config.mode().is_member()
        && config.initial_cluster_state != "existing"
        && !is_same(&config.data_dir, dir)
        && start.is_empty(disk.as_ref());
    let checked =
        creates.then(|| start.check_not_meant(disk.as_ref(), dir, &config.own_peer_urls()));
    checked?.err().map(|why| why.to_string())
}

/// Reports the flags in `DAEMON_ARGS`, which can name the data directory. etch's service ignores
/// them, and etcd refuses a flag that is also set as a variable.
fn daemon_args(settings: &Settings, targets: &[Target]) -> Option<Finding> {
    let of_form = |form| settings.list.iter().filter(move |setting| setting.form == form);
    let first = of_form(Form::Flag).next().filter(|_| settings.has_daemon_args)?;
    let has_conflict = of_form(Form::Flag).any(|flag| {
        of_form(Form::Variable).any(|other| other.name == flag.name && !other.value.is_empty())
    });
    let what = format!("{} is in DAEMON_ARGS", first.place());
    let finding =
        Finding::new("daemon-args", what, "write its flags as variables, and delete DAEMON_ARGS");
    Some(finding.on(targets, |target| {
        match target {
            Target::Etch => {
                Some((Severity::Warning, "ignores DAEMON_ARGS when it runs as a service"))
            }
            Target::Etcd(_) => has_conflict
                .then_some((Severity::Error, "does not start, because a flag is also a variable")),
        }
    }))
}

fn data_dir(settings: &Settings, dir: &Path, targets: &[Target]) -> Finding {
    let action = format!("set --data-dir or ETCD_DATA_DIR to {}", dir.display());
    let Some(setting) = settings.find("data-dir") else {
        let finding = Finding::new("data-dir", "the settings name no data directory", action);
        return finding.on(targets, |target| without_setting(settings, dir, target));
    };
    let what = format!("{} has the value {}", setting.place(), setting.value);
    let effect = if setting.value.contains(['$', '%']) {
        Some((Severity::Note, "starts empty if the value does not expand to this directory"))
    } else {
        let text = "starts empty or with other data, unless that path leads to this data";
        (!is_same(&setting.value, dir)).then_some((Severity::Warning, text))
    };
    Finding::new("data-dir", what, action).on(targets, |_| effect)
}

/// Returns the effect of settings without a data directory, unless the default is `dir`.
fn without_setting(settings: &Settings, dir: &Path, target: Target) -> Option<(Severity, String)> {
    let has = |form| settings.list.iter().any(|setting| setting.form == form);
    let own_default = format!("{}.etcd", settings.get("name").unwrap_or("default"));
    let (severity, default, origin) = if settings.list.iter().any(|setting| setting.is_key()) {
        (Severity::Warning, own_default.as_str(), "the default")
    } else if has(Form::Flag) && !settings.has_daemon_args {
        // The same command line gives etch and etcd the same directory, wherever it is set.
        (Severity::Note, own_default.as_str(), "the default, unless a variable sets another")
    } else if target == Target::Etch {
        (Severity::Warning, SERVICE_DIR, "the default of its service")
    } else {
        (Severity::Warning, "/var/lib/etcd/default", "the default of Debian's service")
    };
    let starts_empty = (severity, format!("starts empty in {default}, {origin}"));
    (!is_same(default, dir)).then_some(starts_empty)
}

/// Returns whether `path` names the canonical directory `dir`. The server's working directory is
/// unknown, so a relative path counts if `dir` ends with it.
fn is_same(path: &str, dir: &Path) -> bool {
    let path = Path::new(path);
    // Lossy: a path that cannot be resolved is reported as another directory.
    dir.ends_with(path.trim_prefix(".")) || fs::canonicalize(path).is_ok_and(|real| real == dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_in_daemon_args_are_reported() {
        let flag = "DAEMON_ARGS=\"--max-wals=3\"";
        for (text, target, severity) in [
            (flag, Target::Etch, Some(Severity::Warning)),
            (flag, Target::Etcd(5), None),
            (&format!("{flag}\nETCD_MAX_WALS=3"), Target::Etcd(5), Some(Severity::Error)),
            ("DAEMON_ARGS=\"\"\nETCD_MAX_WALS=3", Target::Etch, None),
            ("etcd --max-wals=3", Target::Etch, None),
        ] {
            let finding = daemon_args(&Settings::parse(text.as_bytes()).unwrap(), &[target]);
            assert_eq!(finding.and_then(|found| found.severity()), severity, "{text}, {target}");
        }
    }

    #[test]
    fn settings_that_lead_to_another_directory_are_reported() {
        use Severity::{Note, Warning};
        use Target::{Etcd, Etch};
        for (text, dir, target, severity) in [
            ("ETCD_NAME=m1", "/var/lib/etcd", Etcd(5), Some(Warning)),
            ("# only comments", "/var/lib/etcd", Etcd(5), Some(Warning)),
            ("ETCD_NAME=m1", "/var/lib/etcd", Etch, None),
            ("ETCD_NAME=m1", "/var/lib/etcd/default", Etcd(5), None),
            ("ETCD_NAME=m1", "/var/lib/etcd/default", Etch, Some(Warning)),
            ("ETCD_DATA_DIR=/srv/b", "/srv/a", Etch, Some(Warning)),
            ("ETCD_DATA_DIR=/srv/a/", "/srv/a", Etcd(5), None),
            ("ETCD_DATA_DIR=/a", "/srv/a", Etcd(5), Some(Warning)),
            ("ETCD_DATA_DIR=./a", "/srv/a", Etcd(5), None),
            ("etcd --data-dir ${DIR}", "/srv/a", Etcd(5), Some(Note)),
            ("etcd --name m1", "/srv/a", Etcd(5), Some(Note)),
            ("DAEMON_ARGS=\"--max-wals=3\"", "/var/lib/etcd", Etcd(5), Some(Warning)),
            ("name: m1", "/srv/a", Etcd(5), Some(Warning)),
            ("name: m1", "/srv/m1.etcd", Etcd(5), None),
        ] {
            let settings = Settings::parse(text.as_bytes()).unwrap();
            let finding = data_dir(&settings, Path::new(dir), &[target]);
            assert_eq!(finding.severity(), severity, "{text}, {dir}, {target}");
        }
    }
}
