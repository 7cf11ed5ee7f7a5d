//! Tests of listings and fetches, and of what they cost a bucket with versioning.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::rc::Rc;

use bytes::Bytes;
use etch_api::pb::raftpb::Entry;
use prost::Message as _;
use serde_json::{from_value, json};

use crate::format::Fingerprint;
use crate::log_start::final_floor;
use crate::segments::Segments;
use crate::{Archive, Base, Codec, Listed, Mark, Store, Timeline, Timelines};

/// The number of entries in each segment of [`aged`].
const ENTRIES: u64 = 10_000;

#[derive(Default)]
struct Bucket {
    /// `None` is a delete marker.
    objects: BTreeMap<String, Option<Bytes>>,
    /// The most delete markers that one listing has passed.
    passed: usize,
    /// The number of objects in each fetch.
    fetches: Vec<usize>,
}

impl Store for Rc<RefCell<Bucket>> {
    fn create(&self, name: &str, content: Bytes) -> io::Result<bool> {
        Ok(self.borrow_mut().objects.insert(name.into(), Some(content)).is_none())
    }

    fn get(&self, names: &[String]) -> io::Result<Vec<Option<Bytes>>> {
        self.borrow_mut().fetches.push(names.len());
        Ok(names.iter().map(|name| self.borrow().objects.get(name)?.clone()).collect())
    }

    fn list(&self, dir: &str, after: &str, limit: usize) -> io::Result<Vec<Listed>> {
        let bucket = &mut *self.borrow_mut();
        let mut found = Vec::new();
        let mut passed = 0;
        for (name, object) in &bucket.objects {
            if name.starts_with(&format!("{dir}/")) && name.as_str() > after && found.len() < limit
            {
                passed += usize::from(object.is_none());
                let size = object.as_ref().map(|object| object.len() as u64);
                found.extend(size.map(|_| Listed { name: name.clone(), size }));
            }
        }
        bucket.passed = bucket.passed.max(passed);
        Ok(found)
    }

    fn directories(&self) -> io::Result<Vec<String>> {
        Ok(Vec::new())
    }

    fn delete(&self, names: &[String]) -> io::Result<()> {
        self.borrow_mut().objects.extend(names.iter().map(|name| (name.clone(), None)));
        Ok(())
    }

    fn upload(&self, _: &str, _: &mut dyn Read, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn download(&self, _: &str) -> io::Result<Option<Box<dyn Read + '_>>> {
        Ok(None)
    }
}

fn empty() -> (Rc<RefCell<Bucket>>, Archive, Timeline) {
    let bucket = Rc::<RefCell<Bucket>>::default();
    let timeline = from_value(json!({
        "format": 1, "number": 1, "id": 1, "cluster": 1, "owns_parent": false, "reason": "first",
        "is_encrypted": false, "start": {"index": 0, "revision": 1, "time_ms": 0},
        "fingerprint": {"from": 0, "sha256": ""}, "uploader": 1,
    }));
    (Rc::clone(&bucket), Archive::new(Box::new(bucket), Codec::unencrypted()), timeline.unwrap())
}

/// Returns the base that was taken within the segment `number` of [`aged`].
fn base(number: u64) -> Base {
    Base { index: number * ENTRIES + 5, time_ms: 0, revision: 1, member: 1 }
}

/// Builds a timeline of 1,000 segments, of which the first `pruned` are deleted. It has bases in
/// these segments, and its pruning marker names the base in segment 900.
fn aged(pruned: u64, bases: &[u64]) -> (Rc<RefCell<Bucket>>, Archive, Timeline) {
    let (bucket, archive, timeline) = empty();
    let segment =
        |number| (timeline.segment(number * ENTRIES + 1), (number >= pruned).then(Bytes::new));
    bucket.borrow_mut().objects.extend((0..1000).map(segment));
    for number in bases {
        let manifest = json!({
            "timeline": 1, "base": base(*number), "size": 0, "sha256": "", "digest": "",
            "segment": number * ENTRIES + 1, "log_bytes": 0, "min_lease_ttl": 1,
            "persist_checkpoints": false, "max_learners": 1,
        });
        archive.put(&timeline.manifest(&base(*number)), &manifest).unwrap();
    }
    bucket.create(&timeline.floor(&base(900)), Bytes::new()).unwrap();
    (bucket, archive, timeline)
}

#[test]
fn the_oldest_base_is_found_without_passing_old_delete_markers() {
    for (why, pruned, bases, oldest) in [
        ("the marker's base", 900, &[900, 950][..], Some(900)),
        ("a verified base with its segments", 300, &[300, 900, 950], Some(300)),
        ("a verified base without its segments", 900, &[300, 900, 950], Some(900)),
        ("the marker's base has vanished", 900, &[950], Some(950)),
        ("the marker's first segment has vanished", 901, &[900, 950], Some(950)),
    ] {
        let (bucket, archive, timeline) = aged(pruned, bases);
        let range = archive.range(&timeline).unwrap();
        assert_eq!(archive.oldest_base(&range).unwrap(), oldest.map(base), "{why}");
        assert!(bucket.borrow().passed < 50, "{why}: {} markers", bucket.borrow().passed);
    }
}

#[test]
fn a_completely_pruned_timeline_is_not_listed_from_its_start() {
    let (bucket, archive, timeline) = aged(1000, &[]);
    let range = archive.range(&timeline).unwrap();
    assert!(range.end.is_ok() && archive.oldest_base(&range).unwrap().is_none());
    assert!(bucket.borrow().passed < 150, "{} markers", bucket.borrow().passed);

    let last = Mark { index: 1000 * ENTRIES, ..Mark::default() };
    bucket.create(&timeline.floor(&final_floor(last)), Bytes::new()).unwrap();
    bucket.borrow_mut().passed = 0;
    let range = archive.range(&timeline).unwrap();
    assert!(range.end.is_ok() && archive.oldest_base(&range).unwrap().is_none());
    assert_eq!(bucket.borrow().passed, 0);
}

#[test]
fn the_segments_of_an_interrupted_pruning_are_found() {
    let (bucket, archive, timeline) = aged(555, &[900]);
    assert_eq!(archive.oldest_leftover(&timeline, 900 * ENTRIES + 1), Ok(555 * ENTRIES + 1));
    assert!(bucket.borrow().passed < 50, "{} markers", bucket.borrow().passed);
}

/// Replaces the segment `number` of [`aged`] with one that can be read.
fn write_segment(bucket: &Rc<RefCell<Bucket>>, timeline: &Timeline, number: u64) {
    let first = number * ENTRIES + 1;
    let entry = Entry::normal(1, first, "request".into());
    let header = json!({
        "timeline": 1, "first": first, "previous_first": first - ENTRIES, "uploader": 1, "log_bytes": 0,
        "previous": Fingerprint::default(), "marks": [{"index": first, "revision": 1, "time_ms": 0}],
        "fingerprint": Fingerprint::default().after(std::slice::from_ref(&entry)),
    });
    let content =
        [format!("{header}\n").into_bytes(), entry.encode_length_delimited_to_vec()].concat();
    let object = Codec::unencrypted().encode_all(&content);
    bucket.borrow_mut().objects.insert(timeline.segment(first), Some(object));
}

#[test]
fn a_restarted_member_passes_one_delete_marker_unless_a_pruning_was_interrupted() {
    for (pruned, markers) in [(900, 1), (899, 50), (555, 50)] {
        let (bucket, archive, timeline) = aged(pruned, &[900]);
        write_segment(&bucket, &timeline, 900);
        assert_eq!(archive.oldest_leftover(&timeline, 900 * ENTRIES + 1), Ok(pruned * ENTRIES + 1));
        assert!(bucket.borrow().passed <= markers, "{} markers", bucket.borrow().passed);
    }
}

#[test]
fn a_fetch_is_bounded_by_the_listed_sizes() {
    let object = Bytes::from(vec![0; 20 << 20]);
    let (bucket, archive, timeline) = empty();
    let sizes = [[100; 34].as_slice(), &[6 << 20; 5], &[20 << 20, 100]].concat();
    for (first, size) in (1..).zip(&sizes) {
        bucket.create(&timeline.segment(first), object.slice(..*size)).unwrap();
    }
    let mut segments = Segments::new(&archive, &timeline, 1);
    for index in 1..=sizes.len() as u64 {
        assert!(segments.next(index).is_err(), "zeros are no segment");
    }
    assert_eq!(bucket.borrow().fetches, [32, 4, 2, 1, 1, 1]);
}

#[test]
fn foreign_objects_are_neither_timelines_nor_trials() {
    let (bucket, archive, timeline) = empty();
    archive.create_timeline(&timeline).unwrap();
    for name in ["timelines/2027.txt", "timelines/00000002.bak", "00000001/verified/1.tar"] {
        bucket.create(name, Bytes::new()).unwrap();
    }
    let timelines = archive.timelines().unwrap();
    assert_eq!((timelines.last, timelines.problems().count()), (1, 0));
    assert!(archive.trials(&timeline).unwrap().is_empty());
    assert_eq!(bucket.borrow().fetches, [1, 0]);
}

#[test]
fn an_archive_is_foreign_if_only_other_clusters_have_data_in_it() {
    let (_, _, timeline) = empty();
    for (why, clusters, deleted, is_foreign) in [
        ("it is empty", &[][..], None, false),
        ("it has another cluster", &[2], None, true),
        ("it has both clusters", &[1, 2], None, false),
        ("our timeline is deleted", &[1, 2], Some(1), true),
        ("their timeline is deleted", &[2], Some(1), false),
        ("the cluster of its timeline is unknown", &[0], None, false),
    ] {
        let of = |(number, &cluster)| Timeline { number, cluster, ..timeline.clone() };
        let all = (1..).zip(clusters).map(of).collect();
        let timelines =
            Timelines { all, deleted: deleted.into_iter().collect(), ..Timelines::default() };
        assert_eq!(timelines.are_foreign(1), is_foreign, "{why}");
    }
}
