//! Reads arguments and environment. The result is a configuration and a log, or an exit code if the
//! process is to end, for example after `--help`.

use std::time::Duration;

use anyhow::anyhow;
use etch_os::logging::{Callback, Level, Logger};
use etch_os::{log_info, log_warn};
use serde_json::json;

use crate::env_file::EnvFile;
use crate::file::{self, FileError};
use crate::former::FORMER;
use crate::loaded::Loaded;
use crate::note::{Note, NoteKind};
use crate::parse::{self, CommandLineError};
use crate::table::Kind;
use crate::{Config, check, help, limits, redact, tls, unapplied, unread};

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
    let mut config = Config::default();
    match parse::command_line(&mut config, args.get(1..).unwrap_or_default()) {
        Ok(()) => {}
        Err(CommandLineError::Help) => return Loaded::Print(help::text()),
        Err(CommandLineError::Unknown(name)) => {
            let text = format!("flag provided but not defined: -{name}\n{}\n", help::USAGE);
            return Loaded::Complain(text, 2);
        }
        Err(CommandLineError::Flag(error)) => {
            return Loaded::Complain(format!("{error}\n{}\n", help::USAGE), 2);
        }
        Err(CommandLineError::Argument(argument)) => {
            return Loaded::Refuse(format!("{argument:?} is not a valid flag"));
        }
    }
    if config.version {
        return Loaded::Print(help::version());
    }
    let env_file = match EnvFile::read(&config) {
        Ok(file) => file,
        Err(error) => return Loaded::Complain(format!("error: {error}\n"), 1),
    };
    let env = &env_file.environment(env)[..];
    if config.config_file.is_empty() {
        let variable = parse::variable("config-file");
        let path = env.iter().find(|(key, _)| *key == variable).map(|(_, path)| path.clone());
        config.config_file = path.unwrap_or_default();
    }
    let command_line = config.clone();
    let read = if config.config_file.is_empty() {
        from_command_line(&mut config, env, notes)
    } else {
        let path = std::mem::take(&mut config.config_file);
        config = Config { check_config: config.check_config, ..Config::default() };
        let read = file::read(&mut config, &path, notes);
        notes.push(Note::new(
            Level::Info,
            "loaded server configuration, other configuration command line flags and environment \
             variables will be ignored if provided",
            vec![("path", json!(path))],
        ));
        config.config_file = path;
        match read {
            Err(FileError::Url(error)) => return Loaded::Complain(format!("{error}\n"), 1),
            Err(FileError::Invalid(error)) => {
                notes.clear();
                Err(anyhow!(error))
            }
            Ok(()) => {
                if config.check_config {
                    check::note_hidden(&config, &command_line, &env_file, notes);
                }
                Ok(())
            }
        }
    };
    tls::demand::note_outside_file(&config, &command_line, env, notes);
    config.auto_join.imply_by_file();
    let mut ignored = match read {
        Ok(()) => unapplied::find(&mut config, &command_line, env, notes),
        Err(_) => Vec::new(),
    };
    zero_is_the_default(&mut config);
    note_deprecated(&config, notes);
    parse::note_wrong_prefix(env, notes);
    // etcd panics on an unknown log level. Use the same message and exit code.
    if read.is_ok() && Level::parse(&config.log_level).is_none() {
        return Loaded::Complain(format!("unrecognized level: {:?}\n", config.log_level), 2);
    }
    let validated = read
        .and_then(|()| unapplied::check_protective(&mut config, &ignored))
        .and_then(|()| config.apply_replica(notes))
        .and_then(|()| config.apply_certs_dir())
        .and_then(|()| config.apply_auto_join(notes))
        .and_then(|()| config.finish_certs_dir(notes))
        .and_then(|()| unread::check(&mut config, &mut ignored, env, notes))
        .and_then(|()| config.check_archive(env, notes))
        .and_then(|()| check(&config, env))
        .and_then(|()| config.validate(notes));
    unapplied::report(&mut config, ignored, notes);
    tls::note_skipped_certificates(&config, env, notes);
    if config.check_config {
        let sources = check::sources(&command_line, &env_file, env);
        return check::report(&config, &sources, env_file, validated, notes);
    }
    match validated.and_then(|()| config.open_log(on_log)) {
        Ok(log) => Loaded::Serve(Box::new(config), log),
        Err(error) => Loaded::Refuse(error.to_string()),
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
    if !config.limits_file.is_empty() {
        limits::load(&config.limits_file).map_err(|why| anyhow!("--limits-file: {why}"))?;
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
    if config.data_dir.is_empty() {
        config.data_dir = format!("{}.etcd", config.name);
        log_warn!(log, "'data-dir' was empty; using default", "data-dir" => config.data_dir);
    }
    config
}
