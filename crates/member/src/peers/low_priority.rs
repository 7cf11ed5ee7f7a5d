//! Threads that send, store and load snapshots. They keep a core busy for seconds, so they have a
//! lower priority than threads that serve requests.

use std::io;

use etch_raft_transport::Job;
use tokio::runtime::Builder;

use crate::thread_group::ThreadGroup;

/// The nice value of these threads. Not the lowest priority: on a machine that is always busy, a transfer must still be
/// faster than the writes that the member misses meanwhile.
pub const NICE: i32 = 10;

/// Lowers the priority of this thread.
pub fn lower() {
    etch_os::system::lower_thread_priority(NICE);
}

/// Runs `work` on a new low-priority thread.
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
        let ours = getpriority_process(None).unwrap();
        let (tell, told) = mpsc::channel();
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
}
