//! Detects archive settings that were given but not applied, because they are invalid, misspelt, or
//! overridden by the configuration file. Using the default instead of such a setting could delete
//! backups.

use std::time::Duration;

use anyhow::bail;
use etch_os::logging::Level;
use serde_json::json;

use crate::Config;
use crate::archive::ARCHIVE;
use crate::extension::IGNORED;
use crate::note::{Note, NoteKind};
use crate::parse::{variable, without_line_break};

/// An archive setting that was given but not applied.
struct IgnoredSetting {
    /// The flag, variable or key as the operator wrote it.
    name: String,
    /// The flag that `name` stands for, or `None` if the name is unknown.
    flag: Option<&'static str>,
}

/// Checks for archive settings that were not applied. `command_line` holds only the values from the
/// command line.
///
/// An invalid value stops the server. An unknown or overridden setting may be meant for another
/// program, so it stops the server only if the cluster could write to an archive that it should
/// only read.
pub(super) fn check(
    config: &mut Config,
    command_line: Config,
    env: &[(String, String)],
    notes: &mut Vec<Note>,
) -> anyhow::Result<()> {
    let is_invalid =
        |note: &&Note| note.kind == NoteKind::Ignored && is_of_archive(note.text("setting"));
    if let Some(note) = notes.iter().find(is_invalid).filter(|_| config.archive.has_url()) {
        bail!("{}", note.text("error"));
    }
    let mut unread = unknown(env, notes);
    if !config.config_file.is_empty() {
        unread.extend(hidden(config, command_line, env));
    }
    for IgnoredSetting { name, flag } in unread {
        let cause =
            if flag.is_some() { "is ignored beside a configuration file" } else { "is unknown" };
        let words = name.to_lowercase().replace('_', "-");
        let may_be_retention = flag.map_or(!config.given.contains("archive-retention"), |flag| {
            flag == "archive-retention"
        });
        let effect = if !config.archive.is_on() {
            "; this member makes no backup"
        } else if words.contains("-read") || words.ends_with("only") {
            bail!(
                "{name} {cause}, and the member would write to the archive; see --archive-read-only"
            );
        } else if may_be_retention {
            config.archive.retention = Duration::ZERO;
            "; since the retention is in doubt, this member deletes nothing from the archive"
        } else {
            ""
        };
        let fields =
            vec![("setting", json!(name)), ("error", json!(format!("{name} {cause}{effect}")))];
        // `--check-config` reports notes of the kind `Ignored` as errors.
        notes.push(match effect.is_empty() {
            false => Note { kind: NoteKind::Ignored, ..Note::new(Level::Warn, IGNORED, fields) },
            true => Note::new(Level::Warn, "ignored a setting of the archive", fields),
        });
    }
    Ok(())
}

fn is_of_archive(name: &str) -> bool {
    ["ETCD_ARCHIV", "ETCH_ARCHIV", "archiv"].iter().any(|prefix| name.starts_with(prefix))
}

fn unknown(env: &[(String, String)], notes: &[Note]) -> Vec<IgnoredSetting> {
    let variables = env.iter().filter(|(name, value)| {
        // Kubernetes sets `*_SERVICE_*` and `*_PORT*` variables for a Service with a name such as
        // `etcd-archive`.
        let is_link = name.contains("_SERVICE_") || name.contains("_PORT");
        name.starts_with("ETC")
            && !value.is_empty()
            && !is_link
            && ARCHIVE.iter().all(|flag| variable(flag.name) != *name)
    });
    let keys =
        notes.iter().filter(|note| note.kind == NoteKind::UnknownKey).map(|note| note.text("key"));
    let names = variables.map(|(name, _)| name.as_str()).chain(keys);
    names
        .filter(|name| is_of_archive(name))
        .map(|name| IgnoredSetting { name: name.into(), flag: None })
        .collect()
}

/// Returns the archive flags and environment variables that the configuration file overrides with a
/// different value.
fn hidden(
    config: &mut Config,
    mut outside: Config,
    env: &[(String, String)],
) -> Vec<IgnoredSetting> {
    let differing = ARCHIVE.iter().filter_map(|flag| {
        let (name, is_valid) = if outside.given.contains(flag.name) {
            (format!("--{}", flag.name), true)
        } else {
            let name = variable(flag.name);
            let (_, value) = env.iter().find(|(key, value)| *key == name && !value.is_empty())?;
            (name, flag.set(&mut outside, without_line_break(value)).is_ok())
        };
        let differs = !is_valid || flag.show(&mut outside) != flag.show(config);
        differs.then_some(IgnoredSetting { name, flag: Some(flag.name) })
    });
    differing.collect()
}

#[cfg(test)]
mod tests {
    use crate::loaded::Loaded;
    use crate::tests::run;

    /// Loads a configuration, and returns the retention in days or the error. With `keys`, the
    /// archive URL is given in a configuration file instead of a flag.
    fn retention(keys: Option<&str>, env: &[(&str, &str)]) -> anyhow::Result<u64> {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let text = format!(
            "archive-url: file:///a\narchive-unencrypted: true\n{}",
            keys.unwrap_or_default()
        );
        std::fs::write(&file, text).expect("written");
        let args = match keys {
            Some(_) => ["--config-file", file.path().to_str().expect("UTF-8")],
            None => ["--archive-url=file:///a", "--archive-unencrypted"],
        };
        match run(&args, env).0 {
            Loaded::Serve(config, _) => Ok(config.archive.retention.as_secs() / 86_400),
            other => anyhow::bail!("{other:?}"),
        }
    }

    #[test]
    fn an_invalid_retention_ends_the_start_only_with_an_archive() {
        for (value, days) in [
            ("90d", Some(90)),
            ("90d\n", Some(90)),
            ("3w", None),
            ("-90d", None),
            ("999999d", None),
            ("90", None),
        ] {
            let env = [("ETCD_ARCHIVE_RETENTION", value)];
            assert_eq!(retention(None, &env).ok(), days, "{value}");
            assert_eq!(retention(Some(&format!("archive-retention: {value}")), &[]).ok(), days);
            assert!(matches!(run(&[], &env).0, Loaded::Serve(..)));
        }
    }

    #[test]
    fn nothing_is_deleted_if_the_retention_may_be_unread() {
        for (keys, name, days) in [
            (None, "ETCD_ARCHIVE_RETENSION", 0),
            (None, "ETCH_ARCHIVE_RETENTION", 0),
            (None, "ETCD_ARCHIVE_SERVICE_HOST", 7),
            (Some(""), "ETCD_ARCHIVE_RETENTION", 0),
            (Some("archive_retention: 90d"), "OTHER", 0),
            (Some("archive-retention: 2160h"), "ETCD_ARCHIVE_RETENTION", 90),
            (Some("archive-retention: 30d"), "ETCD_ARCHIVE_BUCKET", 30),
        ] {
            assert_eq!(retention(keys, &[(name, "90d")]).expect(name), days, "{keys:?} {name}");
        }
    }

    #[test]
    fn an_unread_wish_to_only_read_ends_the_start() {
        for (keys, name, value) in [
            (None, "ETCD_ARCHIVE_READONLY", "true"),
            (None, "ETCD_ARCHIVE_READ_ONLY", "yes"),
            (Some(""), "ETCD_ARCHIVE_READ_ONLY", "true"),
        ] {
            assert!(
                retention(keys, &[(name, value)]).is_err_and(|why| why.to_string().contains(name))
            );
        }
    }

    #[test]
    fn a_url_that_the_file_hides_fails_the_check() {
        let env = [("ETCD_CONFIG_FILE", "/dev/null"), ("ETCD_ARCHIVE_URL", "file:///a")];
        let loaded = run(&["--check-config"], &env).0;
        assert!(matches!(loaded, Loaded::Complain(text, 1) if text.contains("makes no backup")));
    }

    #[test]
    fn only_the_flags_that_etcd_lacks_take_days() {
        assert!(matches!(run(&["--scrub-interval=2d"], &[]).0, Loaded::Serve(..)));
        assert!(matches!(run(&["--corrupt-check-time=2d"], &[]).0, Loaded::Complain(..)));
    }
}
