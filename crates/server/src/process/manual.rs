//! A server with etcd's flags, which runs one member and ends with that member.
//!
//! The member starts on the caller's thread, so its errors are the errors of the start, and its
//! lifecycle is the server's. Nothing stands in for the member: as with etcd, connections wait in the
//! kernel's backlog. Only during the checks against other members do the peer ports answer.

use std::sync::Arc;

use etch_member::start::{StartError, Startup};

use crate::ports::accept::Listener;
use crate::ports::{early, founder};
use crate::process::role::Role;
use crate::process::state::Process;
use crate::run::{self, Deployment, OnEvent, Threads};

/// Recovers the data, checks the member against the other members, and starts its threads.
pub fn start(
    process: &Arc<Process>,
    startup: Startup<'_>,
    listeners: Vec<Arc<Listener>>,
    deployment: Deployment,
    on_event: OnEvent,
) -> Result<Threads, StartError> {
    let Process { config, log, .. } = &**process;
    let stopped = startup.with_config(config).recover(|us| {
        if let Deployment::General = deployment {
            founder::check_not_called(config, &us, &listeners, log)?;
        }
        #[cfg(feature = "archive")]
        if us.is_empty {
            crate::archive::guard::check_may_begin_empty(config, log)?;
        }
        Ok(())
    })?;
    early::check_listed(&stopped, &listeners)?;
    run::serve(config, stopped, listeners, Role::Manual(Arc::clone(process)), deployment, on_event)
}
