//! The object store. It fails, stalls, loses answers, and carries out requests after their timeout.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, Cursor, Read};
use std::ops::Bound::{Excluded, Unbounded};
use std::rc::Rc;

use bytes::Bytes;
use etch_archive::{Listed, Member as _, Store};

use super::ArchivingMember;
use crate::rng::Rng;
use crate::world::auto_join::tasks::Sim;

/// The objects and the faults.
pub struct Bucket {
    pub objects: Objects,
    /// The probability, per mille, that a request to the object store is hit by a fault.
    faults: u64,
    /// The mean time between two outages.
    uptime_ms: u64,
    is_down: bool,
}

impl Bucket {
    pub fn new(rng: &mut Rng) -> Self {
        let faults = rng.pick(&[0, 20, 100]);
        let uptime_ms = rng.pick(&[15_000, 60_000]);
        Self { objects: Objects::default(), faults, uptime_ms, is_down: false }
    }

    pub fn end_outage(&mut self) {
        self.is_down = false;
    }
}

/// Makes the object store unavailable at random times, until the simulation's faults end.
pub async fn outages(sim: Sim) {
    loop {
        let uptime_ms = sim.world().backup().bucket.uptime_ms;
        sim.delay(uptime_ms).await;
        if sim.world().healed {
            return;
        }
        sim.with(|w| {
            w.count_fault("outage of the store", crate::world::auto_join::OPERATOR);
            w.backup().bucket.is_down = true;
        });
        sim.delay(15_000).await;
        sim.world().backup().bucket.end_outage();
    }
}

/// A store without faults. Clones share it.
#[derive(Clone, Default)]
pub struct Objects(pub Rc<RefCell<BTreeMap<String, Bytes>>>);

impl Store for Objects {
    fn create(&self, name: &str, content: Bytes) -> io::Result<bool> {
        let is_new = !self.0.borrow().contains_key(name);
        self.0.borrow_mut().entry(name.into()).or_insert(content);
        Ok(is_new)
    }

    fn get(&self, names: &[String]) -> io::Result<Vec<Option<Bytes>>> {
        Ok(names.iter().map(|name| self.0.borrow().get(name).cloned()).collect())
    }

    fn list(&self, dir: &str, after: &str, limit: usize) -> io::Result<Vec<Listed>> {
        let objects = self.0.borrow();
        let dir = format!("{dir}/");
        let later = objects.range::<str, _>((Excluded(after.max(&dir)), Unbounded));
        let found = later.take_while(|(name, _)| name.starts_with(&dir)).take(limit);
        let listed = |(name, object): (&String, &Bytes)| Listed {
            name: name.clone(),
            size: Some(object.len() as u64),
        };
        Ok(found.map(listed).collect())
    }

    fn directories(&self) -> io::Result<Vec<String>> {
        let objects = self.0.borrow();
        let mut names: Vec<&str> =
            objects.keys().filter_map(|name| Some(name.split_once('/')?.0)).collect();
        names.dedup();
        Ok(names.into_iter().map(str::to_owned).collect())
    }

    fn delete(&self, names: &[String]) -> io::Result<()> {
        self.0.borrow_mut().retain(|name, _| !names.contains(name));
        Ok(())
    }

    fn upload(&self, name: &str, content: &mut dyn Read, _: u64) -> io::Result<()> {
        let mut bytes = Vec::new();
        content.read_to_end(&mut bytes)?;
        self.create(name, bytes.into()).map(drop)
    }

    fn download(&self, name: &str) -> io::Result<Option<Box<dyn Read + '_>>> {
        Ok(self.0.borrow().get(name).cloned().map(|object| Box::new(Cursor::new(object)) as _))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    Refused,
    Stalled,
    AnswerLost,
    /// The request times out, but takes effect later.
    Late,
}

/// One member's client of the object store, which injects faults and delays.
pub struct Faulty(pub(super) ArchivingMember);

impl Faulty {
    fn request<T>(&self, act: impl FnOnce(&Objects) -> io::Result<T> + 'static) -> io::Result<T> {
        let sim = &self.0.sim;
        let failed = |why: &str| Err(io::Error::other(why.to_owned()));
        let wait = |mean_ms| {
            let task = sim.clone();
            sim.block_on(async move { task.delay(mean_ms).await });
        };
        if self.0.is_stopping() {
            return failed("the process has ended");
        }
        let (objects, fault) = sim.with(|w| {
            let is_calm = w.healed;
            let super::Backup { bucket, rng, .. } = w.backup();
            let any = rng.pick(&[Fault::Refused, Fault::Stalled, Fault::AnswerLost, Fault::Late]);
            let fault = (!is_calm && rng.chance(bucket.faults)).then_some(any);
            (bucket.objects.clone(), if bucket.is_down { Some(Fault::Refused) } else { fault })
        });
        wait(if fault == Some(Fault::Stalled) { 6000 } else { 10 });
        match fault {
            Some(Fault::Refused) => failed("refused"),
            Some(Fault::AnswerLost) => act(&objects).and_then(|_| failed("the answer is lost")),
            Some(Fault::Late) => {
                let task = sim.clone();
                sim.spawn(async move {
                    task.delay(4000).await;
                    let _ = act(&objects);
                });
                failed("timeout")
            }
            Some(Fault::Stalled) | None => act(&objects).inspect(|_| wait(10)),
        }
    }
}

impl Store for Faulty {
    fn create(&self, name: &str, content: Bytes) -> io::Result<bool> {
        let owned = name.to_owned();
        let created = self.request(move |objects| objects.create(&owned, content));
        if matches!(created, Ok(false)) && name.contains("/log/") {
            self.0.sim.world().stats.count("archive: races for a segment");
        }
        created
    }

    fn get(&self, names: &[String]) -> io::Result<Vec<Option<Bytes>>> {
        let names = names.to_vec();
        self.request(move |objects| objects.get(&names))
    }

    fn list(&self, dir: &str, after: &str, limit: usize) -> io::Result<Vec<Listed>> {
        let dir = dir.to_owned();
        let after = after.to_owned();
        self.request(move |objects| objects.list(&dir, &after, limit))
    }

    fn directories(&self) -> io::Result<Vec<String>> {
        self.request(|objects| objects.directories())
    }

    fn delete(&self, names: &[String]) -> io::Result<()> {
        // Delete the objects in two requests, so that a fault can leave the deletion half done.
        names.chunks(names.len().div_ceil(2).max(1)).try_for_each(|names| {
            let names = names.to_vec();
            self.request(move |objects| objects.delete(&names))
        })
    }

    fn upload(&self, name: &str, content: &mut dyn Read, size: u64) -> io::Result<()> {
        let name = name.to_owned();
        let mut bytes = Vec::new();
        content.read_to_end(&mut bytes)?;
        self.request(move |objects| objects.upload(&name, &mut &bytes[..], size))
    }

    fn download(&self, name: &str) -> io::Result<Option<Box<dyn Read + '_>>> {
        let object = self.get(&[name.to_owned()])?.pop().flatten();
        Ok(object.map(|object| Box::new(Cursor::new(object)) as _))
    }
}
