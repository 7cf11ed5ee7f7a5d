//! Finds a demand for client certificates that has no effect, or names no CA. etch does not start
//! with such settings, and etcd admits clients that the operator meant to keep out.

use super::finding::{Finding, Severity, Target};
use super::settings::{Setting, Settings};

/// The TLS settings of the client ports or of the peer ports.
struct Side {
    /// What precedes the names of the side's flags.
    prefix: &'static str,
    /// The side's section in a configuration file.
    section: &'static str,
    urls: &'static [&'static str],
}

const SIDES: [Side; 2] = [
    Side {
        prefix: "",
        section: "client-transport-security",
        urls: &[
            "listen-client-urls",
            "listen-client-http-urls",
            "listen-metrics-urls",
            "listen-console-urls",
        ],
    },
    Side { prefix: "peer-", section: "peer-transport-security", urls: &["listen-peer-urls"] },
];

/// Adds a finding for each side to `out`.
pub fn look(settings: &Settings, targets: &[Target], out: &mut Vec<Finding>) {
    out.extend(SIDES.iter().filter_map(|side| side.look(settings, targets)));
}

impl Side {
    fn look(&self, settings: &Settings, targets: &[Target]) -> Option<Finding> {
        let Self { prefix, section, urls } = self;
        let is_file = settings.list.iter().any(Setting::is_key);
        let last = |name: String| settings.list.iter().rfind(|setting| setting.name == name);
        let flag = |name: &str| last(format!("{prefix}{name}"));
        let effective =
            |name: &str| if is_file { last(format!("{section}.{name}")) } else { flag(name) };
        let read = effective("client-cert-auth").filter(|setting| setting.is_on());
        let demand = read.or(flag("client-cert-auth").filter(|setting| setting.is_on()))?;
        if !is_file && settings.get("config-file").is_some() {
            let what = format!("{} has no effect beside a configuration file", demand.place());
            let finding = Finding::new("cert-demand", what, "move the TLS settings into that file");
            return Some(finding.on(targets, |target| {
                let effect = match target {
                    Target::Etch => {
                        "does not start, unless that file names a CA or has no TLS port"
                    }
                    Target::Etcd(_) => "ignores it",
                };
                Some((Severity::Warning, effect))
            }));
        }
        let has = |name| effective(name).is_some_and(|setting| !setting.value.is_empty());
        let is_automatic = effective("auto-tls").is_some_and(Setting::is_on)
            && !has("cert-file")
            && !has("key-file");
        let mut urls = urls.iter().filter_map(|name| settings.get(name));
        let has_tls = urls.any(|urls| urls.contains("https://") || urls.contains("unixs:"));
        // `--certs-dir` and another file may name the CA.
        let may_have_ca = settings.get("certs-dir").is_some() || settings.unit.has_other_files();
        if !has_tls || is_automatic || has("trusted-ca-file") || may_have_ca {
            return None;
        }
        let (what, action, admitted) = match read {
            Some(_) => (
                "names no CA",
                format!("set {}trusted-ca-file", if is_file { "" } else { prefix }),
                "admits the certificates of every CA that the system trusts",
            ),
            None => (
                "has no effect in this place",
                format!("put client-cert-auth and trusted-ca-file into the section {section}"),
                "asks for no certificate",
            ),
        };
        let finding = Finding::new("cert-demand", format!("{} {what}", demand.place()), action);
        Some(finding.on(targets, |target| match target {
            Target::Etch => Some((Severity::Error, "does not start")),
            Target::Etcd(_) => Some((Severity::Warning, admitted)),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_demand_without_effect_is_found() {
        let flags = "etcd --listen-peer-urls=https://h:1 --peer-client-cert-auth";
        let file = "listen-client-urls: https://h:1\nclient-cert-auth: true\ntrusted-ca-file: ca\n";
        for (text, severity) in [
            (flags.to_owned(), Some(Severity::Error)),
            (format!("{flags} --trusted-ca-file=ca"), Some(Severity::Error)),
            (format!("{flags} --peer-trusted-ca-file=ca"), None),
            (format!("{flags} --peer-auto-tls"), None),
            (format!("{flags} --certs-dir=/certs"), None),
            (format!("{flags}=false"), None),
            (flags.replace("https", "http"), None),
            (format!("{flags} --config-file=/etcd.yaml"), Some(Severity::Warning)),
            (file.to_owned(), Some(Severity::Error)),
            (format!("{file}client-transport-security: {{trusted-ca-file: ca}}"), None),
        ] {
            let mut out = Vec::new();
            look(&Settings::parse(text.as_bytes()).unwrap(), &[Target::Etch], &mut out);
            assert_eq!(out.first().and_then(Finding::severity), severity, "{text}");
        }
    }
}
