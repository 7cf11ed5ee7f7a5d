//! Lists, reads and writes the small objects of an archive: manifests, segments and the results of
//! trial restores.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::format::Jump;
use crate::format::{self, Fingerprint, Manifest};
use crate::log_start::earliest_segment;
use crate::{Base, Codec, Error, Listed, Mark, Segment, Store, Timeline, Trial};

/// The number of object names listed per request, which is the page size of S3.
pub(crate) const PAGE: usize = 1000;

/// The content of an object, `None` if the object is missing, or [`Error::Denied`].
pub(crate) type Fetched = Result<Option<Bytes>, Error>;

/// A backup archive: an object store and the encryption keys for its objects.
pub struct Archive {
    pub(crate) store: Box<dyn Store>,
    pub(crate) codec: Codec,
}

/// The objects in a timeline's `base` directory, by kind. Each list is sorted oldest first.
pub(crate) struct BaseNames {
    /// The base snapshots that are complete, which means that their manifest has been written.
    pub complete: Vec<Base>,
    pub databases: Vec<Base>,
    /// The bases that have a pruning marker. See [`Timeline::floor`].
    pub floors: Vec<Base>,
}

impl BaseNames {
    /// Returns the oldest base that pruning has kept, or `None` if there is no pruning marker.
    /// Every later point in time should be restorable.
    pub fn floor(&self) -> Option<Base> {
        self.floors.last().copied()
    }
}

/// Where a timeline ends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct End {
    /// The index, revision and time of the timeline's last entry.
    pub mark: Mark,
    pub(crate) fingerprint: Fingerprint,
    /// The first index of the last segment; 0 if there is none.
    pub(crate) segment: u64,
    pub(crate) uploader: u64,
    pub(crate) log_bytes: u64,
    pub(crate) count: u64,
    pub(crate) jumps: Vec<Jump>,
}

impl End {
    pub(crate) fn of_empty(timeline: &Timeline) -> Self {
        let fingerprint = timeline.fingerprint.clone();
        let uploader = timeline.uploader;
        Self { mark: timeline.start, fingerprint, uploader, ..Self::default() }
    }

    pub(crate) fn after(header: &format::Header) -> Self {
        let format::Header { first, uploader, log_bytes, count, .. } = *header;
        let fingerprint = header.fingerprint.clone();
        let jumps = header.jumps.clone();
        Self {
            mark: header.last_mark(),
            fingerprint,
            segment: first,
            uploader,
            log_bytes,
            count,
            jumps,
        }
    }
}

impl Archive {
    /// Creates a handle to the archive in `store`.
    pub fn new(store: Box<dyn Store>, codec: Codec) -> Self {
        Self { store, codec }
    }

    /// Lists the complete base snapshots of a timeline, oldest first.
    pub fn bases(&self, timeline: &Timeline) -> Result<Vec<Base>, Error> {
        Ok(self.base_names(timeline)?.complete)
    }

    pub(crate) fn base_names(&self, timeline: &Timeline) -> Result<BaseNames, Error> {
        let names = self.list_all(&timeline.dir("base"))?;
        let with = |object: fn(&Timeline, &Base) -> String| -> Vec<Base> {
            let base = |name: &String| Base::parse(name).filter(|b| object(timeline, b) == *name);
            names.iter().filter_map(base).collect()
        };
        Ok(BaseNames {
            complete: with(Timeline::manifest),
            databases: with(Timeline::database),
            floors: with(Timeline::floor),
        })
    }

    /// Returns the results of a timeline's trial restores, oldest first. Unreadable results are
    /// skipped.
    pub fn trials(&self, timeline: &Timeline) -> Result<Vec<Trial>, Error> {
        Ok(self.read_trials(timeline)?.0)
    }

    /// Like [`Self::trials`], but also returns the error if the store denies access to the newest
    /// result. The findings of the other results may then be outdated.
    pub(crate) fn read_trials(
        &self,
        timeline: &Timeline,
    ) -> Result<(Vec<Trial>, Option<Error>), Error> {
        let mut names = self.list_all(&timeline.dir("verified"))?;
        // Another program's object could have any size.
        names.retain(|name| format::stem(name).parse().is_ok_and(|at| timeline.trial(at) == *name));
        // A result that another OS user has written may not be readable by this process.
        let objects = self.get_each(&names)?;
        let denial = objects.last().and_then(|object| object.as_ref().err()).cloned();
        let decode = |(name, object): (&String, Fetched)| {
            let sequence = format::stem(name).parse().ok()?;
            Some(Trial { sequence, ..self.decode(timeline, name, object.ok()?).ok()? })
        };
        let trials = names.iter().zip(objects).filter_map(decode);
        Ok((trials.filter(|trial| trial.timeline == timeline.id).collect(), denial))
    }

    /// Returns the position of the last log entry that is archived in `timeline`.
    pub fn end(&self, timeline: &Timeline) -> Result<End, Error> {
        let names = self.base_names(timeline)?;
        let newest = names.complete.last().copied();
        let end = self.end_after(timeline, newest, names.floor());
        // If a newer base has appeared, another member may just have pruned the segment that was
        // being read. That is a race, not damage.
        if matches!(end, Err(Error::Damaged(_))) && self.bases(timeline)?.pop() != newest {
            return Err(Error::Pruned("the search for the last segment"));
        }
        end
    }

    fn end_after(
        &self,
        timeline: &Timeline,
        newest: Option<Base>,
        floor: Option<Base>,
    ) -> Result<End, Error> {
        let known = match newest.map(|base| self.manifest(timeline, &base)) {
            Some(Ok(manifest)) => manifest.segment,
            Some(Err(error)) if !matches!(error, Error::Damaged(_) | Error::Denied(_)) => {
                return Err(error);
            }
            _ => 0,
        };
        let from = floor.filter(|_| known == 0).map_or(known, |floor| earliest_segment(&floor));
        match self.count_segments(timeline, from..=u64::MAX)?.1 {
            Some(last) => Ok(End::after(&self.read_segment(timeline, last)?.header)),
            None if known == 0 => self.check_key(timeline).map(|()| End::of_empty(timeline)),
            None => Err(Error::missing(&timeline.segment(known))),
        }
    }

    /// Counts the segments whose first index is in `firsts`. Also returns the first index of the
    /// last such segment.
    pub(crate) fn count_segments(
        &self,
        timeline: &Timeline,
        firsts: std::ops::RangeInclusive<u64>,
    ) -> Result<(u64, Option<u64>), Error> {
        let mut count = 0;
        let mut last = None;
        loop {
            let mut page =
                self.segments(timeline, last.map_or(*firsts.start(), |at| at + 1), PAGE)?;
            page.retain(|first| firsts.contains(first));
            (count, last) = (count + page.len() as u64, page.last().copied().or(last));
            if page.len() < PAGE {
                return Ok((count, last));
            }
        }
    }

    /// Counts the segments that are missing between the base `from` and a later segment. `segment`
    /// is the first index of the later segment, and `count` is the `count` field of its header.
    pub(crate) fn count_missing(
        &self,
        timeline: &Timeline,
        from: &Manifest,
        (segment, count): (u64, u64),
    ) -> Result<u64, Error> {
        let count_after = |first: u64, before: u64| match count.saturating_sub(before) {
            written if written == 0 || segment <= first => Ok(0),
            written => {
                Ok(written.saturating_sub(self.count_segments(timeline, first + 1..=segment)?.0))
            }
        };
        let missing = count_after(from.segment, from.count.unwrap_or(count))?;
        // The manifest of a lagging member names an earlier segment than its base needs, and that
        // segment may have been pruned. Count again from the oldest remaining segment.
        if missing > 0
            && let [oldest] = self.segments(timeline, from.segment, 1)?[..]
            && (from.segment + 1..=from.base.index + 1).contains(&oldest)
        {
            return match self.read_segment(timeline, oldest) {
                Err(error) if error.is_unreadable() => Ok(missing),
                read => count_after(oldest, read?.header.count),
            };
        }
        Ok(missing)
    }

    pub(crate) fn read_segment(&self, timeline: &Timeline, first: u64) -> Result<Segment, Error> {
        self.segment(timeline, first, self.get(&timeline.segment(first))?)
    }

    /// The first indexes of up to `limit` segments that begin at `first` or later. `first` must not
    /// be far below [`Self::log_start`].
    pub(crate) fn segments(
        &self,
        timeline: &Timeline,
        first: u64,
        limit: usize,
    ) -> Result<Vec<u64>, Error> {
        let listed = self.list_segments(timeline, &timeline.dir("log"), first, limit)?;
        Ok(listed.into_iter().map(|(first, _)| first).collect())
    }

    /// Like [`Self::segments`], but looks only below `dir`, and adds the size of each object.
    pub(crate) fn list_segments(
        &self,
        timeline: &Timeline,
        dir: &str,
        first: u64,
        limit: usize,
    ) -> Result<Vec<(u64, Option<u64>)>, Error> {
        let mut after =
            first.checked_sub(1).map(|before| timeline.segment(before)).unwrap_or_default();
        let mut found = Vec::new();
        loop {
            let wanted = limit - found.len();
            let mut objects = self.store.list(dir, &after, wanted).map_err(Error::store)?;
            let segment = |Listed { name, size }: &Listed| {
                let first = format::stem(name).parse().ok()?;
                (timeline.segment(first) == *name).then_some((first, *size))
            };
            found.extend(objects.iter().filter_map(segment));
            match (objects.len() == wanted && found.len() < limit, objects.pop()) {
                (true, Some(last)) => after = last.name,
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

    /// Writes `value` as a JSON object. `name` must be unique.
    pub(crate) fn put(&self, name: &str, value: &impl Serialize) -> Result<(), Error> {
        let object = self.codec.encode_all(&serde_json::to_vec(value).expect("plain data"));
        self.store.create(name, object).map(drop).map_err(Error::store)
    }

    /// Lists the names of all objects below `dir`.
    pub(crate) fn list_all(&self, dir: &str) -> Result<Vec<String>, Error> {
        self.list_names(dir, "", usize::MAX)
    }

    /// Like [`Store::list`], but returns only the names.
    pub(crate) fn list_names(
        &self,
        dir: &str,
        after: &str,
        limit: usize,
    ) -> Result<Vec<String>, Error> {
        let objects = self.store.list(dir, after, limit).map_err(Error::store)?;
        Ok(objects.into_iter().map(|object| object.name).collect())
    }

    /// Checks that a key is configured if and only if the timeline is encrypted. With a key,
    /// unencrypted timelines are refused, because anyone who can write to the store could forge
    /// them.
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

    pub(crate) fn get(&self, name: &str) -> Result<Option<Bytes>, Error> {
        Ok(self.store.get(&[name.to_owned()]).map_err(Error::store)?.pop().flatten())
    }

    /// Reads small objects. An object to which the store denies access does not fail the others.
    pub(crate) fn get_each(&self, names: &[String]) -> Result<Vec<Fetched>, Error> {
        let get_one = |name: &String| match self.get(name) {
            Err(error) if !matches!(error, Error::Denied(_)) => Err(error),
            fetched => Ok(fetched),
        };
        match self.store.get(names).map_err(Error::store) {
            Err(Error::Denied(_)) => names.iter().map(get_one).collect(),
            objects => Ok(objects?.into_iter().map(Ok).collect()),
        }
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

    pub(crate) fn decode<T: DeserializeOwned>(
        &self,
        timeline: &Timeline,
        name: &str,
        object: Option<Bytes>,
    ) -> Result<T, Error> {
        serde_json::from_slice(&self.content(timeline, name, object)?)
            .map_err(|why| Error::damaged(name, why))
    }
}
