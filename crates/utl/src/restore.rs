//! `snapshot restore`: a data directory for a member of a new cluster, from an old cluster's snapshot. Not here:
//! the rows that change (`etch_state::offline`), the files' formats (`etch_disk`).
//!
//! All is made beside its place and gets its name when it is whole: a restore that fails leaves nothing behind,
//! and never touches a directory that has something in it.

use std::fs;
use std::path::{self, Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use etch_api::pb::etcdserverpb::Metadata;
use etch_api::pb::raftpb::{
    ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState, Snapshot,
};
use etch_cli::progress::Progress;
use etch_cli::{Command, Failure, Flag, Matches};
use etch_disk::backend::{self, Backend as _, Batch, Bolt};
use etch_disk::fs::{Disk, File, Open, sync_dir_above};
use etch_disk::snap::{MemberRecord, RESTORING, Snapshotter, encode_v2};
use etch_disk::wal::{self, Wal};
use etch_gotext as go;
use etch_state::members::{Member, cluster_id};
use etch_state::offline;
use prost::Message as _;
use serde_json::json;

use crate::{cluster, digest, exit, files, log};

/// The term in which the new cluster's log begins.
const TERM: u64 = 1;

/// The command.
pub fn command() -> Command {
    Command::new(
        "restore <filename> --data-dir {output dir} [options]",
        "Restores an etcd member snapshot to an etcd directory",
        run,
    )
    .flags(flags())
}

fn flags() -> Vec<Flag> {
    vec![
        Flag::text("data-dir", "", "Path to the output data directory"),
        Flag::text("wal-dir", "", "Path to the WAL directory (use --data-dir if none given)"),
        Flag::text(
            "initial-cluster",
            "default=http://localhost:2380",
            "Initial cluster configuration for restore bootstrap",
        ),
        Flag::text(
            "initial-cluster-token",
            "etcd-cluster",
            "Initial cluster token for the etcd cluster during restore bootstrap",
        ),
        Flag::text(
            "initial-advertise-peer-urls",
            "http://localhost:2380",
            "List of this member's peer URLs to advertise to the rest of the cluster",
        ),
        Flag::text("name", "default", "Human-readable name for this member"),
        Flag::switch(
            "skip-hash-check",
            "Ignore snapshot integrity hash value (required if copied from data directory)",
        ),
        Flag::uint(
            "initial-memory-map-size",
            10_737_418_240,
            "Initial memory map size of the database in bytes. It uses the default value if not defined or defined to 0",
        ).with_units(),
        Flag::uint("bump-revision", 0, "How much to increase the latest revision after restore"),
        Flag::switch(
            "mark-compacted",
            "Mark the latest revision after restore as the point of scheduled compaction (required if --bump-revision > 0, disallowed otherwise)",
        ),
    ]
}

/// What is restored, and where to.
struct Restore {
    source: PathBuf,
    data_dir: PathBuf,
    /// `--wal-dir`, where it is not in the data directory.
    wal_dir: Option<PathBuf>,
    /// Everything is made in here first.
    work: PathBuf,
    members: Vec<Member>,
    us: Member,
    skip_hash_check: bool,
    bump_revision: u64,
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let [source] = &matches.args[..] else {
        let why = "snapshot restore requires exactly one argument";
        return Err(Failure::new(exit::BAD_ARGS, why));
    };
    let bump = matches.unsigned("bump-revision");
    if (bump > 0) != matches.is_on("mark-compacted") {
        let why = "--mark-compacted required if --revision-bump > 0";
        return Err(Failure::new(exit::BAD_ARGS, why));
    }
    let restore = Restore::plan(source, bump, matches).map_err(error)?;
    let fields = [
        ("path", json!(restore.source)),
        ("wal-dir", json!(restore.wal_dir())),
        ("data-dir", json!(restore.data_dir)),
        ("snap-dir", json!(restore.data_dir.join("member").join("snap"))),
        ("initial-memory-map-size", json!(matches.unsigned("initial-memory-map-size"))),
    ];
    log::info("utl/restore.rs", "restoring snapshot", &fields);
    restore.run().map_err(error)?;
    log::info("utl/restore.rs", "restored snapshot", &fields);
    Ok(())
}

fn error(why: String) -> Failure {
    Failure::new(exit::ERROR, why)
}

impl Restore {
    /// Looks at everything that can be wrong before anything is written.
    fn plan(source: &str, bump_revision: u64, matches: &Matches) -> Result<Self, String> {
        let members = cluster::members(matches)?;
        let name = matches.text("name");
        let us = members.iter().find(|m| m.name == name).cloned().ok_or("no such member")?;
        let data_dir = match matches.text("data-dir") {
            "" => PathBuf::from(format!("{name}.etcd")),
            dir => PathBuf::from(dir),
        };
        if data_dir.exists() && !is_empty_dir(&data_dir) {
            return Err(not_empty(&data_dir));
        }
        let wal_dir = match matches.text("wal-dir") {
            "" => None,
            dir => Some(PathBuf::from(dir)),
        };
        if let Some(dir) = wal_dir.as_deref().filter(|dir| dir.exists()) {
            let dir = go::quote(dir.to_string_lossy().as_ref());
            return Err(format!("wal-dir {dir} exists"));
        }
        Ok(Self {
            source: source.into(),
            work: data_dir.join(RESTORING),
            data_dir,
            wal_dir,
            members,
            us,
            skip_hash_check: matches.is_on("skip-hash-check"),
            bump_revision,
        })
    }

    fn wal_dir(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| files::wal_dir(&self.data_dir))
    }

    /// Makes the directory, or takes away what was made of it.
    fn run(&self) -> Result<(), String> {
        let (had_dir, disk) = (self.data_dir.exists(), files::disk());
        let source = disk.open(&self.source, Open::Read);
        let source = source.map_err(|e| go::io_error("open", &self.source, &e))?;
        let _held = self.take_work(disk.as_ref())?;
        let outcome = self.make(source.as_ref(), &disk);
        if outcome.is_err() {
            let _ = fs::remove_dir_all(&self.work);
            if !had_dir {
                let _ = fs::remove_dir(&self.data_dir);
            }
        }
        outcome
    }

    /// Makes the directory in which all is made, and keeps it for this process. What a restore that was stopped has
    /// left in it goes.
    fn take_work(&self, disk: &dyn Disk) -> Result<Arc<dyn File>, String> {
        let member = self.data_dir.join("member");
        disk.create_dir_all(&self.work)
            .map_err(|e| go::io_error("mkdir", first_new(&member), &e))?;
        let held = disk.open(&self.work, Open::Read).map_err(text)?;
        let left = disk.list(&self.work).map_err(text)?;
        // Network file systems have no lock for a directory.
        if !held.try_lock().unwrap_or(left.is_empty()) {
            return Err(not_empty(&self.data_dir));
        }
        left.iter()
            .try_for_each(|name| disk.remove_dir_all(&self.work.join(name)))
            .map_err(text)?;
        Ok(held)
    }

    fn make(&self, source: &dyn File, disk: &Arc<dyn Disk>) -> Result<(), String> {
        let snap_dir = self.work.join("snap");
        disk.create_dir_all(&snap_dir).map_err(text)?;
        let db = snap_dir.join("db");
        self.copy(source, disk.as_ref(), &db)?;
        self.rewrite(disk, &db)?;
        let log = self.new_log(disk.as_ref())?;
        let made = self.write_log(disk, &snap_dir, &log).and_then(|()| self.publish(disk.as_ref()));
        // It may lie elsewhere than the rest.
        made.inspect_err(|_| drop(fs::remove_dir_all(&log)))
    }

    /// Gives what is made its name, so that it lasts.
    fn publish(&self, disk: &dyn Disk) -> Result<(), String> {
        let member = self.data_dir.join("member");
        disk.rename(&self.work, &member).map_err(text)?;
        let dirs = [member.as_path(), &self.data_dir, parent(&self.data_dir)];
        let synced = dirs.into_iter().try_for_each(|dir| sync_dir_above(disk, dir));
        // Back to where a failure takes it away.
        synced.inspect_err(|_| drop(disk.rename(&member, &self.work))).map_err(text)
    }

    /// The database without the digest at its end, which must be right where there is one.
    fn copy(&self, source: &dyn File, disk: &dyn Disk, db: &Path) -> Result<(), String> {
        let len = source.len().map_err(text)?;
        if len < digest::DIGEST {
            return Err(format!("seek {}: invalid argument", self.source.display()));
        }
        let (len, has_digest) = digest::split(len);
        if !has_digest && !self.skip_hash_check {
            return Err("snapshot missing hash but --skip-hash-check=false".into());
        }
        let target = disk.open(db, Open::Create).map_err(text)?;
        let mut progress = Progress::new("restoring", Some(len));
        digest::read(source, &self.source, !self.skip_hash_check, |at, piece| {
            target.write_at(piece, at).map_err(|e| go::io_error("write", db, &e))?;
            progress.add(piece.len() as u64);
            Ok(())
        })?;
        target.sync().map_err(|e| go::io_error("sync", db, &e))
    }

    /// Puts the new cluster's members in the place of the old one's, in one commit.
    fn rewrite(&self, disk: &Arc<dyn Disk>, db: &Path) -> Result<(), String> {
        let bolt =
            Bolt::open(Arc::clone(disk), db, backend::Options { grow: 0, ..Default::default() })
                .map_err(|e| files::invalid(&e).text)?;
        let snapshot = bolt.snapshot();
        log::info("utl/restore.rs", "Trimming membership information from the backend...", &[]);
        let commit = self.members.len() as u64;
        let mut batch =
            offline::new_cluster(&snapshot, &self.members, commit, TERM).map_err(text)?;
        if self.bump_revision > 0 {
            self.bump(&snapshot, &mut batch)?;
        }
        bolt.commit(&mut batch).map_err(text)?;
        let cluster = format!("{:x}", cluster_id(&self.members));
        for member in &self.members {
            let fields = [
                ("cluster-id", json!(cluster)),
                ("local-member-id", json!("0")),
                ("added-peer-id", json!(format!("{:x}", member.id))),
                ("added-peer-peer-urls", json!(member.peer_urls)),
                ("added-peer-is-learner", json!(false)),
            ];
            log::info("utl/restore.rs", "added member", &fields);
        }
        Ok(())
    }

    fn bump(&self, snapshot: &backend::Snapshot, batch: &mut Batch) -> Result<(), String> {
        let (old, new) =
            offline::bump_revision(snapshot, self.bump_revision, batch).map_err(text)?;
        let fields = [
            ("latest-revision", json!(old)),
            ("bump-amount", json!(self.bump_revision)),
            ("new-latest-revision", json!(new)),
        ];
        log::info("utl/restore.rs", "bumping latest revision", &fields);
        log::info("utl/restore.rs", "marking revision compacted", &[("revision", json!(new))]);
        Ok(())
    }

    /// Where the log is made: with the rest, also where `--wal-dir` names a place in the member's directory.
    fn new_log(&self, disk: &dyn Disk) -> Result<PathBuf, String> {
        let Some(named) = &self.wal_dir else { return Ok(self.work.join("wal")) };
        let member = path::absolute(self.data_dir.join("member")).map_err(text)?;
        let log = match path::absolute(named).map_err(text)?.strip_prefix(&member) {
            Ok(inside) => self.work.join(inside),
            Err(_) => named.clone(),
        };
        if !disk.exists(&log) {
            return Ok(log);
        }
        // It was not there before, so it has what we restore in it. The names are those that etcd has at this point.
        let quoted =
            |name: &String| go::quote(if name == RESTORING { "member" } else { name.as_str() });
        let names: Vec<String> = disk.list(&log).map_err(text)?.iter().map(quoted).collect();
        let named = go::quote(named.to_string_lossy().as_ref());
        Err(format!("expected {named} to be empty, got [{}]", names.join(" ")))
    }

    /// The log of the new cluster: the addition of each member, all committed, and a snapshot behind them.
    fn write_log(&self, disk: &Arc<dyn Disk>, snap_dir: &Path, dir: &Path) -> Result<(), String> {
        let mut members: Vec<&Member> = self.members.iter().collect();
        members.sort_by_key(|m| m.id);
        let voters: Vec<u64> = members.iter().map(|m| m.id).collect();
        let entries: Vec<Entry> =
            members.iter().zip(1..).map(|(m, index)| added(m, index)).collect();
        let commit = entries.len() as u64;
        let conf_state = ConfState { voters: voters.clone(), ..ConfState::default() };

        let records: Vec<MemberRecord> = members.iter().map(|m| MemberRecord::from(*m)).collect();
        let data = encode_v2(&records, &[], None);
        Snapshotter::new(Arc::clone(disk), snap_dir)
            .save(&Snapshot::of(commit, TERM, conf_state.clone(), data))
            .map_err(text)?;

        let metadata = Metadata::of(self.us.id, cluster_id(&self.members)).encode_to_vec();
        if let Some(upper) = dir.parent().filter(|upper| !upper.as_os_str().is_empty()) {
            disk.create_dir_all(upper).map_err(text)?;
        }
        let mut wal =
            Wal::create(Arc::clone(disk), dir, &metadata, wal::Options::default()).map_err(text)?;
        let hard_state = Some(HardState::of(TERM, voters[0], commit));
        wal.append(&wal::Batch { entries, hard_state }).map_err(text)?;
        wal.save_snapshot(commit, TERM, &conf_state).map_err(text)?;
        wal.close().map_err(text)
    }
}

fn added(member: &Member, index: u64) -> Entry {
    let change = ConfChange::of(0, ConfChangeType::ConfChangeAddNode, member.id, member.to_json());
    Entry::typed(EntryType::EntryConfChange, TERM, index, Bytes::from(change.encode_to_vec()))
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

fn parent(dir: &Path) -> &Path {
    dir.parent().filter(|up| !up.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The first directory on the way to this one that is not there, and so the one that cannot be made.
fn first_new(dir: &Path) -> &Path {
    let way = dir.ancestors().filter(|above| !above.as_os_str().is_empty());
    way.take_while(|above| !above.is_dir()).last().unwrap_or(dir)
}

fn not_empty(dir: &Path) -> String {
    let dir = go::quote(dir.to_string_lossy().as_ref());
    format!("data-dir {dir} not empty or could not be read")
}

/// Whether nothing is in it but what a file system of its own has at its root, and what a restore has left that was
/// stopped.
fn is_empty_dir(dir: &Path) -> bool {
    let is_nothing = |entry: std::io::Result<fs::DirEntry>| {
        entry.is_ok_and(|entry| {
            let name = entry.file_name();
            (name == "lost+found" || name == RESTORING) && entry.path().is_dir()
        })
    };
    fs::read_dir(dir).is_ok_and(|mut entries| entries.all(is_nothing))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_printed_as_go_prints_them() {
        let missing = std::io::Error::from_raw_os_error(2);
        assert_eq!(
            go::io_error("open", Path::new("nofile"), &missing),
            "open nofile: no such file or directory"
        );
    }

    /// Another restore may have made it while this one copied the database.
    #[test]
    fn a_log_that_was_not_made_here_stays() {
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path();
        let (source, data_dir, log) = (dir.join("db"), dir.join("data"), dir.join("log"));
        fs::create_dir_all(&log).expect("a directory");
        fs::write(log.join("0.wal"), "").expect("a file");
        let made = Bolt::open(files::disk(), &source, backend::Options::default());
        drop(made.expect("a database"));
        let us = Member::new("m", &["http://localhost:2380".to_owned()], "token", None);
        let restore = Restore {
            source,
            work: data_dir.join(RESTORING),
            data_dir: data_dir.clone(),
            wal_dir: Some(log.clone()),
            members: vec![us.clone()],
            us,
            skip_hash_check: true,
            bump_revision: 0,
        };
        let why = restore.run().expect_err("the log is there");
        assert!(why.ends_with(r#"to be empty, got ["0.wal"]"#), "{why}");
        assert!(log.join("0.wal").exists() && !data_dir.exists());
    }

    #[test]
    fn the_root_of_a_volume_is_empty() {
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path();
        fs::create_dir_all(dir.join("lost+found")).expect("a directory");
        assert!(is_empty_dir(dir));
        fs::write(dir.join("file"), "").expect("a file");
        assert!(!is_empty_dir(dir) && !is_empty_dir(&dir.join("file")));
    }
}
