//! Chooses a call's endpoint: round robin over the connected ones, with recently unavailable ones last.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use etch_tls::DialFault;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::dial::Dialer;
use super::endpoint::Endpoint;
use super::wire::Wire;
use crate::config::address::Address;
use crate::error::{Error, Result};

/// How long calls prefer the member that has issued the token. Other members accept the token only
/// once they have applied the login.
const PREFER_AFTER_LOGIN: Duration = Duration::from_secs(2);

/// The endpoints of a client.
pub(crate) struct Balancer {
    endpoints: RwLock<Arc<[Arc<Endpoint>]>>,
    next: AtomicUsize,
    /// The endpoint that calls prefer after a login, and the time at which the preference ends.
    preferred: Mutex<Option<(Arc<Endpoint>, Instant)>>,
    changed: Arc<Notify>,
    pub dialer: Arc<Dialer>,
    dial_timeout: Duration,
    /// The runtime of the connections.
    pub runtime: Handle,
}

/// An endpoint with its connection.
#[derive(Clone)]
pub(crate) struct Picked {
    pub endpoint: Arc<Endpoint>,
    pub sender: Wire,
}

impl Balancer {
    pub fn new(addresses: Vec<Address>, dialer: Dialer, dial_timeout: Duration) -> Balancer {
        let balancer = Balancer {
            endpoints: RwLock::new(Arc::new([])),
            // A random start index spreads clients that start together over the endpoints.
            next: AtomicUsize::new(fastrand::usize(..1 << 16)),
            preferred: Mutex::default(),
            changed: Arc::new(Notify::new()),
            dialer: Arc::new(dialer),
            dial_timeout,
            runtime: Handle::current(),
        };
        balancer.replace(addresses);
        balancer
    }

    /// The endpoints as they are now.
    pub fn endpoints(&self) -> Arc<[Arc<Endpoint>]> {
        self.endpoints.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the endpoints. Endpoints that are also in the new list keep their connections.
    pub fn replace(&self, addresses: Vec<Address>) {
        let mut endpoints = self.endpoints.write().unwrap_or_else(PoisonError::into_inner);
        let mut next: Vec<Arc<Endpoint>> = Vec::with_capacity(addresses.len());
        for address in addresses {
            if next.iter().any(|e| e.address == address) {
                continue;
            }
            let known = endpoints.iter().find(|e| e.address == address).cloned();
            next.push(known.unwrap_or_else(|| self.start(address)));
        }
        for endpoint in endpoints.iter() {
            if !next.iter().any(|kept| Arc::ptr_eq(kept, endpoint)) {
                endpoint.mark_removed();
            }
        }
        *endpoints = next.into();
        drop(endpoints);
        self.changed.notify_waiters();
    }

    /// Returns the endpoint with this address. For an address that is not in the list, creates a
    /// temporary endpoint whose connection closes when the last reference is dropped.
    pub fn named(&self, address: Address) -> Arc<Endpoint> {
        let known = self.endpoints().iter().find(|e| e.address == address).cloned();
        known.unwrap_or_else(|| self.start(address))
    }

    fn start(&self, address: Address) -> Arc<Endpoint> {
        let changed = self.changed.clone();
        Endpoint::start(address, self.dialer.clone(), self.dial_timeout, changed, &self.runtime)
    }

    /// Picks a connected endpoint, waiting up to the dial timeout. `avoid` is picked only if no
    /// other endpoint is connected, and an endpoint that `is_foreign` comes even after `avoid`.
    pub async fn pick(
        &self,
        avoid: Option<&Arc<Endpoint>>,
        is_foreign: impl Fn(&str) -> bool,
    ) -> Result<Picked> {
        let why = || self.endpoints().iter().map(why_of).collect();
        self.wait(|| self.pick_now(avoid, &is_foreign), why).await
    }

    /// Sends calls to this endpoint for `PREFER_AFTER_LOGIN`, as long as the endpoint is available.
    pub fn prefer(&self, endpoint: Arc<Endpoint>) {
        *self.preferred.lock().unwrap_or_else(PoisonError::into_inner) =
            Some((endpoint, Instant::now() + PREFER_AFTER_LOGIN));
    }

    fn preferred(&self) -> Option<Picked> {
        let mut preferred = self.preferred.lock().unwrap_or_else(PoisonError::into_inner);
        preferred.take_if(|(_, until)| *until <= Instant::now());
        let (endpoint, _) = preferred.as_ref()?;
        let ours = self.endpoints().iter().any(|e| Arc::ptr_eq(e, endpoint));
        let sender = endpoint.sender().filter(|_| ours && !endpoint.is_suspect())?;
        Some(Picked { endpoint: endpoint.clone(), sender })
    }

    /// Waits until `endpoint` is connected, up to the dial timeout.
    pub async fn pick_one(&self, endpoint: &Arc<Endpoint>) -> Result<Picked> {
        let now = || {
            let sender = endpoint.sender()?;
            Some(Picked { endpoint: endpoint.clone(), sender })
        };
        self.wait(now, || vec![why_of(endpoint)]).await
    }

    /// Waits until `endpoint` is connected. Returns `None` once a connection has failed.
    pub async fn pick_unless_down(&self, endpoint: &Arc<Endpoint>) -> Option<Picked> {
        loop {
            let changed = self.changed.notified();
            match endpoint.sender() {
                Some(sender) => return Some(Picked { endpoint: endpoint.clone(), sender }),
                None if endpoint.why().0.is_empty() => changed.await,
                None => return None,
            }
        }
    }

    /// Returns the error for a call that has timed out, if none of `endpoints` is connected and an
    /// attempt to connect has failed.
    pub fn dial_failure(&self, endpoints: &[Arc<Endpoint>]) -> Option<Error> {
        let has_failed = endpoints.iter().all(|endpoint| endpoint.sender().is_none())
            && endpoints.iter().any(|endpoint| !endpoint.why().0.is_empty());
        (has_failed && !self.dialer.policy.is_timeout_always_deadline)
            .then(|| self.dialer.no_endpoint(endpoints.iter().map(why_of).collect()))
    }

    async fn wait(
        &self,
        now: impl Fn() -> Option<Picked>,
        why: impl Fn() -> Vec<(String, DialFault)>,
    ) -> Result<Picked> {
        if let Some(picked) = now() {
            return Ok(picked);
        }
        let limit = (!self.dial_timeout.is_zero()).then(|| Instant::now() + self.dial_timeout);
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            // Subscribe before checking, so that no change is missed.
            changed.as_mut().enable();
            if let Some(picked) = now() {
                return Ok(picked);
            }
            // Only a closed client has no endpoints.
            if self.endpoints().is_empty() {
                return Err(Error::Closed);
            }
            match limit {
                None => changed.await,
                Some(limit) => {
                    if tokio::time::timeout_at(limit, changed).await.is_err() {
                        return Err(self.dialer.no_endpoint(why()));
                    }
                }
            }
        }
    }

    fn pick_now(
        &self,
        avoid: Option<&Arc<Endpoint>>,
        is_foreign: impl Fn(&str) -> bool,
    ) -> Option<Picked> {
        let avoided =
            |endpoint: &Arc<Endpoint>| avoid.is_some_and(|avoid| Arc::ptr_eq(avoid, endpoint));
        if let Some(preferred) = self.preferred()
            && !avoided(&preferred.endpoint)
            && !is_foreign(&preferred.endpoint.address.text)
        {
            return Some(preferred);
        }
        let endpoints = self.endpoints();
        let start = self.next.fetch_add(1, Ordering::Relaxed);
        let mut second = None;
        let mut last = None;
        let mut foreign = None;
        for at in 0..endpoints.len() {
            let endpoint = &endpoints[(start.wrapping_add(at)) % endpoints.len()];
            let Some(sender) = endpoint.sender() else { continue };
            let picked = Picked { endpoint: endpoint.clone(), sender };
            if is_foreign(&endpoint.address.text) {
                foreign.get_or_insert(picked);
            } else if avoided(endpoint) {
                last = Some(picked);
            } else if endpoint.is_suspect() {
                second.get_or_insert(picked);
            } else {
                return Some(picked);
            }
        }
        second.or(last).or(foreign)
    }
}

fn why_of(endpoint: &Arc<Endpoint>) -> (String, DialFault) {
    let (why, fault) = endpoint.why();
    let why = if why.is_empty() { "not connected yet" } else { &why };
    (format!("{}: {why}", endpoint.address.text), fault)
}
