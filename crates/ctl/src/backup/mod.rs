//! `backup`: saves a verified snapshot of an up-to-date member in a directory.

mod directory;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use etch_cli::{Args, Command, Failure, Flag, Matches, print_line};
use etch_client::pb::ResponseHeader;
use etch_client::{Client, Error, EtcdError};
use etch_gotext as go;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use self::directory::{Directory, SetAside};
use crate::connect::{Parts, span};
use crate::download::{DownloadError, PartialFile, stalled};
use crate::signals::Signals;
use crate::wait::Attempt;
use crate::{bad_args, endpoint, exit, fail, groups};

const LONG: &str = "Saves a snapshot as <directory>/etch-YYYYMMDD-HHMMSS.db, with the time in UTC. The command needs the role root.

Give the endpoints of all members. The command uses the first member that answers a linearizable read, so the snapshot
has every write that was acknowledged before. If the download fails, stalls or is damaged, the command tries another
member. The command fails if the endpoints answer for different clusters, or if no member has a leader. Without a
leader, `snapshot save` still works.

The file gets its final name after it has passed the checks of `etchutl verify`. Only then are old backups deleted.
Backups of another cluster, or with writes that the new snapshot lacks, move to <directory>/before-YYYYMMDD-HHMMSS and
are never deleted. The run that moves them saves its snapshot, and fails.";

const EXAMPLE: &str = "  etchctl backup /var/backups/etch
  etchctl backup /var/backups/etch --keep=30 --quiet --metrics-file=/var/lib/prometheus/node-exporter/etch_backup.prom";

const SECOND: i64 = 1_000_000_000;

/// How long after `--timeout` the process is ended if a system call blocks it.
const WATCHDOG_DELAY: Duration = Duration::from_secs(10);

/// Checks a snapshot file, and returns the first damage in it. If the file cannot be opened, the
/// error is an [`io::Error`] of another kind than `InvalidData`.
pub type Verify = fn(&Path) -> anyhow::Result<()>;

/// Returns why the second snapshot file cannot replace the first, or `None` if it can. An error of
/// the kind `InvalidData` means that a file is no intact snapshot.
pub type Compare = fn(&Path, &Path) -> io::Result<Option<String>>;

/// Returns the definition of the `backup` command. The callback `run` must call [`run()`] with a
/// [`Verify`] and a [`Compare`] function, because this crate cannot read database files itself.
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
/// Fails if no backup was saved. Also fails after saving a backup if it does not continue the old
/// backups, if old backups cannot be deleted, or if the metrics file cannot be written.
pub fn run(matches: &Matches, verify: Verify, compare: Compare) -> Result<(), Failure> {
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
    if let Some(SetAside { count, to, why }) = directory.set_aside(&path, compare).map_err(later)? {
        let text = format!(
            "{} was saved, but does not continue {count} older backup(s), which are now in {}: {why}",
            path.display(),
            to.display()
        );
        let advice = "if the cluster has lost its data, restore one of the older backups. After an \
                      intended restore or a new installation, delete them when you no longer need them";
        return Err(Failure::new(exit::ERROR, text).because(advice));
    }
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

/// A member that has answered, and so has told its cluster.
struct Probed {
    endpoint: String,
    client: Client,
    cluster_id: u64,
    member_id: u64,
    /// Why the member cannot be copied, if it is not up to date or is corrupt.
    refusal: Option<String>,
}

impl Backup<'_> {
    /// Tries to save a backup from one member after another, and records in `failures` why each failed
    /// attempt failed.
    async fn save(&self, failures: &mut Vec<String>) -> Result<SavedBackup, Failure> {
        let endpoints = self.endpoints().await.map_err(Attempt::give_up)?;
        let (members, mut refusals) = self.probe_all(&endpoints).await;
        check_one_cluster(&members)?;
        for Probed { endpoint, client, member_id, refusal, .. } in members {
            if let Some(why) = refusal {
                refusals.push(why);
                continue;
            }
            match self.download(&client).await {
                Ok((path, size)) => return Ok(SavedBackup { path, size, endpoint, member_id }),
                Err(DownloadError::Source(why)) => failures.push(format!("{endpoint}: {why}")),
                Err(DownloadError::Disk(why)) => return Err(not_saved(why)),
            }
        }
        Err(not_saved([&failures[..], &refusals[..]].concat().join("; ")))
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

    /// Returns the members in the order of their answers, and the errors of the other endpoints.
    /// Waits for every endpoint, because an emptied member is often the first to answer.
    async fn probe_all(&self, endpoints: &[String]) -> (Vec<Probed>, Vec<String>) {
        let mut probes: FuturesUnordered<_> = endpoints.iter().map(|it| self.probe(it)).collect();
        let (mut members, mut errors) = (Vec::new(), Vec::new());
        while let Some(probed) = probes.next().await {
            match probed {
                Ok(member) => members.push(member),
                Err(why) => errors.push(why.to_string()),
            }
        }
        (members, errors)
    }

    /// Checks that the endpoint is up to date and has no CORRUPT alarm. A member that answers a
    /// linearizable read has applied everything that the cluster committed before the read.
    async fn probe(&self, endpoint: &str) -> anyhow::Result<Probed> {
        let failed = |error| anyhow!(fail::at(endpoint, &error));
        let client = self.parts.client_of(endpoint).await.map_err(|error| match error {
            Error::Deadline { .. } => {
                anyhow!("{endpoint}: the login, which needs a leader, timed out")
            }
            error => failed(error),
        })?;
        let asking = client.with_timeout(self.parts.limit);
        let status = asking.status(endpoint).await.map_err(failed)?;
        let ResponseHeader { cluster_id, member_id, .. } = status.header.unwrap_or_default();
        let refusal = if status.errors.iter().any(|error| is_corrupt(error, member_id)) {
            Some(format!("{endpoint}: the member has the alarm CORRUPT"))
        } else {
            let error = asking.get("health").count_only().await.err();
            let error =
                error.map(|it| if status.leader == 0 { EtcdError::NoLeader.into() } else { it });
            error.map(|error| fail::at(endpoint, &error))
        };
        Ok(Probed { endpoint: endpoint.to_owned(), client, cluster_id, member_id, refusal })
    }

    async fn download(&self, client: &Client) -> Result<(PathBuf, u64), DownloadError> {
        let path =
            self.directory.next_path().map_err(|why| DownloadError::Disk(why.to_string()))?;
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

/// Fails if two members have different cluster IDs, because only the operator knows which cluster is meant.
fn check_one_cluster(members: &[Probed]) -> Result<(), Failure> {
    let Some(first) = members.first() else { return Ok(()) };
    let Some(other) = members.iter().find(|it| it.cluster_id != first.cluster_id) else {
        return Ok(());
    };
    let why = format!(
        "{} and {} are not one cluster: their cluster IDs are {:x} and {:x}",
        first.endpoint, other.endpoint, first.cluster_id, other.cluster_id
    );
    let advice =
        "one of them may have lost its data; give only the endpoints of the cluster to save";
    Err(not_saved(why).because(advice))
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
