//! The tail of the log: cut at each byte, and with every subset of its sectors that are not
//! flushed. Over twenty workloads.

use anyhow::{anyhow, bail};
use etch_disk::fs::mem::{Crash, MemDisk};
use etch_disk::fs::{Disk, Open};
use etch_disk::wal;

use crate::check::Tally;
use crate::model::Request;
use crate::world::{Known, SEGMENT, World, wal_dir};

/// How many workloads there are.
pub const WORKLOADS: usize = 20;
/// The maximum number of unsynced sectors in a workload. The test tries all of their subsets, which is 4,096 at the
/// most.
const UNITS: usize = 12;
/// The approximate WAL overhead per request, in bytes.
const FRAME: usize = 70;

/// The lengths of a workload's values. Records end before, at and behind the borders of sectors.
const SIZES: [&[usize]; WORKLOADS] = [
    &[0, 1, 2, 3],
    &[10, 20, 30],
    &[400],
    &[430, 430],
    &[460, 470, 480],
    &[500, 10],
    &[600, 600, 600],
    &[1000],
    &[10, 1500, 10],
    &[1500, 10, 1500],
    &[2500],
    &[3000, 1],
    &[484, 484, 484, 100],
    &[3, 3, 3, 2600],
    &[900, 800, 700],
    &[1024, 1024],
    &[2048, 100, 100],
    &[5, 5, 5, 5, 5, 5],
    &[350, 351, 352, 353],
    &[1400, 1400],
];

/// The requests of a workload: puts of its lengths, and other requests between them.
fn requests(world: &World, number: usize) -> Vec<Request> {
    let mut requests = Vec::new();
    for (at, size) in SIZES[number].iter().enumerate() {
        requests.push(Request::Put { key: "a", value: vec![at as u8 + 1; *size], lease: 0 });
        match (number + at) % 8 {
            0 => requests.push(Request::Delete("b")),
            1 => requests.push(Request::Txn(["txn", "b", "c"])),
            2 => requests.push(Request::Revoke(5)),
            3 => requests.push(Request::Compact(world.model().revision)),
            4 => requests.push(Request::Revoke(99)),
            _ => {}
        }
    }
    requests
}

/// Returns a member with data, at the start of a WAL segment, with no commit or raft snapshot due.
pub fn begin() -> World {
    let mut world = World::new();
    world.save_snapshot();
    world.put("fill", vec![1; SEGMENT as usize]);
    world.commit();
    world
}

/// Returns additional puts with about the value lengths of workload `number`, so that they and `requests` together fill
/// up to about `sectors` WAL sectors.
fn more(number: usize, requests: &[Request], sectors: usize) -> Vec<Request> {
    let mut bytes: usize = requests.iter().map(|r| r.encode().1.len() + FRAME).sum();
    let mut more = Vec::new();
    for size in SIZES[number].iter().cycle().map(|size| size + 100) {
        bytes += size + FRAME;
        if bytes > sectors * 512 {
            break;
        }
        more.push(Request::Put { key: "more", value: vec![9; size], lease: 0 });
    }
    more
}

/// Writes a workload to the WAL without syncing, and checks recovery from a power failure for every subset of sectors
/// that may have reached the disk. Returns the number of subsets.
pub fn subsets(number: usize, tally: &mut Tally) -> anyhow::Result<u64> {
    let first = requests(&begin(), number);
    let mut more = more(number, &first, UNITS - number % 4);
    let (world, units) = loop {
        let mut world = begin();
        // Propose all requests in one iteration of the node, because the node starts no WAL write while an earlier
        // write is unsynced.
        first.iter().chain(&more).for_each(|request| world.propose(request.clone()));
        world.turn();
        world.write_log();
        let units = world.disk.disk.unsynced();
        if units <= UNITS {
            break (world, units);
        }
        more.pop().ok_or_else(|| anyhow!("workload {number}: {units} units"))?;
    };
    let disk = &world.disk.disk;
    let known = world.known();
    if units < 3 || known.models.len() != first.len() + more.len() + 1 {
        bail!("workload {number}: {units} units, {} requests", known.models.len());
    }
    for subset in 0..1u64 << units {
        tally
            .case(&disk.crash(Crash::Subset(subset)), &known)
            .map_err(|e| anyhow!("workload {number}, subset {subset:b} of {units}: {e}"))?;
    }
    Ok(1 << units)
}

/// Truncates the WAL at each byte of a workload, and checks that all requests before the cut
/// survive.
pub fn cuts(number: usize, tally: &mut Tally) -> anyhow::Result<u64> {
    let mut world = begin();
    // Where each request's write ends.
    let seq = world.log.wal().tail_seq();
    let mut ends = vec![world.log.wal().tail_bytes()];
    for request in requests(&world, number) {
        world.ask(request);
        ends.push(world.log.wal().tail_bytes());
    }
    if world.log.wal().tail_seq() != seq {
        bail!("workload {number} does not lie in one segment");
    }
    let end = ends[ends.len() - 1];
    let name = wal::segments(&world.disk.disk, &wal_dir())?;
    let path = &name[name.len() - 1].path;
    let left = |change: &dyn Fn(&dyn etch_disk::fs::File)| -> MemDisk {
        let disk = world.disk.disk.crash(Crash::KeepAll);
        change(disk.open(path, Open::Write).expect("it is there").as_ref());
        disk
    };
    let known = |whole: u64| -> Known {
        let answered = ends.iter().rposition(|end| *end <= whole).unwrap_or(0);
        let models = world.models[answered..].to_vec();
        Known { revision: models[0].revision, models }
    };
    for cut in ends[0]..=end {
        let disk = left(&|file| file.set_len(cut).expect("there is room"));
        let told = |e| anyhow!("workload {number}, cut at {cut}: {e}");
        tally.case(&disk, &known(cut)).map_err(told)?;
    }
    for sector in ends[0].div_ceil(512)..end.div_ceil(512) {
        let at = sector * 512;
        let told = |e| anyhow!("workload {number}, zeros at {at}: {e}");
        let one = left(&|file| file.write_at(&[0; 512], at).expect("there is room"));
        tally.case(&one, &known(at)).map_err(told)?;
        let rest = vec![0; (SEGMENT - at) as usize];
        let all = left(&|file| file.write_at(&rest, at).expect("there is room"));
        tally.case(&all, &known(at)).map_err(told)?;
    }
    Ok(end - ends[0])
}
