//! Threads that send, store and load snapshots. They keep a core busy for seconds, so they have a lower priority than
//! threads that serve requests. Not here: their work (`send`, `receive`, `etch_peer`).

use std::cell::Cell;
use std::time::{Duration, Instant};
use std::{io, thread};

use etch_disk::breaks;
use etch_peer::Job;
use tokio::runtime::Builder;

/// Not the lowest priority: on a machine that is busy all the time, a transfer must still be faster than the writes
/// that the member misses meanwhile.
pub const NICE: i32 = 10;
/// A thread that takes breaks works for so long between two of them.
const WORK: Duration = Duration::from_micros(300);
/// The length of a break. With a quarter of this, requests were still delayed.
const BREAK: Duration = Duration::from_micros(200);
/// Steps between two looks at the clock.
const STEPS: u32 = 64;

thread_local! {
    /// Steps that this thread has taken, and the end of its last break.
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
    let (steps, mut since) = WORKED.get();
    if steps % STEPS == 0 && since.elapsed() >= WORK {
        thread::sleep(BREAK);
        since = Instant::now();
    }
    WORKED.set((steps.wrapping_add(1), since));
}

/// Does work on a new thread.
pub fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let thread = thread::Builder::new().name("snapshot-peer".into()).spawn(|| {
        lower();
        work();
    });
    thread.map(drop)
}

/// Runs a job on a new thread with an event loop of its own. Without the resources for that, the job is dropped.
pub fn run(job: Job) {
    let _ = spawn(|| {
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
        run(Box::new(|| {
            Box::pin(async move {
                TcpListener::bind("127.0.0.1:0").await.unwrap();
                tell.send(getpriority_process(None).unwrap()).unwrap();
            })
        }));
        assert_eq!(told.recv(), Ok((ours + NICE).min(19)));
        assert_eq!(getpriority_process(None).unwrap(), ours);
    }

    #[test]
    fn long_work_is_interrupted_by_breaks() {
        const ROUNDS: u32 = 50;
        let (tell, told) = mpsc::channel();
        let round = || {
            thread::sleep(WORK);
            let began = Instant::now();
            (0..STEPS).for_each(|_| breaks::step());
            began.elapsed()
        };
        // The first step starts the clock.
        spawn(move || tell.send((0..=ROUNDS).map(|_| round()).skip(1).min()).unwrap()).unwrap();
        assert!(told.recv().unwrap() >= Some(BREAK));
    }
}
