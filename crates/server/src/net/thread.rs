//! The thread itself: a current-thread runtime, the mailbox, and the connections that it is given. Not here:
//! the protocol.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use etch_host::log_warn;
use etch_rpc::{Limits, Stats};
use etch_state::txn::STACK;
use etch_state::watch::{Doorbell, Wake};
use tokio::runtime::{Builder, LocalOptions, LocalRuntime};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::Net;
use super::port::{self, Accepted, PortKind};
use crate::console;
use crate::driver::mailbox::Mailbox;
use crate::driver::node_driver::SharedDriver;
use crate::member::Member;
use crate::metrics::open_files;

/// Time between two looks at how many files are open.
const FILES_EVERY: Duration = Duration::from_secs(600);

/// Rings a net thread by its mailbox.
struct Rings(Arc<Mailbox>);

impl Wake for Rings {
    fn wake(&self) {
        self.0.ring();
    }
}

/// What a net thread starts with.
pub struct NetThread {
    /// Which one.
    pub number: usize,
    /// The member.
    pub member: Arc<Member>,
    /// Where its turns are taken.
    pub driver: Arc<SharedDriver>,
    /// Where its outcomes come in.
    pub mailbox: Arc<Mailbox>,
    /// Connections for it.
    pub accepted: mpsc::UnboundedReceiver<Accepted>,
    /// What its connections have done.
    pub stats: Arc<Stats>,
    /// How many it has.
    pub connections: Arc<AtomicUsize>,
    /// What each connection may cost.
    pub limits: Limits,
    /// Turns true when the server stops.
    pub stop: watch::Receiver<bool>,
}

impl NetThread {
    /// Runs until the server stops, the connections have drained, and what else the thread is to do has ended.
    pub fn run(self, beside: impl AsyncFnOnce(Rc<Net>)) {
        let runtime = runtime().unwrap_or_else(|e| panic!("no runtime for a net thread: {e}"));
        runtime.block_on(async {
            let doorbell = Doorbell::new(Arc::new(Rings(Arc::clone(&self.mailbox))));
            let (member, stats) = (Arc::clone(&self.member), Arc::clone(&self.stats));
            let net = Net::new(member, self.number, Arc::clone(&self.driver), doorbell, stats);
            tokio::join!(self.serve(Rc::clone(&net)), beside(net));
        });
        // A task that waits for the disk must not hold up the stop.
        runtime.shutdown_background();
    }

    async fn serve(mut self, net: Rc<Net>) {
        let mut tasks = JoinSet::new();
        tasks.spawn_local(read_mail(Rc::clone(&net), self.mailbox));
        let own = Rc::clone(&net);
        tasks.spawn_local(async move { own.watch_leader().await });
        let own = Rc::clone(&net);
        tasks.spawn_local(async move { own.let_go_of_roots().await });
        let own = Rc::clone(&net);
        tasks.spawn_local(async move { own.hand_over().await });
        let own = Rc::clone(&net);
        tasks.spawn_local(async move { own.search().await });
        if self.number == 0 {
            // One thread does it for all.
            tasks.spawn_local(watch_files(Rc::clone(&net)));
            tasks.spawn_local(console::keep_history(Arc::clone(&net.member)));
        }
        let limits = Rc::new(self.limits);
        let mut connections = JoinSet::new();
        let mut stop = self.stop.clone();
        loop {
            tokio::select! {
                accepted = self.accepted.recv() => {
                    let Some(accepted) = accepted else { break };
                    let is_client = accepted.port.offer != PortKind::Peer;
                    let open = Open::new(&self.connections, is_client.then_some(&net.member));
                    let serving = port::serve(accepted, Rc::clone(&net), Rc::clone(&limits), self.stop.clone());
                    connections.spawn_local(async move {
                        let _open = open;
                        serving.await;
                    });
                }
                Some(_) = connections.join_next() => {}
                () = panic_with(&mut tasks) => {}
                _ = stop.wait_for(|stopped| *stopped) => break,
            }
        }
        let drained = async {
            tokio::select! {
                () = async { while connections.join_next().await.is_some() {} } => {}
                () = panic_with(&mut tasks) => {}
            }
        };
        // gRPC's connections end by then by themselves; the others are cut.
        let _ = tokio::time::timeout(limits.drain_grace, drained).await;
    }
}

/// The runtime of a net thread. Its other threads read large transactions, and need as much stack as this one.
fn runtime() -> io::Result<LocalRuntime> {
    Builder::new_current_thread()
        .enable_all()
        .thread_stack_size(STACK)
        .build_local(LocalOptions::default())
}

/// Panics as soon as one of these tasks has, and never returns. All that is on a thread depends on them: without them
/// it would still take requests, and answer none.
pub async fn panic_with(tasks: &mut JoinSet<()>) {
    while let Some(ended) = tasks.join_next().await {
        if let Err(error) = ended
            && let Ok(panic) = error.try_into_panic()
        {
            std::panic::resume_unwind(panic);
        }
    }
    std::future::pending().await
}

/// Counts a connection until it is gone, also where it is cut.
struct Open {
    connections: Arc<AtomicUsize>,
    /// Where clients are counted as well.
    clients: Option<Arc<Member>>,
}

impl Open {
    /// The thread's own count has it already.
    fn new(connections: &Arc<AtomicUsize>, clients: Option<&Arc<Member>>) -> Self {
        if let Some(member) = clients {
            member.clients.fetch_add(1, Ordering::Relaxed);
        }
        Self { connections: Arc::clone(connections), clients: clients.map(Arc::clone) }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.connections.fetch_sub(1, Ordering::Relaxed);
        if let Some(member) = &self.clients {
            member.clients.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// Says when most of the files that the process may open are open, as often as etcd looks.
async fn watch_files(net: Rc<Net>) {
    loop {
        let (used, limit) = open_files();
        if used >= limit / 5 * 4 {
            log_warn!(net.member.log, "80% of file descriptors are used", "used" => used, "limit" => limit);
        }
        tokio::time::sleep(FILES_EVERY).await;
    }
}

async fn read_mail(net: Rc<Net>, mailbox: Arc<Mailbox>) {
    let mut outcomes = Vec::new();
    let mut tokens = Vec::new();
    loop {
        mailbox.receive(&mut outcomes).await;
        net.deliver(&mut outcomes);
        net.ring_streams(&mut tokens);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Transactions that are nested 5,000 deep take 4 MiB.
    #[test]
    fn large_transactions_have_stack_enough() {
        let runtime = runtime().expect("a runtime");
        let read = runtime.spawn_blocking(|| std::hint::black_box([1_u8; 4 << 20]).len());
        assert_eq!(runtime.block_on(read).expect("read"), 4 << 20);
    }

    #[test]
    #[should_panic(expected = "an invariant is broken")]
    fn a_thread_does_not_go_on_without_its_tasks() {
        let runtime = Builder::new_current_thread().build_local(LocalOptions::default());
        runtime.expect("a runtime").block_on(async {
            let mut tasks: JoinSet<()> = JoinSet::new();
            tasks.spawn_local(async {});
            tasks.spawn_local(async { panic!("an invariant is broken") });
            panic_with(&mut tasks).await;
        });
    }
}
