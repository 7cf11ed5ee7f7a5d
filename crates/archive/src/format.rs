//! The names and contents of the objects; docs/development/format.md describes them. Not here: compression and
//! encryption (`codec`), reading and writing (`catalog`).

use bytes::Bytes;
use etch_api::pb::raftpb::{Entry, EntryType};
use prost::Message as _;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::Findings;
use crate::clock::Jump;

/// The version of the format. A timeline has one version for all of its objects.
pub(crate) const VERSION: u32 = 1;
pub(crate) const TIMELINES: &str = "timelines";
/// The suffix of the object that marks a timeline as deleted. Its number is never used again.
pub(crate) const DELETED: &str = ".deleted";
/// The indexes for which segments share a directory, so that `file://` never lists a week of them.
const INDEXES_PER_DIRECTORY: u64 = 100_000;

/// All entries up to `index` were committed by this time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The entry's index.
    pub index: u64,
    /// The revision after it. It can be lower in the last mark of a full segment.
    pub revision: i64,
    /// Milliseconds since 1970, by the uploader's clock.
    pub time_ms: u64,
}

/// Identifies a history by its last entries. A cluster ID cannot: it survives restores, and equal flags give equal IDs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fingerprint {
    /// The index of the last request, which has a unique ID; 0 if none is known.
    pub from: u64,
    /// A SHA-256 over the entries from there on.
    pub sha256: String,
}

impl Fingerprint {
    /// The fingerprint after these further entries.
    pub fn after(&self, entries: &[Entry]) -> Self {
        let is_request = |e: &Entry| e.r#type() == EntryType::EntryNormal && !e.data().is_empty();
        let (mut next, entries) = match entries.iter().rposition(is_request) {
            Some(at) => (Self { from: entries[at].index(), ..Self::default() }, &entries[at..]),
            None => (self.clone(), entries),
        };
        for entry in entries {
            let numbers =
                [entry.index(), entry.term(), entry.r#type() as u64].map(u64::to_be_bytes);
            let sum = Sha256::new_with_prefix(&next.sha256).chain_update(numbers.as_flattened());
            next.sha256 = hex(sum.chain_update(entry.data()));
        }
        next
    }
}

pub(crate) fn hex(sum: Sha256) -> String {
    sum.finalize().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Why a timeline was begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reason {
    /// The archive was empty.
    First,
    /// No member's log reached back to the end of the parent.
    Gap,
    /// The cluster was restored or recovered.
    Restore,
    /// The parent or its end has vanished or could not be read, or it is not encrypted.
    Unreadable,
    /// The other timelines are of other histories.
    OtherCluster,
}

impl Reason {
    /// Its name in logs and lists.
    pub fn name(self) -> &'static str {
        match self {
            Self::First => "first",
            Self::Gap => "gap",
            Self::Restore => "restore",
            Self::Unreadable => "unreadable",
            Self::OtherCluster => "other cluster",
        }
    }
}

/// One history without a gap.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    pub(crate) format: u32,
    /// Its number, from 1.
    pub number: u32,
    /// A random number that its objects repeat.
    pub(crate) id: u64,
    /// The cluster's ID.
    pub cluster: u64,
    /// The timeline that it follows.
    pub parent: Option<u32>,
    /// Whether the parent is known to be of the same cluster, and may be pruned.
    pub(crate) owns_parent: bool,
    /// After a restore: the parent's last index at that time. With later entries, the parent's cluster has gone on.
    pub(crate) parent_end: Option<u64>,
    /// Why it was begun.
    pub reason: Reason,
    /// Whether its objects are encrypted.
    pub is_encrypted: bool,
    /// Its first segment begins after this entry.
    pub start: Mark,
    pub(crate) fingerprint: Fingerprint,
    /// The member that has begun it.
    pub(crate) uploader: u64,
}

impl Timeline {
    pub(crate) fn name_of(number: u32) -> String {
        format!("{TIMELINES}/{number:08}")
    }

    pub(crate) fn dir(&self, kind: &str) -> String {
        format!("{:08}/{kind}", self.number)
    }

    fn object(&self, kind: &str, name: std::fmt::Arguments<'_>) -> String {
        format!("{}/{name}.zst{}", self.dir(kind), if self.is_encrypted { ".age" } else { "" })
    }

    pub(crate) fn segment(&self, first: u64) -> String {
        self.object("log", format_args!("{:015}/{first:020}", first / INDEXES_PER_DIRECTORY))
    }

    pub(crate) fn database(&self, base: &Base) -> String {
        self.object("base", format_args!("{}.db", base.stem()))
    }

    pub(crate) fn manifest(&self, base: &Base) -> String {
        self.object("base", format_args!("{}.json", base.stem()))
    }

    /// The object which says that all before this base was deleted on purpose.
    pub(crate) fn floor(&self, base: &Base) -> String {
        format!("{}/{}.oldest", self.dir("base"), base.stem())
    }

    pub(crate) fn trial(&self, sequence: u64) -> String {
        self.object("verified", format_args!("{sequence:013}.json"))
    }
}

/// The last part of a name, up to its first dot.
pub(crate) fn stem(name: &str) -> &str {
    let file = name.rsplit('/').next().unwrap_or(name);
    file.split('.').next().unwrap_or(file)
}

/// A base, as its name describes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Base {
    /// The index of its last entry.
    pub index: u64,
    /// When it was taken.
    pub time_ms: u64,
    /// Its revision.
    pub revision: i64,
    /// The member that has taken it.
    pub member: u64,
}

impl Base {
    pub(crate) fn mark(&self) -> Mark {
        Mark { index: self.index, revision: self.revision, time_ms: self.time_ms }
    }

    fn stem(&self) -> String {
        let Self { index, time_ms, revision, member } = self;
        format!("{index:020}-{time_ms:013}-{revision}-{member:x}")
    }

    pub(crate) fn parse(name: &str) -> Option<Self> {
        let [index, time_ms, revision, member] = stem(name).split('-').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        Some(Self {
            index: index.parse().ok()?,
            time_ms: time_ms.parse().ok()?,
            revision: revision.parse().ok()?,
            member: u64::from_str_radix(member, 16).ok()?,
        })
    }
}

/// Completes a base. It is written last, once the segments have reached the base.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub timeline: u64,
    pub base: Base,
    /// The size of the database, and the SHA-256 that follows it.
    pub size: u64,
    pub sha256: String,
    /// See [`state_digest`](crate::state_digest).
    pub digest: String,
    /// The first index of the newest segment before the base was taken. Replay needs no older one.
    pub segment: u64,
    /// [`Header::log_bytes`] of that segment.
    pub log_bytes: u64,
    /// The settings on which applying an entry depends.
    pub min_lease_ttl: i64,
    pub persist_checkpoints: bool,
    pub max_learners: usize,
    /// Whether the member had been found equal to another voter.
    #[serde(default)]
    pub is_member_compared: bool,
    /// [`Header::count`] of `segment`. Earlier releases write neither this nor what follows.
    pub count: Option<u64>,
    /// The base before, and the milliseconds that have surely passed since, by a monotonic clock.
    pub previous: Option<(Base, u64)>,
    /// The last retention that an operator has set.
    pub retention_ms: Option<u64>,
    /// A copy, for when the timeline's own object is lost.
    pub description: Option<Timeline>,
}

/// The result of a trial restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trial {
    pub(crate) timeline: u64,
    /// The number in its name. It is the time, unless that would sort before an earlier trial.
    #[serde(skip)]
    pub(crate) sequence: u64,
    /// When it began.
    pub time_ms: u64,
    /// The newest base that it covers.
    pub base: Base,
    /// Why it has failed.
    pub failure: Option<String>,
    /// What is known of the bases after it. Earlier releases do not write this.
    pub findings: Option<Findings>,
}

/// The first line of a segment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    pub timeline: u64,
    /// The index of the first entry.
    pub first: u64,
    /// The fingerprints before the first entry and after the last.
    pub previous: Fingerprint,
    pub fingerprint: Fingerprint,
    /// The member that uploads the next segment.
    pub uploader: u64,
    /// The size of the data of all entries in the timeline, up to the last one here.
    pub log_bytes: u64,
    /// In the order of indexes. The last is at the last entry.
    pub marks: Vec<Mark>,
    /// The segments so far, with this one. Names alone do not show that one is missing. An earlier release resets it.
    #[serde(default)]
    pub count: u64,
    /// The entries up to this index may be from a time when the uploader was down or cut off, and have late marks.
    #[serde(default)]
    pub untimed: u64,
    /// The last jumps of the clock in the whole timeline, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jumps: Vec<Jump>,
}

/// Consecutive committed entries.
pub struct Segment {
    pub(crate) header: Header,
    pub(crate) entries: Vec<Entry>,
}

impl Segment {
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        out.clear();
        serde_json::to_writer(&mut *out, &self.header).expect("plain data");
        out.push(b'\n');
        out.reserve(self.entries.iter().map(|entry| entry.encoded_len() + 5).sum());
        for entry in self.entries {
            entry.encode_length_delimited(out).expect("a vector grows");
        }
    }

    /// Reads a segment after decompression, and checks that its parts agree.
    pub fn decode(mut bytes: Bytes) -> Result<Self, String> {
        let end = bytes.iter().position(|byte| *byte == b'\n').ok_or("it has no header")?;
        let header: Header =
            serde_json::from_slice(&bytes.split_to(end + 1)).map_err(|why| why.to_string())?;
        let mut entries = Vec::new();
        while !bytes.is_empty() {
            let entry =
                Entry::decode_length_delimited(&mut bytes).map_err(|why| why.to_string())?;
            if header.first.checked_add(entries.len() as u64) != Some(entry.index()) {
                return Err(format!("the entry {} is out of order", entry.index()));
            }
            entries.push(entry);
        }
        let (last, marks) = (entries.last().ok_or("it has no entry")?.index(), &header.marks);
        let is_marked = marks.is_sorted_by(|a, b| a.index < b.index)
            && marks.first().is_some_and(|mark| mark.index >= header.first)
            && marks.last().is_some_and(|mark| mark.index == last);
        if !is_marked || header.previous.after(&entries) != header.fingerprint {
            return Err("its entries do not match its header".into());
        }
        Ok(Self { header, entries })
    }

    pub(crate) fn last_mark(&self) -> Mark {
        *self.header.marks.last().expect("a segment ends with a mark")
    }
}
