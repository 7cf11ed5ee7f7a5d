//! Test fixtures: the peer port answers of a cluster with the members a, b and c.

use etch_cluster::health::{Checks, RepairTest};
use etch_cluster::{Entry, List, MemberStatus, Mode, ProbeResult, Row, State, Status, Survey};

const NAMES: [&str; 3] = ["a", "b", "c"];
pub const CLUSTER: u64 = 0x7c;

pub fn url(name: &str) -> String {
    format!("http://{name}:1")
}

pub fn list(names: &[&str]) -> List {
    let entry = |name: &&str| Entry { name: (*name).into(), url: url(name) };
    List::new(names.iter().map(entry).collect()).expect("a valid list")
}

/// The members have the IDs 1, 2 and 3.
pub fn rows() -> Vec<Row> {
    let row = |(id, name): (u64, &str)| Row {
        id,
        name: name.into(),
        peer_urls: vec![url(name)],
        client_urls: vec![format!("http://{name}:2")],
        is_learner: false,
    };
    (1..).zip(NAMES).map(row).collect()
}

pub fn empty(name: &str) -> Status {
    let version = "1.2.3".into();
    let list = list(&NAMES);
    let repair = Some(RepairTest::default());
    let checks = Checks { repair, read_age_ms: Some(0), ..Checks::default() };
    Status {
        name: name.into(),
        url: url(name),
        version,
        list,
        checks,
        mode: Mode::AutoJoin,
        state: State::Empty,
        ..Status::default()
    }
}

/// A voter whose log ends at `index`, all of it applied.
pub fn voter(name: &str, leader: u64, index: u64) -> Status {
    let member = MemberStatus {
        cluster: CLUSTER,
        id: rows().iter().find(|row| row.name == name).map_or(0, |row| row.id),
        leader,
        term: 4,
        last_term: 4,
        last_index: index,
        applied: index,
        db_size: 20_480,
        members: rows(),
        ..MemberStatus::default()
    };
    Status { state: State::Voter, member: Some(member), ..empty(name) }
}

pub fn etch(status: Status) -> ProbeResult {
    ProbeResult::Etch(Box::new(status))
}

pub fn silent() -> ProbeResult {
    ProbeResult::Silent("connection refused".into())
}

/// Builds a survey from the answers of the members a, b and c.
pub fn survey(answers: [ProbeResult; 3]) -> Survey {
    Survey { list: list(&NAMES), answers: NAMES.map(url).into_iter().zip(answers).collect() }
}
