//! Large stores, also beyond the machine's memory. etch fills the store once; then etch and etcd
//! start on those files in turn, and take the same loads.

mod objects;
mod phases;

use std::str::FromStr;
use std::thread;

use anyhow::anyhow;
use etch_api::pb::etcdserverpb as pb;

use self::phases::{AIMS, Run};
use crate::call;
use crate::closed::{self, Lane, Until};
use crate::engine::Engine;
use crate::loads::{COMPACT, TXN};
use crate::measure::Sample;
use crate::options::Options;
use crate::rounds::Round;
use crate::server::{Server, Subject};
use crate::table;

/// The stages of the fill. They have equal size, and each also updates older objects.
const STAGES: u64 = 16;
/// The fill stages after which a background compaction starts, so that the file has reused free
/// pages.
const COMPACTED_STAGES: [u64; 3] = [2, 4, 8];
/// The objects that a stage creates for each one that it updates.
const UPDATE_SHARE: u64 = 10;
/// The approximate size of an object in the database file, in bytes.
const OBJECT_BYTES: u64 = 5200;

/// The member count and size of a large store.
#[derive(Clone, Copy)]
pub struct Store {
    members: usize,
    gib: u64,
}

impl FromStr for Store {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (members, gib) = text.split_once('x').unwrap_or(("1", text));
        match (members.parse(), gib.parse()) {
            (Ok(members @ 1..=7), Ok(gib @ 1..=256)) => Ok(Self { members, gib }),
            _ => Err(anyhow!("--large: `{text}` is neither GIB nor MEMBERSxGIB")),
        }
    }
}

/// Fills a store, measures both servers on it, and deletes it. Returns the table.
pub fn run(store: Store, [etcd, etch]: &[Subject; 2], options: &Options) -> anyhow::Result<String> {
    let bytes = store.gib * options.scale.gib;
    let mut server = Server::start(etch, &options.dir)?;
    server.add_flag(format!("--quota-backend-bytes={}", 2 * bytes + (1 << 30)));
    server.begin(store.members)?;
    let objects = fill(&server, bytes)?;
    let gib = server.status()?.db_size as f64 / f64::from(1 << 30);
    let mut measure = |subject: &Subject| {
        let time = options.scale.time;
        let mut run = Run { server: &mut server, subject, objects, time, sample: Sample::new() };
        (run.all(), run.sample)
    };
    let (ended, ours) = measure(etch);
    ended.map_err(|why| anyhow!("a large store on etch: {why}"))?;
    let (ended, theirs) = measure(etcd);
    let note = ended.err().map(|why| format!(" etcd has not finished: {why}."));
    let of_etcd =
        |measure| theirs.iter().find(|(m, _)| *m == measure).map_or(f64::NAN, |(_, v)| *v);
    let round: Round = ours.into_iter().map(|(m, value)| (m, of_etcd(m), value)).collect();
    let name = format!("{}x{}", store.members, store.gib);
    let about = format!(
        "{objects} objects, {gib:.1} GiB.{} Repeat: `cargo xtask bench --large {name}`",
        note.unwrap_or_default()
    );
    Ok(table::section(&format!("large {name}"), &about, AIMS, &[round]))
}

/// Writes until the database has this size, and returns the number of objects.
fn fill(server: &Server, bytes: u64) -> anyhow::Result<u64> {
    let addr = server.addr();
    let mut objects = 0;
    thread::scope(|scope| {
        let mut compactions = Vec::new();
        for stage in 1..=STAGES {
            let before = objects;
            let target = bytes / STAGES * stage;
            while let Some(missing) = target.checked_sub(server.status()?.db_size as u64) {
                let txns = (missing / OBJECT_BYTES / objects::PER_TXN).max(16);
                let mut next = objects..;
                write(server, txns, move || next.next().unwrap_or_default())?;
                objects += txns * objects::PER_TXN;
            }
            update(server, objects, (objects - before) / UPDATE_SHARE)?;
            eprintln!("large: {objects} objects, {} MiB", server.status()?.db_size >> 20);
            if COMPACTED_STAGES.contains(&stage) {
                let request = compaction(server)?;
                let compact =
                    move || call::unary::<pb::CompactionResponse>(addr, COMPACT, &request);
                compactions.push(scope.spawn(compact));
            }
        }
        for compaction in compactions {
            compaction.join().map_err(|_| anyhow!("a compaction has panicked"))??;
        }
        Ok(objects)
    })
}

/// Updates about `count` objects, from all over the file.
fn update(server: &Server, objects: u64, count: u64) -> anyhow::Result<()> {
    // With a prime as the step, no transaction has a key twice.
    let mut at = revision(server)? as u64;
    write(server, (count / objects::PER_TXN).max(1), move || {
        at += 1_000_003;
        at % objects
    })
}

fn write(server: &Server, txns: u64, next: impl FnMut() -> u64 + 'static) -> anyhow::Result<()> {
    let lane = Lane { path: TXN, connections: 4, streams: 4, requests: objects::txns(next) };
    closed::run(&mut Engine::connect(server.addr(), 4)?, vec![lane], Until::Calls(txns)).map(drop)
}

fn revision(server: &Server) -> anyhow::Result<i64> {
    Ok(server.status()?.header.unwrap_or_default().revision)
}

/// Builds a physical compaction request for the current revision.
fn compaction(server: &Server) -> anyhow::Result<pb::CompactionRequest> {
    Ok(pb::CompactionRequest { revision: revision(server)?, physical: true })
}
