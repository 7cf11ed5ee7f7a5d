//! The choices in which the clients of etch's own programs differ from an application's client.

use crate::net::dial::Route;

/// The settings of a client that [`Config`](super::Config) does not offer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Policy {
    pub route: Route,
    /// Whether a call that reaches no endpoint fails with `Error::Unreachable`, which has a `DialFault`
    /// for each endpoint, instead of `Error::NoEndpoint`.
    pub reports_dial_faults: bool,
    /// Whether a timeout is `Error::Deadline` even if no endpoint could be connected, as in etcd's tools.
    pub is_timeout_always_deadline: bool,
    /// Whether the client keeps its first cluster ID forever.
    pub has_fixed_cluster_id: bool,
}

impl Policy {
    pub const APPLICATION: Policy = Policy {
        route: Route::Environment,
        reports_dial_faults: false,
        is_timeout_always_deadline: false,
        has_fixed_cluster_id: false,
    };

    pub fn internal(route: Route) -> Policy {
        Policy {
            route,
            reports_dial_faults: true,
            is_timeout_always_deadline: true,
            has_fixed_cluster_id: true,
        }
    }
}
