//! `snapshot restore`: creates the data directory for a member of a new cluster from a snapshot
//! file.
//!
//! The files are built in a temporary directory, which is renamed when it is complete. A failed
//! restore leaves nothing behind, and a non-empty directory is never modified.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{anyhow, bail};
use etch_cli::progress::Progress;
use etch_cli::{Command, Failure, Flag, Matches};
use etch_disk::backend::{self, Backend as _, Batch, Bolt};
use etch_disk::fs::{Disk, File, Open};
use etch_disk::snap::RESTORING;
use etch_disk::wal;
use etch_gotext as go;
use etch_net::{InitialCluster, urls};
use etch_raft_node::restore::{NewDirectory, digest};
use etch_state::members::{Member, cluster_id};
use etch_state::{offline, raise};
use serde_json::json;

use crate::{bump_amount, exit, failed, files, log, salvage, torn};

/// Defines the `snapshot restore` command. `is_own` is false under the names of etcd's tools.
pub fn command(is_own: bool) -> Command {
    Command::new(
        "restore <filename> --data-dir {output dir} [options]",
        "Restores an etcd member snapshot to an etcd directory",
        run,
    )
    .flags(flags(is_own))
}

fn flags(is_own: bool) -> Vec<Flag> {
    let bump = match is_own {
        true => {
            "How much to increase the latest revision after restore; 0 keeps the revision. Required for several members: see `etchutl bump-amount` (default for a single server: an amount from the clock)"
        }
        false => "How much to increase the latest revision after restore",
    };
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
        Flag::uint("bump-revision", 0, bump),
        Flag::switch(
            "mark-compacted",
            "Mark the latest revision after restore as the point of scheduled compaction (required if --bump-revision > 0, disallowed otherwise)",
        ),
    ]
}

/// The members of the new cluster, checked as the server checks them.
fn members(matches: &Matches) -> anyhow::Result<Vec<Member>> {
    let name = matches.text("name");
    let token = matches.text("initial-cluster-token");
    let advertised = urls::parse_list(matches.text("initial-advertise-peer-urls"))?;
    let initial =
        InitialCluster::parse(matches.text("initial-cluster")).map_err(|e| anyhow!(e.text))?;
    initial.urls_of(name).map_err(|e| anyhow!(e.text))?;
    etch_net::check_advertised_blocking(&initial, name, &advertised)?;
    initial.check_urls_differ("initial").map_err(|e| anyhow!(e.text))?;
    let member = |(name, listed)| Member::new(name, &urls::strings(listed), token, None);
    Ok(initial.iter().map(member).collect())
}

/// The parameters of a restore.
struct Restore {
    source: PathBuf,
    data_dir: PathBuf,
    /// The value of `--wal-dir`, if given.
    wal_dir: Option<PathBuf>,
    /// The temporary directory in which the new `member` directory is built.
    work: PathBuf,
    members: Vec<Member>,
    us: Member,
    skip_hash_check: bool,
    /// The amount by which the revision is raised. `None` takes the amount from the clock.
    bump_revision: Option<u64>,
    /// False under the names of etcd's tools.
    has_own_name: bool,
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
    let is_own = matches.program.has_own_name();
    let bump = (!is_own || matches.is_given("bump-revision")).then_some(bump);
    let restore = Restore::plan(source, bump, matches).map_err(failed)?;
    if bump.is_none() && restore.members.len() > 1 {
        return Err(needs_amount(source));
    }
    if is_own {
        salvage::check_needs_no_log(&restore.source)?;
    }
    let fields = [
        ("path", json!(restore.source)),
        ("wal-dir", json!(restore.wal_dir())),
        ("data-dir", json!(restore.data_dir)),
        ("snap-dir", json!(restore.data_dir.join("member").join("snap"))),
        ("initial-memory-map-size", json!(matches.unsigned("initial-memory-map-size"))),
    ];
    log::info("utl/restore.rs", "restoring snapshot", &fields);
    restore.run().map_err(failed)?;
    log::info("utl/restore.rs", "restored snapshot", &fields);
    Ok(())
}

/// Returns the error for a restore of several members without `--bump-revision`. Each member's clock
/// would give another revision.
fn needs_amount(source: &str) -> Failure {
    let source = files::shell_word(Path::new(source));
    let why = format!(
        "a restore for several members needs --bump-revision, with the same number on all members. Run this command \
         once:\n  etchutl bump-amount {source}\nThen repeat the restore on each member with `--bump-revision NUMBER \
         --mark-compacted`. `--bump-revision 0` keeps the revision, but watching clients can then miss changes"
    );
    Failure::new(exit::BAD_ARGS, why)
}

impl Restore {
    /// Validates the flags and the target directories, before anything is written.
    fn plan(source: &str, bump_revision: Option<u64>, matches: &Matches) -> anyhow::Result<Self> {
        let members = members(matches)?;
        let name = matches.text("name");
        let us = members
            .iter()
            .find(|m| m.name == name)
            .cloned()
            .ok_or_else(|| anyhow!("no such member"))?;
        let data_dir = match matches.text("data-dir") {
            "" => PathBuf::from(format!("{name}.etcd")),
            dir => PathBuf::from(dir),
        };
        let has_dir = data_dir.try_exists().map_err(|e| match e.kind() {
            // etcd reports these errors when it creates the directory.
            ErrorKind::NotADirectory | ErrorKind::PermissionDenied => cannot_create(&data_dir, &e),
            _ => anyhow!(go::io_error("stat", &data_dir, &e)),
        })?;
        if has_dir && !is_empty_dir(&data_dir) {
            return Err(not_empty(&data_dir));
        }
        let wal_dir = match matches.text("wal-dir") {
            "" => None,
            dir => Some(PathBuf::from(dir)),
        };
        if let Some(dir) = &wal_dir
            && dir.try_exists().map_err(|e| anyhow!(go::io_error("stat", dir, &e)))?
        {
            let dir = go::quote(dir.to_string_lossy().as_ref());
            bail!("wal-dir {dir} exists");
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
            has_own_name: matches.program.has_own_name(),
        })
    }

    fn wal_dir(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| files::wal_dir(&self.data_dir))
    }

    /// Runs the restore, and removes the partial result on failure.
    fn run(&self) -> anyhow::Result<()> {
        let had_dir = self.data_dir.try_exists();
        let had_dir = had_dir.map_err(|e| anyhow!(go::io_error("stat", &self.data_dir, &e)))?;
        let disk = files::disk();
        let source = disk.open(&self.source, Open::Read);
        let source = source.map_err(|e| anyhow!(go::io_error("open", &self.source, &e)))?;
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

    /// Creates and locks the temporary directory, and removes anything that an interrupted restore
    /// left in it.
    fn take_work(&self, disk: &dyn Disk) -> anyhow::Result<Arc<dyn File>> {
        disk.create_dir_all(&self.work).map_err(|e| cannot_create(&self.data_dir, &e))?;
        let held = disk.open(&self.work, Open::Read)?;
        let left = disk.list(&self.work)?;
        // Network file systems cannot lock a directory. There, proceed only if it is empty.
        if !held.try_lock().unwrap_or(left.is_empty()) {
            return Err(not_empty(&self.data_dir));
        }
        left.iter().try_for_each(|name| disk.remove_dir_all(&self.work.join(name)))?;
        Ok(held)
    }

    fn new_directory(&self) -> NewDirectory<'_> {
        NewDirectory { work: &self.work, members: &self.members, us: self.us.id }
    }

    fn make(&self, source: &dyn File, disk: &Arc<dyn Disk>) -> anyhow::Result<()> {
        let new = self.new_directory();
        disk.create_dir_all(&new.snap_dir())?;
        self.copy(source, disk.as_ref(), &new.database())?;
        self.check(disk.as_ref(), &new.database()).map_err(|e| anyhow!(files::invalid(&e).text))?;
        self.rewrite(disk, &new.database())?;
        let log = self.new_log(disk.as_ref())?;
        let written = new.write_log(disk, &log, wal::Options::default());
        let made = written.and_then(|()| new.publish(disk.as_ref()));
        // Remove the WAL separately, because it may be outside the temporary directory.
        Ok(made.inspect_err(|_| drop(fs::remove_dir_all(&log)))?)
    }

    /// Copies the database to `db` without its trailing SHA-256. Verifies the hash, unless
    /// `--skip-hash-check` is set.
    fn copy(&self, source: &dyn File, disk: &dyn Disk, db: &Path) -> anyhow::Result<()> {
        let len = source.len()?;
        if len < digest::DIGEST {
            bail!("seek {}: invalid argument", self.source.display());
        }
        let (len, has_digest) = digest::split(len);
        if !has_digest && !self.skip_hash_check {
            bail!("snapshot missing hash but --skip-hash-check=false");
        }
        let target = disk.open(db, Open::Create)?;
        let mut progress = Progress::new("restoring", Some(len));
        digest::read(source, &self.source, !self.skip_hash_check, |at, piece| {
            target.write_at(piece, at).map_err(|e| anyhow!(go::io_error("write", db, &e)))?;
            progress.add(piece.len() as u64);
            Ok(())
        })?;
        target.sync().map_err(|e| anyhow!(go::io_error("sync", db, &e)))
    }

    /// Refuses a database that would be restored without some of its data.
    fn check(&self, disk: &dyn Disk, db: &Path) -> io::Result<()> {
        let opened = backend::open_read_only(disk, db);
        if !self.skip_hash_check {
            return torn::check_buckets(&opened?);
        }
        opened.and_then(|copy| torn::check_copy(&copy)).inspect_err(|_| torn::advise())
    }

    /// Replaces the old cluster's members with the new cluster's members, in one commit.
    fn rewrite(&self, disk: &Arc<dyn Disk>, db: &Path) -> anyhow::Result<()> {
        let bolt =
            Bolt::open(Arc::clone(disk), db, backend::Options { grow: 0, ..Default::default() })
                .map_err(|e| anyhow!(files::invalid(&e).text))?;
        let snapshot = bolt.snapshot();
        log::info("utl/restore.rs", "Trimming membership information from the backend...", &[]);
        let mut batch = self.new_directory().rewrite(&snapshot)?;
        if self.has_own_name {
            offline::record_voters(&snapshot, &mut batch);
        }
        match self.bump_revision {
            Some(0) => {}
            Some(amount) => bump(&snapshot, amount, &mut batch)?,
            None => bump_amount::by_clock(&snapshot)
                .and_then(|amount| bump(&snapshot, amount, &mut batch))
                .map_err(|why| {
                    anyhow!("cannot raise the revision: {why}. To keep the revision, add --bump-revision 0")
                })?,
        }
        bolt.commit(&mut batch)?;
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

    /// Returns the directory in which to create the WAL. It is inside the temporary directory,
    /// unless `--wal-dir` is outside `member`.
    fn new_log(&self, disk: &dyn Disk) -> anyhow::Result<PathBuf> {
        let Some(named) = &self.wal_dir else { return Ok(self.work.join("wal")) };
        let log = self.new_directory().log_dir(named)?;
        if !disk.exists(&log).map_err(|e| anyhow!(go::io_error("stat", &log, &e)))? {
            return Ok(log);
        }
        // The WAL directory did not exist earlier, so it overlaps the files being restored. Use the
        // names that etcd's error would list.
        let quoted =
            |name: &String| go::quote(if name == RESTORING { "member" } else { name.as_str() });
        let names: Vec<String> = disk.list(&log)?.iter().map(quoted).collect();
        let named = go::quote(named.to_string_lossy().as_ref());
        Err(anyhow!("expected {named} to be empty, got [{}]", names.join(" ")))
    }
}

fn bump(snapshot: &backend::Snapshot, amount: u64, batch: &mut Batch) -> io::Result<()> {
    let (old, new) = offline::bump_revision(snapshot, amount, batch)?;
    raise::record_bump(snapshot, new, batch)?;
    let fields = [
        ("latest-revision", json!(old)),
        ("bump-amount", json!(amount)),
        ("new-latest-revision", json!(new)),
    ];
    log::info("utl/restore.rs", "bumping latest revision", &fields);
    log::info("utl/restore.rs", "marking revision compacted", &[("revision", json!(new))]);
    Ok(())
}

/// Returns the error for a `member` directory that cannot be created. It names the topmost missing
/// directory, which is the one that `mkdir` fails to create.
fn cannot_create(data_dir: &Path, error: &io::Error) -> anyhow::Error {
    let member = data_dir.join("member");
    let way = member.ancestors().filter(|above| !above.as_os_str().is_empty());
    // Lossy: only chooses the path for the message.
    let first_new = way.take_while(|above| !above.is_dir()).last().unwrap_or(&member);
    anyhow!(go::io_error("mkdir", first_new, error))
}

fn not_empty(dir: &Path) -> anyhow::Error {
    let dir = go::quote(dir.to_string_lossy().as_ref());
    anyhow!("data-dir {dir} not empty or could not be read")
}

/// Returns whether `dir` is empty, apart from `lost+found` and the remains of an interrupted
/// restore.
fn is_empty_dir(dir: &Path) -> bool {
    let is_nothing = |entry: io::Result<fs::DirEntry>| {
        entry.is_ok_and(|entry| {
            let name = entry.file_name();
            // Lossy: after an error the directory does not count as empty.
            (name == "lost+found" || name == RESTORING) && entry.path().is_dir()
        })
    };
    // Lossy: after an error the directory does not count as empty.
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

    /// A concurrent restore may create the WAL directory while this restore copies the database.
    #[test]
    fn a_log_that_was_not_made_here_stays() {
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path();
        let source = dir.join("db");
        let data_dir = dir.join("data");
        let log = dir.join("log");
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
            bump_revision: Some(0),
            has_own_name: false,
        };
        let why = restore.run().expect_err("the log is there").to_string();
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
