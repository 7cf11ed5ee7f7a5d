//! `inspect`: prints the raft position and revision of a stopped member, so that members can be
//! compared without a leader or credentials.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use etch_api::pb::etcdserverpb::Metadata;
use etch_cli::{Args, Command, Failure, Flag, Matches, print_line};
use etch_disk::backend::Snapshot;
use etch_disk::wal;
use etch_state::members::Members;
use etch_state::offline;
use prost::Message as _;
use serde_json::{Value, json};

use crate::doctor::log::{LogSummary, Start};
use crate::{doctor, exit, files, print};

const EXAMPLE: &str = "  # After a lost quorum, run it for each remaining member. The one with the highest last term, and among
  # those the highest last index, has the newest data. Revision and members are those at the applied index.
  etchutl inspect /var/lib/etcd";

/// Defines the `inspect` command.
pub fn command() -> Command {
    let short = "Prints the last term and index, the revision and the members of a stopped member";
    let wal_dir =
        Flag::text("wal-dir", "", "Path to the WAL directory (use <data-dir> if none given)");
    Command::new("inspect <data-dir>", short, run)
        .example(EXAMPLE)
        .own()
        .args(Args::Exactly(1))
        .flags(vec![wal_dir])
}

/// One output field: its heading, its JSON name and its value.
type Fact = (&'static str, &'static str, Value);

fn run(matches: &Matches) -> Result<(), Failure> {
    print::check_format(matches)?;
    let dir = Path::new(&matches.args[0]);
    files::must_exist(dir)?;
    // Ignore a permission error here, because opening the database reports it more clearly.
    if !files::is_dir(dir)? || matches!(dir.join("member").try_exists(), Ok(false)) {
        return Err(Failure::new(exit::ERROR, doctor::no_member(dir)));
    }
    let wal_dir = match matches.text("wal-dir") {
        "" => files::wal_dir(dir),
        wal_dir => PathBuf::from(wal_dir),
    };
    let (database, _lock) = files::open_to_read(&files::db_path(dir), matches)?;
    let facts = read(&database, &wal_dir, &dir.join("member").join("snap"));
    show(matches, &facts.map_err(|why| Failure::new(exit::ERROR, why))?)
}

fn read(database: &Snapshot, wal_dir: &Path, snap_dir: &Path) -> anyhow::Result<Vec<Fact>> {
    let disk = files::disk();
    let start = Start::find(&disk, wal_dir, snap_dir)?;
    let mut summary = LogSummary::default();
    let log = wal::replay(disk.as_ref(), wal_dir, &start.note, &mut summary)?;
    let ids = Metadata::decode(log.metadata).map_err(|e| anyhow!("metadata of the log: {e}"))?;
    let last = start.note.index() + summary.len();
    let invalid = |e: io::Error| anyhow!(files::invalid(&e).text);
    let members = Members::load(database).map_err(invalid)?;
    let applied = offline::consistent_index(database).map_err(invalid)?;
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
    Ok(vec![
        ("Name", "name", name(ids.node_id()).into()),
        ("Member ID", "memberID", format!("{:x}", ids.node_id()).into()),
        ("Cluster ID", "clusterID", format!("{:x}", ids.cluster_id()).into()),
        ("Last term", "lastTerm", start.term(&summary, last).into()),
        ("Last index", "lastIndex", last.into()),
        // After a crash, the WAL's commit index can be behind the database, which has only committed entries.
        ("Commit index", "commitIndex", log.hard_state.commit().max(applied).into()),
        ("Applied index", "appliedIndex", applied.into()),
        ("Revision", "revision", revision(database).map_err(invalid)?.into()),
        ("Members", "members", list.collect()),
    ])
}

/// Returns the revision that a server would report. The last row is not enough, because a
/// compaction can remove the row of the newest revision.
fn revision(database: &Snapshot) -> io::Result<i64> {
    use etch_state::mvcc::file_scan::{FileScan, KEYS_PER_PASS};
    Ok(FileScan::new(database.clone(), KEYS_PER_PASS)?.revision())
}

fn show(matches: &Matches, facts: &[Fact]) -> Result<(), Failure> {
    let headings: Vec<&str> = facts.iter().map(|(heading, ..)| *heading).collect();
    let row: Vec<String> = facts.iter().map(|(.., value)| text(value)).collect();
    if matches.text("write-out") == "simple" {
        let line = |(heading, text): (&&str, &String)| {
            format!("{:15}{}", format!("{heading}:"), text.replace('\n', &format!("\n{:15}", "")))
        };
        return print_line(&headings.iter().zip(&row).map(line).collect::<Vec<_>>().join("\n"));
    }
    let json: Value = facts.iter().map(|(_, name, value)| (*name, value.clone())).collect();
    let fields: Vec<String> =
        facts.iter().map(|(heading, _, value)| format!("\"{heading}\" : {value}")).collect();
    print::print(matches, &headings, &row, &json.to_string(), &fields.join("\n"))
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
        other => other.to_string(),
    }
}
