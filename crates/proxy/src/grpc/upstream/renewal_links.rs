//! A second set of links for lease renewals, so that no renewal waits behind other calls.
//!
//! These links have their own connections and health checks. They only add a way: while none of them serves, for
//! example because no new connection can be opened, renewals use the main links. Behind a load balancer, a second
//! connection may reach another cluster, so only the main links decide which cluster the proxy serves.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use etch_net::Address;
use etch_rpc::Status;
use tokio::sync::watch;
use tokio::task::spawn_local;

use super::{Health, Link, Upstream};

/// Chooses the link for one thread's lease renewals.
pub(in crate::grpc) struct RenewalLinks {
    own: Rc<Upstream>,
    main: Rc<Upstream>,
}

impl RenewalLinks {
    /// Begins to connect to the endpoints.
    pub(in crate::grpc) fn start(
        main: &Rc<Upstream>,
        endpoints: watch::Receiver<Vec<Address>>,
    ) -> Self {
        let own = Rc::new(Upstream {
            config: Arc::clone(&main.config),
            log: main.log.clone(),
            links: <_>::default(),
            cluster_ids: Rc::clone(&main.cluster_ids),
            chooses_cluster: false,
            turn: Cell::new(0),
            changed: Rc::clone(&main.changed),
        });
        spawn_local(Rc::clone(&own).follow(endpoints, false));
        Self { own, main: Rc::clone(main) }
    }

    fn serving(&self, turn: usize) -> Option<Rc<Link>> {
        self.own.connected(turn).filter(|link| link.health() == Health::Serving)
    }

    /// Returns a link, and a future that completes when the renewals should move off that link.
    pub(in crate::grpc) async fn link(
        &self,
    ) -> Result<(Rc<Link>, impl Future<Output = ()>), Status> {
        let (link, is_own) = loop {
            if let Some(link) = self.serving(self.own.next_turn()) {
                break (link, true);
            }
            tokio::select! {
                biased;
                link = self.main.link() => break (link?, false),
                () = self.own.until(|| self.serving(0).is_some()) => {}
            }
        };
        let used = Rc::clone(&link);
        let replaced = async move {
            let Self { own, main } = self;
            let is_other_set_better = || {
                if is_own {
                    main.is_overtaken(&used, Health::Serving)
                        || used.has_ended() && main.is_connected()
                } else {
                    self.serving(0).is_some()
                }
            };
            let set = if is_own { own } else { main };
            tokio::select! {
                () = set.until_replaced(&used, Health::Serving, Duration::ZERO) => {}
                () = set.until(is_other_set_better) => {}
            }
        };
        Ok((link, replaced))
    }

    /// Returns whether any link of either set is healthy.
    pub(in crate::grpc) fn has_healthy(&self) -> bool {
        self.own.healthy() + self.main.healthy() > 0
    }
}
