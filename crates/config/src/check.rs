//! Judges settings without starting a server or creating a file: for `--check-config`, and as values
//! for `etchutl doctor`. A setting that the server would not read is an error.

use std::fmt::Write as _;

use etch_os::logging::Level;
use etch_tls::{Acceptor, Event};

use crate::former::{FORMER, REMOVED};
use crate::loaded::Loaded;
use crate::note::{Note, NoteKind};
use crate::parse::{ACTIONS, variable};
use crate::start::Sources;
use crate::{Config, Mode, Tls, Url, limits, table, tls, urls};

/// What follows from a finding, from the mildest to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Consequence {
    /// The settings may be right. `--check-config` passes.
    Hint,
    /// A file cannot be read on this machine, and may exist only where the server runs.
    Unchecked,
    /// The server starts without the setting. `--check-config` fails, as for the worse consequences.
    Ignored,
    /// The server starts without the setting, but creates no new cluster.
    NoCluster,
    /// The server does not start.
    Refusal,
}

/// A problem in the settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What the server does about the problem.
    pub consequence: Consequence,
    /// The flag, if the finding is about a setting that is not applied. Otherwise it is empty.
    pub flag: &'static str,
    /// The text for the operator.
    pub message: String,
}

impl Finding {
    pub(super) fn new(consequence: Consequence, message: String) -> Self {
        Self { consequence, flag: "", message }
    }
}

/// The findings about a configuration.
pub(super) struct Report {
    pub findings: Vec<Finding>,
    is_valid: bool,
    /// The lines of the `--check-config` report that describe the valid settings and files.
    summary: String,
}

impl Report {
    /// Collects the findings, and reads no file but the limits file. `validated` is the result of
    /// reading and validating `config`.
    pub fn new(
        config: &Config,
        sources: &Sources,
        validated: &anyhow::Result<()>,
        notes: &[Note],
    ) -> Self {
        let findings = sources.env_file.findings.clone();
        let mut report = Self { findings, is_valid: validated.is_ok(), summary: String::new() };
        for note in
            notes.iter().filter(|it| it.level == Level::Warn && it.kind != NoteKind::Refusal)
        {
            let line = note.fields.iter().fold(note.message.clone(), |line, (key, value)| {
                let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                format!("{line}; {key}: {value}")
            });
            report.add(
                if is_unread_key(note) { Consequence::Ignored } else { Consequence::Hint },
                line,
            );
        }
        report.findings.extend(config.unapplied.iter().map(|setting| Finding {
            flag: setting.flag,
            ..Finding::new(setting.consequence, setting.why.clone())
        }));
        match validated {
            Ok(()) => report.check_ports(config),
            Err(error) => report.add(Consequence::Refusal, error.to_string()),
        }
        if !config.limits_file.is_empty() {
            report.check_limits(config);
        }
        report
    }

    /// Adds a finding, unless it repeats a refusal.
    fn add(&mut self, consequence: Consequence, message: String) {
        let mut refusals = self.findings.iter().filter(|it| it.consequence == Consequence::Refusal);
        if !refusals.any(|refusal| refusal.message.ends_with(&message)) {
            self.findings.push(Finding::new(consequence, message));
        }
    }

    /// Also loads the TLS files, and returns the output of `--check-config`.
    pub fn finish(mut self, config: &Config, sources: &Sources) -> Loaded {
        if self.is_valid {
            if config.client_side_urls().any(Url::is_tls) {
                self.check_tls("client", &config.client_tls, config);
            }
            self.check_tls("peer", &config.peer_tls, config);
        }
        let (errors, warnings): (Vec<_>, Vec<_>) =
            self.findings.iter().partition(|finding| finding.consequence > Consequence::Hint);
        let mut text = String::new();
        for (kind, findings) in [("warning", &warnings), ("error", &errors)] {
            text.extend(findings.iter().map(|finding| format!("{kind}: {}\n", finding.message)));
        }
        let _ = writeln!(text, "checked: {}", names(sources));
        text += "not checked: the data directory, the ports and the other members\n";
        if !errors.is_empty() {
            return Loaded::Complain(text, 1);
        }
        if config.mode().joins_by_itself() {
            let peer = urls::join(&config.initial_advertise_peer_urls);
            let client = urls::join(&config.advertise_client_urls);
            let _ =
                writeln!(text, "this member is {}: peers {peer}, clients {client}", config.name);
        }
        Loaded::Print(format!("{text}{}the configuration is valid\n", self.summary))
    }

    fn check_ports(&mut self, config: &Config) {
        let urls = [&config.listen_client_urls[..], &config.listen_client_http_urls].concat();
        self.check_port(
            "client",
            &config.client_tls,
            &urls,
            config.client_side_urls().any(Url::is_tls),
        );
        let is_replica = !config.replica_of.is_empty();
        self.check_port("peer", &config.peer_tls, &config.listen_peer_urls, is_replica);
        // Only a member with etcd's flags is certain to begin without authentication.
        for why in config.unmet_demands(config.mode() != Mode::Manual) {
            self.add(Consequence::NoCluster, why);
        }
    }

    /// Checks that a port's URLs fit its TLS settings. With `has_other_use`, other connections use
    /// these settings, so that a port without TLS may be intended.
    fn check_port(&mut self, side: &str, tls: &Tls, urls: &[Url], has_other_use: bool) {
        let mut add =
            |consequence, what: &str| self.add(consequence, format!("{side} TLS: {what}"));
        let options = &tls.options;
        let has_names = !options.allowed_cns.is_empty() || !options.allowed_hostnames.is_empty();
        let has_tls = urls.iter().any(Url::is_tls);
        if has_tls && options.is_empty() && !tls.auto {
            add(Consequence::Refusal, "a URL has https, but there is no certificate");
        }
        if has_names && !options.demands_certificates() {
            add(Consequence::Ignored, "the allowed names have no effect without a trusted CA file");
        }
        let plain = if has_tls || has_other_use { Consequence::Hint } else { Consequence::Ignored };
        for url in urls.iter().filter(|url| !url.is_tls() && options.demands_certificates()) {
            add(plain, &format!("no certificate is checked on {url}, which has no TLS"));
        }
    }

    fn check_limits(&mut self, config: &Config) {
        let path = &config.limits_file;
        match limits::read(path).map(|bytes| limits::parse(path, &bytes)) {
            Ok(Ok(limits)) => {
                let count = limits.rules.len();
                let plural = if count == 1 { "" } else { "s" };
                let _ = writeln!(self.summary, "{path}: {count} limit{plural}");
                for warning in limits.warnings {
                    self.add(Consequence::Hint, warning);
                }
            }
            Err(error) if config.is_elsewhere => {
                self.add(
                    Consequence::Unchecked,
                    format!("the limits file was not checked: {error}"),
                );
            }
            Err(error) | Ok(Err(error)) => self.add(Consequence::Ignored, error.to_string()),
        }
    }

    fn check_tls(&mut self, side: &str, flags: &Tls, config: &Config) {
        let (events, received) = std::sync::mpsc::channel();
        let loaded = tls::options(flags, config).and_then(|options| match options.is_empty() {
            true => Ok(()),
            false => Acceptor::new(options, Box::new(move |e| drop(events.send(e)))).map(drop),
        });
        if let Err(why) = loaded {
            self.add(Consequence::Refusal, format!("{side} TLS: {why}"));
        }
        for event in received.try_iter() {
            if let Event::Warning(what) = event {
                self.add(Consequence::Hint, format!("{side} TLS: {what}"));
            }
        }
    }
}

/// Names the settings that the check has read.
fn names(Sources { command_line, env, env_file, .. }: &Sources) -> String {
    let mut names = Vec::new();
    if !env_file.path.is_empty() {
        names.push(format!("the environment file {}", env_file.path));
    }
    if command_line.config_file.is_empty() {
        let is_inherited = |name: &String| {
            !env_file.has(name) && env.iter().any(|(key, value)| key == name && !value.is_empty())
        };
        let flags = table::all().chain(FORMER).filter(|flag| !ACTIONS.contains(&flag.name));
        names.extend(flags.filter_map(|flag| match command_line.given.contains(flag.name) {
            true => Some(format!("--{}", flag.name)),
            false => Some(variable(flag.name)).filter(is_inherited),
        }));
    } else {
        names.push(format!("the configuration file {}", command_line.config_file));
    }
    if names.is_empty() {
        return "only the defaults, because no setting was given. To check the service, add \
                --env-file /etc/default/etcd"
            .into();
    }
    names.join(", ")
}

/// Whether the note is about an unknown or misplaced key. A flag that has no effect in any place
/// does not count.
fn is_unread_key(note: &Note) -> bool {
    matches!(note.kind, NoteKind::UnknownKey | NoteKind::MisplacedKey)
        && !REMOVED.contains(&note.text("key"))
        && table::find(note.text("key")).is_none_or(|flag| flag.has_effect)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::tests::{run, run_with_file};

    #[test]
    fn a_valid_configuration_is_reported_and_no_file_is_created() {
        let dir = tempfile::tempdir().expect("a directory");
        let at = dir.path().display();
        fs::write(dir.path().join("limits"), "limits: [{user: a, watchers: 1}]").expect("written");
        let file = format!(
            "limits-file: {at}/limits\naccess-log: {at}/access\nlog-outputs: [{at}/log]\nforce: true\nproxy: 'off'\n"
        );
        let loaded = run_with_file(&["--check-config"], &file).0;
        let Loaded::Print(text) = loaded else { panic!("{loaded:?}") };
        assert!(text.contains("warning: these flags are accepted but have no effect"), "{text}");
        assert!(text.ends_with("/limits: 1 limit\nthe configuration is valid\n"), "{text}");
        assert_eq!(fs::read_dir(dir.path()).expect("listed").count(), 1);
    }

    #[test]
    fn a_key_that_is_not_read_fails_the_check_but_not_the_start() {
        for (file, error) in [
            ("nmae: a", "unknown key in the configuration file; key: nmae; "),
            ("client-cert-auth: true", "in the group client-transport-security only"),
            ("socket-options: {name: a}", "key: socket-options.name"),
            ("peer-transport-security: {peer-cert-file: a}", "unknown key"),
            ("name: a\nname: b", "also in line 1"),
            ("name: a\n---\ndata-dir: b", ":3: data-dir: only the first YAML document"),
        ] {
            let loaded = run_with_file(&["--check-config"], file).0;
            let Loaded::Complain(text, 1) = loaded else { panic!("{file}: {loaded:?}") };
            assert!(text.lines().any(|l| l.starts_with("error: ") && l.contains(error)), "{text}");
            let loaded = run_with_file(&[], file).0;
            assert!(
                matches!(loaded, Loaded::Serve(c, _) if c.check_may_create_cluster(false).is_ok())
            );
        }
    }

    #[test]
    fn a_flag_for_access_control_that_has_no_effect_fails_the_check() {
        let check = |flag| run(&["--check-config", flag], &[]);
        for ((loaded, _), error) in [
            (
                run_with_file(&["--check-config", "--client-cert-auth"], "name: a"),
                "--client-cert-auth has no effect",
            ),
            (check("--client-cert-auth"), "client TLS: no certificate is checked"),
            (check("--trusted-ca-file=ca.crt"), "client TLS: no certificate is checked"),
            (check("--peer-client-cert-auth"), "peer TLS: no certificate is checked"),
            (check("--client-cert-allowed-hostname=a"), "client TLS: the allowed names"),
            (check("--listen-peer-urls=https://127.0.0.1:1"), "peer TLS: a URL has https"),
        ] {
            let Loaded::Complain(text, 1) = loaded else { panic!("{loaded:?}") };
            assert!(text.contains(&format!("error: {error}")), "{text}");
        }
    }

    #[test]
    fn the_report_names_what_was_checked() {
        let env = [("ETCD_MEMORY_LIMIT", "1GiB"), ("ETCD_DATA_DIR", ""), ("HOME", "/")];
        for ((loaded, _), line) in [
            (run(&["--check-config"], &env[1..]), "only the defaults"),
            (run(&["--check-config", "--name=a"], &env), "--name, ETCD_MEMORY_LIMIT\n"),
            (run_with_file(&["--check-config", "--name=a"], "name: a"), "the configuration file /"),
        ] {
            let Loaded::Print(text) = loaded else { panic!("{loaded:?}") };
            assert!(text.contains(&format!("checked: {line}")), "{text}");
        }
    }

    #[test]
    fn every_error_fails_the_check_even_if_a_start_would_ignore_it() {
        for (variable, value, error) in [
            ("ETCD_ELECTION_TIMEOUT", "0", "error: --election-timeout must be >0"),
            ("ETCD_MEMORY_LIMIT", "lots", "expected a size like"),
            ("ETCD_ACCESS_LOG", "/nonexistent/x", "error: --access-log: /nonexistent is"),
            ("ETCD_LIMITS_FILE", "/nonexistent", "error: open /nonexistent"),
            ("ETCD_PEER_CERT_FILE", "/nonexistent", "error: peer TLS: "),
        ] {
            let loaded = run(&["--check-config"], &[(variable, value)]).0;
            let has_failed = matches!(&loaded, Loaded::Complain(text, 1) if text.contains(error));
            assert!(has_failed, "{variable}: {loaded:?}");
        }
    }
}
