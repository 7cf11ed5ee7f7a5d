//! An executor whose tasks are polled by the world's events.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};

use crate::params::MS;
use crate::world::{Event, World};

pub type TaskId = u64;
type Task = Pin<Box<dyn Future<Output = ()>>>;

#[derive(Default)]
pub struct Tasks {
    world: Weak<RefCell<World>>,
    last: TaskId,
    /// All tasks. The slot of a task is `None` while the task is being polled.
    all: BTreeMap<TaskId, Option<Task>>,
    pub current: TaskId,
    /// The task of the last event. It is polled once the world is no longer borrowed.
    pub due: Option<TaskId>,
}

impl World {
    pub fn spawn(&mut self, task: impl AsyncFnOnce(Sim) + 'static) -> TaskId {
        let tasks = &mut self.auto.tasks;
        let sim = Sim(tasks.world.upgrade().expect("a world with tasks runs in a `Sim`"));
        tasks.last += 1;
        let id = tasks.last;
        tasks.all.insert(id, Some(Box::pin(async move { task(sim).await })));
        self.after(0, Event::Task(id));
        id
    }
}

impl Tasks {
    /// Drops a task. One that cancels itself is dropped at its next `await`.
    pub fn cancel(&mut self, task: TaskId) {
        self.all.remove(&task);
    }
}

/// The tasks' handle of the world. No task keeps the world borrowed across an `await`.
#[derive(Clone)]
pub struct Sim(Rc<RefCell<World>>);

impl Sim {
    pub fn new(world: World) -> Self {
        let sim = Self(Rc::new(RefCell::new(world)));
        sim.world().auto.tasks.world = Rc::downgrade(&sim.0);
        sim
    }

    pub fn world(&self) -> RefMut<'_, World> {
        self.0.borrow_mut()
    }

    pub fn with<T>(&self, act: impl FnOnce(&mut World) -> T) -> T {
        act(&mut self.world())
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) -> TaskId {
        self.world().spawn(async |_| task.await)
    }

    /// Runs the world to its end.
    pub fn run(self) -> World {
        while !self.world().is_over() {
            self.next_event();
        }
        // Drop the tasks, because they hold references to the world.
        self.world().auto.tasks.all.clear();
        Rc::into_inner(self.0).expect("no task is left").into_inner()
    }

    /// Runs the world until `task` ends, for a task that cannot `await`. Calls nest: the innermost returns first.
    pub fn block_on<T: 'static>(&self, task: impl Future<Output = T> + 'static) -> T {
        let blocked = self.world().auto.tasks.current;
        let result = Rc::new(RefCell::new(None));
        let place = Rc::clone(&result);
        self.spawn(async move { drop(place.replace(Some(task.await))) });
        loop {
            self.next_event();
            if let Some(result) = result.take() {
                self.world().auto.tasks.current = blocked;
                return result;
            }
        }
    }

    fn next_event(&self) {
        self.world().step();
        if let Some(task) = self.with(|w| w.auto.tasks.due.take()) {
            self.poll(task);
        }
    }

    fn poll(&self, id: TaskId) {
        let Some(mut task) = self.with(|w| w.auto.tasks.all.get_mut(&id)?.take()) else { return };
        self.world().auto.tasks.current = id;
        if task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready() {
            self.world().auto.tasks.cancel(id);
        } else if let Some(place) = self.world().auto.tasks.all.get_mut(&id) {
            *place = Some(task);
        }
    }

    /// Waits until `check` returns a value, or for the timeout. The code that changes its result must plan an
    /// [`Event::Task`].
    pub async fn wait<T>(
        &self,
        timeout_ms: u64,
        mut check: impl FnMut(&mut World) -> Option<T>,
    ) -> Option<T> {
        let deadline = self.world().now + timeout_ms * MS;
        self.with(|w| w.at(deadline, Event::Task(w.auto.tasks.current)));
        poll_fn(|_| {
            self.with(|w| {
                if !w.auto.tasks.all.contains_key(&w.auto.tasks.current) {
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
