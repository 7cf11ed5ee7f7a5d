//! A fixed number of places for running jobs, with a [`Queue`] in front.

use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use tokio::sync::oneshot;
use tokio::time::timeout_at;

use crate::{Order, Queue, Ticket};

/// Lets a fixed number of jobs run, the newest first during an overload. Clones share the places.
#[derive(Clone, Debug)]
pub struct Gate(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    free: usize,
    queue: Queue<oneshot::Sender<Place>>,
    hasher: RandomState,
}

/// The permission to run one job. Dropping it lets the next job start.
#[derive(Debug)]
pub struct Place {
    gate: Gate,
    began: Instant,
}

impl Gate {
    /// Creates a gate with this number of places.
    pub fn new(places: usize) -> Self {
        let queue = Queue::new(Order::NewestFirst);
        Self(Arc::new(Mutex::new(State { free: places, queue, hasher: RandomState::new() })))
    }

    /// Waits for a place. Returns `None` if there is none until shortly before the deadline. Drop the future as soon
    /// as the caller has left, because that is how the gate notices an overload.
    pub async fn enter(&self, client: impl Hash, deadline: Option<Instant>) -> Option<Place> {
        let (ticket, place) = {
            let mut state = self.state();
            if state.free > 0 {
                state.free -= 1;
                return Some(self.place());
            }
            let (sender, place) = oneshot::channel();
            let client = state.hasher.hash_one(client);
            (state.queue.push(now(), client, deadline, sender), place)
        };
        let _waiting = Waiting(self, ticket);
        match ticket.refuse_at {
            None => place.await.ok(),
            Some(at) => timeout_at(at.into(), place).await.ok()?.ok(),
        }
    }

    fn place(&self) -> Place {
        Place { gate: self.clone(), began: now() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let now = now();
        let mut state = self.gate.state();
        state.queue.record(now, now - self.began);
        let Some(next) = state.queue.pop(now, |_, _| false) else {
            state.free += 1;
            return;
        };
        // If the receiver has just left, the new place is dropped too, which takes the lock.
        drop(state);
        drop(next.send(self.gate.place()));
    }
}

/// Removes a job from the queue when its caller stops waiting.
struct Waiting<'a>(&'a Gate, Ticket);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.state().queue.remove(now(), self.1);
    }
}

/// Reads tokio's clock, which tests can pause.
fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_job_without_a_place_is_refused_shortly_before_its_deadline() {
        let gate = Gate::new(1);
        let _running = gate.enter(1, None).await;
        let deadline = now() + Duration::from_secs(5);
        assert!(gate.enter(2, Some(deadline)).await.is_none());
        assert!((90..=100).contains(&(deadline - now()).as_millis()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_place_passes_over_callers_who_have_left() {
        let gate = Gate::new(1);
        let running = gate.enter(1, None).await;
        assert!(gate.enter(2, None).now_or_never().is_none());
        let mut chosen = Box::pin(gate.enter(3, None));
        let mut last = pin!(gate.enter(4, None));
        assert!((&mut chosen).now_or_never().is_none() && (&mut last).now_or_never().is_none());
        drop(running);
        assert!((&mut last).now_or_never().is_none());
        drop(chosen);
        drop(last.now_or_never().flatten().expect("a place"));
        assert_eq!(gate.state().free, 1);
    }
}
