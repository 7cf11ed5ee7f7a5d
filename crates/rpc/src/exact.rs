//! A timer for times far below a millisecond; the runtime's own timers round them up to one. Not here: longer times
//! (`clock`).

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::OwnedFd;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The timers of a thread. Each is a file descriptor, so connections borrow them instead of having one each.
pub const TIMERS_PER_THREAD: usize = 4;

thread_local! {
    static IDLE: RefCell<Vec<Exact>> = const { RefCell::new(Vec::new()) };
    /// The timers that exist, idle or not.
    static COUNT: Cell<usize> = const { Cell::new(0) };
}

/// Wakes a task at one time after the other.
pub(crate) struct Exact {
    fd: AsyncFd<OwnedFd>,
    armed: Option<Instant>,
}

impl Exact {
    /// One of the thread's timers, unless all are in use.
    pub(crate) fn take() -> Option<Exact> {
        let create = || (COUNT.get() < TIMERS_PER_THREAD).then(Exact::new)?.ok();
        IDLE.with_borrow_mut(Vec::pop).or_else(create)
    }

    /// Leaves it to the thread's other connections.
    pub(crate) fn give_back(mut self) {
        self.armed = None;
        IDLE.with_borrow_mut(|idle| idle.push(self));
    }

    fn new() -> io::Result<Exact> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let fd = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        // SAFETY: the file stays open, and the same, until the `AsyncFd` that owns it is dropped.
        #[allow(unsafe_code)]
        let fd = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE)? };
        COUNT.set(COUNT.get() + 1);
        Ok(Exact { fd, armed: None })
    }

    /// Wakes the task at this time, and not at the one that was set before.
    pub(crate) fn arm(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        at: Instant,
    ) -> io::Result<()> {
        if self.armed == Some(at) {
            return Ok(());
        }
        self.armed = Some(at);
        // A time of zero would stop it.
        let wait = at.saturating_duration_since(now).max(Duration::from_nanos(1));
        let it_value = Timespec::try_from(wait).map_err(|_| io::ErrorKind::InvalidInput)?;
        let once = Itimerspec { it_interval: Timespec::default(), it_value };
        timerfd_settime(&self.fd, TimerfdTimerFlags::empty(), &once)?;
        // What it has seen of earlier times is dropped.
        while let Poll::Ready(ready) = self.fd.poll_read_ready(cx) {
            ready?.clear_ready();
        }
        Ok(())
    }
}

impl Drop for Exact {
    fn drop(&mut self) {
        COUNT.set(COUNT.get() - 1);
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn a_thread_has_few_timers_and_uses_them_again() {
        let mut timers: Vec<Exact> = std::iter::from_fn(Exact::take).take(100).collect();
        assert_eq!(timers.len(), TIMERS_PER_THREAD);
        timers.pop().unwrap().give_back();
        drop(timers.pop());
        assert_eq!(std::iter::from_fn(Exact::take).take(100).collect::<Vec<_>>().len(), 2);
    }

    #[tokio::test]
    async fn it_wakes_once_for_each_time() {
        let mut exact = Exact::new().unwrap();
        for _ in 0..3 {
            let mut polls = 0;
            let at = Instant::now() + Duration::from_micros(200);
            poll_fn(|cx| {
                polls += 1;
                exact.arm(cx, Instant::now(), at).unwrap();
                if polls == 2 { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
            assert!(at <= Instant::now(), "it has woken the task too early");
        }
    }

    #[tokio::test]
    async fn a_time_that_is_set_replaces_the_one_before() {
        let mut exact = Exact::new().unwrap();
        let now = Instant::now();
        let mut polls = 0;
        poll_fn(|cx| {
            polls += 1;
            exact.arm(cx, now, now + Duration::from_secs(3600)).unwrap();
            exact.arm(cx, now, now).unwrap();
            if polls == 2 { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}
