//! `backup`: saves a verified snapshot of an up-to-date member in a directory.

mod directory;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{anyhow, bail};
use etch_cli::{Args, Command, Failure, Flag, Matches, print_line};
use etch_client::{Client, Error, EtcdError};
use etch_gotext as go;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use self::directory::Directory;
use crate::connect::{Parts, span};
use crate::download::{DownloadError, PartialFile, stalled};
use crate::signals::Signals;
use crate::wait::Attempt;
use crate::{bad_args, endpoint, exit, fail, groups};

const LONG: &str = "Saves a snapshot as <directory>/etch-YYYYMMDD-HHMMSS.db, with the time in UTC. The command needs the role root.

Give the endpoints of all members. The command uses the first member that answers a linearizable read, so the snapshot
has every write that was acknowledged before. If the download fails, stalls or is damaged, the command tries another
member. The command fails if no member has a leader. In that case, `snapshot save` still works.

The file gets its final name after it has passed the checks of `etchutl verify`. Only then are old backups deleted.";

const EXAMPLE: &str = "  etchctl backup /var/backups/etch
  etchctl backup /var/backups/etch --keep=30 --quiet --metrics-file=/var/lib/prometheus/node-exporter/etch_backup.prom";

const SECOND: i64 = 1_000_000_000;

/// How long after `--timeout` the process is ended if a system call blocks it.
const WATCHDOG_DELAY: Duration = Duration::from_secs(10);

/// Checks a snapshot file, and returns the first damage in it. If the file cannot be opened, the
/// error is an [`io::Error`] of another kind than `InvalidData`.
pub type Verify = fn(&Path) -> anyhow::Result<()>;

/// Returns the definition of the `backup` command. The callback `run` must call [`run()`] with a
/// [`Verify`] function, because this crate cannot read database files itself.
pub fn command(run: fn(&Matches) -> Result<(), Failure>) -> Command {
    let short = "Saves a verified snapshot of an up-to-date member, and deletes old backups";
    let metrics =
        "`file` for the node exporter, to which etch_backup_last_success_seconds is written";
    Command::new("backup <directory> [options]", short, run)
        .long(LONG)
        .example(EXAMPLE)
        .group(groups::CLUSTER)
        .own()
        .args(Args::Exactly(1))
        .flags(vec![
            endpoint::cluster_flag(),
            Flag::uint32("keep", 14, "number of backups that stay in the directory; 0 keeps all"),
            Flag::text("metrics-file", "", metrics),
            Flag::switch("quiet", "print only errors"),
            Flag::duration("timeout", 3600 * SECOND, "time after which the whole command fails")
                .with_units(),
            Flag::duration(
                "stall-timeout",
                30 * SECOND,
                "time without data after which another member is used",
            )
            .with_units(),
        ])
}

/// Runs the `backup` command.
///
/// # Errors
/// Fails if no backup was saved. Also fails after saving a backup if old backups cannot be deleted
/// or the metrics file cannot be written.
pub fn run(matches: &Matches, verify: Verify) -> Result<(), Failure> {
    let timeout = span(matches, "timeout");
    let stall_timeout = span(matches, "stall-timeout");
    if timeout.is_zero() || stall_timeout.is_zero() {
        return Err(bad_args("--timeout and --stall-timeout must be positive"));
    }
    if matches.args[0].is_empty() {
        return Err(bad_args("backup needs a directory"));
    }
    start_watchdog(timeout.saturating_add(WATCHDOG_DELAY));
    let parts = Parts::new(matches)?;
    let directory = Directory::open(Path::new(&matches.args[0])).map_err(not_saved)?;
    let backup = Backup { parts: &parts, directory: &directory, stall_timeout, verify };
    let mut failures = Vec::new();
    let saved = parts.runtime.block_on(async {
        let mut signals = Signals::new().map_err(not_saved)?;
        tokio::select! {
            saved = backup.save(&mut failures) => saved,
            () = signals.wait() => Err(not_saved("interrupted")),
            () = tokio::time::sleep(timeout) => Err(not_saved(format!("timed out after {}", go::duration(timeout)))),
        }
    });
    let SavedBackup { path, size, endpoint, member_id } = saved?;
    let later = |why| {
        Failure::new(
            exit::ERROR,
            format!("{} was saved, but a later step has failed: {why}", path.display()),
        )
    };
    directory.prune(&path, matches.unsigned("keep")).map_err(later)?;
    match matches.text("metrics-file") {
        "" => {}
        file => directory::write_metrics(Path::new(file), member_id).map_err(later)?,
    }
    if matches.is_on("quiet") {
        return Ok(());
    }
    failures.iter().for_each(|why| eprintln!("Warning: {why}"));
    print_line(&format!("Saved {} ({}) from {endpoint}", path.display(), go::size(size)))
}

fn not_saved(why: impl std::fmt::Display) -> Failure {
    Failure::new(exit::ERROR, format!("no backup was saved: {why}"))
}

/// Starts a thread that exits the process after the given time. The runtime's timers cannot fire
/// while a hung disk blocks the runtime's thread.
fn start_watchdog(after: Duration) {
    // Without the thread, the other timeouts still work.
    let _ = std::thread::Builder::new().name("watchdog".into()).spawn(move || {
        std::thread::sleep(after);
        eprintln!("Error: the backup did not end within --timeout; its disk may hang");
        std::process::exit(exit::ERROR.into());
    });
}

struct Backup<'b> {
    parts: &'b Parts,
    directory: &'b Directory,
    stall_timeout: Duration,
    verify: Verify,
}

struct SavedBackup {
    path: PathBuf,
    size: u64,
    endpoint: String,
    member_id: u64,
}

/// A member that is up to date, and so can be copied.
struct UpToDateMember {
    client: Client,
    member_id: u64,
}

impl Backup<'_> {
    /// Tries to save a backup from one member after another, and records in `failures` why each failed
    /// attempt failed.
    async fn save(&self, failures: &mut Vec<String>) -> Result<SavedBackup, Failure> {
        let mut endpoints = self.endpoints().await.map_err(Attempt::give_up)?;
        loop {
            let (at, UpToDateMember { client, member_id }) =
                self.choose(&endpoints).await.map_err(|refusals| {
                    not_saved([&failures[..], &refusals[..]].concat().join("; "))
                })?;
            let endpoint = endpoints.remove(at);
            match self.download(&client).await {
                Ok((path, size)) => return Ok(SavedBackup { path, size, endpoint, member_id }),
                Err(DownloadError::Source(why)) => failures.push(format!("{endpoint}: {why}")),
                Err(DownloadError::Disk(why)) => return Err(not_saved(why)),
            }
        }
    }

    async fn endpoints(&self) -> Result<Vec<String>, Attempt> {
        let mut endpoints = self.parts.endpoints().to_vec();
        if self.parts.matches.is_on("cluster") {
            let client = Attempt::login(self.parts.client()).await?;
            // Use a serializable read, because the member that answers may be partitioned from the
            // leader.
            let list =
                Attempt::call(client.with_timeout(self.parts.limit).member_list_serializable())
                    .await;
            let members = list?.members.into_iter();
            endpoints.extend(members.flat_map(|member| member.client_ur_ls));
        }
        Ok(endpoints)
    }

    /// Returns the index and member of the first endpoint that proves to be up to date, or the
    /// errors of all endpoints. The endpoints are probed concurrently, so an endpoint that is down
    /// causes no delay.
    async fn choose(&self, endpoints: &[String]) -> Result<(usize, UpToDateMember), Vec<String>> {
        let probe =
            async |(at, endpoint): (usize, &String)| anyhow::Ok((at, self.probe(endpoint).await?));
        let mut probes: FuturesUnordered<_> = endpoints.iter().enumerate().map(probe).collect();
        let mut refusals = Vec::new();
        while let Some(probed) = probes.next().await {
            match probed {
                Ok(chosen) => return Ok(chosen),
                Err(why) => refusals.push(why.to_string()),
            }
        }
        Err(refusals)
    }

    /// Checks that the endpoint is up to date and has no CORRUPT alarm. A member that answers a
    /// linearizable read has applied everything that the cluster committed before the read.
    async fn probe(&self, endpoint: &str) -> anyhow::Result<UpToDateMember> {
        let failed = |error| anyhow!(fail::at(endpoint, &error));
        let client = self.parts.client_of(endpoint).await.map_err(|error| match error {
            Error::Deadline { .. } => {
                anyhow!("{endpoint}: the login, which needs a leader, timed out")
            }
            error => failed(error),
        })?;
        let asking = client.with_timeout(self.parts.limit);
        let status = asking.status(endpoint).await.map_err(failed)?;
        let member_id = status.header.map_or(0, |header| header.member_id);
        if status.errors.iter().any(|error| is_corrupt(error, member_id)) {
            bail!("{endpoint}: the member has the alarm CORRUPT");
        }
        match asking.get("health").count_only().await {
            Ok(_) => Ok(UpToDateMember { client, member_id }),
            Err(_) if status.leader == 0 => Err(failed(EtcdError::NoLeader.into())),
            Err(error) => Err(failed(error)),
        }
    }

    async fn download(&self, client: &Client) -> Result<(PathBuf, u64), DownloadError> {
        let path = self.directory.next_path();
        let mut part =
            PartialFile::create(&path).map_err(|why| DownloadError::Disk(why.to_string()))?;
        let opened = tokio::time::timeout(self.stall_timeout, client.snapshot()).await;
        let opened = opened.map_err(|_| stalled(self.stall_timeout))?;
        let snapshot = opened.map_err(|error| DownloadError::Source(fail::text(&error)))?;
        let size = part.fill(snapshot, self.stall_timeout).await?;
        (self.verify)(part.path()).map_err(|why| blame(&part, why))?;
        part.commit(&path).map_err(|why| DownloadError::Disk(why.to_string()))?;
        Ok((path, size))
    }
}

/// Decides whether the member or the local file has caused a failed verification. The member is
/// blamed only if the file can be read, and has the bytes that the member has sent.
fn blame(part: &PartialFile, why: anyhow::Error) -> DownloadError {
    let is_local = |error: &io::Error| error.kind() != io::ErrorKind::InvalidData;
    let local = match why.downcast_ref().is_some_and(is_local) {
        true => why,
        false => match part.read_back() {
            Ok(()) => return DownloadError::Source(format!("its database is damaged: {why}")),
            Err(error) => error.into(),
        },
    };
    DownloadError::Disk(format!(
        "could not verify the local file {}: {local}",
        part.path().display()
    ))
}

/// Returns `true` if `error`, from a `Status` response, is a CORRUPT alarm for the member `id` or
/// for an unspecified member.
fn is_corrupt(error: &str, id: u64) -> bool {
    fail::alarm(error).is_some_and(|(member, name)| name == "CORRUPT" && [0, id].contains(&member))
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::digest::{SHA256, digest};

    use super::*;

    #[test]
    fn an_error_of_the_local_file_is_not_damage_of_the_member() {
        let dir = tempfile::tempdir().expect("a directory");
        let part = PartialFile::create(&dir.path().join("a.db")).expect("a new file");
        let blames_member = |why| matches!(blame(&part, why), DownloadError::Source(_));
        let error = |kind: io::ErrorKind| io::Error::from(kind).into();
        let mut bytes = [&[7; 512][..], digest(&SHA256, &[7; 512]).as_ref()].concat();
        std::fs::write(part.path(), &bytes).expect("a file");
        assert!(blames_member(anyhow!("a wrong row")));
        assert!(blames_member(error(io::ErrorKind::InvalidData)));
        assert!(!blames_member(error(io::ErrorKind::PermissionDenied)));

        bytes[0] ^= 1;
        std::fs::write(part.path(), &bytes).expect("a file");
        assert!(!blames_member(anyhow!("a wrong row")));
        std::fs::remove_file(part.path()).expect("a file");
        assert!(!blames_member(anyhow!("a wrong row")));
    }

    #[test]
    fn the_alarm_of_another_member_does_not_count() {
        for (error, counts) in [
            ("memberID:7 alarm:CORRUPT ", true),
            ("memberID:0 alarm:CORRUPT", true),
            ("alarm:CORRUPT", true),
            ("memberID:77 alarm:CORRUPT", false),
            ("memberID:7 alarm:NOSPACE", false),
        ] {
            assert_eq!(is_corrupt(error, 7), counts, "{error}");
        }
    }
}
