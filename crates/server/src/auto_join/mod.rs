//! A server with `--auto-join` or `--observer`: it keeps its ports while members start and stop within it. One thread
//! runs the decisions (`etch_membership`) and serves the ports that no member serves. The server has a `Lifecycle` of
//! its own, which stands for those of its members. Not here: the start and stop of one member (`run`).

mod directory;
#[cfg(feature = "archive")]
mod from_archive;
mod machine;
mod repair_test;
pub(crate) mod room;
mod self_init;

use std::sync::Arc;

use etch_config::Config;
use etch_host::log_error;
use etch_host::logging::Logger;
use etch_member::lifecycle::{Fatal, Lifecycle, Progress};
use etch_member::start::StartError;

use self::machine::Process;
use crate::join_state::JoinState;
use crate::ports::accept::Listener;
use crate::ports::{bind, thread, waiting};
use crate::run::{self, Deployment, Event, Threads};

/// Binds the ports and starts the thread; also returns the URLs of the gRPC ports.
pub fn start(
    config: &Config,
    log: &Logger,
    deployment: Deployment,
    mut on_event: impl FnMut(Event<'_>) + Send + 'static,
) -> Result<(Threads, Vec<String>), StartError> {
    let listeners = bind::bind(config, log)?;
    let urls = bind::grpc_urls(&listeners);
    let (join, requests) = JoinState::new(config, log)?;
    let threads = Threads(Lifecycle::new(&Arc::default(), log));
    let lifecycle = Arc::clone(&threads.0);
    // The process is made on its thread, and the start waits for its errors.
    let (started, has_started) = std::sync::mpsc::channel();
    on_event(Event::Stoppable(&lifecycle));
    threads.0.spawn("auto-join", move || {
        let made = thread::runtime().map_err(|why| format!("cannot start a runtime: {why}"));
        let made = made.and_then(|runtime| {
            let process = Process::new(join, requests, &listeners, deployment, &lifecycle)?;
            Ok((runtime, process))
        });
        let _ = started.send(made.as_ref().map(drop).map_err(String::clone));
        let (runtime, process) = made.ok()?;
        runtime.block_on(live(&process, listeners, &lifecycle, on_event));
        // Dropped after the end is known, since both wait for threads that may wait for the disk.
        Some((process, runtime))
    })?;
    has_started.recv().map_err(|_| "the thread auto-join has ended".to_owned())??;
    Ok((threads, urls))
}

/// Runs until the server is stopped or fails, and halts `lifecycle`.
async fn live(
    process: &Process,
    listeners: Vec<Arc<Listener>>,
    lifecycle: &Lifecycle,
    mut on_event: impl FnMut(Event<'_>),
) {
    let join = &process.join;
    tokio::select! {
        why = etch_membership::run(process) => {
            let fatal = process.fatal().unwrap_or_else(|| {
                log_error!(join.log, "the member cannot go on", "error" => why);
                Fatal::Failed(why)
            });
            return lifecycle.fail(fatal);
        }
        () = repair_test::run(join) => {}
        () = self_init::run(join), if join.config.auto_join.founds && join.config.auto_join.is_on => {}
        () = waiting::serve(Arc::clone(join), listeners, run::limits(&join.config)) => {}
        () = lifecycle.until(Progress::is_ending) => {}
    }
    if !lifecycle.progress().is_halted {
        on_event(Event::Stopping);
    }
    tokio::select! {
        biased;
        () = lifecycle.halted() => {}
        () = process.end_member() => {}
    }
    match process.fatal() {
        Some(fatal) => lifecycle.fail(fatal),
        None => lifecycle.halt(),
    }
}
