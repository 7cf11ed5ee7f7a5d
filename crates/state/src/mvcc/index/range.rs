//! A key range as the index uses it: an inclusive start and an exclusive end.

use etch_api::range::KeyRange;

/// Keys from `start` on, and below `end` if there is one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span<'a> {
    pub start: &'a [u8],
    pub end: End<'a>,
}

/// Where a span ends.
#[derive(Clone, Copy, Debug)]
pub(super) enum End<'a> {
    /// The span has only its start key.
    Single,
    /// The span ends before this key.
    Before(&'a [u8]),
    /// The span has no upper bound.
    Never,
}

impl<'a> Span<'a> {
    pub fn of(range: &'a KeyRange) -> Self {
        let end = match range {
            KeyRange::Single(_) => End::Single,
            KeyRange::HalfOpen(_, end) => End::Before(end),
            KeyRange::From(_) | KeyRange::All => End::Never,
        };
        // Skip the empty key, which the row of a revision bump has. etcd hashes that row, but shows
        // it to no client.
        Self { start: if *range == KeyRange::All { b"\0" } else { range.start() }, end }
    }

    /// True if a key that is not below the start is in the span.
    pub fn before_end(&self, key: &[u8]) -> bool {
        match self.end {
            End::Single => key == self.start,
            End::Before(end) => key < end,
            End::Never => true,
        }
    }
}
