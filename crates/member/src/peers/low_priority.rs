//! Threads that send, store and load snapshots. They keep a core busy for seconds, so they have a lower priority than
//! threads that serve requests. Not here: their work (`send`, `receive`, `etch_peer`).

use std::cell::Cell;
use std::time::{Duration, Instant};
use std::{io, thread};

use etch_disk::breaks;
use etch_peer::Job;
use tokio::runtime::Builder;

use crate::thread_group::ThreadGroup;

/// Not the lowest priority: on a machine that is busy all the time, a transfer must still be faster than the writes
/// that the member misses meanwhile.
pub const NICE: i32 = 10;
/// A thread that takes breaks works for at most so long between two of them.
const WORK_MAX: Duration = Duration::from_micros(900);
/// The length of a break. With a quarter of this, requests were still delayed.
const BREAK: Duration = Duration::from_micros(200);
/// Steps between two looks at the clock.
const STEPS: u32 = 64;

thread_local! {
    /// Steps that this thread has taken, and when its next break is due.
    static WORKED: Cell<(u32, Instant)> = Cell::new((0, Instant::now()));
}

/// Lowers the priority of this thread, and has it take breaks whenever it loads a database. On Linux that affects no
/// other thread. If the priority cannot be changed, the work is done all the same.
pub fn lower() {
    let _ = rustix::process::nice(NICE);
    breaks::set(take_break_if_due);
}

/// While a database is loaded, a low priority is not enough: the kernel keeps other threads away from a core that is
/// never idle, and they queue up on the other ones.
fn take_break_if_due() {
    let (steps, mut due) = WORKED.get();
    if steps % STEPS == 0 && due <= Instant::now() {
        let began = Instant::now();
        thread::sleep(BREAK);
        due = Instant::now() + work_after(began.elapsed());
    }
    WORKED.set((steps.wrapping_add(1), due));
}

/// A break often lasts two or three times as long as was asked for, above all in a virtual machine. The share of the
/// time that is left for the work stays the same then.
fn work_after(pause: Duration) -> Duration {
    (pause * 3 / 2).min(WORK_MAX)
}

/// Does work on a new thread.
pub fn spawn(threads: &ThreadGroup, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let thread = threads.spawn("snapshot-peer", || {
        lower();
        work();
    });
    thread.map(drop)
}

/// Runs a job on a new thread with an event loop of its own. Without the resources for that, the job is dropped.
pub fn run(threads: &ThreadGroup, job: Job) {
    let _ = spawn(threads, || {
        if let Ok(runtime) = Builder::new_current_thread().enable_all().build() {
            runtime.block_on(async { job().await });
        }
    });
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use rustix::process::getpriority_process;
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn a_job_has_sockets_and_a_lower_priority_than_its_caller() {
        let (ours, (tell, told)) = (getpriority_process(None).unwrap(), mpsc::channel());
        run(
            &ThreadGroup::default(),
            Box::new(|| {
                Box::pin(async move {
                    TcpListener::bind("127.0.0.1:0").await.unwrap();
                    tell.send(getpriority_process(None).unwrap()).unwrap();
                })
            }),
        );
        assert_eq!(told.recv(), Ok((ours + NICE).min(19)));
        assert_eq!(getpriority_process(None).unwrap(), ours);
    }

    #[test]
    fn work_grows_with_the_break_up_to_a_limit() {
        let work = |micros| work_after(Duration::from_micros(micros)).as_micros();
        assert_eq!([200, 500, 20_000].map(work), [300, 750, 900]);
    }

    #[test]
    fn long_work_is_interrupted_by_breaks() {
        const ROUNDS: u32 = 50;
        let (tell, told) = mpsc::channel();
        let round = || {
            thread::sleep(WORK_MAX);
            let began = Instant::now();
            (0..STEPS).for_each(|_| breaks::step());
            began.elapsed()
        };
        // The first step starts the clock.
        spawn(&ThreadGroup::default(), move || {
            tell.send((0..=ROUNDS).map(|_| round()).skip(1).min()).unwrap()
        })
        .unwrap();
        assert!(told.recv().unwrap() >= Some(BREAK));
    }
}
