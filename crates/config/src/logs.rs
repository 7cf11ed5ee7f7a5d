//! Opens the server's log and the access log as the flags say.

use std::fs;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use anyhow::{anyhow, bail};
use etch_os::logging::{Callback, Format, Level, LineFile, Logger, Outputs, Rotation};
use serde_json::{Map, Value};

use crate::{Config, table};

impl Config {
    /// Opens the log targets. A callback replaces the default target. The error messages match
    /// etcd's.
    pub(super) fn open_log(&self, callback: Option<Callback>) -> anyhow::Result<Logger> {
        let (level, format, rotation) = self.log_settings()?;
        let mut targets: Vec<String> = self.log_outputs.iter().cloned().collect();
        targets.retain(|target| callback.is_none() || target != "default");
        let outputs = Outputs::open(&targets, rotation.as_ref())?;
        Ok(Logger::new(level, format, outputs.with_callback(callback)))
    }

    /// Parses and checks the flags of the log.
    pub(super) fn log_settings(&self) -> anyhow::Result<(Level, Format, Option<Rotation>)> {
        match self.logger.as_str() {
            "zap" => {}
            "capnslog" => bail!("--logger=capnslog is removed in v3.5"),
            other => bail!("unknown logger option {other:?}"),
        }
        let targets: Vec<String> = self.log_outputs.iter().cloned().collect();
        if targets.len() > 1 && self.log_outputs.contains("default") {
            bail!("multi logoutput for \"default\" is not supported yet");
        }
        let rotation = self.rotation(&targets)?;
        let level = Level::parse(&self.log_level)
            .ok_or_else(|| anyhow!("unrecognized level: {:?}", self.log_level))?;
        let format = match self.log_format.as_str() {
            "json" | "" => Format::Json,
            "console" => Format::Console,
            other => {
                bail!("unknown log format: {other}, supported values json, console");
            }
        };
        Ok((level, format, rotation))
    }

    fn has_access_file(&self) -> bool {
        !matches!(self.access_log.as_str(), "" | "-")
    }

    /// Opens the access log, if one is configured.
    pub fn open_access_log(&self) -> anyhow::Result<Option<LineFile>> {
        if self.access_log.is_empty() {
            return Ok(None);
        }
        let rotation = if self.enable_log_rotation { Some(self.rotation_rules()?) } else { None };
        let file = LineFile::open(&self.access_log, rotation.as_ref());
        file.map(Some).map_err(|error| anyhow!("--access-log: {error}"))
    }

    /// Checks that the access log can be opened, before the server touches its data. A pipe is skipped: closing it
    /// again would give its reader an end of file.
    pub(super) fn check_access_log(&self) -> anyhow::Result<()> {
        if self.is_elsewhere {
            return Ok(());
        }
        // `--check-config` must not create the file. The check may run as root, and the server
        // could then not write to the file.
        if self.check_config {
            let dir = Path::new(&self.access_log).parent().filter(|dir| *dir != Path::new(""));
            // Lossy: an error fails the check too.
            return match dir.filter(|dir| !dir.is_dir()) {
                Some(dir) => Err(anyhow!("--access-log: {} is not a directory", dir.display())),
                None => Ok(()),
            };
        }
        // Lossy: after an error the file is opened, which reports the error.
        let is_pipe = fs::metadata(&self.access_log).is_ok_and(|file| file.file_type().is_fifo());
        if is_pipe { Ok(()) } else { self.open_access_log().map(drop) }
    }

    fn rotation(&self, targets: &[String]) -> anyhow::Result<Option<Rotation>> {
        if !self.enable_log_rotation {
            return Ok(None);
        }
        let no_file =
            |target: &&String| !matches!(target.as_str(), "default" | "stderr" | "stdout");
        let files = targets.iter().filter(no_file).count();
        // Rotation needs a file to rotate. An access log file is enough, even if the server's own
        // log goes to stderr.
        let is_moot = files == 0 && targets.len() == 1 && !self.has_access_file();
        if files > 1 || is_moot {
            bail!(
                "--log-outputs requires a single file path when \
                 --log-rotate-config-json is defined"
            );
        }
        self.rotation_rules().map(Some)
    }

    /// Parses `--log-rotation-config-json`. Keys are case-insensitive, as in Go; etcd's help writes
    /// `MaxSize`. A negative limit counts as 0, which for `maxage` and `maxbackups` means
    /// unlimited, as in etcd. A null value keeps the default.
    fn rotation_rules(&self) -> anyhow::Result<Rotation> {
        let read = || -> Result<Rotation, serde_json::Error> {
            let keys: Map<String, Value> = serde_json::from_str(&self.log_rotation_config_json)?;
            let given = keys.into_iter().filter(|(_, value)| !value.is_null());
            let keys = given.map(|(key, value)| {
                let key = key.to_lowercase();
                let size = value.as_str().filter(|_| key == "maxsize").and_then(table::mebibytes);
                let unlimited = value.as_i64().filter(|number| *number < 0).map(|_| 0);
                (key, size.or(unlimited).map_or(value, Value::from))
            });
            serde_json::from_value(Value::Object(keys.collect()))
        };
        read().map_err(|error| {
            if error.is_data() {
                anyhow!("invalid log rotation config: {error}")
            } else {
                anyhow!("improperly formatted log rotation config: {error}")
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rotation_is_read_as_in_go() {
        let rules = |json: &str| {
            let config = Config { log_rotation_config_json: json.to_owned(), ..Config::default() };
            config.rotation_rules().map_err(|error| error.to_string())
        };
        let wanted = Rotation { maxsize: 7, maxbackups: 3, ..Rotation::default() };
        assert_eq!(rules(r#"{"MaxSize": 7, "maxbackups": 3, "other": 1}"#), Ok(wanted));
        assert_eq!(rules(r#"{"maxsize": "1GiB"}"#).map(|rules| rules.maxsize), Ok(1024));
        let none = r#"{"maxage": -1, "maxbackups": -1, "localtime": null}"#;
        assert_eq!(rules(none), Ok(Rotation::default()));
        for (json, error) in [
            ("{", "improperly formatted log rotation config: "),
            (r#"{"maxsize": "7"}"#, "invalid log rotation config: "),
        ] {
            let why = rules(json).expect_err(json);
            assert!(why.starts_with(error), "{why}");
        }
    }

    #[test]
    fn rotation_needs_one_file_or_leaves_several_other_targets_alone() {
        let rotation = |targets: &[&str]| {
            let config = Config { enable_log_rotation: true, ..Config::default() };
            let targets: Vec<String> = targets.iter().map(|target| (*target).to_owned()).collect();
            config.rotation(&targets)
        };
        for targets in [&["a.log"][..], &["a.log", "stderr"], &["stderr", "stdout"]] {
            assert!(rotation(targets).is_ok(), "{targets:?}");
        }
        for targets in [&["stderr"][..], &["default"], &["a.log", "b.log"]] {
            assert!(rotation(targets).is_err(), "{targets:?}");
        }
    }
}
