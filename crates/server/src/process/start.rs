//! Starts a process in any role: loads the TLS files, binds the ports, and hands them to the role.

use std::sync::Arc;

use etch_config::{Config, Mode};
use etch_member::start::StartError;
use etch_os::log_warn;
use etch_os::logging::Logger;

use crate::ports::{accept, bind};
use crate::process::auto_join::AutoJoin;
use crate::process::join_state::JoinState;
use crate::process::replica::{self, Replica};
use crate::process::replica_state::ReplicaState;
use crate::process::role::Role;
use crate::process::state::Process;
use crate::process::tls::TlsFiles;
use crate::process::{host, manual, room};
use crate::run::{self, Deployment, OnEvent, Threads};

/// Starts a server, and returns its threads and the URLs of its gRPC ports. It does not wait for a
/// quorum, and must not be called from within a runtime.
pub fn start(
    config: &Config,
    log: &Logger,
    deployment: Deployment,
    on_event: OnEvent,
) -> Result<(Threads, Vec<String>), StartError> {
    let started = start_role(config, log, deployment, on_event).map_err(|error| match error {
        StartError::Other(why) => StartError::Other(room::with_owner(config, &why)),
        error => error,
    })?;
    // Such a member waits for a usable directory instead of failing.
    if config.mode().joins_by_itself()
        && let Some(why) = room::other_owner(config)
    {
        log_warn!(log, "cannot use the data directory", "error" => why);
    }
    Ok(started)
}

fn start_role(
    config: &Config,
    log: &Logger,
    deployment: Deployment,
    on_event: OnEvent,
) -> Result<(Threads, Vec<String>), StartError> {
    accept::check_threads(config.threads)?;
    // If a filter forbids this call, a move from etcd must stop at the first member, with its data unchanged.
    etch_disk::fs::probe_page_cache();
    let mode = config.mode();
    if mode.is_member() {
        replica::check_unused(config.data_dir.as_ref())?;
    }
    let tls = TlsFiles::load(config, log)?;
    // With etcd's flags, an unusable data directory fails the start before any port opens. The other
    // roles report such a directory on their ports, or replace it.
    let manual = (mode == Mode::Manual).then(|| run::inspect(config, &tls, log)).transpose()?;
    let listeners = bind::bind(config, &tls, log)?;
    let urls = bind::grpc_urls(&listeners);
    let process = Process::new(bind::with_bound_ports(config, &listeners), log, tls);
    let threads = match manual {
        Some(startup) => manual::start(&process, startup, listeners, deployment, on_event)?,
        None if mode == Mode::Replica => {
            let state = ReplicaState::new(process)?;
            let role = Role::Replica(Arc::clone(&state));
            host::start(role, listeners, deployment, on_event, |host| Replica::new(host, state))?
        }
        None => {
            let (join, requests) = JoinState::new(process)?;
            let role = Role::AutoJoin(Arc::clone(&join));
            let new = |host| AutoJoin::new(host, join, requests);
            host::start(role, listeners, deployment, on_event, new)?
        }
    };
    Ok((threads, urls))
}
