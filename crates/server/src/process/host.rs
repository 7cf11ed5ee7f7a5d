//! A server that keeps its ports bound while its member is stopped and replaced, as auto-join and
//! replicas require. One thread runs the role's [`Driver`], and serves any ports that the member does not.
//! The server has its own `Lifecycle`, which spans the lifecycles of the successive members.

use std::cell::RefCell;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::anyhow;
use etch_config::Config;
use etch_member::Member;
use etch_member::lifecycle::{End, Fatal, Lifecycle, Progress};
use etch_member::start::{StartError, Startup, Stopped};
use etch_os::log_error;
use futures_util::future::OptionFuture;
use tokio::time::sleep;

use crate::ports::accept::Listener;
use crate::ports::{thread, waiting};
use crate::process::role::Role;
use crate::process::state::{MemberPorts, Process};
use crate::run::{self, Deployment, Event, OnEvent, Threads};

/// How often a stop checks whether the last request has let go of the database.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Decides when members start and stop.
pub trait Driver {
    /// The name of the thread that runs the role.
    const THREAD: &'static str;

    /// Returns the host that runs the role's members.
    fn host(&self) -> &Host;

    /// Runs the role until a fatal error occurs, and returns the error message.
    async fn run(&self) -> String;
}

/// Starts and stops the members of a server.
pub struct Host {
    role: Role,
    /// The lifecycle of the server.
    pub lifecycle: Arc<Lifecycle>,
    deployment: Deployment,
    /// Weak references, so that during shutdown the ports close as soon as the acceptors have
    /// stopped.
    listeners: Vec<Weak<Listener>>,
    /// The threads of the member, until it is stopped.
    threads: RefCell<Option<Threads>>,
}

impl Host {
    /// Inspects the data directory and runs `recover` on a blocking thread. Then starts the threads of
    /// the recovered member.
    pub async fn start(
        &self,
        config: Config,
        recover: impl for<'a> FnOnce(Startup<'a>) -> Result<Stopped<'a>, StartError> + Send + 'static,
    ) -> Result<Arc<Member>, StartError> {
        let role = self.role.clone();
        let deployment = self.deployment;
        let listeners = self.listeners.iter().filter_map(Weak::upgrade).collect();
        let started = blocking(move || {
            let process = Arc::clone(role.process());
            let stopped = recover(run::inspect(&config, &process.tls, &process.log)?)?;
            let member = Arc::clone(&stopped.member);
            let threads =
                run::serve(&config, stopped, listeners, role, deployment, Box::new(|_| {}))?;
            Ok::<_, StartError>((member, threads))
        });
        let (member, threads) = started.await?;
        let process = Arc::clone(self.role.process());
        process.member_ports.send_replace(MemberPorts::Early);
        let server = Arc::clone(&self.lifecycle);
        tokio::task::spawn_local(follow(Arc::clone(&threads.0), process, server));
        self.threads.replace(Some(threads));
        Ok(member)
    }

    /// The lifecycle of the member, until it is stopped.
    pub fn member_lifecycle(&self) -> Option<Arc<Lifecycle>> {
        self.threads.borrow().as_ref().map(|threads| Arc::clone(&threads.0))
    }

    /// The failure of the member, if it has one.
    pub fn fatal(&self) -> Option<Fatal> {
        self.member_lifecycle()?.progress().fatal.clone()
    }

    /// Whether the member has lost its files, and a restart would create an empty cluster instead of
    /// repairing the member from other voters or from the archive.
    fn would_restart_empty(&self) -> bool {
        let config = &self.role.process().config;
        let member = self.role.process().member();
        config.auto_join.founds
            && !config.archive.is_on()
            && member.is_some_and(|member| {
                member.view.is_sole_voter() && member.lifecycle.progress().has_lost_files
            })
    }

    /// Stops the member gracefully, if one runs. Some of its threads may go on for a moment.
    async fn end_member(&self) {
        if let Some(member) = self.member_lifecycle() {
            member.request_end(End::Stopped);
            member.halted().await;
        }
    }

    fn skip_drain(&self) {
        self.member_lifecycle().inspect(|member| member.skip_drain());
    }

    /// Stops the member, and waits until its files are closed.
    pub async fn stop(&self) {
        // A member is replaced because it cannot serve, so its clients gain nothing from a drain.
        self.skip_drain();
        self.end_member().await;
        let threads = self.threads.take();
        let member = self.role.process().current().member.take();
        let database = member.as_ref().map(|member| Arc::downgrade(&member.backend));
        blocking(move || drop((threads, member))).await;
        // A peer's hash request may still be reading the database, which keeps the file locked.
        while database.as_ref().is_some_and(|database| database.strong_count() > 0) {
            sleep(CLOSE_POLL_INTERVAL).await;
        }
    }
}

/// Tracks a member until it halts: hands the ports over to the member, marks the server as ready
/// when the member is ready, and finally takes the ports back.
async fn follow(member: Arc<Lifecycle>, process: Arc<Process>, server: Arc<Lifecycle>) {
    let progress = async {
        member.until(|progress| progress.is_open).await;
        process.member_ports.send_replace(MemberPorts::All);
        member.until(|progress| progress.is_ready).await;
        let _ = process.report.subscribe().wait_for(|report| report.is_ready).await;
        server.set_ready();
        std::future::pending().await
    };
    tokio::select! {
        biased;
        () = member.halted() => {}
        () = progress => {}
    }
    process.member_ports.send_replace(MemberPorts::None);
}

/// Runs `work` on a blocking thread, so that the ports are served meanwhile. A panic in `work` is
/// propagated to the caller.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// Starts the role's thread, and creates the driver on it with `new`. An error of `new` fails the
/// start.
pub fn start<D: Driver>(
    role: Role,
    listeners: Vec<Arc<Listener>>,
    deployment: Deployment,
    mut on_event: OnEvent,
    new: impl FnOnce(Host) -> anyhow::Result<D> + Send + 'static,
) -> Result<Threads, StartError> {
    let threads = Threads(Lifecycle::new(&Arc::default(), &role.process().log));
    let lifecycle = Arc::clone(&threads.0);
    let (started, has_started) = std::sync::mpsc::channel();
    on_event(Event::Stoppable(&lifecycle));
    threads.0.spawn(D::THREAD, move || {
        let made = thread::runtime().map_err(|why| anyhow!("cannot start a runtime: {why}"));
        let made = made.and_then(|runtime| {
            let listeners = listeners.iter().map(Arc::downgrade).collect();
            let lifecycle = Arc::clone(&lifecycle);
            let host = Host { role, lifecycle, deployment, listeners, threads: RefCell::default() };
            Ok((runtime, new(host)?))
        });
        let _ = started.send(made.as_ref().map(drop).map_err(ToString::to_string));
        let (runtime, driver) = made.ok()?;
        runtime.block_on(live(&driver, listeners, &lifecycle, on_event));
        // Return the driver and the runtime, so that they are dropped after the thread's exit is
        // reported. Dropping them joins threads that may be blocked on the disk.
        Some((driver, runtime))
    })?;
    has_started.recv().map_err(|_| format!("the thread {} has ended", D::THREAD))??;
    Ok(threads)
}

/// Runs until the server is stopped or fails, and halts `lifecycle`.
async fn live(
    driver: &impl Driver,
    listeners: Vec<Arc<Listener>>,
    lifecycle: &Lifecycle,
    mut on_event: OnEvent,
) {
    let host = driver.host();
    let process = host.role.process();
    let mut running = Box::pin(driver.run());
    tokio::select! {
        why = &mut running => {
            let fatal = host.fatal().unwrap_or_else(|| {
                log_error!(process.log, "the member cannot go on", "error" => why);
                Fatal::Failed(why)
            });
            if host.would_restart_empty() {
                lifecycle.set_lost_files();
            }
            return lifecycle.fail(fatal);
        }
        () = waiting::serve(host.role.clone(), listeners, run::limits(&process.config)) => {}
        () = lifecycle.until(Progress::is_ending) => {}
    }
    // Keep a replica's driver running during shutdown, since calls in progress need the connection to
    // its source.
    let running = OptionFuture::from(host.role.replica().map(|_| running));
    if !lifecycle.progress().is_halted {
        on_event(Event::Stopping);
    }
    let pass_on_second_signal = async {
        lifecycle.until(|progress| progress.skips_drain).await;
        host.skip_drain();
        std::future::pending().await
    };
    tokio::select! {
        biased;
        () = lifecycle.halted() => {}
        () = pass_on_second_signal => {}
        () = host.end_member() => {}
        Some(_) = running => {}
    }
    match host.fatal() {
        Some(fatal) => lifecycle.fail(fatal),
        None => lifecycle.halt(),
    }
}
