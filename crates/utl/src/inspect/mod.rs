//! `inspect`: prints the raft position and the history of stopped members and of snapshot files, so
//! that copies can be compared without a leader or credentials.

mod ranking;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::anyhow;
use etch_cli::{Command, Failure, Flag, Matches, print_line};
use etch_disk::backend::Snapshot;
use etch_disk::fs::File;
use etch_raft_node::directory::{Pending, Purpose, Report};
use etch_raft_node::restore::digest;
use etch_state::copies::CopyPosition;
use etch_state::members::Members;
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
            show(matches, &Inspected::of_member(Path::new(dir), matches)?.details)
        }
        _ => ranking::run(matches),
    }
}

/// A copy of the data, opened for reading.
struct Inspected {
    /// The position at the end of the copy's log, or of its database if it has no log.
    position: CopyPosition,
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
        Ok(Self { position, details: Vec::new(), database, lock })
    }

    /// Reads the database and the log of a stopped member.
    fn of_member(dir: &Path, matches: &Matches) -> Result<Self, Failure> {
        let files::Member { report, database, lock } =
            files::open_member(dir, matches, Purpose::Recover)?;
        let (position, details) =
            read(&report, &database, &files::snap_dir(dir)).map_err(failed)?;
        Ok(Self { position, details, database, lock })
    }
}

/// Returns the position of a member, and the details for the output.
fn read(
    report: &Report,
    database: &Snapshot,
    snap_dir: &Path,
) -> anyhow::Result<(CopyPosition, Vec<Fact>)> {
    let invalid = |e: io::Error| anyhow!(files::invalid(&e).text);
    let members = match &report.restored_members[..] {
        [] => Members::load(database).map_err(invalid)?,
        restored => restored.iter().cloned().collect(),
    };
    let log = report.own_log().ok_or_else(|| anyhow!("there is no log"))?;
    let ids = log.identity.ok_or_else(|| anyhow!("the log has no member ID"))?;
    let stored = CopyPosition::read(database, Some(ids.cluster)).map_err(invalid)?;
    let term = log.term_at(log.last).unwrap_or(0);
    let mut position = CopyPosition { term, index: log.last, ..stored };
    // The database of a new member may have no table of members yet.
    position.history.members.insert(ids.member);
    let applied = position.applied;
    // After a crash, the WAL's commit index can be behind the database, which has only committed entries.
    let commit = log.commit.max(applied);
    // Up to etcd 3.5, names are only in the log.
    let mut published = BTreeMap::new();
    if report.pending != Some(Pending::Recovery) {
        let disk = files::disk();
        let start = Start::among(&disk, snap_dir, vec![log.start.clone()])?;
        published = start.attributes(&LogSummary::read(disk.as_ref(), &log.dir, &start)?, log.last);
    }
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
        ("Name", "name", name(ids.member).into()),
        ("Member ID", "memberID", format!("{:x}", ids.member).into()),
        ("Cluster ID", "clusterID", format!("{:x}", ids.cluster).into()),
        ("Last term", "lastTerm", position.term.into()),
        ("Last index", "lastIndex", position.index.into()),
        ("Commit index", "commitIndex", commit.into()),
        ("Applied index", "appliedIndex", applied.into()),
        ("Revision", "revision", position.revision.into()),
        ("Members", "members", list.collect()),
        ("Removed", "removed", members.removed().map(|id| format!("{id:x}")).collect()),
        ("Last raise", "lastRaise", (*position.history.raised_to.end()).into()),
    ];
    Ok((position, details))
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
