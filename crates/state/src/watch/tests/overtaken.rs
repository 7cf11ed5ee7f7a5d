//! A compaction or a read error at each step of a watcher that catches up.

use super::*;

/// A store that keeps getting events, and whose history fails once after `reads_left` reads.
struct Failing {
    store: Racing,
    reads_left: Cell<i32>,
    error: fn(i64) -> HistoryError,
}

impl HistorySource for Failing {
    fn revision(&self) -> i64 {
        self.store.revision()
    }

    fn compact_revision(&self) -> i64 {
        self.store.compact_revision()
    }

    fn history(
        &self,
        range: &KeyRange,
        filter: EventFilter,
        from: i64,
        to: i64,
        budget: Budget,
    ) -> Result<History, HistoryError> {
        match self.reads_left.replace(self.reads_left.get() - 1) {
            0 => Err((self.error)(from)),
            _ => self.store.history(range, filter, from, to, budget),
        }
    }

    fn previous_kv(&self, event: &Event) -> io::Result<Option<Bytes>> {
        self.store.previous_kv(event)
    }
}

/// Watches from revision 2, and returns the responses and the store's last revision. The second
/// read of history is the read with which the watcher joins the live events.
fn watch_until_idle(reads: i32, error: fn(i64) -> HistoryError) -> (Vec<WatchResponse>, i64) {
    let Bench { mut world, hub, mut stream, .. } = Bench::new(StreamConfig::default());
    hub.notify(&world.put("a"), 2);
    let store = Racing { world: RefCell::new(world), hub, races: Cell::new(12) };
    let source = Failing { store, reads_left: Cell::new(reads), error };
    stream.create(&WatchCreateRequest { start_revision: 2, ..watch("a", "b") }, Ok(()), &source);
    let mut out = Vec::new();
    while stream.poll(&source, 1 << 20, &mut out).unwrap_or(true) {}
    assert!(source.reads_left.get() < 0, "no read has failed");
    (out.iter().map(|message| decode(message, 1)).collect(), source.revision())
}

#[test]
fn a_compaction_during_a_read_ends_the_watcher_without_a_gap() {
    for reads in 0..2 {
        let (responses, _) = watch_until_idle(reads, |from| HistoryError::Compacted(from + 1));
        let end = responses.last().unwrap();
        assert!(end.canceled);
        assert!(responses.iter().flat_map(revisions).eq(2..end.compact_revision - 1));
    }
}

#[test]
fn a_failed_read_loses_and_repeats_no_event() {
    for reads in 0..2 {
        let cold = |_| HistoryError::Io(io::ErrorKind::WouldBlock.into());
        let (responses, last) = watch_until_idle(reads, cold);
        assert!(responses.iter().flat_map(revisions).eq(2..=last));
    }
}
