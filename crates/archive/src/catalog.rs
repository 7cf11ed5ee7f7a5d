//! Lists, reads and writes the small objects of an archive. Not here: the databases of bases (`base`), sequences of
//! segments (`segments`), choosing among timelines (`moment`).

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::format::{self, DELETED, Fingerprint, Manifest, TIMELINES, VERSION};
use crate::{Base, Codec, Error, Mark, Segment, Store, Timeline, Trial};

/// Names that are listed at a time: one page of S3.
pub(crate) const PAGE: usize = 1000;

/// An archive: its store and its keys.
pub struct Archive {
    pub(crate) store: Box<dyn Store>,
    pub(crate) codec: Codec,
}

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

/// Where a timeline ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct End {
    /// Its last entry.
    pub mark: Mark,
    pub(crate) fingerprint: Fingerprint,
    /// The first index of the last segment; 0 if there is none.
    pub(crate) segment: u64,
    pub(crate) uploader: u64,
    pub(crate) log_bytes: u64,
}

impl End {
    pub(crate) fn of_empty(timeline: &Timeline) -> Self {
        let (fingerprint, uploader) = (timeline.fingerprint.clone(), timeline.uploader);
        Self { mark: timeline.start, fingerprint, segment: 0, uploader, log_bytes: 0 }
    }

    pub(crate) fn after(segment: &Segment) -> Self {
        let format::Header { first, ref fingerprint, uploader, log_bytes, .. } = segment.header;
        let (mark, fingerprint) = (segment.last_mark(), fingerprint.clone());
        Self { mark, fingerprint, segment: first, uploader, log_bytes }
    }
}

impl Archive {
    /// An archive in this store.
    pub fn new(store: Box<dyn Store>, codec: Codec) -> Self {
        Self { store, codec }
    }

    /// Lists the timelines. It needs no key.
    pub fn timelines(&self) -> Result<Timelines, Error> {
        let (mut found, mut numbers) = (Timelines::default(), Vec::new());
        for name in self.list_all(TIMELINES, "")? {
            let Ok(number) = format::stem(&name).parse::<u32>() else { continue };
            found.last = found.last.max(number);
            if name.ends_with(DELETED) {
                found.deleted.insert(number);
            } else {
                numbers.push(number);
            }
        }
        // Objects without a description: it has been lost, or written since the list was made.
        while let Some(next) = found.last.checked_add(1)
            && !self.store.list(&format!("{next:08}"), "", 1).map_err(Error::store)?.is_empty()
        {
            found.last = next;
            numbers.push(next);
        }
        let names: Vec<String> = numbers.iter().copied().map(Timeline::name_of).collect();
        let objects = self.store.get(&names).map_err(Error::store)?;
        for ((number, name), object) in numbers.into_iter().zip(&names).zip(objects) {
            match decode_timeline(number, name, object) {
                Ok(timeline) => found.all.push(timeline),
                Err(why) => found.unreadable.push((number, why.to_string())),
            }
        }
        Ok(found)
    }

    /// The bases of a timeline, oldest first.
    pub fn bases(&self, timeline: &Timeline) -> Result<Vec<Base>, Error> {
        let names = self.list_all(&timeline.dir("base"), "")?;
        let complete =
            |name: &String| Base::parse(name).filter(|base| timeline.manifest(base) == *name);
        Ok(names.iter().filter_map(complete).collect())
    }

    /// The trial restores of a timeline, oldest first, without those whose result cannot be read.
    pub fn trials(&self, timeline: &Timeline) -> Result<Vec<Trial>, Error> {
        let names = self.list_all(&timeline.dir("verified"), "")?;
        let objects = self.store.get(&names).map_err(Error::store)?;
        let decode =
            |(name, object): (&String, _)| self.decode::<Trial>(timeline, name, object).ok();
        let trials = names.iter().zip(objects).filter_map(decode);
        Ok(trials.filter(|trial| trial.timeline == timeline.id).collect())
    }

    /// Finds the end of a timeline.
    pub fn end(&self, timeline: &Timeline) -> Result<End, Error> {
        let newest = self.bases(timeline)?.pop();
        let end = self.end_after(timeline, newest);
        // With a newer base, another member may have pruned the segment that was the last a moment ago.
        if matches!(end, Err(Error::Damaged(_))) && self.bases(timeline)?.pop() != newest {
            return Err(Error::Store("the bases have changed while the end was read".into()));
        }
        end
    }

    fn end_after(&self, timeline: &Timeline, newest: Option<Base>) -> Result<End, Error> {
        let from = match newest.map(|base| self.manifest(timeline, &base)) {
            Some(Ok(manifest)) => manifest.segment,
            Some(Err(error)) if !matches!(error, Error::Damaged(_)) => return Err(error),
            _ => 0,
        };
        match self.end_from(timeline, from)? {
            Some(end) => Ok(end),
            None if from == 0 => self.check_key(timeline).map(|()| End::of_empty(timeline)),
            None => Err(Error::missing(&timeline.segment(from))),
        }
    }

    /// The end of the last segment that begins at `first` or later, if there is one.
    pub(crate) fn end_from(&self, timeline: &Timeline, first: u64) -> Result<Option<End>, Error> {
        let (mut next, mut last) = (first, None);
        loop {
            let page = self.segments(timeline, next, PAGE)?;
            last = page.last().copied().or(last);
            match last {
                Some(last) if page.len() == PAGE => next = last + 1,
                _ => break,
            }
        }
        let Some(last) = last else { return Ok(None) };
        let segment = self.segment(timeline, last, self.get(&timeline.segment(last))?)?;
        Ok(Some(End::after(&segment)))
    }

    /// The first indexes of up to `limit` segments that begin at `first` or later.
    pub(crate) fn segments(
        &self,
        timeline: &Timeline,
        first: u64,
        limit: usize,
    ) -> Result<Vec<u64>, Error> {
        let mut after =
            first.checked_sub(1).map(|before| timeline.segment(before)).unwrap_or_default();
        let mut found = Vec::new();
        loop {
            let wanted = limit - found.len();
            let mut names =
                self.store.list(&timeline.dir("log"), &after, wanted).map_err(Error::store)?;
            let index = |name: &String| {
                format::stem(name).parse().ok().filter(|i| timeline.segment(*i) == *name)
            };
            found.extend(names.iter().filter_map(index));
            match (names.len() == wanted && found.len() < limit, names.pop()) {
                (true, Some(last)) => after = last,
                _ => return Ok(found),
            }
        }
    }

    /// Decodes the object of the segment that begins at `first`.
    pub(crate) fn segment(
        &self,
        timeline: &Timeline,
        first: u64,
        object: Option<Bytes>,
    ) -> Result<Segment, Error> {
        let name = timeline.segment(first);
        let content = self.content(timeline, &name, object)?;
        let segment = Segment::decode(content).map_err(|why| Error::damaged(&name, why))?;
        if (segment.header.timeline, segment.header.first) != (timeline.id, first) {
            return Err(Error::damaged(&name, "it is a copy of another segment"));
        }
        Ok(segment)
    }

    pub(crate) fn manifest(&self, timeline: &Timeline, base: &Base) -> Result<Manifest, Error> {
        let name = timeline.manifest(base);
        let manifest: Manifest = self.decode(timeline, &name, self.get(&name)?)?;
        if (manifest.timeline, manifest.base) != (timeline.id, *base) {
            return Err(Error::damaged(&name, "it is a copy of another manifest"));
        }
        Ok(manifest)
    }

    /// Writes an object of JSON whose name is unique.
    pub(crate) fn put(&self, name: &str, value: &impl Serialize) -> Result<(), Error> {
        let object = self.codec.encode_all(&serde_json::to_vec(value).expect("plain data"));
        self.store.create(name, object).map(drop).map_err(Error::store)
    }

    pub(crate) fn list_all(&self, dir: &str, after: &str) -> Result<Vec<String>, Error> {
        self.store.list(dir, after, usize::MAX).map_err(Error::store)
    }

    /// Checks that there is a key exactly if the timeline is encrypted. Anyone who can write to the store could forge
    /// objects that are not.
    pub(crate) fn check_key(&self, timeline: &Timeline) -> Result<(), Error> {
        let number = timeline.number;
        match (timeline.is_encrypted, self.codec.is_encrypted()) {
            (true, false) => {
                Err(Error::Key(format!("timeline {number} is encrypted: give --archive-key-file")))
            }
            (false, true) => Err(Error::Key(format!(
                "timeline {number} is not encrypted: give --archive-unencrypted instead of a key"
            ))),
            _ => Ok(()),
        }
    }

    fn get(&self, name: &str) -> Result<Option<Bytes>, Error> {
        Ok(self.store.get(&[name.to_owned()]).map_err(Error::store)?.pop().flatten())
    }

    fn content(
        &self,
        timeline: &Timeline,
        name: &str,
        object: Option<Bytes>,
    ) -> Result<Bytes, Error> {
        self.check_key(timeline)?;
        self.codec.decode_all(name, &object.ok_or_else(|| Error::missing(name))?)
    }

    fn decode<T: DeserializeOwned>(
        &self,
        timeline: &Timeline,
        name: &str,
        object: Option<Bytes>,
    ) -> Result<T, Error> {
        serde_json::from_slice(&self.content(timeline, name, object)?)
            .map_err(|why| Error::damaged(name, why))
    }
}

fn decode_timeline(number: u32, name: &str, object: Option<Bytes>) -> Result<Timeline, Error> {
    let object = object.ok_or_else(|| Error::missing(name))?;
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
