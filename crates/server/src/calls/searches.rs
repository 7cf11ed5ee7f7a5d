//! Runs long work on a network thread in short steps, such as the index scan of a long range.
//! Searches are scheduled round-robin, and between two steps the thread does all other work that is
//! ready.

use std::cell::RefCell;
use std::collections::VecDeque;

use tokio::sync::Notify;

/// The queue of unfinished index scans of range requests. Each scan belongs to a call, so the number of calls bounds
/// the queue.
#[derive(Debug)]
pub struct Searches<T> {
    waiting: RefCell<VecDeque<T>>,
    added: Notify,
}

impl<T> Default for Searches<T> {
    fn default() -> Self {
        Self { waiting: RefCell::default(), added: Notify::new() }
    }
}

impl<T> Searches<T> {
    /// Drops all queued searches.
    pub fn clear(&self) {
        drop(self.waiting.take());
    }

    /// Adds a search to the end of the queue.
    pub fn add(&self, search: T) {
        self.waiting.borrow_mut().push_back(search);
        self.added.notify_one();
    }

    /// Runs steps for as long as the thread lives. `step` returns the search if it is unfinished.
    pub async fn run(&self, step: impl Fn(T) -> Option<T>) {
        loop {
            let next = self.waiting.borrow_mut().pop_front();
            let Some(search) = next else {
                self.added.notified().await;
                continue;
            };
            if let Some(search) = step(search) {
                self.waiting.borrow_mut().push_back(search);
            }
            // The runtime also polls the sockets before it resumes this task.
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::path::Path;
    use std::rc::Rc;
    use std::sync::Arc;

    use etch_api::pb::etcdserverpb::RangeRequest;
    use etch_disk::backend::{Bolt, Options};
    use etch_disk::fs::MemDisk;
    use etch_state::mvcc::{LeaseHook, Search, Searched, Store, Writer};
    use tokio::runtime::{Builder, LocalOptions};

    use super::*;

    struct NoLeases;

    impl LeaseHook for NoLeases {
        fn exists(&self, _: i64) -> bool {
            false
        }
        fn attach(&mut self, _: i64, _: &[u8]) {}
        fn detach(&mut self, _: i64, _: &[u8]) {}
    }

    fn put(writer: &mut Writer, keys: std::ops::Range<u32>) {
        let mut batch = writer.begin();
        for key in keys {
            batch.txn_begin();
            batch.put(&mut NoLeases, &key.to_be_bytes(), b"x", 0);
            batch.txn_end();
        }
        batch.finish();
    }

    fn range(key: &[u8], range_end: &[u8]) -> RangeRequest {
        let key = key.to_vec().into();
        let range_end = range_end.to_vec().into();
        RangeRequest { key, range_end, ..RangeRequest::default() }
    }

    fn begin(store: &Store) -> Box<Search> {
        match store.search(&range(&[0], &[0])).unwrap() {
            Searched::More(search) => search,
            Searched::Found(_) => panic!("a long list in one step"),
        }
    }

    #[test]
    fn small_requests_are_served_between_the_steps_of_lists() {
        let disk = Arc::new(MemDisk::new());
        let backend = Bolt::open(disk, Path::new("/db"), Options::default()).unwrap();
        let (store, mut writer) = Store::open(backend).unwrap();
        put(&mut writer, 1..10_001);
        let arrived = Rc::new(Notify::new());
        let served = Rc::new(Cell::new(0));
        let searches = Searches::default();
        (0..2).for_each(|_| searches.add(begin(&store)));
        let steps = Cell::new(0);
        let left = Cell::new(2);
        let ended = Notify::new();
        let step = |search: Box<Search>| {
            assert_eq!(
                served.get(),
                steps.get(),
                "what came in during a step is served before the next"
            );
            steps.set(steps.get() + 1);
            arrived.notify_one();
            match search.resume(&store).unwrap() {
                Searched::More(search) => Some(search),
                Searched::Found(reply) => {
                    assert_eq!(reply.count, 10_000);
                    left.set(left.get() - 1);
                    if left.get() == 0 {
                        ended.notify_one();
                    }
                    None
                }
            }
        };
        let runtime = Builder::new_current_thread().build_local(LocalOptions::default()).unwrap();
        runtime.block_on(async {
            // A client that, on each notification, puts a key and reads it back.
            let arrived = arrived.clone();
            let served = served.clone();
            let store = store.clone();
            tokio::task::spawn_local(async move {
                loop {
                    arrived.notified().await;
                    let key = 20_000 + served.get();
                    put(&mut writer, key..key + 1);
                    assert_eq!(store.range(&range(&key.to_be_bytes(), &[])).unwrap().count, 1);
                    served.set(served.get() + 1);
                }
            });
            tokio::select! {
                () = searches.run(step) => {}
                () = ended.notified() => {}
            }
        });
        assert!(steps.get() >= 2 * 9, "{} steps", steps.get());
    }
}
