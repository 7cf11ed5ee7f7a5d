//! Checks for settings that work only with etch: its own flags, forms of values that etcd refuses,
//! and settings that etcd needs once etch's own flags are gone.

use etch_config::in_etcd::{self, KeyType, Successor};
use etch_config::yaml::scalar;

use super::finding::Severity::{Error, Warning};
use super::finding::{Finding, Severity, Target};
use super::flags;
use super::settings::{Form, Setting, Settings, Shape};

/// What ends if etcd runs without a flag of etch. The first row whose text begins the flag's name
/// counts.
static LOSSES: &[(&str, &str)] = &[
    ("access-log", "the access log ends"),
    ("archive-", "the continuous backup ends"),
    ("auto-join", "the member does not join or repair itself any more"),
    ("avoid-leadership", "the member can stay the leader"),
    ("certs-dir", "the ports have no TLS and check no certificates"),
    ("check-config", "the settings cannot be checked without a start"),
    ("drain-timeout", "a stop sends all clients away at once"),
    ("env-file", "the file is not checked"),
    ("integrity-checks", "only etcd's own corruption checks run"),
    ("limits-file", "the limits for clients end"),
    ("listen-console-urls", "the console ends"),
    ("memory-limit", "no request is refused to save memory"),
    ("observer", "the observer ends"),
    ("replica-feed", "no read replica can connect"),
    ("replica-of", "the replica ends, and etcd creates an empty cluster"),
    ("scrub-interval", "the database file is not checked for damage"),
    ("threads", "GOMAXPROCS sets the number of threads"),
    ("usage-", "`etchctl top` and `etchctl usage` end"),
    ("watch-progress-notify-on-stop", "a stop sends no progress notifications"),
];

/// Size flags. Only etch accepts a unit, as in `8GB`, in their values.
const SIZES: &[&str] = &[
    "bootstrap-defrag-threshold-megabytes",
    "experimental-bootstrap-defrag-threshold-megabytes",
    "max-request-bytes",
    "quota-backend-bytes",
];

/// Checks the server's settings for each target that is a release of etcd, and adds the findings to
/// `out`.
pub fn check(settings: &Settings, targets: &[Target], out: &mut Vec<Finding>) {
    let etcds: Vec<Target> = targets.iter().copied().filter(|t| *t != Target::Etch).collect();
    for setting in &settings.list {
        if in_etcd::own_flags().any(|own| own == setting.name) {
            out.push(own_flag(setting, &etcds));
        } else if let Some((code, action)) = refused_value(setting) {
            let what = match setting.form {
                Form::Key(Shape::List) => format!("{} is a list", setting.place()),
                _ => format!("{} has the value {}", setting.place(), setting.value),
            };
            // A password must not be printed.
            let what = if setting.name.ends_with("password") { setting.place() } else { what };
            // The section `discovery-config` came with the flag `--discovery-token`.
            let is_discovery = setting.name.starts_with("discovery-config.");
            let flag = if is_discovery { "discovery-token" } else { &setting.name };
            out.push(Finding::new(code, what, action).on(&etcds, |target| {
                let text = "does not start: the value is invalid";
                flags::has_flag(target, flag).then_some((Error, text))
            }));
        }
    }
    missing(settings, &etcds, out);
    out.extend(compaction_without_mode(settings, &etcds));
    out.extend(settings.list.iter().filter_map(|old| both_names(settings, old, &etcds)));
    if let Some(token) = settings.find("auth-token").filter(|token| token.value.contains("=EdDSA"))
    {
        let what = format!("{} has the sign method EdDSA", token.place());
        out.push(Finding::new("sign-method", what, "use ES256 with new keys").on(
            &etcds,
            |target| {
                (target.minor() < 6).then_some((Error, "does not start: the method is unknown"))
            },
        ));
    }
}

/// Returns the finding for an experimental flag whose successor is set too. Only etcd 3.6 has both.
fn both_names(settings: &Settings, old: &Setting, etcds: &[Target]) -> Option<Finding> {
    let new = match in_etcd::successor(&old.name)? {
        Successor::Flag(name) => settings.find(name)?,
        Successor::Gate(gate) => {
            settings.find("feature-gates").filter(|gates| gates.value.contains(gate))?
        }
    };
    let what = format!("{} sets the same as {}", old.place(), new.shown());
    Some(Finding::new("both-names", what, format!("remove {}", old.shown())).on(etcds, |target| {
        (target.minor() == 6).then_some((Error, "does not start: only one of them may be set"))
    }))
}

/// Whether a URL in `urls` has brackets around a host that is not an IPv6 address.
fn has_needless_brackets(urls: &str) -> bool {
    let mut hosts = urls.split("://[").skip(1).filter_map(|rest| rest.split_once(']'));
    hosts.any(|(host, _)| !host.contains(':'))
}

fn loss(flag: &str) -> Option<&'static str> {
    LOSSES.iter().find(|(start, _)| flag.starts_with(start)).map(|(_, loss)| *loss)
}

/// Returns the finding for a setting that only etch has.
fn own_flag(setting: &Setting, etcds: &[Target]) -> Finding {
    let (severity, action): (Severity, &str) = match setting.name.as_str() {
        "certs-dir" => (
            Error,
            "replace it with --cert-file, --key-file, --trusted-ca-file and --client-cert-auth, the same four flags \
             with `peer-` in front, and --peer-cert-allowed-cn=member",
        ),
        "replica-of" => {
            (Error, "do not start etcd here: send the replica's clients to the members")
        }
        "observer" => {
            (Error, "do not start etcd here: stop the observer, and run `member remove ID`")
        }
        "auto-join" | "auto-join-file" => (
            Warning,
            "remove it, and set --name, --listen-peer-urls, --initial-advertise-peer-urls and --advertise-client-urls",
        ),
        "archive-url" => (Warning, "remove it, and schedule `snapshot save` instead"),
        _ => (Warning, "remove it"),
    };
    let is_off = setting.value.is_empty()
        || (["observer", "auto-join"].contains(&setting.name.as_str()) && !setting.is_on());
    let loss = loss(&setting.name).unwrap_or("its feature ends");
    let (severity, effect, action) = match setting.form {
        Form::Flag => (Error, format!("{}. Without it, {loss}", flags::undefined(setting)), action),
        Form::Variable | Form::Key(Shape::Plain | Shape::Quoted | Shape::Other) if is_off => {
            (Severity::Note, "ignores it".to_owned(), "remove it")
        }
        _ => (severity, format!("ignores it: {loss}"), action),
    };
    Finding::new("etch-flag", setting.place(), action).on(etcds, |_| Some((severity, &effect)))
}

/// Returns the finding's code and the correction, if only etch accepts the form of the value.
fn refused_value(setting: &Setting) -> Option<(&'static str, &'static str)> {
    let value = setting.value.as_str();
    let is_number = scalar::integer(value).is_some();
    if SIZES.contains(&setting.name.as_str()) && !is_number && scalar::size(value).is_some() {
        return Some(("size-unit", "write a number without a unit"));
    }
    let has_urls = setting.name.ends_with("-urls") || setting.name == "initial-cluster";
    if has_urls && has_needless_brackets(value) {
        return Some(("url-brackets", "write brackets only around an IPv6 address"));
    }
    let Form::Key(shape) = setting.form else { return None };
    let is_switch = scalar::boolean(value).is_some()
        && !is_number
        && !["t", "f"].contains(&value.to_lowercase().as_str());
    let is_fraction = value.contains('.') && value.parse::<f64>().is_ok();
    let action = match (in_etcd::key_type(&setting.name)?, shape) {
        (_, Shape::Other) | (KeyType::Text, Shape::Quoted) | (KeyType::List, Shape::List) => None,
        (KeyType::Text, Shape::Plain) => {
            (is_number || is_switch || is_fraction).then_some("put the value in quotes")
        }
        (KeyType::Switch, Shape::Plain) if is_switch => None,
        (KeyType::Number | KeyType::Nanoseconds, Shape::Plain) if is_number => None,
        (KeyType::Text, _) => Some("write one string, with commas between the items"),
        (KeyType::List, _) => Some("write a list, such as [a, b]"),
        (KeyType::Switch, _) => Some("write true or false, without quotes"),
        (KeyType::Number, _) => Some("write a number without quotes"),
        (KeyType::Nanoseconds, _) => Some("write a number of nanoseconds, without quotes"),
    };
    action.map(|action| ("value-type", action))
}

/// Reports the settings that etcd needs for its URLs, and that `--auto-join` and `--certs-dir` fill
/// in for etch.
fn missing(settings: &Settings, etcds: &[Target], out: &mut Vec<Finding>) {
    let mut report = |urls: &Setting, needed: &str| {
        let what = format!("{} is set, but not {needed}", urls.place());
        let finding = Finding::new("missing-flag", what, format!("set {needed}"));
        out.push(
            finding.on(etcds, |_| Some((Error, "does not start, unless another file sets it"))),
        );
    };
    if let Some(urls) = settings.find("listen-client-urls").filter(|urls| !urls.is_key())
        && settings.find("advertise-client-urls").is_none()
    {
        report(urls, "--advertise-client-urls");
    }
    for (port, prefix) in [("client", ""), ("peer", "peer-")] {
        let Some(urls) = settings.find(&format!("listen-{port}-urls")) else { continue };
        let start =
            if urls.is_key() { format!("{port}-transport-security.") } else { prefix.into() };
        let has_certificate = settings.list.iter().any(|s| match s.name.strip_prefix(&start) {
            Some("cert-file") => !s.value.is_empty(),
            Some("auto-tls") => s.is_on(),
            _ => false,
        });
        // The finding for `--certs-dir` names the TLS flags already.
        let is_reported = settings.find("certs-dir").is_some();
        if urls.value.contains("https://") && !has_certificate && !is_reported {
            report(urls, &format!("--{prefix}cert-file"));
        }
    }
}

/// In a configuration file of etcd 3.5, the compaction mode has no default.
fn compaction_without_mode(settings: &Settings, etcds: &[Target]) -> Option<Finding> {
    let retention = settings.find("auto-compaction-retention")?;
    if !retention.is_key()
        || retention.value == "0"
        || settings.get("auto-compaction-mode").is_some()
    {
        return None;
    }
    let effect = match scalar::integer(&retention.value) {
        Some(_) => (Warning, "does not compact"),
        None => (Error, "does not start: unsupported compaction mode"),
    };
    let what = format!("{} is set, but not auto-compaction-mode", retention.place());
    let finding = Finding::new("missing-flag", what, "add `auto-compaction-mode: periodic`");
    Some(finding.on(etcds, |target| (target == Target::Etcd(5)).then_some(effect)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(text: &str, target: Target) -> Vec<(&'static str, Severity, String)> {
        let mut out = Vec::new();
        check(&Settings::parse(text.as_bytes()).unwrap(), &[target], &mut out);
        out.iter()
            .filter_map(|f| Some((f.code, f.severity()?, f.effects[0].text.clone())))
            .collect()
    }

    #[test]
    fn each_flag_of_etch_says_what_ends_with_it() {
        for flag in in_etcd::own_flags() {
            assert!(loss(flag).is_some(), "--{flag} needs a row in LOSSES");
        }
    }

    #[test]
    fn an_ignored_variable_is_an_error_if_etcd_would_be_empty_or_open() {
        let found = |text| findings(text, Target::Etcd(7));
        let archive = ("etch-flag", Warning, "ignores it: the continuous backup ends".to_owned());
        assert_eq!(found("ETCD_ARCHIVE_URL=s3://a"), [archive]);
        assert_eq!(found("etcd --archive-url=s3://a")[0].1, Error);
        assert_eq!(found("ETCD_REPLICA_OF=http://a:2380")[0].1, Error);
        assert_eq!(found("replica-of: [http://a:2380]")[0].1, Error);
        assert_eq!(found("certs-dir: /etc/etcd")[0].1, Error);
        assert_eq!(found("ETCD_REPLICA_OF=")[0].1, Severity::Note);
        assert_eq!(findings("ETCD_REPLICA_OF=http://a:2380", Target::Etch), []);
    }

    #[test]
    fn only_etch_takes_a_size_with_a_unit() {
        let quota = |value, target| findings(&format!("ETCD_QUOTA_BACKEND_BYTES={value}"), target);
        assert_eq!(quota("8GB", Target::Etcd(7))[0].0, "size-unit");
        assert_eq!(quota("8GB", Target::Etch), []);
        assert_eq!(quota("8000000000", Target::Etcd(7)), []);
    }
}
