//! Writes and lists the objects that describe timelines, and recovers a lost description.

use std::collections::BTreeSet;

use bytes::Bytes;
use etch_mutant::mutant;

use crate::format::{self, DELETED, Fingerprint, Manifest, TIMELINES, VERSION};
use crate::sha256::Sha256;
use crate::{Archive, Base, Error, Reason, Timeline};

/// The start of a timeline's JSON description. The field's value is the SHA-256 of the remaining
/// lines.
const CHECKSUM_FIELD: &str = "{\n  \"sha256\": \"";

/// The timelines of an archive.
#[derive(Clone, Debug, Default)]
pub struct Timelines {
    /// The timelines whose description is readable, oldest first, including deleted timelines.
    pub(crate) all: Vec<Timeline>,
    pub(crate) deleted: BTreeSet<u32>,
    /// The number of each timeline whose description is unreadable, with the error message.
    pub(crate) unreadable: Vec<(u32, String)>,
    /// The highest timeline number in use.
    pub(crate) last: u32,
}

impl Timelines {
    /// Iterates over the readable timelines that are not deleted, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Timeline> {
        self.all.iter().filter(|timeline| !self.deleted.contains(&timeline.number))
    }

    /// Iterates over the error messages of the unreadable timelines that are not deleted.
    pub fn problems(&self) -> impl Iterator<Item = &str> {
        let kept = self.unreadable.iter().filter(|(number, _)| !self.deleted.contains(number));
        kept.map(|(_, why)| why.as_str())
    }

    /// Returns whether `number` was ever given to a timeline, even a deleted or unreadable one.
    pub fn has_had(&self, number: u32) -> bool {
        (1..=self.last).contains(&number)
    }

    /// Returns whether the archive has no timelines other than deleted ones.
    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none() && self.problems().next().is_none()
    }

    /// Returns whether the archive has the data of other clusters, and none of `cluster`. A recovered
    /// description can lack its cluster, and may then be anyone's.
    pub(crate) fn are_foreign(&self, cluster: u64) -> bool {
        self.iter().any(|it| it.cluster != 0) && self.iter().all(|it| it.cluster != cluster)
    }

    /// A timeline and its ancestors, deleted ones included.
    pub(crate) fn lineage<'t>(&'t self, of: &'t Timeline) -> impl Iterator<Item = &'t Timeline> {
        std::iter::successors(Some(of), |child| {
            let parent = child.parent.filter(|parent| *parent < child.number)?;
            let at = self.all.binary_search_by_key(&parent, |timeline| timeline.number).ok()?;
            Some(&self.all[at])
        })
    }
}

impl Archive {
    /// Lists the timelines. The encryption key is needed only to recover a lost description.
    pub fn timelines(&self) -> Result<Timelines, Error> {
        let mut found = Timelines::default();
        let mut numbers = BTreeSet::new();
        for name in self.list_all(TIMELINES)? {
            let Ok(number) = format::stem(&name).parse::<u32>() else { continue };
            match name.strip_prefix(&Timeline::name_of(number)) {
                Some("") => numbers.insert(number),
                Some(DELETED) => found.deleted.insert(number),
                // The object is another program's.
                _ => continue,
            };
        }
        // Also find timelines that have objects but no listed description. The description is
        // either lost or was written after the listing above.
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
        let objects = self.get_each(&names)?;
        for ((number, name), object) in numbers.into_iter().zip(&names).zip(objects).rev() {
            let read = match object.and_then(|object| decode_timeline(number, name, object)) {
                Err(why @ (Error::Damaged(_) | Error::Denied(_))) => self.recover(number, why),
                read => read,
            };
            match read {
                Ok(timeline) => found.all.push(timeline),
                // Ignore the remains of an ancestor: it has no base, and cannot be the newest
                // timeline.
                Err(Error::Damaged(_)) if found.all.iter().any(|t| t.parent == Some(number)) => {}
                Err(error @ (Error::Store(_) | Error::Denied(_))) => return Err(error),
                Err(why) => found.unreadable.push((number, why.to_string())),
            }
        }
        found.all.reverse();
        Ok(found)
    }

    /// Writes the description of a new timeline. Returns false if its number is already taken.
    pub(crate) fn create_timeline(&self, timeline: &Timeline) -> Result<bool, Error> {
        let name = Timeline::name_of(timeline.number);
        self.store.create(&name, encode_timeline(timeline)).map_err(Error::store)
    }

    /// Returns whether `dir` holds bases or segments. An eight-digit name alone does not identify a
    /// timeline, because another program may name directories by date.
    fn has_objects(&self, dir: &str) -> Result<bool, Error> {
        for kind in ["base", "log"] {
            if !self.list_names(&format!("{dir}/{kind}"), "", 1)?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Recovers a timeline's description from its newest readable manifest. If there is none,
    /// returns the error `lost` or a key error.
    fn recover(&self, number: u32, mut lost: Error) -> Result<Timeline, Error> {
        mutant!(DescriptionDecides, return Err(lost));
        let is_denied = matches!(lost, Error::Denied(_));
        for name in self.list_all(&format!("{number:08}/base"))?.iter().rev() {
            let Some(base) = Base::parse(name) else { continue };
            // Manifests of older releases hold only the timeline's ID. That is enough to restore
            // from the timeline, but not to continue it.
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
                    return match description {
                        Some(description) => Ok(description),
                        // A denial may pass. With the bare description, members would meanwhile
                        // begin a new timeline.
                        None if is_denied => Err(lost),
                        None => Ok(Timeline { id, ..bare }),
                    };
                }
                Err(error @ Error::Key(_)) if !is_denied => lost = error,
                Err(_) => {}
            }
        }
        Err(lost)
    }
}

fn encode_timeline(timeline: &Timeline) -> Bytes {
    let json = serde_json::to_string_pretty(timeline).expect("plain data") + "\n";
    let lines = json.trim_start_matches("{\n");
    format!("{CHECKSUM_FIELD}{}\",\n{lines}", Sha256::hex_of(&[lines.as_bytes()])).into()
}

fn decode_timeline(number: u32, name: &str, object: Option<Bytes>) -> Result<Timeline, Error> {
    let object = object.ok_or_else(|| Error::missing(name))?;
    let text = String::from_utf8_lossy(&object);
    let checked = text.strip_prefix(CHECKSUM_FIELD).and_then(|rest| rest.split_once("\",\n"));
    if checked.is_some_and(|(sum, lines)| sum != Sha256::hex_of(&[lines.as_bytes()])) {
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
