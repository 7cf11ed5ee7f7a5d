//! Dismisses the clients of a member that is cut off from its cluster. Such a member keeps its
//! connections, and Go's client would wait there until its leases have expired.

use std::collections::BTreeMap;
use std::time::Duration;

use etch_os::log_warn;
use etch_rpc::stop::{Stage, StopSignal};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::remotes::RemoteId;
use super::worker::Shared;

/// How often each endpoint that has clients is probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a dismissed connection may stay open for the member's last responses.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The relayed connections of all threads, by their endpoints.
#[derive(Default)]
pub(super) struct Routes(Mutex<Open>);

#[derive(Default)]
struct Open {
    signals: BTreeMap<(RemoteId, u64), StopSignal>,
    last_number: u64,
}

/// One entry of [`Routes`], which is removed on drop.
pub(super) struct Route<'a> {
    routes: &'a Routes,
    key: (RemoteId, u64),
}

impl Routes {
    /// Records that the connection with this signal leads to the endpoint `remote_id`.
    pub(super) fn add(&self, remote_id: RemoteId, signal: &StopSignal) -> Route<'_> {
        let mut open = self.0.lock();
        open.last_number += 1;
        let key = (remote_id, open.last_number);
        open.signals.insert(key, signal.clone());
        Route { routes: self, key }
    }

    fn has_clients(&self, remote_id: RemoteId) -> bool {
        self.0.lock().signals.range((remote_id, 0)..=(remote_id, u64::MAX)).next().is_some()
    }

    fn signals(&self, remote_id: RemoteId) -> Vec<StopSignal> {
        let open = self.0.lock();
        let entries = open.signals.range((remote_id, 0)..=(remote_id, u64::MAX));
        entries.map(|(_, signal)| signal.clone()).collect()
    }
}

impl Drop for Route<'_> {
    fn drop(&mut self) {
        self.routes.0.lock().signals.remove(&self.key);
    }
}

/// Watches all endpoints. Never completes.
pub(super) async fn monitor(shared: &Shared) {
    // The clients of a sole endpoint have nowhere else to go.
    if shared.remotes.ids().count() > 1 {
        join_all(shared.remotes.ids().map(|remote_id| watch(shared, remote_id))).await;
    }
    std::future::pending().await
}

async fn watch(shared: &Shared, remote_id: RemoteId) {
    let Shared { remotes, serving, routes, log, .. } = shared;
    loop {
        sleep(PROBE_INTERVAL).await;
        if routes.has_clients(remote_id)
            && serving.has_lost_leader(remote_id, remotes.target(remote_id)).await
            && another_serves(shared, remote_id).await
        {
            let signals = routes.signals(remote_id);
            log_warn!(
                log,
                "dismissing the clients of an endpoint that has no leader",
                "address" => remotes.address(remote_id),
                "clients" => signals.len(),
            );
            signals.iter().for_each(|signal| signal.advance(Stage::Dismissed));
            sleep(CLOSE_TIMEOUT).await;
            signals.iter().for_each(|signal| signal.advance(Stage::Expired));
        }
    }
}

/// Returns whether an endpoint other than `except` reports that it serves. Without a quorum none
/// does, and the clients keep their connections.
async fn another_serves(Shared { remotes, serving, .. }: &Shared, except: RemoteId) -> bool {
    let others = remotes.ids().filter(|remote_id| *remote_id != except);
    let probes = others.map(|remote_id| serving.serves(remote_id, remotes.target(remote_id)));
    join_all(probes).await.contains(&Some(true))
}
