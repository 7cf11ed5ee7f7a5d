//! A network thread: a current-thread runtime, the mailbox, and the connections that it is given.

use std::io;
use std::mem::DropGuard;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use etch_member::mailbox::Mailbox;
use etch_member::tasks::panic_with;
use etch_os::metrics::process::open_files;
use etch_os::{allocator, log_warn};
use etch_rpc::stop::Clients;
use etch_rpc::{Limits, Stats};
use etch_state::txn::STACK;
use etch_state::watch::{Doorbell, Wake};
use tokio::runtime::{Builder, LocalOptions, LocalRuntime};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::accept::Accepted;
use super::connection::{self, Connections};
use super::router::HttpApis;
use crate::calls::NetThreadState;
use crate::calls::renewals::RenewalBatcher;
use crate::shared::Shared;

/// How often the number of open files is checked.
const OPEN_FILES_POLL_INTERVAL: Duration = Duration::from_secs(600);

/// Wakes a network thread through its mailbox.
struct MailboxWaker(Arc<Mailbox>);

impl Wake for MailboxWaker {
    fn wake(&self) {
        self.0.ring();
    }
}

/// The arguments of a network thread.
pub struct NetThread {
    /// The index of this thread.
    pub number: usize,
    /// Whether this is the peers thread, which ends after the threads of the clients.
    pub serves_peers: bool,
    /// The member, and the state for calls.
    pub shared: Arc<Shared>,
    /// The pages, the JSON API and the console.
    pub apis: Arc<HttpApis>,
    /// The queue of lease renewals for the leader.
    pub renewals: Arc<RenewalBatcher>,
    /// Receives the node's results.
    pub mailbox: Arc<Mailbox>,
    /// Receives accepted connections.
    pub accepted: mpsc::UnboundedReceiver<Accepted>,
    /// The counters of the thread's connections.
    pub stats: Arc<Stats>,
    /// The number of the thread's open connections.
    pub connections: Arc<AtomicUsize>,
    /// The limits of each connection.
    pub limits: Limits,
    /// The clients or the other members. The thread ends when their stop is over.
    pub clients: Arc<Clients>,
}

impl NetThread {
    /// Runs until the connections have drained and `beside` has ended, or until the member is halted. Returns the
    /// runtime, whose drop waits for its blocking tasks: one that waits for the disk must not hold up the stop.
    pub fn run(self, beside: impl Future<Output = ()>) -> LocalRuntime {
        let runtime = runtime().unwrap_or_else(|e| panic!("no runtime for a net thread: {e}"));
        runtime.block_on(async {
            let doorbell = Doorbell::new(Arc::new(MailboxWaker(Arc::clone(&self.mailbox))));
            let shared = Arc::clone(&self.shared);
            let stats = Arc::clone(&self.stats);
            let renewals = Arc::clone(&self.renewals);
            let net = NetThreadState::new(shared, self.number, doorbell, stats, renewals);
            tokio::select! {
                biased;
                () = net.member.lifecycle.halted() => {}
                _ = async { tokio::join!(self.serve(Rc::clone(&net)), beside) } => {}
            }
            net.drop_calls();
        });
        runtime
    }

    async fn serve(mut self, net: Rc<NetThreadState>) {
        let mut tasks = JoinSet::new();
        tasks.spawn_local(mailbox_task(Rc::clone(&net), self.mailbox));
        let own = Rc::clone(&net);
        tasks.spawn_local(async move { own.progress_task().await });
        let own = Rc::clone(&net);
        tasks.spawn_local(async move { own.backlog_task().await });
        let own = Rc::clone(&net);
        tasks.spawn_local(async move { own.leader_check_task().await });
        let own = Rc::clone(&net);
        tasks.spawn_local(async move { own.refusal_task().await });
        let own = Rc::clone(&net);
        tasks.spawn_local(async move { own.release_roots_task().await });
        let own = Rc::clone(&net);
        tasks.spawn_local(async move { own.flush_task().await });
        let own = Rc::clone(&net);
        tasks.spawn_local(async move { own.search_task().await });
        let own = Rc::clone(&net);
        tasks.spawn_local(async move { own.catch_up_task().await });
        if self.serves_peers {
            let own = Rc::clone(&net);
            tasks.spawn_local(async move { own.renewal_task().await });
        }
        if self.number == 0 {
            // These tasks run once per server, on the first thread.
            tasks.spawn_local(open_files_task(Rc::clone(&net)));
            let apis = Arc::clone(&self.apis);
            let shared = Arc::clone(&net.shared);
            tasks.spawn_local(async move {
                if let Some(console) = &apis.console {
                    console.record(&shared).await;
                }
            });
        }
        let thread = Rc::new(Connections::new(Rc::clone(&net), self.apis, self.limits));
        let mut connections = JoinSet::new();
        let mut ended = pin!(self.clients.ended());
        loop {
            tokio::select! {
                Some(accepted) = self.accepted.recv() => {
                    // The acceptor has counted the connection. It counts until its task ends or is aborted.
                    let open = DropGuard::new(Arc::clone(&self.connections), |count| {
                        count.fetch_sub(1, Ordering::Relaxed);
                    });
                    let thread = Rc::clone(&thread);
                    connections.spawn_local(async move {
                        let _open = open;
                        connection::serve(accepted, thread).await;
                    });
                }
                Some(_) = connections.join_next() => {}
                () = panic_with(&mut tasks) => {}
                () = &mut ended => return,
            }
        }
    }
}

/// The runtime of a network thread. Its blocking threads run large read-only transactions, and need as much stack as
/// the thread itself.
pub fn runtime() -> io::Result<LocalRuntime> {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .thread_stack_size(STACK)
        .build_local(LocalOptions::default())?;
    runtime.spawn_local(allocator::keep_releasing(tokio::time::sleep));
    Ok(runtime)
}

/// Warns when 80% of the file descriptors are in use. Checks as often as etcd.
async fn open_files_task(net: Rc<NetThreadState>) {
    loop {
        let (used, limit) = open_files();
        if used >= limit / 5 * 4 {
            log_warn!(net.member.log, "80% of file descriptors are used", "used" => used, "limit" => limit);
        }
        tokio::time::sleep(OPEN_FILES_POLL_INTERVAL).await;
    }
}

async fn mailbox_task(net: Rc<NetThreadState>, mailbox: Arc<Mailbox>) {
    let mut outcomes = Vec::new();
    let mut tokens = Vec::new();
    loop {
        mailbox.receive(&mut outcomes).await;
        net.deliver(&mut outcomes);
        if net.wake_streams(&mut tokens) {
            tokio::task::yield_now().await;
            mailbox.ring();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Transactions that are nested 5,000 deep take 4 MiB.
    #[test]
    fn blocking_threads_have_enough_stack_for_nested_transactions() {
        let runtime = runtime().expect("a runtime");
        let read = runtime.spawn_blocking(|| std::hint::black_box([1_u8; 4 << 20]).len());
        assert_eq!(runtime.block_on(read).expect("read"), 4 << 20);
    }
}
