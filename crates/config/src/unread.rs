//! Protects the archive from settings that were given but not applied. Using the default instead of
//! such a setting could delete backups.

use std::time::Duration;

use crate::archive::ARCHIVE;
use crate::note::{Note, NoteKind};
use crate::parse::variable;
use crate::unapplied::{Cause, Unapplied};
use crate::{Config, Consequence};

const RETENTION: &str = "archive-retention";

/// Makes `config` safe without a setting of the archive, and adds the effect on the backup to the
/// message.
///
/// An invalid value stops the server. An unknown or overridden setting may be meant for another
/// program, so it stops the server only if the cluster could write to an archive that it should
/// only read.
pub(super) fn decide(config: &mut Config, setting: &mut Unapplied) -> Consequence {
    let is_given = config.given.contains(setting.flag) && setting.cause != Cause::Hidden;
    let is_needed = match setting.cause {
        Cause::Invalid if config.archive.has_url() => return Consequence::Refusal,
        Cause::Invalid => return Consequence::NoCluster,
        // Templates often have these settings without a URL.
        Cause::Incomplete => return Consequence::Ignored,
        Cause::Misspelt if is_given && !is_of_archive(&setting.name) => return setting.warning(),
        Cause::Hidden | Cause::Misspelt => !is_given,
        Cause::Unknown => false,
    };
    let words = setting.name.to_lowercase().replace('_', "-");
    let (consequence, effect) = if !config.archive.is_on() {
        (Consequence::Ignored, "; this member makes no backup")
    } else if words.contains("-read") || words.ends_with("only") {
        (Consequence::Refusal, "; the member would write to the archive, see --archive-read-only")
    } else if setting.flag == RETENTION && !is_given {
        config.archive.retention = Duration::ZERO;
        let effect =
            "; since the retention is in doubt, this member deletes nothing from the archive";
        (Consequence::Ignored, effect)
    } else {
        (Consequence::Hint, "")
    };
    setting.why += effect;
    if is_needed { consequence.max(Consequence::NoCluster) } else { consequence }
}

/// Records the unknown names that look like archive settings. Each of them may be the retention.
pub(super) fn find_unknown(config: &mut Config, env: &[(String, String)], notes: &[Note]) {
    for name in unknown(env, notes) {
        if config.unapplied.iter().all(|setting| setting.name != name) {
            config.ignore(RETENTION, &name, Cause::Unknown, format!("{name} is unknown"));
        }
    }
}

fn is_of_archive(name: &str) -> bool {
    ["ETCD_ARCHIV", "ETCH_ARCHIV", "archiv"].iter().any(|prefix| name.starts_with(prefix))
}

fn unknown(env: &[(String, String)], notes: &[Note]) -> Vec<String> {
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
    names.filter(|name| is_of_archive(name)).map(str::to_owned).collect()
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
