//! The memory mapping of a real file, page cache queries (`mincore`) and CPU prefetching. All three
//! need `unsafe`.

use std::fs::File;
use std::io;
use std::ops::Range;

use memmap2::{Advice, Mmap, MmapMut, MmapOptions};

use super::Mapping;
use super::residency::{GROUP_PAGES, Residency};

/// The maximum size of one `MADV_WILLNEED` request. Linux caps a request at the device's read-ahead
/// size, which usually has this value.
const FETCH_BYTES_MAX: usize = 128 << 10;

/// A read-only mapping of a file's beginning.
pub(super) struct RealMapping {
    map: Option<Mmap>,
    /// Tracks which pages are in the page cache.
    residency: Residency,
    /// The base-2 logarithm of the system's page size.
    page_shift: u32,
}

impl RealMapping {
    /// Maps the first `len` bytes; an error where the file is shorter.
    pub(super) fn new(file: &File, len: u64) -> io::Result<Self> {
        if len > file.metadata()?.len() {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "a view past the end of the file",
            ));
        }
        Self::ahead(file, len)
    }

    /// Maps `len` bytes of a file that may be shorter for now.
    pub(super) fn ahead(file: &File, len: u64) -> io::Result<Self> {
        let len = usize::try_from(len).map_err(io::Error::other)?;
        let page_shift = rustix::param::page_size().ilog2();
        let residency = Residency::new(len.div_ceil(1 << page_shift));
        if len == 0 {
            return Ok(Self { map: None, residency, page_shift });
        }
        // SAFETY: the mapping is read-only and owned by `Mmap`, which unmaps it once. Two things
        // could still invalidate a `&[u8]` into it.
        // (1) A read past the end of the file faults. `new` checks the length, callers of
        // `File::map_ahead` must read only within the file, the file is held by an exclusive flock,
        // and callers of `File::map` must not truncate a part that is still being read.
        // (2) Bytes could change under a shared reference. The formats are copy-on-write, so a page
        // is not overwritten while a reader can reach it, and callers of `File::map` must read only
        // bytes written before the call.
        #[allow(unsafe_code)]
        let map = unsafe { MmapOptions::new().len(len).map(file)? };
        Ok(Self { map: Some(map), residency, page_shift })
    }

    /// The system's pages that hold these bytes.
    fn pages(&self, bytes: Range<usize>) -> Range<usize> {
        let last = bytes.end.saturating_add((1 << self.page_shift) - 1);
        bytes.start >> self.page_shift..last >> self.page_shift
    }

    /// Returns a bitmask of the pages in `group` that are in the page cache. All bits are set if
    /// `mincore` fails.
    #[cold]
    fn cached_pages(&self, group: usize) -> u32 {
        let group_bytes = GROUP_PAGES << self.page_shift;
        let rest = self.bytes().get(group * group_bytes..).unwrap_or_default();
        let start = rest.as_ptr().cast_mut();
        let len = rest.len().min(group_bytes);
        let mut states = [1_u8; GROUP_PAGES];
        // SAFETY: the call does not touch the mapped bytes. It writes one byte for each of their pages, and `len` is
        // at most `GROUP_PAGES` pages.
        #[allow(unsafe_code)]
        let result = unsafe { libc::mincore(start.cast(), len, states.as_mut_ptr().cast()) };
        if result != 0 {
            return u32::MAX;
        }
        states.iter().rev().fold(0, |bits, state| bits << 1 | u32::from(state & 1))
    }
}

impl Mapping for RealMapping {
    fn bytes(&self) -> &[u8] {
        self.map.as_deref().unwrap_or_default()
    }

    fn is_cached(&self, bytes: Range<usize>) -> bool {
        self.residency.contains(self.pages(bytes), |group| self.cached_pages(group))
    }

    fn fetch(&self, bytes: Range<usize>) {
        let Some(map) = &self.map else { return };
        let end = bytes.end.min(map.len());
        self.residency.note_loaded(end.saturating_sub(bytes.start));
        for start in (bytes.start..end).step_by(FETCH_BYTES_MAX) {
            // Ignore errors, because a page fault loads the pages anyway.
            let _ = map.advise_range(Advice::WillNeed, start, FETCH_BYTES_MAX.min(end - start));
        }
    }

    fn set_time(&self, now_s: u64) {
        self.residency.set_time(now_s);
    }
}

/// Calls `mincore` once, and ignores the result. If a system call filter kills the process at that
/// call, it does so now, and not at some later read.
pub fn probe_page_cache() {
    let Ok(map) = MmapOptions::new().len(1).map_anon().and_then(MmapMut::make_read_only) else {
        return;
    };
    let page_shift = rustix::param::page_size().ilog2();
    RealMapping { map: Some(map), residency: Residency::new(1), page_shift }.cached_pages(0);
}

/// The maximum number of bytes that `prefetch` requests: one typical page.
const AHEAD: usize = 4096;
/// The size of a CPU cache line.
const LINE: usize = 64;

/// Asks the CPU to load the first 4 KiB of `items` into its cache, without waiting for the loads.
/// Does nothing on architectures other than x86-64.
#[inline]
pub fn prefetch<T>(items: &[T]) {
    for offset in (0..size_of_val(items).min(AHEAD)).step_by(LINE) {
        let line = items.as_ptr().cast::<i8>().wrapping_add(offset);
        #[cfg(target_arch = "x86_64")]
        {
            use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
            // SAFETY: a hint; whatever the address, nothing is read and nothing faults.
            #[allow(unsafe_code)]
            unsafe {
                _mm_prefetch::<_MM_HINT_T0>(line);
            }
        }
        #[cfg(not(target_arch = "x86_64"))]
        let _ = line;
    }
}
