//! Threads that send and store snapshots. They keep a core busy for seconds, which would delay raft's
//! messages on the peers thread.
//!
//! They keep the process's priority, because a system call filter can kill a process that changes it.

use std::io;

use etch_raft_transport::Job;
use tokio::runtime::Builder;

use crate::thread_group::ThreadGroup;

/// Runs `work` on a new thread.
pub fn spawn(threads: &ThreadGroup, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    threads.spawn("snapshot-peer", work).map(drop)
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
    use std::thread;

    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn a_job_has_sockets_and_a_thread_of_its_own() {
        let (tell, told) = mpsc::channel();
        run(
            &ThreadGroup::default(),
            Box::new(|| {
                Box::pin(async move {
                    TcpListener::bind("127.0.0.1:0").await.unwrap();
                    tell.send(thread::current().id()).unwrap();
                })
            }),
        );
        assert_ne!(told.recv().unwrap(), thread::current().id());
    }
}
