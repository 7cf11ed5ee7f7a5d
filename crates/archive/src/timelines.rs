//! The descriptions of timelines: writing and listing them, and recovering one that is lost. Not here: when a timeline
//! is begun (`uploader`), choosing among them (`moment`).

use std::collections::BTreeSet;

use bytes::Bytes;
use etch_disk::mutant;
use sha2::{Digest as _, Sha256};

use crate::format::{self, DELETED, Fingerprint, Manifest, TIMELINES, VERSION, hex};
use crate::{Archive, Base, Error, Reason, Timeline};

/// A description begins with this, and the SHA-256 of the lines after it.
const CHECKSUM_FIELD: &str = "{\n  \"sha256\": \"";

/// The timelines of an archive.
#[derive(Clone, Debug, Default)]
pub struct Timelines {
    /// Those whose description can be read, oldest first, deleted ones included.
    pub(crate) all: Vec<Timeline>,
    pub(crate) deleted: BTreeSet<u32>,
    /// The others, and why.
    pub(crate) unreadable: Vec<(u32, String)>,
    /// The highest number that is in use.
    pub(crate) last: u32,
}

impl Timelines {
    /// Those that are not deleted, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Timeline> {
        self.all.iter().filter(|timeline| !self.deleted.contains(&timeline.number))
    }

    /// Why some timelines cannot be read at all.
    pub fn problems(&self) -> impl Iterator<Item = &str> {
        let kept = self.unreadable.iter().filter(|(number, _)| !self.deleted.contains(number));
        kept.map(|(_, why)| why.as_str())
    }

    /// Whether this number is that of a timeline, which may be deleted or unreadable.
    pub fn has_had(&self, number: u32) -> bool {
        (1..=self.last).contains(&number)
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none() && self.problems().next().is_none()
    }

    /// A timeline and its ancestors, deleted ones included.
    pub(crate) fn lineage<'t>(&'t self, of: &'t Timeline) -> impl Iterator<Item = &'t Timeline> {
        std::iter::successors(Some(of), |child| {
            let parent = child.parent.filter(|parent| *parent < child.number)?;
            self.all.iter().find(|timeline| timeline.number == parent)
        })
    }
}

impl Archive {
    /// Lists the timelines. It needs the key only for one whose description is lost.
    pub fn timelines(&self) -> Result<Timelines, Error> {
        let (mut found, mut numbers) = (Timelines::default(), BTreeSet::new());
        for name in self.list_all(TIMELINES, "")? {
            let Ok(number) = format::stem(&name).parse::<u32>() else { continue };
            let kind = if name.ends_with(DELETED) { &mut found.deleted } else { &mut numbers };
            kind.insert(number);
        }
        // Objects without a description: it has been lost, or written since the list was made.
        for dir in self.store.directories().map_err(Error::store)? {
            let number = dir.parse().ok().filter(|n| dir.len() == 8 && !numbers.contains(n));
            if let Some(number) = number
                && self.has_objects(&dir)?
            {
                numbers.insert(number);
            }
        }
        found.last = numbers.last().max(found.deleted.last()).copied().unwrap_or(0);
        let names: Vec<String> = numbers.iter().copied().map(Timeline::name_of).collect();
        let objects = self.store.get(&names).map_err(Error::store)?;
        for ((number, name), object) in numbers.into_iter().zip(&names).zip(objects).rev() {
            let read = match decode_timeline(number, name, object) {
                Err(why @ Error::Damaged(_)) => self.recover(number, why),
                read => read,
            };
            match read {
                Ok(timeline) => found.all.push(timeline),
                // The remains of an ancestor have no base, and are not the newest.
                Err(Error::Damaged(_)) if found.all.iter().any(|t| t.parent == Some(number)) => {}
                Err(error @ Error::Store(_)) => return Err(error),
                Err(why) => found.unreadable.push((number, why.to_string())),
            }
        }
        found.all.reverse();
        Ok(found)
    }

    /// Returns whether the number was free.
    pub(crate) fn create_timeline(&self, timeline: &Timeline) -> Result<bool, Error> {
        let name = Timeline::name_of(timeline.number);
        self.store.create(&name, encode_timeline(timeline)).map_err(Error::store)
    }

    /// Whether a directory is that of a timeline. That of another program may be named by a date.
    fn has_objects(&self, dir: &str) -> Result<bool, Error> {
        for kind in ["base", "log"] {
            if !self.store.list(&format!("{dir}/{kind}"), "", 1).map_err(Error::store)?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The description from the newest manifest that can be read, or else `lost`.
    fn recover(&self, number: u32, mut lost: Error) -> Result<Timeline, Error> {
        mutant!(DescriptionDecides, return Err(lost));
        for name in self.list_all(&format!("{number:08}/base"), "")?.iter().rev() {
            let Some(base) = Base::parse(name) else { continue };
            // A manifest of an earlier release has only the ID. That is enough to restore, but not to go on.
            let bare = Timeline {
                format: VERSION,
                number,
                id: 0,
                cluster: 0,
                parent: None,
                owns_parent: false,
                parent_end: None,
                reason: Reason::Unreadable,
                is_encrypted: !name.ends_with(".zst"),
                start: base.mark(),
                fingerprint: Fingerprint::default(),
                uploader: 0,
            };
            if bare.manifest(&base) != *name {
                continue;
            }
            match self.decode(&bare, name, self.get(name)?) {
                Ok(Manifest { timeline: id, description, .. }) => {
                    let description = description.filter(|copy| copy.number == number);
                    return Ok(description.unwrap_or(Timeline { id, ..bare }));
                }
                Err(error @ Error::Key(_)) => lost = error,
                Err(_) => {}
            }
        }
        Err(lost)
    }
}

fn encode_timeline(timeline: &Timeline) -> Bytes {
    let json = serde_json::to_string_pretty(timeline).expect("plain data") + "\n";
    let lines = json.trim_start_matches("{\n");
    format!("{CHECKSUM_FIELD}{}\",\n{lines}", hex(Sha256::new_with_prefix(lines))).into()
}

fn decode_timeline(number: u32, name: &str, object: Option<Bytes>) -> Result<Timeline, Error> {
    let object = object.ok_or_else(|| Error::missing(name))?;
    let text = String::from_utf8_lossy(&object);
    let checked = text.strip_prefix(CHECKSUM_FIELD).and_then(|rest| rest.split_once("\",\n"));
    if checked.is_some_and(|(sum, lines)| sum != hex(Sha256::new_with_prefix(lines))) {
        return Err(Error::damaged(name, "its SHA-256 is wrong"));
    }
    let json: serde_json::Value =
        serde_json::from_slice(&object).map_err(|why| Error::damaged(name, why))?;
    if let Some(newer) = json["format"].as_u64().filter(|format| *format > VERSION.into()) {
        return Err(Error::Refused(format!(
            "timeline {number} has the format {newer}: it needs a newer etch"
        )));
    }
    match serde_json::from_value::<Timeline>(json) {
        Ok(timeline) if timeline.number == number => Ok(timeline),
        Ok(_) => Err(Error::damaged(name, "it is a copy of another timeline")),
        Err(why) => Err(Error::damaged(name, why)),
    }
}
