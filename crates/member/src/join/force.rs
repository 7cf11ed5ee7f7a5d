//! Keeps a recovery from removing a working quorum. The removed members would stop, and the writes
//! that only they have would be lost.
//!
//! `--force-new-cluster` asks the other members before it changes the log. `etchutl recover` connects to
//! no member, so the first start afterwards asks them. If the previous start had the flag too, the flag may
//! have been forgotten in the settings, and is obeyed only where that can lose no write.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::bail;
use etch_config::Config;
use etch_net::Url;
use etch_os::log_info;
use etch_os::logging::Logger;
use etch_raft_node::Identity;
use etch_state::members::Member;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::timeout;

use super::addresses::NameResolver;
use super::ask::{self, Peers, RunningCluster};
use crate::report::{may_resolve_alike, may_run_at};

/// The members that a recovery removes.
pub struct Removal<'a> {
    /// The ids of the recovered member.
    pub identity: Identity,
    /// The stored peer URLs of the recovered member. They are unknown if it has not caught up with its own addition.
    pub own_urls: &'a [String],
    /// The peer URLs of the other members.
    pub urls: &'a [String],
    /// Whether the removal is already in the data directory.
    pub is_stored: bool,
}

/// Asks the members that a recovery removes.
pub(super) struct Inquiry<'a, P, N> {
    pub(super) config: &'a Config,
    pub(super) peers: &'a P,
    pub(super) names: &'a N,
    pub(super) removal: &'a Removal<'a>,
}

impl<P: Peers, N: NameResolver> Inquiry<'_, P, N> {
    fn timeout(&self) -> Duration {
        Duration::from_millis(self.config.request_timeout_ms())
    }

    /// Returns the answer of the member with these peer URLs, if that member is in our cluster.
    async fn ask(&self, urls: &[String]) -> Option<RunningCluster> {
        let answer = ask::members(self.peers, urls, self.timeout()).await.ok();
        answer.filter(|answer| answer.cluster == self.removal.identity.cluster)
    }

    /// Whether other members may reach this process at one of these peer URLs.
    async fn leads_here(&self, urls: &[String]) -> bool {
        if may_run_at(self.config, urls) {
            return true;
        }
        let resolve = async |url: &Url| {
            let address = self.names.address(url.split_host()?.0, url.port()?);
            timeout(self.timeout(), address).await.ok()?.ok()
        };
        let advertised = &self.config.initial_advertise_peer_urls;
        let own = join_all(advertised.iter().map(resolve)).await;
        let urls: Vec<Url> = urls.iter().filter_map(|url| Url::parse(url).ok()).collect();
        let found = join_all(urls.iter().map(resolve)).await;
        urls.iter().zip(found).any(|(url, address)| {
            // A failed lookup, or a loopback alias of this machine, does not show where other machines find the name.
            let is_unknown = address.is_none_or(|address| address.ip().is_loopback());
            address.is_some() && own.contains(&address)
                || is_unknown && advertised.iter().any(|own| may_resolve_alike(own, url))
        })
    }

    /// Whether the process runs on a copy at another peer URL. The other members never contact such a copy, so the
    /// copy cannot stop them.
    async fn is_copy(&self) -> bool {
        let Removal { identity, own_urls, urls, .. } = self.removal;
        if own_urls.is_empty() || self.leads_here(own_urls).await {
            return false;
        }
        // The member may have moved. Its new URL is then stored only at the other members.
        let answers = join_all(urls.chunks(1).map(|url| self.ask(url))).await;
        let rows = answers.into_iter().flatten().flat_map(|answer| answer.members);
        let ours = rows.filter(|row| row.id == identity.member).flat_map(|row| row.peer_urls);
        !self.leads_here(&ours.collect::<Vec<_>>()).await
    }

    /// See [`super::may_force_again`].
    pub(super) async fn may_force_again(&self, partner: Option<&Member>) -> bool {
        match partner {
            Some(partner) if self.ask(&partner.peer_urls).await.is_none() => true,
            _ => self.is_copy().await,
        }
    }

    /// See [`super::check_no_quorum`].
    pub(super) async fn check_no_quorum(&self, log: &Logger) -> anyhow::Result<()> {
        if self.is_copy().await {
            return Ok(());
        }
        log_info!(log, "checking that the members which the recovery removes have no quorum", "timeout" => self.timeout());
        let Some((running, has_us)) = self.find_quorum().await else { return Ok(()) };
        let removal = self.removal;
        let Identity { member: us, cluster } = removal.identity;
        let what = if removal.is_stored {
            "the first start after a recovery"
        } else {
            "--force-new-cluster"
        };
        if !has_us {
            bail!(
                "{what} is refused: cluster {cluster:x} is running ({running}), and has removed member {us:x}. This member \
             would serve as a second cluster with the same ID. To join that cluster, add this member again, and start \
             it on an empty directory with --initial-cluster-state=existing. To use its data for a separate cluster, \
             save the data with `etchutl salvage`, and restore that file. To give the running cluster up, stop those \
             members first"
            );
        }
        let way_on = if removal.is_stored {
            "To go on with the recovered data, stop those members first. To join them again, put back your copy of the data \
         directory from before the recovery; or remove this member from their cluster, add it again, and start it on an \
         empty directory with --initial-cluster-state=existing"
        } else {
            "To join them again, start without the flag (ETCD_FORCE_NEW_CLUSTER). To give their cluster up, stop those \
         members first"
        };
        bail!(
            "{what} is refused: other voters of cluster {cluster:x} are running ({running}), and are a majority together \
         with this member. They would stop, and their newer writes would be lost. {way_on}"
        )
    }

    /// Returns the voters that answer, if they are a majority together with this member, and whether they still have this
    /// member.
    ///
    /// The members' own lists count, because this member may have missed changes of the membership.
    async fn find_quorum(&self) -> Option<(String, bool)> {
        let us = self.removal.identity.member;
        let ask = async |url: String| self.ask(&[url]).await;
        let mut asked: BTreeSet<String> = self.removal.urls.iter().cloned().collect();
        let mut requests: FuturesUnordered<_> = asked.iter().cloned().map(ask).collect();
        let mut lists: BTreeMap<String, Vec<Member>> = BTreeMap::new();
        while let Some(answer) = requests.next().await {
            let Some(answer) = answer else { continue };
            // A copy may have stored its own peer URL since the recovery. The others still contact the original.
            if let Some(row) = answer.members.iter().find(|row| row.id == us)
                && !self.leads_here(&row.peer_urls).await
            {
                continue;
            }
            let others = answer.members.iter().filter(|member| member.id != us);
            let urls = others.flat_map(|member| member.peer_urls.iter().cloned());
            requests.extend(urls.filter(|url| asked.insert(url.clone())).map(ask));
            lists.insert(answer.source_url, answer.members);
            for list in lists.values() {
                let voters = || list.iter().filter(|member| !member.is_learner);
                let has_answered =
                    |m: &&Member| m.peer_urls.iter().any(|url| lists.contains_key(url));
                let running: Vec<String> = voters()
                    .filter(|m| m.id != us)
                    .filter(has_answered)
                    .map(Member::listed)
                    .collect();
                let votes = running.len() + usize::from(voters().any(|member| member.id == us));
                if !running.is_empty() && votes > voters().count() / 2 {
                    return Some((running.join(","), list.iter().any(|member| member.id == us)));
                }
            }
        }
        None
    }
}
