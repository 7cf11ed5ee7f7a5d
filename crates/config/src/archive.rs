//! The `--archive-*` flags and their validation. `etch_archive_store` validates the URL, the key
//! and the credentials.

use std::time::Duration;

use anyhow::bail;
use etch_os::logging::Level;

use crate::note::Note;
use crate::table::Kind::{Switch, Text, Time};
use crate::table::{Flag, Kind, own};
use crate::unapplied::IfUnapplied::Depends;
use crate::{Config, unread};

const HOUR: Duration = Duration::from_secs(3600);

/// The settings of continuous backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Archive {
    /// The location of the archive, and how to access it.
    pub store: StoreFlags,
    /// The time between two uploads of new log entries.
    pub interval: Duration,
    /// The time between two base snapshots.
    pub base_interval: Duration,
    /// How far into the past a restore can reach. Zero keeps everything.
    pub retention: Duration,
    /// The time between two trial restores, which verify the archive. Zero disables trial restores.
    pub verify_interval: Duration,
}

/// The flags that say where an archive is, and how to read it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreFlags {
    /// `--archive-url`.
    pub url: String,
    /// `--archive-key-file`.
    pub key_file: String,
    /// `--archive-unencrypted`.
    pub is_unencrypted: bool,
    /// `--archive-instance-credentials`.
    pub allows_instance_credentials: bool,
    /// `--archive-single-writer`.
    pub is_single_writer: bool,
    /// `--archive-read-only`.
    pub is_read_only: bool,
}

impl Default for Archive {
    fn default() -> Self {
        Self {
            store: StoreFlags::default(),
            interval: Duration::from_secs(1),
            base_interval: 6 * HOUR,
            retention: 168 * HOUR,
            verify_interval: 24 * HOUR,
        }
    }
}

impl Archive {
    /// Whether the member writes backups to the archive.
    pub fn is_on(&self) -> bool {
        self.has_url() && !self.store.is_read_only
    }

    /// Whether the member can restore from an archive.
    pub fn has_url(&self) -> bool {
        !self.store.url.is_empty()
    }
}

const fn of_archive(name: &'static str, kind: Kind, help: &'static str) -> Flag {
    own(name, kind, help).if_unapplied(Depends(unread::decide))
}

pub(super) static ARCHIVE: &[Flag] = &[
    of_archive(
        "archive-url",
        Text(|c| &mut c.archive.store.url),
        "Keep a continuous backup, the archive, at s3://BUCKET/PREFIX or file:///DIRECTORY. For S3, set the endpoint, the region and the credentials in the usual AWS_* variables.",
    ),
    of_archive(
        "archive-key-file",
        Text(|c| &mut c.archive.store.key_file),
        "A file from age-keygen with the encryption keys of the archive. The first key encrypts, and all keys can decrypt. Keep a copy of the file outside the cluster.",
    ),
    of_archive(
        "archive-unencrypted",
        Switch(|c| &mut c.archive.store.is_unencrypted),
        "Do not encrypt the archive. You then need no --archive-key-file.",
    ),
    of_archive(
        "archive-interval",
        Time(|c| &mut c.archive.interval),
        "Upload new writes this often. If all members are lost, you lose about this much time of writes.",
    ),
    of_archive(
        "archive-base-interval",
        Time(|c| &mut c.archive.base_interval),
        "Upload a full snapshot this often. A member uploads a snapshot earlier if the writes since the previous snapshot are larger than both the database and 64 MiB.",
    ),
    of_archive(
        "archive-retention",
        Time(|c| &mut c.archive.retention),
        "How far back you can restore, such as 90d. 0 keeps everything forever.",
    ),
    of_archive(
        "archive-verify-interval",
        Time(|c| &mut c.archive.verify_interval),
        "Test this often that the archive can be restored. 0 turns the test off, so that you can run `etch archive verify` on another machine instead.",
    ),
    of_archive(
        "archive-instance-credentials",
        Switch(|c| &mut c.archive.store.allows_instance_credentials),
        "If the AWS_* variables contain no credentials, get those of the machine or container from the cloud's metadata service.",
    ),
    of_archive(
        "archive-single-writer",
        Switch(|c| &mut c.archive.store.is_single_writer),
        "Allow a store that does not support conditional puts. Only one member may then have the archive settings.",
    ),
    of_archive(
        "archive-read-only",
        Switch(|c| &mut c.archive.store.is_read_only),
        "Never change the archive, and use it only for `etchctl cluster init --from-archive`. Give this flag when you practise a restore. The cluster then has no backup.",
    ),
];

impl Config {
    /// Validates the archive settings. An error stops the server even if the setting came from the
    /// environment or the configuration file, because the operator would otherwise rely on a backup
    /// that does not exist.
    pub(super) fn check_archive(
        &mut self,
        env: &[(String, String)],
        notes: &mut Vec<Note>,
    ) -> anyhow::Result<()> {
        if !self.archive.has_url() {
            let is_turned_off = self.given.contains("archive-url")
                || env.iter().any(|(name, _)| name == "ETCD_ARCHIVE_URL");
            let is_unused = |name: &str| name.starts_with("archive-") && name != "archive-url";
            self.report_unused(is_unused, "--archive-url", !is_turned_off, notes);
            return Ok(());
        }
        let archive = &self.archive;
        if archive.store.is_read_only {
            let message = "this member makes no backup: --archive-read-only is given";
            notes.push(Note::new(Level::Warn, message, Vec::new()));
        }
        if archive.interval < Duration::from_millis(10) {
            bail!("--archive-interval must be at least 10ms");
        }
        for (name, time, may_be_zero) in [
            ("base-interval", archive.base_interval, false),
            ("retention", archive.retention, true),
            ("verify-interval", archive.verify_interval, true),
        ] {
            if time < Duration::from_secs(1) && !(may_be_zero && time.is_zero()) {
                bail!("--archive-{name} must be at least 1s");
            }
        }
        Ok(())
    }
}
