//! The threads of the proxy. Each thread serves its share of the client connections, and has its
//! own connections to the cluster. The first thread also accepts new connections, and runs the
//! watches that clients share.

use std::io;
use std::rc::Rc;
use std::sync::Arc;

use etch_os::logging::Refusals;
use etch_rpc::Stats;
use etch_tls::{Bounds, HandshakeLimiter};
use tokio::runtime::{Builder, LocalOptions, LocalRuntime};
use tokio::sync::mpsc;
use tokio::task::spawn_local;

use super::listen::{self, Accepted};
use super::upstream::Upstream;
use super::{Proxy, Shared};

/// The stack size of a thread. It is large because decoding nested transactions recurses. Untouched
/// stack takes no memory.
const STACK: usize = 32 << 20;

/// The counters of one thread.
#[derive(Default)]
pub(super) struct Counters {
    pub(super) stats: Stats,
    pub(super) keepalive_streams: etch_rpc::Counter,
    pub(super) keepalives: etch_rpc::Counter,
}

/// The handle of a proxy thread, which all threads share.
pub(super) struct Thread {
    pub(super) counters: Arc<Counters>,
    /// Counts the thread's client connections: each holds a clone of this `Arc`.
    pub(super) load: Arc<()>,
    /// The queue of accepted connections. The ports' connection limits bound its length.
    pub(super) inbox: mpsc::UnboundedSender<Accepted>,
}

pub(super) type Inbox = mpsc::UnboundedReceiver<Accepted>;

impl Thread {
    pub(super) fn new() -> (Self, Inbox) {
        let (inbox, receiver) = mpsc::unbounded_channel();
        (Self { counters: Arc::default(), load: Arc::default(), inbox }, receiver)
    }

    pub(super) fn connections(&self) -> usize {
        Arc::strong_count(&self.load) - 1
    }
}

pub(super) fn runtime() -> io::Result<LocalRuntime> {
    Builder::new_current_thread().enable_all().build_local(LocalOptions::default())
}

/// Starts all threads, of which the calling one is the first. They end with the process.
pub(super) async fn start(shared: &Arc<Shared>, mut inboxes: Vec<Inbox>) -> io::Result<Rc<Proxy>> {
    let first = inboxes.remove(0);
    for (number, inbox) in (1..).zip(inboxes) {
        let shared = Arc::clone(shared);
        let (report, started) = tokio::sync::oneshot::channel();
        let run = move || match runtime() {
            Err(error) => drop(report.send(error)),
            Ok(runtime) => runtime.block_on(async {
                begin(shared, number, inbox);
                drop(report);
                std::future::pending().await
            }),
        };
        std::thread::Builder::new().name(format!("proxy-{number}")).stack_size(STACK).spawn(run)?;
        if let Ok(error) = started.await {
            return Err(error);
        }
    }
    Ok(begin(Arc::clone(shared), 0, first))
}

fn begin(shared: Arc<Shared>, number: usize, mut inbox: Inbox) -> Rc<Proxy> {
    let upstream = Upstream::new(Arc::clone(&shared.config.upstream_config), shared.log.clone());
    spawn_local(Rc::clone(&upstream).follow(shared.endpoints.subscribe(), number == 0));
    let proxy = Rc::new(Proxy {
        upstream,
        renewals: <_>::default(),
        counters: Arc::clone(&shared.threads[number].counters),
        limits: Rc::new(shared.config.limits.clone()),
        handshakes: HandshakeLimiter::new(Bounds::default()),
        refusals: Refusals::new(&shared.log),
        shared,
    });
    spawn_local(etch_os::allocator::keep_releasing(tokio::time::sleep));
    let serving = Rc::clone(&proxy);
    spawn_local(async move {
        while let Some(accepted) = inbox.recv().await {
            spawn_local(listen::serve(Rc::clone(&serving), accepted));
        }
    });
    proxy
}
