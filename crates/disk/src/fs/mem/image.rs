//! The content of one in-memory file: its current bytes, and the older versions that a crash may
//! restore.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

/// Which unsynced changes a simulated crash loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// All unsynced changes are lost, as in a power failure before any writeback.
    LoseAll,
    /// Nothing is lost, as when only the process is killed. The writes of a failed sync stay
    /// readable, and are still not durable.
    KeepAll,
    /// Each sector, file length and directory change is kept or lost at random, determined by this
    /// seed.
    Seed(u64),
    /// Of the changes that [`MemDisk::unsynced`](super::MemDisk::unsynced) counts, change `i` is kept only if bit `i` is set.
    Subset(u64),
}

const PAGE: usize = 4096;
const SECTOR: usize = 512;

/// How many versions of a sector are remembered between two syncs; the first is the durable one.
const VERSIONS: usize = 4;

/// The number of mapping buffers kept for reuse: the current one and the previous one.
const VIEWS: usize = 2;

type Sector = [u8; SECTOR];

/// Decides for each unsynced change whether it survives a crash.
pub struct CrashDecider {
    how: Crash,
    state: u64,
    unit: u32,
}

impl CrashDecider {
    pub fn new(how: Crash) -> Self {
        let state = if let Crash::Seed(seed) = how { seed } else { 0 };
        Self { how, state, unit: 0 }
    }

    /// Returns the index of the version that survives, where 0 is the oldest of `versions`.
    pub fn pick(&mut self, versions: usize) -> usize {
        let unit = self.unit;
        self.unit += 1;
        let newest = versions - 1;
        match self.how {
            Crash::LoseAll => 0,
            Crash::KeepAll => newest,
            Crash::Subset(bits) if bits.checked_shr(unit).unwrap_or(0) & 1 == 1 => newest,
            Crash::Subset(_) => 0,
            Crash::Seed(_) => (self.random() % versions as u64) as usize,
        }
    }

    /// Decides whether the next unsynced change survives the crash.
    pub fn keeps(&mut self) -> bool {
        self.pick(2) == 1
    }

    /// Returns whether the page cache survives the crash, as it does if only the process is killed.
    fn keeps_cache(&self) -> bool {
        self.how == Crash::KeepAll
    }

    /// Returns the next pseudo-random number, using the SplitMix64 algorithm.
    fn random(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

/// A file's content. A page of zeros is not stored.
#[derive(Clone, Default)]
pub struct Image {
    pages: BTreeMap<u64, Arc<[u8; PAGE]>>,
    len: u64,
    durable_len: u64,
    /// The disk space that the file uses: the highest offset allocated or written.
    room: u64,
    /// Sectors written since the last sync, with the versions they had before.
    dirty: BTreeMap<u64, Vec<Sector>>,
    /// The durable content of sectors whose sync failed. A crash restores this content, even after
    /// a later successful sync.
    lost: BTreeMap<u64, Sector>,
    views: Vec<View>,
}

/// A copy of the file's first bytes, for mappings. An unused old copy is recycled, as a commit changes few pages.
#[derive(Clone)]
struct View {
    bytes: Arc<Vec<u8>>,
    /// The pages written since the copy was made.
    changed: Vec<u64>,
}

impl Image {
    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn footprint(&self) -> u64 {
        self.room
    }

    pub fn unsynced(&self) -> usize {
        self.dirty.len() + usize::from(self.len != self.durable_len)
    }

    pub fn read(&self, buf: &mut [u8], offset: u64) -> usize {
        let n = (buf.len() as u64).min(self.len.saturating_sub(offset)) as usize;
        let mut done = 0;
        while done < n {
            let at = offset + done as u64;
            let within = (at % PAGE as u64) as usize;
            let piece = (PAGE - within).min(n - done);
            let out = &mut buf[done..done + piece];
            match self.pages.get(&(at / PAGE as u64)) {
                Some(page) => out.copy_from_slice(&page[within..within + piece]),
                None => out.fill(0),
            }
            done += piece;
        }
        n
    }

    pub fn write(&mut self, buf: &[u8], offset: u64) {
        let mut done = 0;
        while done < buf.len() {
            let at = offset + done as u64;
            let within = (at % SECTOR as u64) as usize;
            let piece = (SECTOR - within).min(buf.len() - done);
            let index = at / SECTOR as u64;
            let bytes = &buf[done..done + piece];
            if let Ok(whole) = bytes.try_into() {
                self.set_sector(index, whole);
            } else {
                let mut sector = *self.sector(index);
                sector[within..within + piece].copy_from_slice(bytes);
                self.set_sector(index, &sector);
            }
            done += piece;
        }
        self.len = self.len.max(offset + buf.len() as u64);
        self.room = self.room.max(self.len.min(offset + buf.len() as u64));
    }

    pub fn set_len(&mut self, len: u64) {
        if len < self.len {
            self.clear_from(len);
            self.room = self.room.min(len);
        }
        self.len = len;
    }

    pub fn allocate(&mut self, len: u64) {
        self.room = self.room.max(len);
        self.len = self.len.max(len);
    }

    pub fn sync(&mut self) {
        self.dirty.clear();
        self.durable_len = self.len;
    }

    /// Simulates a failed sync. The dirty sectors stay readable, but a later sync does not make
    /// them durable.
    pub fn fail_sync(&mut self) {
        for (index, versions) in std::mem::take(&mut self.dirty) {
            if let Some(durable) = versions.into_iter().next() {
                self.lost.entry(index).or_insert(durable);
            }
        }
    }

    /// Changes the content to what a restart would find after a crash.
    pub fn crash(&mut self, coin: &mut CrashDecider) {
        for (index, versions) in std::mem::take(&mut self.dirty) {
            if let Some(version) = versions.get(coin.pick(versions.len() + 1)) {
                self.store(index, version);
            }
        }
        if !coin.keeps_cache() {
            for (index, durable) in std::mem::take(&mut self.lost) {
                self.store(index, &durable);
            }
        }
        if self.len != self.durable_len && !coin.keeps() {
            self.len = self.durable_len;
        }
        self.clear_from(self.len);
        self.sync();
    }

    /// The first `len` bytes as they are now.
    pub fn view(&mut self, len: u64) -> io::Result<Arc<Vec<u8>>> {
        if len > self.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let is_it = |v: &&View| v.bytes.len() as u64 == len && v.changed.is_empty();
        if let Some(view) = self.views.iter().find(is_it) {
            return Ok(view.bytes.clone());
        }
        let free = self.views.iter().position(|v| Arc::strong_count(&v.bytes) == 1);
        let old = free.map(|at| self.views.remove(at));
        let (mut bytes, mut changed) =
            old.and_then(|v| Some((Arc::try_unwrap(v.bytes).ok()?, v.changed))).unwrap_or_default();
        changed.extend((bytes.len() / PAGE) as u64..len.div_ceil(PAGE as u64));
        bytes.resize(len as usize, 0);
        for page in changed {
            let from = (page as usize * PAGE).min(bytes.len());
            let to = (from + PAGE).min(bytes.len());
            self.read(&mut bytes[from..to], from as u64);
        }
        let bytes = Arc::new(bytes);
        if self.views.len() == VIEWS {
            self.views.remove(0);
        }
        self.views.push(View { bytes: bytes.clone(), changed: Vec::new() });
        Ok(bytes)
    }

    fn sector(&self, index: u64) -> &Sector {
        let (page, within) = place(index);
        self.pages.get(&page).and_then(|page| page[within..].first_chunk()).unwrap_or(&[0; SECTOR])
    }

    /// Writes a sector, and remembers its previous version for a crash.
    fn set_sector(&mut self, index: u64, new: &Sector) {
        let old = self.sector(index);
        // Skip writes that change nothing. They are common, because pages consist mostly of zeros.
        if old == new && !self.dirty.contains_key(&index) && !self.lost.contains_key(&index) {
            return;
        }
        let old = *old;
        let lost = self.lost.remove(&index);
        if let Some(versions) = self.dirty.get_mut(&index) {
            if versions.len() == VERSIONS {
                versions.pop();
            }
            versions.push(old);
        } else if let Some(durable) = lost {
            self.dirty.insert(index, vec![durable, old]);
        } else {
            self.dirty.insert(index, vec![old]);
        }
        self.store(index, new);
    }

    fn store(&mut self, index: u64, sector: &Sector) {
        let (page, within) = place(index);
        if !self.pages.contains_key(&page) && *sector == [0; SECTOR] {
            return;
        }
        for view in self.views.iter_mut().filter(|v| v.changed.last() != Some(&page)) {
            view.changed.push(page);
        }
        let page = self.pages.entry(page).or_insert_with(|| Arc::new([0; PAGE]));
        Arc::make_mut(page)[within..within + SECTOR].copy_from_slice(sector);
    }

    /// Zeroes everything from offset `from` on, so that truncated data does not reappear when the
    /// file grows.
    fn clear_from(&mut self, from: u64) {
        let first = from / SECTOR as u64;
        let pages: Vec<u64> =
            self.pages.range(from / PAGE as u64..).map(|(page, _)| *page).collect();
        let per_page = (PAGE / SECTOR) as u64;
        for index in pages.into_iter().flat_map(|p| p * per_page..(p + 1) * per_page) {
            if index < first {
                continue;
            }
            let mut sector = *self.sector(index);
            let keep = from.saturating_sub(index * SECTOR as u64).min(SECTOR as u64) as usize;
            if sector[keep..].iter().any(|b| *b != 0) {
                sector[keep..].fill(0);
                self.set_sector(index, &sector);
            }
        }
    }
}

fn place(index: u64) -> (u64, usize) {
    let at = index * SECTOR as u64;
    (at / PAGE as u64, (at % PAGE as u64) as usize)
}
