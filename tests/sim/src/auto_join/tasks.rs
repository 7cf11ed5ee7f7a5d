//! Virtual time, and an executor whose tasks are polled when their timers are due. Not here: what the tasks do.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use super::World;
use super::member::MemberEvent;

pub type TaskId = u64;
type Task = Pin<Box<dyn Future<Output = ()>>>;

pub enum Event {
    Poll(TaskId),
    /// An event for one run of a machine's member. It is dropped if that run has ended.
    Member {
        host: usize,
        run: u64,
        event: MemberEvent,
    },
}

/// The tasks, and the events to come.
#[derive(Default)]
pub struct Timers {
    /// By time, and then in the order in which they were planned.
    events: BTreeMap<(u64, u64), Event>,
    last_number: u64,
    /// The task that is being polled is none.
    tasks: BTreeMap<TaskId, Option<Task>>,
    pub current: TaskId,
}

impl Timers {
    /// A number that was not returned before.
    pub fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub fn at(&mut self, time: u64, event: Event) {
        let number = self.number();
        self.events.insert((time, number), event);
    }

    /// Drops a task. One that cancels itself is dropped at its next `await`.
    pub fn cancel(&mut self, task: TaskId) {
        self.tasks.remove(&task);
    }
}

/// The tasks' handle of the world. No task keeps the world borrowed across an `await`.
#[derive(Clone)]
pub struct Sim(Rc<RefCell<World>>);

impl Sim {
    pub fn new(world: World) -> Self {
        Self(Rc::new(RefCell::new(world)))
    }

    pub fn world(&self) -> RefMut<'_, World> {
        self.0.borrow_mut()
    }

    pub fn with<T>(&self, act: impl FnOnce(&mut World) -> T) -> T {
        act(&mut self.world())
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) -> TaskId {
        self.with(|w| {
            let id = w.timers.number();
            w.timers.tasks.insert(id, Some(Box::pin(task)));
            w.timers.at(w.now, Event::Poll(id));
            id
        })
    }

    /// Runs until this task ends, or until the first violation.
    pub fn run_until_end_of(&self, task: TaskId) {
        while self.with(|w| w.timers.tasks.contains_key(&task) && w.violations.is_empty()) {
            self.next_event();
        }
        // They have handles of the world, which would never be freed.
        self.world().timers.tasks.clear();
    }

    /// Runs the world until `task` ends, for a task that cannot `await`. Calls nest: the innermost returns first.
    pub fn block_on<T: 'static>(&self, task: impl Future<Output = T> + 'static) -> T {
        let (blocked, result) = (self.world().timers.current, Rc::new(RefCell::new(None)));
        let place = Rc::clone(&result);
        self.spawn(async move { drop(place.replace(Some(task.await))) });
        loop {
            self.next_event();
            if let Some(result) = result.take() {
                self.world().timers.current = blocked;
                return result;
            }
        }
    }

    fn next_event(&self) {
        let next = self.world().timers.events.pop_first();
        let ((time, _), event) = next.expect("a task that waits has a timer");
        self.with(|w| (w.now, w.stats.events) = (time, w.stats.events + 1));
        match event {
            Event::Poll(id) => self.poll(id),
            Event::Member { host, run, event } => self.world().handle(host, run, event),
        }
    }

    fn poll(&self, id: TaskId) {
        let Some(mut task) = self.with(|w| w.timers.tasks.get_mut(&id)?.take()) else { return };
        self.world().timers.current = id;
        if task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready() {
            self.world().timers.cancel(id);
        } else if let Some(place) = self.world().timers.tasks.get_mut(&id) {
            *place = Some(task);
        }
    }

    /// Waits until `check` returns a value, or for the timeout. The code that changes its result must plan an
    /// [`Event::Poll`].
    pub async fn wait<T>(
        &self,
        timeout_ms: u64,
        mut check: impl FnMut(&mut World) -> Option<T>,
    ) -> Option<T> {
        let deadline = self.world().now + timeout_ms;
        self.with(|w| w.timers.at(deadline, Event::Poll(w.timers.current)));
        poll_fn(|_| {
            self.with(|w| {
                if !w.timers.tasks.contains_key(&w.timers.current) {
                    return Poll::Pending;
                }
                let value = check(w);
                if value.is_some() || w.now >= deadline {
                    Poll::Ready(value)
                } else {
                    Poll::Pending
                }
            })
        })
        .await
    }

    pub async fn sleep(&self, ms: u64) {
        self.wait(ms, |_| None::<()>).await;
    }

    /// Sleeps for a random time around `mean_ms`.
    pub async fn delay(&self, mean_ms: u64) {
        let ms = self.world().rng.short_delay(mean_ms);
        self.sleep(ms).await;
    }
}
