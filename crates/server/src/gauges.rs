//! Metrics that are computed at each scrape, from values that other parts own.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etch_api::pb::etcdserverpb::AlarmType;
use etch_cluster::health::Volume;
use etch_member::Member;
use etch_member::clock::unix_ms;
use etch_member::metrics::Metrics;
use etch_member::peers::MemberDialer;
use etch_rpc::Stats;
use etch_tls::{Acceptor, AuthorityUse, Expiry};

use crate::ports::accept::Listener;
use crate::ports::port::PortKind;
use crate::services::maintenance::alarm_name;
use crate::shared::Shared;

/// Registers the callback that reads the member and the network threads' connection counters at each scrape.
pub fn add_sources(shared: &Arc<Shared>, connections: Vec<Arc<Stats>>) {
    // A weak reference avoids a cycle, since the member owns the metrics.
    let weak = Arc::downgrade(shared);
    shared.member.metrics.add_source(move |metrics| {
        if let Some(shared) = weak.upgrade() {
            server(metrics, &shared.member);
            metrics.server.cluster_healthy.set(crate::judgment::is_healthy(&shared).into());
            mvcc(metrics, &shared.member);
            limits(metrics, &shared);
            resources(metrics, &shared);
            let expiring = shared.usage.certificates.expiring((unix_ms() / 1000).cast_signed());
            let series = expiring.into_iter().map(|(expires, subject)| ([subject], expires));
            metrics.network.tls_client_expiry.replace(series);
            rest(metrics, &shared.member, &connections);
        }
    });
}

/// Registers the callback for the results of the integrity checks.
pub fn add_integrity(member: &Arc<Member>, scrub_interval: Duration) {
    let weak = Arc::downgrade(member);
    let started_s = unix_ms() / 1000;
    member.metrics.add_source(move |metrics| {
        let Some(member) = weak.upgrade() else { return };
        let to = &metrics.integrity;
        let data = member.integrity().clone();
        let is_sole_voter = member.members().voters_and_learners().0 == [member.identity.member];
        let due_s = data.scrubbed_at.unwrap_or(started_s) + scrub_interval.as_secs();
        let scrubs = data.is_on && !scrub_interval.is_zero();
        to.checks_off.set((!data.is_on).into());
        to.checksummed.set(data.checksummed_percent.into());
        to.damaged.set(data.damage.is_some().into());
        to.difference.set(data.difference.is_some().into());
        to.last_compared.set_size(data.compared_at.unwrap_or(0));
        to.last_scrubbed.set_size(data.scrubbed_at.unwrap_or(0));
        to.scrub_overdue.set_size(if scrubs {
            (unix_ms() / 1000).saturating_sub(due_s)
        } else {
            0
        });
        to.uncompared.set((data.is_on && !is_sole_voter && data.uncompared.is_some()).into());
    });
}

/// Registers the callbacks for TLS: the state of the files, and the connections by CA, both accepted ones and those to
/// other members.
pub fn add_authorities(metrics: &Metrics, listeners: &[Arc<Listener>], dialer: &Arc<MemberDialer>) {
    let ports = listeners.iter().map(|listener| &listener.port);
    // All client ports share one acceptor, and so do all peer ports.
    let tls = |is_peer| {
        ports
            .clone()
            .filter(|port| (port.kind == PortKind::Peer) == is_peer)
            .find_map(|port| port.tls.clone())
    };
    let sides = [("client", tls(false)), ("peer", tls(true))];
    metrics.add_source(move |metrics| tls_files(metrics, &sides));
    let clients = tls(false).filter(|tls| tls.options().demands_certificates());
    let peers = tls(true);
    let dialer = Arc::clone(dialer);
    metrics.add_source(move |metrics| {
        let mut sides = Vec::new();
        if let Some(clients) = &clients {
            sides.push(("client", clients.by_authority()));
        }
        if let Some(peers) = &peers {
            sides.push(("peer", [peers.by_authority(), dialer.by_authority()].concat()));
        }
        authorities(metrics, sides);
    });
}

fn tls_files(metrics: &Metrics, sides: &[(&str, Option<Arc<Acceptor>>)]) {
    let mut expiries = Vec::new();
    for (endpoint, tls) in sides {
        let Some(tls) = tls else { continue };
        let has_failed = i64::from(tls.has_reload_failed());
        metrics.server.reload_failed.set([&format!("{endpoint}-tls")], has_failed);
        metrics.network.tls_own_untrusted.set([endpoint], tls.lost_trust().is_some().into());
        for Expiry { usage, subject, serial, not_after } in tls.expiries() {
            // A member is a TLS client only of other members.
            if (*endpoint, usage) != ("client", "client") {
                let labels = [(*endpoint).to_owned(), serial, subject, usage.to_owned()];
                expiries.push((labels, not_after));
            }
        }
    }
    metrics.network.tls_expiry.replace(expiries);
}

fn authorities(metrics: &Metrics, sides: Vec<(&str, Vec<AuthorityUse>)>) {
    let mut all = Vec::new();
    let mut untrusted = Vec::new();
    for (endpoint, uses) in sides {
        untrusted.push(([endpoint.to_owned()], 0));
        for AuthorityUse { authority, serial, is_trusted, connections } in uses {
            let connections = i64::try_from(connections).unwrap_or(i64::MAX);
            if !is_trusted {
                untrusted.push(([endpoint.to_owned()], connections));
            }
            all.push(([authority, endpoint.to_owned(), serial], connections));
        }
    }
    metrics.network.tls_connections.replace(all);
    metrics.network.tls_untrusted.replace(untrusted);
}

fn server(metrics: &Metrics, member: &Member) {
    let view = &member.view;
    let us = member.identity.member;
    let to = &metrics.server;
    to.id.set(format!("{us:x}"));
    if let Some(version) = member.members().version() {
        to.cluster_version.set(format!("{}.{}", version.major, version.minor));
    }
    metrics.replica.feeds.set_size(member.peers.links.feeds() as u64);
    to.has_leader.set(i64::from(view.leader() != 0));
    to.is_leader.set(i64::from(view.leader() == us));
    to.is_learner.set(i64::from(view.is_learner()));
    to.leader_changes.set(view.leader_changes());
    to.proposals_applied.set_size(view.applied());
    to.proposals_committed.set_size(view.committed());
    to.proposals_pending.set_size(view.pending());
    to.proposals_failed.set(view.failed() + metrics.late_proposals.get());
    to.slow_read_indexes.set(view.slow_reads());
    to.read_indexes_failed.set(view.failed_reads());
    to.auth_revision.set_size(member.auth.revision());
    let alarms = member.alarms().list(AlarmType::None);
    to.alarms.set_only(alarms.iter().map(|a| [alarm_name(a.alarm), format!("{:x}", a.member_id)]));
    let ids: Vec<String> = member.members().iter().map(|row| format!("{:x}", row.id)).collect();
    to.alarms.retain(|[_, id], is_active| is_active > 0 || ids.contains(id));
}

fn mvcc(metrics: &Metrics, member: &Member) {
    let store = &member.store;
    let watches = member.hub.counters();
    let to = &metrics.mvcc;
    let stats = store.stats();
    to.puts.set(stats.puts.get());
    to.deletes.set(stats.deletes.get());
    to.txns.set(stats.txns.get());
    to.ranges.set(stats.ranges.get());
    to.keys.set_size(store.current_keys());
    to.put_bytes.set_size(stats.put_bytes.get());
    to.db_compaction_keys.set(stats.compacted_keys.get());
    to.current_revision.set(store.revision());
    to.compact_revision.set(store.compact_revision());
    to.events.set(watches.events_total.load(Ordering::Relaxed));
    to.pending_events.set(watches.pending_events.load(Ordering::Relaxed));
    to.watch_streams.set(watches.streams.load(Ordering::Relaxed));
    to.watchers.set(watches.watchers.load(Ordering::Relaxed));
    to.slow_watchers.set(watches.slow_watchers.load(Ordering::Relaxed));
}

fn limits(metrics: &Metrics, shared: &Shared) {
    let to = &metrics.server;
    let memory = &shared.memory;
    to.quota_bytes.set(shared.quota());
    to.memory_limit.set_size(memory.limit());
    to.memory_used.set_size(memory.used());
    to.memory_refused.set(memory.refused());
    let budgets = &shared.usage.budgets;
    if let Some(is_invalid) = budgets.is_file_invalid() {
        to.reload_failed.set(["limits"], i64::from(is_invalid));
    }
    // Hide the names in the labels if clients must authenticate: `/metrics` needs no login, and may
    // need no certificate.
    let counts = budgets.counts(shared.member.auth.is_enabled() || shared.needs_certificates);
    let series = |name: &String, n| ([name.clone()], i64::try_from(n).unwrap_or(i64::MAX));
    to.limits_refused.replace(counts.iter().map(|limit| series(&limit.name, limit.refused)));
    to.limits_delayed.replace(counts.iter().map(|limit| series(&limit.name, limit.delayed)));
}

fn resources(metrics: &Metrics, shared: &Shared) {
    let to = &metrics.server;
    let resources = shared.role.process().current().resources.clone();
    to.cpu_wait.set_size(resources.cpu_wait_percent);
    let series = |name: &String, bytes| ([name.clone()], i64::try_from(bytes).unwrap_or(i64::MAX));
    to.disk_free.replace(resources.volumes.iter().map(|one| series(&one.directory, one.free)));
    to.disk_size.replace(resources.volumes.iter().map(|one| series(&one.directory, one.size)));
    let inodes = |one: &Volume| Some(series(&one.directory, one.free_inodes?));
    to.disk_free_inodes.replace(resources.volumes.iter().filter_map(inodes));
}

fn rest(metrics: &Metrics, member: &Member, connections: &[Arc<Stats>]) {
    let counts = member.lessor.counts();
    metrics.lease.granted.set(counts.granted.load(Ordering::Relaxed));
    metrics.lease.revoked.set(counts.revoked.load(Ordering::Relaxed));
    metrics.lease.renewed.set(counts.renewed.load(Ordering::Relaxed));
    metrics.server.leases_expired.set(counts.expired.load(Ordering::Relaxed));
    let (size, in_use) = member.sizes();
    metrics.disk.size.set_size(size);
    metrics.disk.size_in_use.set_size(in_use);
    if let Some(open) = member.backend.open_reads() {
        metrics.disk.open_reads.set_size(open as u64);
    }
    let sum = |of: fn(&Stats) -> u64| connections.iter().map(|s| of(s)).sum::<u64>();
    metrics.network.client_received.set(sum(|s| s.message_bytes_in.get()));
    metrics.network.client_sent.set(sum(|s| s.message_bytes_out.get()));
    let us = format!("{:x}", member.identity.member);
    let known = |id: u64| ([us.clone(), format!("{id:x}")], 1);
    metrics.network.known_peers.replace(member.members().iter().map(|row| known(row.id)));
    metrics.peers.set(us, member.peers.transport.stats());
}
