//! `--check-config`: reports the warnings and errors that the server would give at startup, without
//! starting a server or creating a file. A setting that the server would not read is an error.

use std::fmt::Write as _;

use etch_os::logging::Level;
use etch_tls::{Acceptor, Event};

use crate::env_file::EnvFile;
use crate::former::{FORMER, REMOVED};
use crate::loaded::Loaded;
use crate::note::{Note, NoteKind};
use crate::parse::{ACTIONS, variable};
use crate::{Config, Tls, Url, extension, limits, table, tls, urls};

/// Names the settings that the check has read. `command_line` holds only the values from the command
/// line, and the path of the configuration file.
pub(super) fn sources(
    command_line: &Config,
    env_file: &EnvFile,
    env: &[(String, String)],
) -> String {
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

/// Notes each flag and each assignment of the environment file that has another value in `config`,
/// which comes from a configuration file. `unapplied` reports etch's own settings.
pub(super) fn note_hidden(
    config: &Config,
    command_line: &Config,
    env_file: &EnvFile,
    notes: &mut Vec<Note>,
) {
    let flags = table::all().filter(|flag| flag.is_in_etcd && flag.has_effect);
    for flag in flags.filter(|flag| flag.name != "config-file").chain(FORMER) {
        let is_given = command_line.given.contains(flag.name);
        let given =
            is_given.then(|| (format!("--{}", flag.name), flag.show(&mut command_line.clone())));
        for (place, value) in given.into_iter().chain(env_file.get(&variable(flag.name))) {
            let mut changed = config.clone();
            let is_same = flag.kind.set(&mut changed, &value).is_ok() && changed == *config;
            if !value.is_empty() && !is_same {
                let why = format!(
                    "{place} has no effect beside a configuration file: move the setting into {}",
                    config.config_file
                );
                notes.push(extension::ignored(&place, &why));
            }
        }
    }
}

/// The report on a configuration. `validated` is the result of reading and validating it.
pub(super) fn report(
    config: &Config,
    sources: &str,
    env_file: EnvFile,
    validated: anyhow::Result<()>,
    notes: &[Note],
) -> Loaded {
    let EnvFile { warnings, errors, .. } = env_file;
    let mut report = Report { warnings, errors, summary: String::new() };
    for note in notes.iter().filter(|note| note.level == Level::Warn) {
        let fields = note.fields.iter().map(|(key, value)| {
            (*key, value.as_str().map_or_else(|| value.to_string(), str::to_owned))
        });
        if note.kind == NoteKind::Ignored {
            // The server would start but ignore this setting, so the check reports an error.
            report.errors.extend(fields.filter(|(key, _)| *key == "error").map(|(_, why)| why));
        } else if note.kind != NoteKind::Refusal {
            let add = |line, (key, value)| format!("{line}; {key}: {value}");
            let lines = if is_unread_key(note) { &mut report.errors } else { &mut report.warnings };
            lines.push(fields.fold(note.message.clone(), add));
        }
    }
    match validated.map_err(|error| error.to_string()) {
        Ok(()) => report.check_files(config),
        Err(error) if report.errors.contains(&error) => {}
        Err(error) => report.errors.push(error),
    }
    let Report { warnings, errors, summary } = report;
    let mut text = String::new();
    for (kind, lines) in [("warning", &warnings), ("error", &errors)] {
        text.extend(lines.iter().map(|line| format!("{kind}: {line}\n")));
    }
    let _ = writeln!(text, "checked: {sources}");
    text += "not checked: the data directory, the ports and the other members\n";
    match errors.is_empty() {
        true => Loaded::Print(format!("{text}{summary}the configuration is valid\n")),
        false => Loaded::Complain(text, 1),
    }
}

/// Whether the note is about an unknown or misplaced key. A flag that has no effect in any place
/// does not count.
fn is_unread_key(note: &Note) -> bool {
    matches!(note.kind, NoteKind::UnknownKey | NoteKind::MisplacedKey)
        && !REMOVED.contains(&note.text("key"))
        && table::find(note.text("key")).is_none_or(|flag| flag.has_effect)
}

struct Report {
    warnings: Vec<String>,
    errors: Vec<String>,
    /// The lines of the `--check-config` report that describe the valid settings and files.
    summary: String,
}

impl Report {
    fn check_files(&mut self, config: &Config) {
        if config.mode().joins_by_itself() {
            let peer = urls::join(&config.initial_advertise_peer_urls);
            let client = urls::join(&config.advertise_client_urls);
            let name = &config.name;
            let _ = writeln!(self.summary, "this member is {name}: peers {peer}, clients {client}");
        }
        if !config.limits_file.is_empty() {
            self.check_limits(&config.limits_file);
        }
        if config.client_side_urls().any(Url::is_tls) {
            self.check_tls("client", &config.client_tls, config);
        }
        self.check_tls("peer", &config.peer_tls, config);
        let client_urls =
            [&config.listen_client_urls[..], &config.listen_client_http_urls].concat();
        self.check_port(
            "client",
            &config.client_tls,
            &client_urls,
            config.client_side_urls().any(Url::is_tls),
        );
        self.check_port(
            "peer",
            &config.peer_tls,
            &config.listen_peer_urls,
            !config.replica_of.is_empty(),
        );
    }

    /// Checks that a port's URLs fit its TLS settings. With `has_other_use`, other connections use
    /// these settings, so that a port without TLS may be intended.
    fn check_port(&mut self, side: &str, tls: &Tls, urls: &[Url], has_other_use: bool) {
        let options = &tls.options;
        let has_names = !options.allowed_cns.is_empty() || !options.allowed_hostnames.is_empty();
        let has_tls = urls.iter().any(Url::is_tls);
        if has_tls && options.is_empty() && !tls.auto {
            self.errors.push(format!("{side} TLS: a URL has https, but there is no certificate"));
        }
        if has_names && !options.demands_certificates() {
            self.errors.push(format!(
                "{side} TLS: the allowed names have no effect without a trusted CA file"
            ));
        }
        for url in urls.iter().filter(|url| !url.is_tls() && options.demands_certificates()) {
            let lines =
                if has_tls || has_other_use { &mut self.warnings } else { &mut self.errors };
            lines.push(format!("{side} TLS: no certificate is checked on {url}, which has no TLS"));
        }
    }

    fn check_limits(&mut self, path: &str) {
        match limits::load(path) {
            Ok(limits) => {
                let count = limits.rules.len();
                let plural = if count == 1 { "" } else { "s" };
                let _ = writeln!(self.summary, "{path}: {count} limit{plural}");
                self.warnings.extend(limits.warnings);
            }
            Err(error) => self.errors.push(error.to_string()),
        }
    }

    fn check_tls(&mut self, side: &str, flags: &Tls, config: &Config) {
        let (events, received) = std::sync::mpsc::channel();
        let loaded = tls::options(flags, config).and_then(|options| match options.is_empty() {
            true => Ok(()),
            false => Acceptor::new(options, Box::new(move |e| drop(events.send(e)))).map(drop),
        });
        self.errors.extend(loaded.err().map(|why| format!("{side} TLS: {why}")));
        for event in received.try_iter() {
            if let Event::Warning(what) = event {
                self.warnings.push(format!("{side} TLS: {what}"));
            }
        }
    }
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
            assert!(matches!(loaded, Loaded::Serve(config, _) if config.unapplied.is_empty()));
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
