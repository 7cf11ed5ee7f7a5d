//! An allocator that tracks the current and the peak memory usage. This is the only unsafe code in
//! the crate.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering};

static HELD: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);

/// Allocations fail when the total exceeds this size, so that a runaway target cannot exhaust the
/// machine's memory.
const REFUSED: usize = 2 << 30;

/// A wrapper around the system allocator that counts the allocated bytes.
pub struct Counting;

impl Counting {
    fn add(size: usize) -> bool {
        let held = HELD.fetch_add(size, Ordering::Relaxed) + size;
        PEAK.fetch_max(held, Ordering::Relaxed);
        if held > REFUSED {
            HELD.fetch_sub(size, Ordering::Relaxed);
        }
        held <= REFUSED
    }
}

// SAFETY: each call is forwarded to `System` with unchanged arguments, so the caller upholds
// `System`'s contract. A refused allocation returns null, which the contract allows. The counters
// are atomics, and do not allocate.
#[allow(unsafe_code)]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if !Self::add(layout.size()) {
            return std::ptr::null_mut();
        }
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if !Self::add(layout.size()) {
            return std::ptr::null_mut();
        }
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        HELD.fetch_sub(layout.size(), Ordering::Relaxed);
        unsafe { System.dealloc(at, layout) }
    }
}

/// Returns the number of allocated bytes, and resets the peak to that number.
pub fn begin() -> usize {
    let held = HELD.load(Ordering::Relaxed);
    PEAK.store(held, Ordering::Relaxed);
    held
}

/// Returns the highest number of allocated bytes since the last call of [`begin`].
pub fn peak() -> usize {
    PEAK.load(Ordering::Relaxed)
}
