//! `inspect`: prints the raft position and the history of stopped members and of snapshot files, so
//! that copies can be compared without a leader or credentials.

mod ranking;

use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::anyhow;
use etch_api::pb::etcdserverpb::Metadata;
use etch_cli::{Command, Failure, Flag, Matches, print_line};
use etch_disk::backend::Snapshot;
use etch_disk::fs::File;
use etch_disk::wal;
use etch_raft_node::restore::digest;
use etch_state::copies::CopyPosition;
use etch_state::members::Members;
use prost::Message as _;
use serde_json::{Value, json};

use crate::doctor::log::{LogSummary, Start};
use crate::{exit, failed, files, print, torn};

const LONG: &str = "\
Compares copies of the data: snapshot files, and the data directories of stopped members, observers and read replicas.
It prints a row for each copy, and marks the newest copy of each history. Raising the revision begins a new history.
No file is changed.

For the data directory of one member, it prints the details instead. Copies with the same cluster ID and the same last
raise have the same history. Among those, the highest last term wins, and then the highest last index. The revision and
the members are those at the applied index.
";

const EXAMPLE: &str = "  etchutl inspect /var/lib/etcd
  etchutl inspect /var/lib/etcd /mnt/replica backup.db";

/// Defines the `inspect` command.
pub fn command() -> Command {
    let short = "Prints the term, index and history of data directories and snapshots, and marks the newest";
    let wal_dir =
        Flag::text("wal-dir", "", "Path to the WAL directory (use <data-dir> if none given)");
    Command::new("inspect <data-dir or snapshot>...", short, run)
        .long(LONG)
        .example(EXAMPLE)
        .own()
        .flags(vec![wal_dir])
}

/// One output field: its heading, its JSON name and its value.
type Fact = (&'static str, &'static str, Value);

fn run(matches: &Matches) -> Result<(), Failure> {
    print::check_format(matches)?;
    let is_dir = |path: &&String| files::is_dir(Path::new(path)).unwrap_or(false);
    if !matches.text("wal-dir").is_empty() && matches.args.iter().filter(is_dir).count() > 1 {
        return Err(Failure::new(exit::BAD_ARGS, "--wal-dir fits only one data directory"));
    }
    match &matches.args[..] {
        [] => Err(failed("requires at least 1 arg(s), only received 0")),
        [dir] if is_dir(&dir) && files::has_member(Path::new(dir)) => {
            let member = files::open_member(Path::new(dir), matches)?;
            show(matches, &Inspected::of_member(member)?.details)
        }
        _ => ranking::run(matches),
    }
}

/// A copy of the data, opened for reading.
pub struct Inspected {
    /// The position at the end of the copy's log, or of its database if it has no log.
    pub position: CopyPosition,
    /// The highest index that is known to be committed.
    pub commit: u64,
    /// The output for a single data directory. Empty for a snapshot file.
    details: Vec<Fact>,
    database: Snapshot,
    lock: Arc<dyn File>,
}

impl Inspected {
    fn of_file(path: &Path, matches: &Matches) -> Result<Self, Failure> {
        let (database, lock) = files::open_to_read(path, matches)?;
        // A database from a data directory has no checksum at its end.
        if digest::split(lock.len().map_err(failed)?).1 {
            digest::read(lock.as_ref(), path, true, |_, _| Ok(())).map_err(failed)?;
        }
        let position =
            torn::check_buckets(&database).and_then(|()| CopyPosition::read(&database, None));
        let position = position.map_err(|why| files::invalid(&why))?;
        Ok(Self { commit: position.applied, position, details: Vec::new(), database, lock })
    }

    /// Reads the database and the log of a stopped member.
    pub fn of_member(member: files::Member) -> Result<Self, Failure> {
        let files::Member { database, lock, snap_dir, wal_dir } = member;
        let (position, commit, details) = read(&database, &wal_dir, &snap_dir).map_err(failed)?;
        Ok(Self { position, commit, details, database, lock })
    }
}

/// Returns the position of a member, its commit index, and the details for the output.
fn read(
    database: &Snapshot,
    wal_dir: &Path,
    snap_dir: &Path,
) -> anyhow::Result<(CopyPosition, u64, Vec<Fact>)> {
    let disk = files::disk();
    let start = Start::find(&disk, wal_dir, snap_dir)?;
    let mut summary = LogSummary::default();
    let log = wal::replay(disk.as_ref(), wal_dir, &start.note, &mut summary)?;
    let ids = Metadata::decode(log.metadata).map_err(|e| anyhow!("metadata of the log: {e}"))?;
    let last = start.note.index() + summary.len();
    let invalid = |e: io::Error| anyhow!(files::invalid(&e).text);
    let members = Members::load(database).map_err(invalid)?;
    let stored = CopyPosition::read(database, Some(ids.cluster_id())).map_err(invalid)?;
    let mut position = CopyPosition { term: start.term(&summary, last), index: last, ..stored };
    // The database of a new member may have no table of members yet.
    position.history.members.insert(ids.node_id());
    let applied = position.applied;
    // After a crash, the WAL's commit index can be behind the database, which has only committed entries.
    let commit = log.hard_state.commit().max(applied);
    // Up to etcd 3.5, names are only in the log.
    let published = start.attributes(&summary, last);
    let name = |id| {
        let stored = || members.get(id).map(|member| member.name.clone());
        published
            .get(&id)
            .map(|attributes| attributes.name.clone())
            .or_else(stored)
            .unwrap_or_default()
    };
    let list = members.iter().map(|member| {
        json!({
            "id": format!("{:x}", member.id),
            "name": name(member.id),
            "peerURLs": member.peer_urls,
            "isLearner": member.is_learner,
        })
    });
    let details = vec![
        ("Name", "name", name(ids.node_id()).into()),
        ("Member ID", "memberID", format!("{:x}", ids.node_id()).into()),
        ("Cluster ID", "clusterID", format!("{:x}", ids.cluster_id()).into()),
        ("Last term", "lastTerm", position.term.into()),
        ("Last index", "lastIndex", last.into()),
        ("Commit index", "commitIndex", commit.into()),
        ("Applied index", "appliedIndex", applied.into()),
        ("Revision", "revision", position.revision.into()),
        ("Members", "members", list.collect()),
        ("Removed", "removed", members.removed().map(|id| format!("{id:x}")).collect()),
        ("Last raise", "lastRaise", (*position.history.raised_to.end()).into()),
    ];
    Ok((position, commit, details))
}

fn show(matches: &Matches, facts: &[Fact]) -> Result<(), Failure> {
    let headings: Vec<&str> = facts.iter().map(|(heading, ..)| *heading).collect();
    let row: Vec<String> = facts.iter().map(|(.., value)| text(value)).collect();
    if matches.text("write-out") == "simple" {
        let line = |(heading, text): (&&str, &String)| {
            let text = text.replace('\n', &format!("\n{:15}", ""));
            format!("{:15}{text}", format!("{heading}:")).trim_end().to_owned()
        };
        return print_line(&headings.iter().zip(&row).map(line).collect::<Vec<_>>().join("\n"));
    }
    print::print(matches, &headings, &row, &object(facts).to_string(), &fields(facts))
}

fn object(facts: &[Fact]) -> Value {
    facts.iter().map(|(_, name, value)| (*name, value.clone())).collect()
}

fn fields(facts: &[Fact]) -> String {
    let lines = facts.iter().map(|(heading, _, value)| format!("\"{heading}\" : {value}"));
    lines.collect::<Vec<_>>().join("\n")
}

/// Formats a value for text output. The member list gets one line per member.
fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(list) => list.iter().map(text).collect::<Vec<_>>().join("\n"),
        Value::Object(member) => {
            let urls = text(&member["peerURLs"]).replace('\n', ",");
            let learner = if member["isLearner"] == true { " (learner)" } else { "" };
            format!("{} {}={urls}{learner}", text(&member["id"]), text(&member["name"]))
        }
        Value::Null => "-".into(),
        other => other.to_string(),
    }
}
