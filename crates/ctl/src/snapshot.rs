//! `snapshot save`: saves a member's database to a file. `etch_utl` restores and inspects such
//! files.

use std::fs;
use std::io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use etch_cli::{Command, Failure, Flag, Matches};
use etch_client::{Client, Error, Refusal};
use etch_gotext as go;

use crate::connect::Ctl;
use crate::display::print;
use crate::download::{DownloadError, PartialFile};
use crate::{bad_args, exit, fail, groups, log, signals, trace};

const EXAMPLE: &str = "  # Save snapshot to a given file
  etcdctl snapshot save /backup/etcd-snapshot.db
  
  # Get snapshot from given address and save it to file
  etcdctl snapshot save --endpoints=127.0.0.1:3000 /backup/etcd-snapshot.db
  
  # Get snapshot from given address with certificates
  etcdctl --endpoints=https://127.0.0.1:2379 --cacert=/etc/etcd/ca.crt --cert=/etc/etcd/etcd.crt --key=/etc/etcd/etcd.key snapshot save /backup/etcd-snapshot.db
  
  # Get snapshot with certain user and password
  etcdctl --user=root --password=password123 snapshot save /backup/etcd-snapshot.db
  
  # Get snapshot from given address with timeout
  etcdctl --endpoints=https://127.0.0.1:2379 --dial-timeout=20s snapshot save /backup/etcd-snapshot.db
  
  # Save snapshot with desirable time format
  etcdctl snapshot save /mnt/backup/etcd/backup_$(date +%Y%m%d_%H%M%S).db";

const BACKUP: &str = "It saves the data of one member, also if that is behind or has no leader.
It fails if it cannot connect within --command-timeout. The download has no timeout, unless you give that flag.
For regular backups, use `etchctl backup`.";

/// Returns the definition of the `snapshot` command.
pub fn command() -> Command {
    let short = "Stores an etcd node backend snapshot to a given file";
    let save = Command::new("save <filename>", short, save).extension(BACKUP).example(EXAMPLE);
    let skip = "save only the newest versions of the intact keys, and list the damaged ones";
    let save = save.flags(vec![Flag::switch("skip-damaged", skip).own()]);
    Command::parent("snapshot <subcommand>", "Manages etcd node snapshots", vec![save])
        .example(EXAMPLE)
        .group(groups::CLUSTER)
}

fn save(matches: &Matches) -> Result<(), Failure> {
    let [path] = &matches.args[..] else {
        return Err(bad_args("snapshot save expects one argument <filename>"));
    };
    check_target(Path::new(path)).map_err(not_saved)?;
    let ctl = Ctl::for_download(matches)?;
    // The download has no timeout unless `--command-timeout` is set explicitly, by flag or
    // variable.
    let is_bounded = ctl.matches.is_given("command-timeout");
    let endpoints = ctl.client.endpoints();
    let [endpoint] = &endpoints[..] else {
        let many = endpoints.join(" ");
        let why = format!("snapshot must be requested to one selected node, not multiple [{many}]");
        return Err(not_saved(why));
    };
    if matches.program.explains() {
        trace::connections("snapshot save");
    }
    let client = if matches.is_on("skip-damaged") {
        ctl.client.with_skip_damaged()
    } else {
        ctl.client.clone()
    };
    let work = fetch(&client, endpoint, Path::new(path));
    let fetched = ctl.run(async {
        match is_bounded {
            false => work.await,
            true => tokio::time::timeout(ctl.limit(), work)
                .await
                .unwrap_or_else(|_| Err(not_saved("context deadline exceeded"))),
        }
    });
    let (version, losses) = fetched?;
    let mut said = format!("{losses}Snapshot saved at {path}\n");
    if !version.is_empty() {
        said.push_str(&format!("Server version {version}\n"));
    }
    print(said.as_bytes())
}

fn not_saved(why: impl std::fmt::Display) -> Failure {
    Failure::new(exit::INTERRUPTED, why)
}

/// Refuses a target such as a device or a pipe, which the final rename would replace. A directory
/// passes this check, because the rename fails with its own error.
fn check_target(path: &Path) -> anyhow::Result<()> {
    match fs::metadata(path) {
        Ok(metadata) if !metadata.is_file() && !metadata.is_dir() => {
            Err(anyhow!("could not save to {}: it is not a regular file", path.display()))
        }
        Ok(_) => Ok(()),
        // If the directory cannot be entered, creating the temporary file fails with etcd's message.
        Err(e) if matches!(e.kind(), NotFound | NotADirectory | PermissionDenied) => Ok(()),
        Err(e) => Err(anyhow!(go::io_error("stat", path, &e))),
    }
}

/// Downloads a snapshot to a temporary file, and renames that to `path` once it is complete and
/// durable. Returns the server's version and its report of the damaged keys that it skipped.
async fn fetch(client: &Client, endpoint: &str, path: &Path) -> Result<(String, String), Failure> {
    let mut part = PartialFile::create(path).map_err(not_saved)?;
    signals::remove_on_signal(part.path().to_owned());
    log::line("info", "created temporary db file", &[("path", &part.path().to_string_lossy())]);
    let started = Instant::now();
    let snapshot = client.snapshot().await.map_err(|error| refused(&error))?;
    let version = snapshot.version().to_owned();
    let losses = snapshot.losses().to_owned();
    log::line("info", "fetching snapshot", &[("endpoint", endpoint)]);
    let filled = part.fill(snapshot, Duration::MAX).await;
    let size =
        filled.map_err(|(DownloadError::Source(why) | DownloadError::Disk(why))| not_saved(why))?;
    let took = go::duration(started.elapsed());
    let fields = [
        ("endpoint", endpoint),
        ("size", &go::size(size)),
        ("took", &took),
        ("etcd-version", &version),
    ];
    log::line("info", "fetched snapshot", &fields);
    part.commit(path).map_err(not_saved)?;
    log::line("info", "saved", &[("path", &path.to_string_lossy())]);
    Ok((version, losses))
}

/// Converts an error of the snapshot stream. For a refusal, Go's client shows the raw gRPC status.
fn refused(error: &Error) -> Failure {
    match error {
        Error::Refused(Refusal { code, message, .. }) => {
            not_saved(format!("rpc error: code = {code:?} desc = {message}"))
        }
        _ => Failure { code: exit::INTERRUPTED, ..fail::of_call(error) },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_takes_the_place_of_files_alone() {
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path();
        fs::write(dir.join("old.db"), "").expect("a file");
        let _socket = std::os::unix::net::UnixListener::bind(dir.join("socket")).expect("a socket");
        std::os::unix::fs::symlink("socket", dir.join("link")).expect("a link");
        for (name, is_good) in
            [("new.db", true), ("old.db", true), ("socket", false), ("link", false)]
        {
            assert_eq!(check_target(&dir.join(name)).is_ok(), is_good, "{name}");
        }
    }
}
