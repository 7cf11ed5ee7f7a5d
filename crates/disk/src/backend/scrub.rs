//! Scrubbing: reads all live nodes from the device in file order, and verifies their checksums.

use std::io;
use std::ops::Range;

use super::bolt::Bolt;
use super::damage::Damage;
use super::page::{Page, damaged, overflow_of};
use super::snapshot::Root;

/// The errors of a read from a bad sector. With `O_DIRECT`, Linux returns the error of the block
/// layer: `ENODATA` for a medium error, and `EILSEQ` for a failed integrity check.
const BAD_SECTOR: [i32; 3] = [libc::EIO, libc::ENODATA, libc::EILSEQ];

/// The position of a scrub pass. It pins no snapshot between steps. A node that a commit moves into
/// the already scrubbed part is verified by that commit.
pub struct Scrub {
    seed: u64,
    /// The page at which the pass began.
    first: Option<u64>,
    next: u64,
    has_wrapped: bool,
}

impl Scrub {
    /// Creates the state of a scrub. `seed` chooses the page at which a pass begins, so that a member that restarts
    /// often does not always verify the same part of the file.
    pub fn new(seed: u64) -> Self {
        Self { seed, first: None, next: 0, has_wrapped: false }
    }
}

impl Bolt {
    /// Verifies about `bytes` of the file. Returns true if this completes a pass, and the next call
    /// then starts a new pass. Corruption is reported through [`Bolt::damage`], not as an error.
    pub fn scrub(&self, scrub: &mut Scrub, bytes: usize) -> io::Result<bool> {
        let root = self.root();
        let high = root.meta.high;
        let first = *scrub.first.get_or_insert_with(|| {
            scrub.next = scrub.seed % high;
            scrub.next
        });
        let end = if scrub.has_wrapped { first.min(high) } else { high };
        let from = scrub.next.min(end);
        let start = root.census.heads.next_set(scrub.next).unwrap_or(end);
        scrub.next = end.min(start.saturating_add((bytes / root.meta.page_size).max(1) as u64));
        let unreadable = check_nodes(&root, start..scrub.next)?;
        // The step also settles the pages that no longer hold a node: the free pages that it has
        // skipped, and those past the end.
        let settled = from..if scrub.next == high { u64::MAX } else { scrub.next };
        let is_readable = |page| settled.contains(&page) && !unreadable.contains(&page);
        root.shared.findings.forget_unreadable(is_readable);
        let is_complete = scrub.next == end && scrub.has_wrapped;
        if is_complete {
            *scrub = Scrub::new(scrub.seed);
        } else if scrub.next == end {
            (scrub.next, scrub.has_wrapped) = (0, true);
        }
        Ok(is_complete)
    }
}

/// Checks the nodes that begin in these pages. Returns those that the disk cannot read.
fn check_nodes(root: &Root, pages: Range<u64>) -> io::Result<Vec<u64>> {
    let mut unreadable = Vec::new();
    if pages.is_empty() {
        return Ok(unreadable);
    }
    // If the bulk read fails, each node is read separately, because the bad sector may be in a free
    // page.
    let window = read(root, pages.clone()).unwrap_or_default();
    for id in root.census.heads.within(pages.clone()) {
        let bytes = window.get((id - pages.start) as usize * root.meta.page_size..);
        match root.shared.findings.note(check_node(root, id, bytes.unwrap_or_default())) {
            Err(error) if error.raw_os_error().is_some_and(|code| BAD_SECTOR.contains(&code)) => {
                let why = format!("the disk cannot read it: {error}");
                root.shared.findings.add(Damage { page: id, why, row: None, is_unreadable: true });
                unreadable.push(id);
            }
            Err(error) if Damage::of(&error).is_none() => return Err(error),
            _ => {}
        }
    }
    Ok(unreadable)
}

/// Verifies node `id`. `bytes` is the data already read from its start, and any missing part is
/// read here.
fn check_node(root: &Root, id: u64, bytes: &[u8]) -> io::Result<()> {
    if bytes.is_empty() {
        return check_node(root, id, &read(root, id..id + 1)?);
    }
    let next = root.census.heads.next_set(id + 1).unwrap_or(root.meta.high);
    let overflow = overflow_of(bytes, id, next)?;
    let Some(bytes) = bytes.get(..(overflow as usize + 1) * root.meta.page_size) else {
        return check_node(root, id, &read(root, id..id + 1 + u64::from(overflow))?);
    };
    for error in root.view().require.errors(Page::parse(bytes, id, overflow)?) {
        drop(root.shared.findings.note::<()>(Err(error)));
    }
    Ok(())
}

fn read(root: &Root, pages: Range<u64>) -> io::Result<Vec<u8>> {
    let size = root.meta.page_size;
    let len = (pages.end - pages.start) as usize * size;
    let file =
        root.shared.file.upgrade().ok_or_else(|| io::Error::other("the file was replaced"))?;
    match file.read_uncached(pages.start * size as u64, len) {
        Ok(bytes) if bytes.len() < len => Err(damaged(pages.start, "beyond the end of the file")),
        result => result,
    }
}
