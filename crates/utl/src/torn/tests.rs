//! Generates files whose pages come from different commits, and counts those that pass the checks.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use etch_api::internal::{RequestKind, encode_entry};
use etch_api::pb::etcdserverpb::{self as pb, request_op::Request};
use etch_api::pb::mvccpb::KeyValue;
use etch_disk::backend::{Backend as _, Bolt, Options, open_read_only};
use etch_disk::fs::{Disk as _, MemDisk, Open};
use etch_state::{State, StateConfig, offline};
use prost::Message;

use super::*;

const PAGE: usize = 4096;
const KEYS: usize = 300;
const COMMITS: usize = 60;
const COPIES: usize = 1000;

/// A xorshift generator.
struct Dice(u64);

impl Dice {
    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % end as u64) as usize
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Load {
    /// Each commit has one put.
    Puts,
    /// Each commit has several transactions with puts and deletes, and grants leases.
    Transactions,
    /// The same, and the history is compacted every ten commits.
    Compactions,
    /// No client writes, and the file shrinks after a compaction.
    Shrinking,
}

/// A state machine over a file in memory.
struct Member {
    disk: Arc<MemDisk>,
    bolt: Arc<Bolt>,
    state: State,
    dice: Dice,
}

impl Member {
    fn new() -> Self {
        let disk = Arc::new(MemDisk::new());
        let options = Options { grow: 0, ..Options::default() };
        let bolt = Bolt::open(disk.clone(), Path::new("/db"), options).unwrap();
        let state = State::open(bolt.clone(), &StateConfig::default()).unwrap();
        Self { disk, bolt, state, dice: Dice(7) }
    }

    fn apply(&mut self, kind: RequestKind, request: &impl Message) {
        let entry = encode_entry(1, kind, &request.encode_to_vec());
        self.state.apply([(self.state.index() + 1, 1, &entry)].into_iter(), &mut Vec::new());
    }

    /// Changes `count` neighbouring keys in one transaction.
    fn write(&mut self, count: usize) {
        let first = self.dice.below(KEYS);
        let op = |number: usize| {
            let key = number.to_string().into();
            let value = vec![self.dice.below(256) as u8; 20 + self.dice.below(600)].into();
            let request = if count > 1 && self.dice.below(8) == 0 {
                Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
            } else {
                Request::RequestPut(pb::PutRequest { key, value, ..Default::default() })
            };
            pb::RequestOp { request: Some(request) }
        };
        let success = (first..first + count).map(op).collect();
        self.apply(RequestKind::Txn, &pb::TxnRequest { success, ..Default::default() });
    }

    fn compact(&mut self, kept: i64) {
        let revision = self.state.store().revision() - kept;
        self.apply(RequestKind::Compaction, &pb::CompactionRequest { revision, physical: false });
    }

    fn commit(&mut self) {
        for _ in 0..4 {
            self.state.compaction_step(100).unwrap();
        }
        let (mut batch, revision) = self.state.take_commit();
        self.bolt.commit(&mut batch).unwrap();
        self.state.committed(revision);
    }

    fn step(&mut self, load: Load, number: usize) {
        match load {
            Load::Puts => self.write(1),
            Load::Transactions | Load::Compactions => {
                (0..=self.dice.below(3)).for_each(|extra| self.write(2 + extra));
                let id = self.dice.below(1 << 30) as i64;
                self.apply(RequestKind::LeaseGrant, &pb::LeaseGrantRequest { id, ttl: 60 });
                if load == Load::Compactions && number.is_multiple_of(10) {
                    self.compact(20);
                }
            }
            Load::Shrinking if number == 0 => self.compact(0),
            Load::Shrinking if self.state.is_compacting() => {}
            Load::Shrinking => {
                self.bolt.shrink(2).unwrap();
                return;
            }
        }
        self.commit();
    }

    fn file(&self) -> Vec<u8> {
        let file = self.disk.open(Path::new("/db"), Open::Read).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        assert_eq!(file.read_at(&mut bytes, 0).unwrap(), bytes.len());
        bytes
    }
}

/// Returns the file after each commit.
fn commits(load: Load) -> Vec<Vec<u8>> {
    let mut member = Member::new();
    for _ in 0..20 {
        (0..KEYS / 10).for_each(|_| member.write(1));
        member.commit();
    }
    let step = |number| {
        member.step(load, number);
        member.file()
    };
    (0..COMMITS).map(step).collect()
}

/// Reads the file from its start to its end, as `cp` does, while up to 12 commits happen.
fn copy(commits: &[Vec<u8>], dice: &mut Dice) -> Vec<u8> {
    let count = 1 + dice.below(12);
    let first = dice.below(commits.len() - count);
    let pages = commits[first].len() / PAGE;
    let moments: Vec<usize> = (0..count).map(|_| 2 + dice.below(pages - 2)).collect();
    let read = |page: usize| {
        let done = moments.iter().filter(|moment| **moment <= page).count();
        commits[first + done].get(page * PAGE..(page + 1) * PAGE)
    };
    (0..).map_while(read).collect::<Vec<_>>().concat()
}

/// Takes the file of one commit, and a quarter of its pages from one of the next 12 commits, as a program
/// may that does not read in order.
fn mix(commits: &[Vec<u8>], dice: &mut Dice) -> Vec<u8> {
    let count = 1 + dice.below(12);
    let first = dice.below(commits.len() - count);
    let mut file = commits[first].clone();
    for (page, later) in file.chunks_mut(PAGE).zip(commits[first + count].chunks(PAGE)).skip(2) {
        if dice.below(4) == 0 {
            page.copy_from_slice(later);
        }
    }
    file
}

/// The live keys, each with the checksum of its value.
type Keys = BTreeMap<Vec<u8>, u32>;

fn checked_keys(file: &[u8]) -> io::Result<Keys> {
    let disk = MemDisk::new();
    disk.open(Path::new("/db"), Open::Create).unwrap().write_at(file, 0).unwrap();
    let snapshot = open_read_only(&disk, Path::new("/db"))?;
    check_copy(&snapshot)?;
    let mut keys = Keys::new();
    let listed = offline::live_keys(&snapshot, &mut |kv| {
        keys.insert(kv.key.to_vec(), crc32c::crc32c(kv.value));
        Ok(())
    });
    listed.expect("a file that has passed can be read");
    Ok(keys)
}

#[derive(Debug, Default)]
struct Counts {
    refused: usize,
    /// Copies that pass with the keys and values of a commit.
    right: usize,
    /// Copies that pass with the keys or values of no commit.
    wrong: usize,
    /// The wrong copies that have lost more than half of the keys.
    mostly_lost: usize,
}

fn count(load: Load) -> Counts {
    let commits = commits(load);
    let states: Vec<Keys> =
        commits.iter().map(|file| checked_keys(file).expect("a whole file passes")).collect();
    let mut dice = Dice(11);
    let mut counts = Counts::default();
    for tear in [copy, mix].repeat(COPIES / 2) {
        match checked_keys(&tear(&commits, &mut dice)) {
            Err(_) => counts.refused += 1,
            Ok(keys) if states.contains(&keys) => counts.right += 1,
            Ok(keys) => {
                counts.wrong += 1;
                counts.mostly_lost += usize::from(keys.len() < states[0].len() / 2);
            }
        }
    }
    println!("{load:?}: {counts:?}");
    counts
}

/// The seeds are fixed. `--nocapture` shows the counts.
#[test]
fn few_torn_copies_pass_with_the_data_of_no_commit() {
    let loads = [Load::Puts, Load::Transactions, Load::Compactions, Load::Shrinking];
    let counts = loads.map(count);
    assert!(counts.iter().all(|load| load.refused > 0 && load.right > 0));
    let copies = COPIES * loads.len();
    assert!(counts.iter().map(|load| load.wrong).sum::<usize>() <= copies / 100);
    assert!(counts.iter().map(|load| load.mostly_lost).sum::<usize>() <= copies / 1000);
}

#[test]
fn the_gaps_that_a_migration_from_v2_leaves_are_accepted() {
    let member = Member::new();
    let keys = [40, 90].map(|mod_revision: i64| KeyValue {
        key: mod_revision.to_string().into(),
        create_revision: mod_revision,
        mod_revision,
        version: 1,
        ..KeyValue::default()
    });
    let mut batch = offline::import(&member.bolt.snapshot(), &keys, 90).unwrap();
    member.bolt.commit(&mut batch).unwrap();
    assert_eq!(checked_keys(&member.file()).unwrap().len(), 2);
}
