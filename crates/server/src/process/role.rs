//! The three roles of a process, each with the state that only that role has.

use std::sync::Arc;

use etch_cluster::{List, State};
use etch_member::auto_join::Credentials;
use etch_member::metrics::Metrics;

use crate::process::join_state::JoinState;
use crate::process::replica_state::ReplicaState;
use crate::process::state::Process;

/// How a process gets its member. Clones share the state.
#[derive(Clone)]
pub enum Role {
    /// The process runs the one member that etcd's flags describe, and ends with that member.
    Manual(Arc<Process>),
    /// The process joins a cluster and replaces its member by itself: `--auto-join` or `--observer`.
    AutoJoin(Arc<JoinState>),
    /// The process serves a copy of a source's data: `--replica-of`.
    Replica(Arc<ReplicaState>),
}

impl Role {
    /// Returns the state that every role has.
    pub fn process(&self) -> &Arc<Process> {
        match self {
            Self::Manual(process) => process,
            Self::AutoJoin(join) => &join.process,
            Self::Replica(replica) => &replica.process,
        }
    }

    /// Returns the state of auto-join, if the process has that role.
    pub fn join(&self) -> Option<&Arc<JoinState>> {
        if let Self::AutoJoin(join) = self { Some(join) } else { None }
    }

    /// Returns the state of a replica, if the process has that role.
    pub fn replica(&self) -> Option<&Arc<ReplicaState>> {
        if let Self::Replica(replica) = self { Some(replica) } else { None }
    }

    /// Returns the auto-join list, which is empty in the other roles.
    pub fn list(&self) -> List {
        self.join().map(|join| join.list()).unwrap_or_default()
    }

    /// Returns the credentials of the `--auto-join-*` flags, if the role uses them.
    pub fn credentials(&self) -> Option<&Credentials> {
        match self {
            Self::Manual(_) => None,
            Self::AutoJoin(join) => Some(&join.credentials),
            Self::Replica(replica) => Some(&replica.credentials),
        }
    }

    /// Returns the name of the `/readyz` check that reports the role's state, if there is one.
    pub fn check_name(&self) -> Option<&'static str> {
        match self {
            Self::Manual(_) => None,
            Self::AutoJoin(_) => Some("auto_join"),
            Self::Replica(_) => Some("replica"),
        }
    }

    /// Registers the callbacks that export the role's state at each scrape. They must not keep the
    /// process alive, because the process owns the member, which owns the metrics.
    pub fn add_metrics(&self, metrics: &Metrics) {
        match self {
            Self::Manual(_) => return,
            Self::AutoJoin(join) => {
                let repairs = Arc::clone(&join.repairs);
                metrics.add_source(move |metrics| metrics.integrity.repairs.set(repairs.get()));
            }
            Self::Replica(replica) => {
                let replica = Arc::downgrade(replica);
                metrics.add_source(move |metrics| {
                    let Some(replica) = replica.upgrade() else { return };
                    let us = replica.replicas().swap_remove(0);
                    metrics.replica.copies.set(replica.copies.get());
                    metrics.replica.lag.set_size(us.lag_ms);
                    metrics.replica.lag_entries.set_size(us.lag_entries);
                });
            }
        }
        let report = self.process().report.subscribe();
        metrics.add_source(move |metrics| {
            let now = report.borrow().state;
            for state in State::ALL {
                metrics.server.join_state.set([state.name()], i64::from(state == now));
            }
        });
    }
}
