//! Reads arguments and environment. The result is a configuration and a log, or an exit code if the
//! process is to end, for example after `--help`.

use std::time::Duration;
use std::{fs, io};

use anyhow::anyhow;
use etch_gotext::os_error_text;
use etch_os::logging::{Callback, Level, Logger};
use etch_os::{log_info, log_warn};
use serde_json::json;

use crate::check::Report;
use crate::env_file::EnvFile;
use crate::file::{self, FileError};
use crate::former::FORMER;
use crate::loaded::Loaded;
use crate::note::{Note, NoteKind};
use crate::parse::{self, CommandLineError};
use crate::table::Kind;
use crate::unapplied::Unapplied;
use crate::{Config, Consequence, Finding, help, limits, redact, tls, unread};

/// A callback with which the server validates the flags of its optional features, which this crate
/// cannot validate. The second argument is the environment, with the variables of `--env-file`.
pub type Check = fn(&Config, &[(String, String)]) -> anyhow::Result<()>;

/// Reads the configuration and logs the result, as etcd does. `args` begin with the program's name. An error is the
/// exit code; its message has already been printed or logged.
pub fn start(
    args: &[String],
    env: &[(String, String)],
    check: Check,
) -> Result<(Config, Logger), u8> {
    let mut notes = Vec::new();
    let loaded = load(args, env, check, None, &mut notes);
    let log = match &loaded {
        Loaded::Serve(_, log) => log.clone(),
        Loaded::Refuse(_) => Logger::bootstrap(),
        Loaded::Print(text) => {
            print!("{text}");
            return Err(0);
        }
        Loaded::Complain(text, code) => {
            eprint!("{text}");
            return Err(*code);
        }
    };
    let refusal = notes.pop_if(|note| note.kind == NoteKind::Refusal);
    log_reading(&log, &notes, args);
    match loaded {
        Loaded::Serve(config, log) => Ok((finish(*config, args, &log), log)),
        Loaded::Refuse(error) => {
            log_warn!(log, "failed to verify flags", "error" => error);
            if let Some(note) = refusal {
                log_warn!(log, &note.message, "error" => error);
            }
            Err(1)
        }
        Loaded::Print(_) | Loaded::Complain(..) => Err(0),
    }
}

/// Loads the configuration and opens the log for an embedded server. The environment is not read,
/// and errors are returned instead of printed.
pub fn from_flags(
    flags: impl IntoIterator<Item = String>,
    check: Check,
    on_log: Option<Callback>,
) -> anyhow::Result<(Config, Logger)> {
    let args: Vec<String> = ["etch".to_owned()].into_iter().chain(flags).collect();
    let mut notes = Vec::new();
    match load(&args, &[], check, on_log, &mut notes) {
        Loaded::Serve(config, log) => {
            log_reading(&log, &notes, &args);
            Ok((finish(*config, &args, &log), log))
        }
        Loaded::Refuse(error) => Err(anyhow!(error)),
        // Keep only the first line, which is the error. The rest is the usage text.
        Loaded::Complain(text, _) => Err(anyhow!("{}", text.lines().next().unwrap_or_default())),
        Loaded::Print(_) => Err(anyhow!("--help, --version and --check-config start no server")),
    }
}

fn log_reading(log: &Logger, notes: &[Note], args: &[String]) {
    for note in notes {
        log.write(note.level, file!(), line!(), &note.message, |fields| {
            for (key, value) in &note.fields {
                fields.add(key, value);
            }
        });
    }
    log_info!(log, "Running: ", "args" => parse::without_secrets(args));
}

pub(super) fn load(
    args: &[String],
    env: &[(String, String)],
    check: Check,
    on_log: Option<Callback>,
    notes: &mut Vec<Note>,
) -> Loaded {
    let mut loaded = load_unredacted(args, env, check, on_log, notes);
    redact::outcome(&mut loaded, notes);
    loaded
}

fn load_unredacted(
    args: &[String],
    env: &[(String, String)],
    check: Check,
    on_log: Option<Callback>,
    notes: &mut Vec<Note>,
) -> Loaded {
    let loaded = command_line(args.get(1..).unwrap_or_default()).and_then(|command_line| {
        let env_file = EnvFile::read(&command_line)
            .map_err(|error| Loaded::Complain(format!("error: {error}\n"), 1))?;
        let sources = Sources::new(command_line, env, env_file);
        let (config, validated) = sources.read(check, notes)?;
        tls::note_skipped_certificates(&config, &sources.env, notes);
        if config.check_config {
            return Ok(Report::new(&config, &sources, &validated, notes).finish(&config, &sources));
        }
        // A refusal must remain the last note.
        notes.splice(..0, config.unapplied.iter().map(Unapplied::note));
        Ok(match validated.and_then(|()| config.open_log(on_log)) {
            Ok(log) => Loaded::Serve(Box::new(config), log),
            Err(error) => Loaded::Refuse(error.to_string()),
        })
    });
    loaded.unwrap_or_else(|early| early)
}

/// A file of settings that the caller of [`judge`] has read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingsFile {
    /// The path, for messages.
    pub path: String,
    /// The contents.
    pub bytes: Vec<u8>,
    /// Whether this is an environment file of systemd. Otherwise it is a configuration file.
    pub is_environment: bool,
}

/// Judges the settings of a server that may run on another machine or in a container. Returns the
/// configuration, if it can be read, and the findings of `--check-config`. `args` exclude the
/// program's name.
///
/// Only the configuration file and the limits file are read. If the settings name a configuration
/// file that cannot be read here, nothing is judged.
pub fn judge(
    args: &[String],
    env: &[(String, String)],
    file: Option<&SettingsFile>,
) -> (Option<Config>, Vec<Finding>) {
    let judged = command_line(args).and_then(|mut command_line| {
        command_line.is_elsewhere = true;
        let of_env = file.filter(|file| file.is_environment);
        let env_file = of_env.map(|file| EnvFile::new(&file.path, &file.bytes));
        let mut sources = Sources::new(command_line, env, env_file.unwrap_or_default());
        if let Some(file) = file.filter(|file| !file.is_environment) {
            sources.command_line.config_file.clone_from(&file.path);
            sources.file = Some(Ok(file.bytes.clone()));
        } else if matches!(sources.file, Some(Err(_))) {
            return Ok((None, sources.env_file.findings));
        }
        let mut notes = Vec::new();
        let (mut config, validated) = sources.read(|_, _| Ok(()), &mut notes)?;
        let findings = Report::new(&config, &sources, &validated, &notes).findings;
        config.complete();
        config.complete_data_dir();
        Ok((validated.ok().map(|()| config), findings))
    });
    let (config, mut findings) = judged.unwrap_or_else(|early| match early {
        Loaded::Refuse(text) | Loaded::Complain(text, _) => {
            let error = text.lines().next().unwrap_or_default().to_owned();
            (None, vec![Finding::new(Consequence::Refusal, error)])
        }
        Loaded::Serve(..) | Loaded::Print(_) => (None, Vec::new()),
    });
    redact::findings(&mut findings);
    (config, findings)
}

/// Returns a configuration with only the values of the command line.
fn command_line(args: &[String]) -> Result<Config, Loaded> {
    let mut config = Config::default();
    let with_usage = |error| Loaded::Complain(format!("{error}\n{}\n", help::USAGE), 2);
    parse::command_line(&mut config, args).map_err(|error| match error {
        CommandLineError::Help => Loaded::Print(etch_cli::layout::paragraphs(&help::text())),
        CommandLineError::Unknown(name) => {
            with_usage(format!("flag provided but not defined: -{name}"))
        }
        CommandLineError::Flag(error) => with_usage(error),
        CommandLineError::Argument(argument) => {
            Loaded::Refuse(format!("{argument:?} is not a valid flag"))
        }
    })?;
    if config.version { Err(Loaded::Print(help::version())) } else { Ok(config) }
}

/// Everything that the operator has given.
pub(super) struct Sources {
    /// The values of the command line, and the path of the configuration file.
    pub command_line: Config,
    /// The environment, with the variables of `env_file`.
    pub env: Vec<(String, String)>,
    pub env_file: EnvFile,
    /// The contents of the configuration file, if there is one.
    file: Option<io::Result<Vec<u8>>>,
}

impl Sources {
    fn new(mut command_line: Config, inherited: &[(String, String)], env_file: EnvFile) -> Self {
        let env = env_file.environment(inherited);
        let path = &mut command_line.config_file;
        if path.is_empty() {
            let variable = parse::variable("config-file");
            path.extend(
                env.iter().find(|(key, _)| *key == variable).map(|(_, path)| path.as_str()),
            );
        }
        let file = (!path.is_empty()).then(|| fs::read(path.as_str()));
        Self { command_line, env, env_file, file }
    }

    /// Returns the configuration, and the first reason for which the server refuses it.
    fn read(
        &self,
        check: Check,
        notes: &mut Vec<Note>,
    ) -> Result<(Config, anyhow::Result<()>), Loaded> {
        let env = &self.env[..];
        let (mut config, read) = self.parse(notes)?;
        config.auto_join.imply_by_file();
        config.remove_password_from_name();
        config.find_root_password(env);
        if read.is_ok() {
            if self.file.is_some() {
                config.find_hidden(&self.command_line, env, &self.env_file);
            }
            config.find_misspelt(env, &self.env_file);
            unread::find_unknown(&mut config, env, notes);
        }
        zero_is_the_default(&mut config);
        note_deprecated(&config, notes);
        if read.is_err() {
            return Ok((config, read));
        }
        // etcd panics on an unknown log level. Use the same message and exit code.
        if Level::parse(&config.log_level).is_none() {
            return Err(Loaded::Complain(
                format!("unrecognized level: {:?}\n", config.log_level),
                2,
            ));
        }
        let derived = config
            .apply_replica(notes)
            .and_then(|()| config.apply_certs_dir())
            .and_then(|()| config.apply_auto_join(notes))
            .and_then(|()| config.finish_certs_dir(notes))
            .and_then(|()| config.check_archive(env, notes))
            .map(|()| tls::demand::find_incomplete(&mut config));
        let validated = config
            .judge_unapplied()
            .and(derived)
            .and_then(|()| check(&config, env))
            .and_then(|()| config.validate(notes));
        Ok((config, validated))
    }

    /// Reads the configuration file, or else the environment.
    fn parse(&self, notes: &mut Vec<Note>) -> Result<(Config, anyhow::Result<()>), Loaded> {
        let Some(file) = &self.file else {
            let mut config = self.command_line.clone();
            let read = from_command_line(&mut config, &self.env, notes);
            return Ok((config, read));
        };
        let Config { check_config, is_elsewhere, config_file: ref path, .. } = self.command_line;
        let mut config = Config { check_config, is_elsewhere, ..Config::default() };
        let read = match file {
            Ok(bytes) => file::apply(&mut config, path, bytes, notes),
            Err(e) => Err(FileError::Invalid(format!("open {path}: {}", os_error_text(e)))),
        };
        config.config_file.clone_from(path);
        match read {
            Err(FileError::Url(error)) => Err(Loaded::Complain(format!("{error}\n"), 1)),
            Err(FileError::Invalid(error)) => {
                notes.clear();
                config.unapplied.clear();
                Ok((config, Err(anyhow!(error))))
            }
            Ok(()) => {
                notes.push(Note::new(
                    Level::Info,
                    "loaded server configuration, other configuration command line flags and environment \
                     variables will be ignored if provided",
                    vec![("path", json!(path))],
                ));
                Ok((config, Ok(())))
            }
        }
    }
}

fn from_command_line(
    config: &mut Config,
    env: &[(String, String)],
    notes: &mut Vec<Note>,
) -> anyhow::Result<()> {
    // An invalid limits file is fatal only if it is given on the command line. If it is given in
    // the environment or the configuration file, the server starts and loads the file once it is
    // valid.
    let path = &config.limits_file;
    let is_unchecked = path.is_empty() || (config.is_elsewhere && limits::read(path).is_err());
    if !is_unchecked {
        limits::load(path).map_err(|why| anyhow!("--limits-file: {why}"))?;
    }
    parse::environment(config, env, notes)?;
    let least = Config::default().raft_read_timeout;
    config.raft_read_timeout = config.raft_read_timeout.max(least);
    config.raft_write_timeout = config.raft_write_timeout.max(least);
    let given = |flag: &str| config.given.contains(flag);
    // If `--listen-client-urls` is set, the default advertised URL would be wrong, so
    // `--advertise-client-urls` is required too.
    let unset = given("listen-client-urls") && !given("advertise-client-urls");
    let discovery = &config.discovery;
    let discovers = !(discovery.srv.is_empty()
        && discovery.srv_name.is_empty()
        && discovery.endpoints.is_empty());
    let no_cluster = discovers && !given("initial-cluster");
    if unset {
        config.advertise_client_urls.clear();
    }
    if no_cluster {
        config.initial_cluster.clear();
    }
    Ok(())
}

/// Replaces zero by the default where zero makes no sense.
fn zero_is_the_default(config: &mut Config) {
    const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
    let default = Config::default();
    for (time, default) in [
        (&mut config.warning_unary_request_duration, default.warning_unary_request_duration),
        (&mut config.backend_batch_interval, default.backend_batch_interval),
        (&mut config.compaction_sleep_interval, default.compaction_sleep_interval),
        (&mut config.watch_progress_notify_interval, default.watch_progress_notify_interval),
    ] {
        if time.is_zero() {
            *time = default;
        }
    }
    if config.max_concurrent_streams == 0 {
        config.max_concurrent_streams = default.max_concurrent_streams;
    }
    // gRPC's defaults apply unless both the keepalive interval and the timeout are above zero.
    if config.grpc_keepalive_interval.is_zero() || config.grpc_keepalive_timeout.is_zero() {
        config.grpc_keepalive_interval = default.grpc_keepalive_interval;
        config.grpc_keepalive_timeout = default.grpc_keepalive_timeout;
    }
    for (number, default) in [
        (&mut config.snapshot_count, default.snapshot_count),
        (&mut config.snapshot_catchup_entries, default.snapshot_catchup_entries),
    ] {
        if *number == 0 {
            *number = default;
        }
    }
    for (number, default) in [
        (&mut config.backend_batch_limit, default.backend_batch_limit),
        (&mut config.compaction_batch_limit, default.compaction_batch_limit),
    ] {
        if *number <= 0 {
            *number = default;
        }
    }
    let progress = &mut config.watch_progress_notify_interval;
    *progress = MIN_PROGRESS_INTERVAL.max(*progress);
}

fn note_deprecated(config: &Config, notes: &mut Vec<Note>) {
    for (flag, text) in [
        (
            "max-snapshots",
            "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
        ),
        (
            "v2-deprecation",
            "--v2-deprecation is deprecated and scheduled for removal in v3.8. \
             The default value is enforced, ignoring user input.",
        ),
    ] {
        if config.given.contains(flag) {
            notes.push(Note::new(Level::Warn, text, Vec::new()));
        }
    }
    for flag in FORMER.iter().filter(|flag| config.given.contains(flag.name)) {
        let current = match flag.kind {
            Kind::Gate(gate) => format!("feature-gates={gate}=true"),
            _ => flag.current().to_owned(),
        };
        let text = format!("--{} is deprecated since etcd 3.6. Use --{current}.", flag.name);
        notes.push(Note::new(Level::Warn, text, Vec::new()));
    }
}

/// Fills in the values that are derived only after validation.
fn finish(mut config: Config, args: &[String], log: &Logger) -> Config {
    config.command_line = parse::without_secrets(args);
    if let Some(host) = config.complete() {
        log_info!(log, "detected default host for advertise", "host" => host);
    }
    if config.complete_data_dir() {
        log_warn!(log, "'data-dir' was empty; using default", "data-dir" => config.data_dir);
    }
    config
}
