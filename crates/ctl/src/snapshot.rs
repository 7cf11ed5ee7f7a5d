//! `snapshot save`: a member's whole store as a file. Not here: what is done with such a file (`etch_utl`).

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Instant;

use etch_cli::progress::Progress;
use etch_cli::{Command, Failure, Matches};
use etch_client::{Client, Error, Refusal};
use etch_gotext as go;
use sha2::{Digest as _, Sha256};
use tokio::io::AsyncReadExt as _;

use crate::connect::Ctl;
use crate::display::print;
use crate::fail::text;
use crate::{bad_args, exit, log, program};

/// Bytes of the digest at a snapshot's end, and what the rest is a multiple of.
const DIGEST: u64 = 32;
const SECTOR: u64 = 512;
/// Bytes copied at a time.
const PIECE: usize = 1 << 20;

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

/// The command.
pub fn command() -> Command {
    let short = "Stores an etcd node backend snapshot to a given file";
    let save = Command::new("save <filename>", short, save).example(EXAMPLE);
    Command::parent("snapshot <subcommand>", "Manages etcd node snapshots", vec![save])
        .example(EXAMPLE)
        .group(program::CLUSTER)
}

fn save(matches: &Matches) -> Result<(), Failure> {
    let [path] = &matches.args[..] else {
        return Err(bad_args("snapshot save expects one argument <filename>"));
    };
    check_target(Path::new(path)).map_err(|why| Failure::new(exit::INTERRUPTED, why))?;
    let ctl = Ctl::lasting(matches)?;
    // It takes as long as it takes, unless a flag or a variable says how long it may.
    let is_bounded = ctl.matches.is_given("command-timeout");
    let failed = |why: String| Failure::new(exit::INTERRUPTED, why);
    let endpoints = ctl.client.endpoints();
    let [endpoint] = &endpoints[..] else {
        let many = endpoints.join(" ");
        let why = format!("snapshot must be requested to one selected node, not multiple [{many}]");
        return Err(failed(why));
    };
    let work = fetch(&ctl.client, endpoint, Path::new(path));
    let version = ctl.run(async {
        match is_bounded {
            false => work.await,
            true => tokio::time::timeout(ctl.limit(), work)
                .await
                .unwrap_or_else(|_| Err("context deadline exceeded".to_owned())),
        }
    });
    let part = part(Path::new(path));
    if version.is_err() {
        // Half a snapshot is none. Where there is no such file, it could not be made.
        let _ = std::fs::remove_file(part);
    }
    let version = version.map_err(failed)?;
    let mut said = format!("Snapshot saved at {path}\n");
    if !version.is_empty() {
        said.push_str(&format!("Server version {version}\n"));
    }
    print(said.as_bytes())
}

/// A snapshot takes the place of what has its name: a device or a pipe must not be lost by that. What it says of a directory,
/// the system says later.
fn check_target(path: &Path) -> Result<(), String> {
    match fs::metadata(path) {
        Ok(there) if !there.is_file() && !there.is_dir() => {
            Err(format!("could not save to {}: it is not a regular file", path.display()))
        }
        _ => Ok(()),
    }
}

/// Where a snapshot grows until it is whole.
fn part(path: &Path) -> std::path::PathBuf {
    let mut part = path.as_os_str().to_owned();
    part.push(".part");
    part.into()
}

/// Fetches a snapshot, which gets its name when it is whole and durable. Returns the server's version.
async fn fetch(client: &Client, endpoint: &str, path: &Path) -> Result<String, String> {
    let part = part(path);
    let mut open = OpenOptions::new();
    open.write(true).create(true).truncate(true).mode(0o600);
    let file = open.open(&part).map_err(|e| {
        let why = go::io_error("open", &part, &e);
        format!("could not open {} ({why})", part.display())
    })?;
    log::line("info", "created temporary db file", &[("path", &part.to_string_lossy())]);
    let started = Instant::now();
    let snapshot = client.snapshot().await.map_err(|e| refused(&e))?;
    let version = snapshot.version().to_owned();
    log::line("info", "fetching snapshot", &[("endpoint", endpoint)]);
    let copied = copy(snapshot, file).await;
    let (size, checksum) = copied.map_err(|e| format!("could not write snapshot: {e}"))?;
    if size % SECTOR != DIGEST {
        return Err(format!("sha256 checksum not found [bytes: {size}]"));
    }
    if !checksum.is_right() {
        return Err(format!(
            "sha256 checksum does not match: the snapshot is damaged [bytes: {size}]"
        ));
    }
    let took = go::duration(started.elapsed());
    let fields = [
        ("endpoint", endpoint),
        ("size", &go::size(size)),
        ("took", &took),
        ("etcd-version", &version),
    ];
    log::line("info", "fetched snapshot", &fields);
    fs::rename(&part, path).map_err(|e| {
        let (part, path) = (part.display(), path.display());
        let why = go::io_error(&format!("rename {part}"), Path::new(&path.to_string()), &e);
        format!("could not rename {part} to {path} ({why})")
    })?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = File::open(dir.unwrap_or(Path::new(".")));
    // The name is to outlive a power cut as well; a file system that cannot promise it is left to itself.
    if let Ok(dir) = dir {
        let _ = dir.sync_all();
    }
    log::line("info", "saved", &[("path", &path.to_string_lossy())]);
    Ok(version)
}

/// A stream's refusal, which Go's client gives on as gRPC has it.
fn refused(error: &Error) -> String {
    match error {
        Error::Refused(Refusal { code, message, .. }) => {
            format!("rpc error: code = {code:?} desc = {message}")
        }
        _ => text(error),
    }
}

/// Checks a stream that ends with the SHA-256 of the bytes before.
#[derive(Default)]
struct Checksum {
    sum: Sha256,
    /// The last bytes so far, which may be the digest.
    tail: Vec<u8>,
}

impl Checksum {
    fn add(&mut self, piece: &[u8]) {
        self.tail.extend_from_slice(piece);
        let data = self.tail.len().saturating_sub(DIGEST as usize);
        self.sum.update(&self.tail[..data]);
        self.tail.drain(..data);
    }

    fn is_right(&self) -> bool {
        self.sum.clone().finalize()[..] == self.tail[..]
    }
}

/// This thread has nothing else to do: it may wait for the disk.
async fn copy(mut from: etch_client::Snapshot, mut to: File) -> std::io::Result<(u64, Checksum)> {
    let (mut piece, mut size, mut checksum) = (vec![0; PIECE], 0, Checksum::default());
    let mut progress: Option<Progress> = None;
    loop {
        let got = from.read(&mut piece).await?;
        if got == 0 {
            break;
        }
        to.write_all(&piece[..got])?;
        checksum.add(&piece[..got]);
        size += got as u64;
        let all = from.remaining() + size;
        progress.get_or_insert_with(|| Progress::new("saving", Some(all))).add(got as u64);
    }
    to.sync_all()?;
    Ok((size, checksum))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_is_found_however_the_stream_is_divided() {
        let good = [&[7; 100][..], &Sha256::digest([7; 100])[..]].concat();
        for (piece, damaged) in [(1, 0), (31, 99), (33, 100), (200, 131)] {
            let is_right = |stream: &[u8]| {
                let mut checksum = Checksum::default();
                stream.chunks(piece).for_each(|piece| checksum.add(piece));
                checksum.is_right()
            };
            let mut bad = good.clone();
            bad[damaged] ^= 1;
            assert!(is_right(&good) && !is_right(&bad), "{piece}");
        }
    }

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
