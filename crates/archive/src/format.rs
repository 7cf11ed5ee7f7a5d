//! The names and contents of the archive's objects. See docs/internals/format.md.

use std::ops::RangeInclusive;

use anyhow::{anyhow, bail};
use bytes::Bytes;
use etch_api::pb::raftpb::{Entry, EntryType};
use prost::Message as _;
use serde::{Deserialize, Serialize};

use crate::Findings;
use crate::sha256::Sha256;

/// The version of the format. A timeline has one version for all of its objects.
pub(crate) const VERSION: u32 = 1;
pub(crate) const TIMELINES: &str = "timelines";
/// The suffix of the object that marks a timeline as deleted. The timeline's number is never used
/// again.
pub(crate) const DELETED: &str = ".deleted";
/// The number of log indexes whose segments share a directory. This keeps a `file://` store from
/// listing a whole week of segments at once.
const INDEXES_PER_DIRECTORY: u64 = 100_000;

/// A timestamped log position: all entries up to `index` were committed by `time_ms`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The entry's index.
    pub index: u64,
    /// The revision after applying the entry. In the last mark of a segment that was cut at its
    /// size limit, this can be lower than the real revision.
    pub revision: i64,
    /// Milliseconds since 1970, by the uploader's clock.
    pub time_ms: u64,
}

/// A jump of the wall clock between two consecutive marks (timestamped log positions).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Jump {
    /// The last mark before the jump.
    pub before: Mark,
    /// The wall-clock time of the first mark after the jump.
    pub after_ms: u64,
    /// How far the clock was set forward, or back if negative. 0 if the apparent jump may only be
    /// due to a lagging uploader that timestamped the earlier entries late.
    pub by_ms: i64,
}

/// Identifies a raft log by a hash of its last entries. The cluster ID is not enough, because it
/// survives restores, and clusters started with the same flags have the same ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fingerprint {
    /// The index of the last entry that holds a request, and therefore a unique request ID. 0 if no
    /// such entry is known.
    pub from: u64,
    /// A SHA-256 over the entries starting at the index `from`.
    pub sha256: String,
}

impl Fingerprint {
    /// Returns the fingerprint of the log after `entries` are appended.
    pub fn after(&self, entries: &[Entry]) -> Self {
        let (mut next, entries) = match entries.iter().rposition(is_request) {
            Some(at) => (Self { from: entries[at].index(), ..Self::default() }, &entries[at..]),
            None => (self.clone(), entries),
        };
        for entry in entries {
            let numbers =
                [entry.index(), entry.term(), entry.r#type() as u64].map(u64::to_be_bytes);
            let parts = [next.sha256.as_bytes(), numbers.as_flattened(), entry.data()];
            next.sha256 = Sha256::hex_of(&parts);
        }
        next
    }
}

/// Returns whether an entry holds a request, and therefore a unique request ID.
pub(crate) fn is_request(entry: &Entry) -> bool {
    entry.r#type() == EntryType::EntryNormal && !entry.data().is_empty()
}

/// Why a timeline was begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reason {
    /// The archive was empty.
    First,
    /// No member's WAL reached back to the end of the parent timeline.
    Gap,
    /// The cluster was restored or recovered.
    Restore,
    /// The parent timeline or its last segment is missing or unreadable, or the parent is
    /// unencrypted and a key is now in use.
    Unreadable,
    /// The existing timelines belong to other clusters.
    OtherCluster,
}

impl Reason {
    /// Returns the name of the reason in logs and in `etch archive list`.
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

/// A timeline: a stretch of one cluster's history that is archived without a gap.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    pub(crate) format: u32,
    /// The timeline's number, starting at 1.
    pub number: u32,
    /// A random ID, which the timeline's objects also store to show where they belong.
    pub(crate) id: u64,
    /// The cluster's ID.
    pub cluster: u64,
    /// The number of the timeline that this timeline succeeds.
    pub parent: Option<u32>,
    /// Whether the parent timeline is known to belong to the same cluster, which may then prune it.
    pub(crate) owns_parent: bool,
    /// For a timeline started by a restore, the parent's last index at that time. If the parent has
    /// later entries, the original cluster has kept running.
    pub(crate) parent_end: Option<u64>,
    /// Why the timeline was started.
    pub reason: Reason,
    /// Whether the timeline's objects are encrypted.
    pub is_encrypted: bool,
    /// The timeline's first segment begins after this log position.
    pub start: Mark,
    pub(crate) fingerprint: Fingerprint,
    /// The ID of the member that started the timeline.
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

    /// Returns the directories of the segments that begin at one of these indexes.
    pub(crate) fn segment_dirs(
        &self,
        firsts: &RangeInclusive<u64>,
    ) -> impl Iterator<Item = String> {
        let [from, to] = [firsts.start(), firsts.end()].map(|first| first / INDEXES_PER_DIRECTORY);
        (from..=to).map(|number| format!("{}/{number:015}", self.dir("log")))
    }

    pub(crate) fn database(&self, base: &Base) -> String {
        self.object("base", format_args!("{}.db", base.stem()))
    }

    pub(crate) fn manifest(&self, base: &Base) -> String {
        self.object("base", format_args!("{}.json", base.stem()))
    }

    /// Returns the name of the marker object which records that everything before `base` was
    /// pruned, and not lost.
    pub(crate) fn floor(&self, base: &Base) -> String {
        format!("{}/{}.oldest", self.dir("base"), base.stem())
    }

    pub(crate) fn trial(&self, sequence: u64) -> String {
        self.object("verified", format_args!("{sequence:013}.json"))
    }
}

/// Returns the last path component of an object name, up to its first dot.
pub(crate) fn stem(name: &str) -> &str {
    let file = name.rsplit('/').next().unwrap_or(name);
    file.split('.').next().unwrap_or(file)
}

/// Identifies a base: a full snapshot of the database, from which the log is replayed. All fields
/// are encoded in the names of the base's objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Base {
    /// The index of the last log entry that the snapshot includes.
    pub index: u64,
    /// When the snapshot was taken, in milliseconds since 1970.
    pub time_ms: u64,
    /// The revision of the snapshot.
    pub revision: i64,
    /// The ID of the member that took the snapshot.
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

/// The metadata of a base snapshot. Writing the manifest completes the base, and happens only once
/// the log is archived up to the base's index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub timeline: u64,
    pub base: Base,
    /// The size of the database, and its SHA-256, which is also appended to the uploaded database.
    pub size: u64,
    pub sha256: String,
    /// The hash of the logical state. See [`state_digest`](crate::state_digest).
    pub digest: String,
    /// The first index of the segment that was newest when the base was taken. A replay from this
    /// base needs no older segment.
    pub segment: u64,
    /// [`Header::log_bytes`] of the segment that `segment` names.
    pub log_bytes: u64,
    /// The member's minimum lease TTL. A replay needs this setting to apply entries as the member
    /// did.
    pub min_lease_ttl: i64,
    /// Whether the member stores lease checkpoints, which a replay must do likewise.
    pub persist_checkpoints: bool,
    /// The member's limit on the number of learners, which a replay must enforce likewise.
    pub max_learners: usize,
    /// Whether the member's data had been compared with another voter's and found equal.
    #[serde(default)]
    pub is_member_compared: bool,
    /// [`Header::count`] of the segment that `segment` names. Older releases omit this field and
    /// the following fields.
    pub count: Option<u64>,
    /// The previous base, and a lower bound of the milliseconds between the two bases, measured
    /// with a monotonic clock.
    pub previous: Option<(Base, u64)>,
    /// The last retention that an operator has set.
    pub retention_ms: Option<u64>,
    /// A copy of the timeline's description, in case the original object is lost.
    pub description: Option<Timeline>,
}

/// The result of a trial restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trial {
    pub(crate) timeline: u64,
    /// The number in the result's object name. It equals `time_ms`, unless that would sort before
    /// an earlier trial.
    #[serde(skip)]
    pub(crate) sequence: u64,
    /// When the trial began, in milliseconds since 1970.
    pub time_ms: u64,
    /// The newest base that the trial covers.
    pub base: Base,
    /// Why the trial failed, or `None` if it passed.
    pub failure: Option<String>,
    /// The verification state of the bases after this trial. Older releases omit this field.
    pub findings: Option<Findings>,
}

/// The header of a log segment, stored as JSON on the segment's first line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    pub timeline: u64,
    /// The index of the first entry.
    pub first: u64,
    /// The log's fingerprints before the segment's first entry and after its last entry.
    pub previous: Fingerprint,
    pub fingerprint: Fingerprint,
    /// The member that uploads the next segment.
    pub uploader: u64,
    /// The total payload size of the timeline's entries, up to the end of this segment.
    pub log_bytes: u64,
    /// Timestamps for the segment's entries, sorted by index. The last mark is for the last entry.
    pub marks: Vec<Mark>,
    /// The number of segments in the timeline up to and including this one. It reveals missing
    /// segments, which object names alone do not. An older release resets the count.
    #[serde(default)]
    pub count: u64,
    /// The first index of the segment before this one, or 0 in the timeline's first segment. Older
    /// releases omit this field.
    pub previous_first: Option<u64>,
    /// Entries up to this index may have been committed while the uploader was down or partitioned,
    /// so their timestamps may be too late.
    #[serde(default)]
    pub untimed: u64,
    /// The most recent wall-clock jumps in the whole timeline, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jumps: Vec<Jump>,
}

impl Header {
    /// Returns the first line of a segment.
    pub fn encode(&self) -> Vec<u8> {
        let mut line = serde_json::to_vec(self).expect("plain data");
        line.push(b'\n');
        line
    }

    pub fn last_mark(&self) -> Mark {
        *self.marks.last().expect("a segment ends with a mark")
    }
}

/// A run of consecutive committed log entries, stored as one object.
pub struct Segment {
    pub(crate) header: Header,
    pub(crate) entries: Vec<Entry>,
}

impl Segment {
    /// Parses a decompressed segment, and checks that its entries match its header.
    pub fn decode(mut bytes: Bytes) -> anyhow::Result<Self> {
        let end = bytes
            .iter()
            .position(|byte| *byte == b'\n')
            .ok_or_else(|| anyhow!("it has no header"))?;
        let header: Header = serde_json::from_slice(&bytes.split_to(end + 1))?;
        let mut entries = Vec::new();
        while !bytes.is_empty() {
            let entry = Entry::decode_length_delimited(&mut bytes)?;
            if header.first.checked_add(entries.len() as u64) != Some(entry.index()) {
                bail!("the entry {} is out of order", entry.index());
            }
            entries.push(entry);
        }
        let last = entries.last().ok_or_else(|| anyhow!("it has no entry"))?.index();
        let marks = &header.marks;
        let is_marked = marks.is_sorted_by(|a, b| a.index < b.index)
            && marks.first().is_some_and(|mark| mark.index >= header.first)
            && marks.last().is_some_and(|mark| mark.index == last);
        if !is_marked || header.previous.after(&entries) != header.fingerprint {
            bail!("its entries do not match its header");
        }
        Ok(Self { header, entries })
    }

    pub(crate) fn last_mark(&self) -> Mark {
        self.header.last_mark()
    }
}
