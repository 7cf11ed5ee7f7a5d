//! The proxy's own metrics as text, under etcd's names where etcd has one. Not here: the members' metrics
//! (`relay`).

use etch_os::metrics::{Family, Page, label, process};
use etch_tls::{Acceptor, AuthorityUse, Expiry};

use super::Proxy;
use super::threads::Counters;

/// Renders the proxy's own metrics in Prometheus' text format.
pub(super) fn text(proxy: &Proxy) -> String {
    let mut out = String::new();
    let mut one = |name: &str, kind: &str, help: &str, value: f64| {
        Family::begin(&mut out, name, kind, help).sample("", value);
    };
    let shared = &proxy.shared;
    let hub = &shared.hub;
    let watches = shared.hub.counts();
    let sum = |of: fn(&Counters) -> &etch_rpc::Counter| {
        shared.threads.iter().map(|thread| of(&thread.counters).get() as f64).sum::<f64>()
    };
    one(
        "etcd_grpc_proxy_watchers_coalescing_total",
        "gauge",
        "Total number of current watchers coalescing",
        watches.watchers as f64,
    );
    one(
        "etcd_grpc_proxy_events_coalescing_total",
        "counter",
        "Total number of events coalescing",
        hub.events.get() as f64,
    );
    let cache = &shared.cache;
    let help = "Total number of keys/ranges cached";
    one("etcd_grpc_proxy_cache_keys_total", "gauge", help, cache.len() as f64);
    let hits = cache.hits.get() as f64;
    let misses = cache.misses.get() as f64;
    one("etcd_grpc_proxy_cache_hits_total", "gauge", "Total number of cache hits", hits);
    one("etcd_grpc_proxy_cache_misses_total", "gauge", "Total number of cache misses", misses);
    let help = "Watches of the cluster that clients share";
    one("etch_grpc_proxy_upstream_watches", "gauge", help, watches.watches as f64);
    let help = "Streams of the cluster that these watches are on";
    one("etch_grpc_proxy_upstream_watch_streams", "gauge", help, watches.streams as f64);
    let help = "Streams of the cluster that renew leases";
    one(
        "etch_grpc_proxy_upstream_keepalive_streams",
        "gauge",
        help,
        sum(|of| &of.keepalive_streams),
    );
    let help = "Renewals that were sent to the cluster";
    one("etch_grpc_proxy_upstream_keepalives_total", "counter", help, sum(|of| &of.keepalives));
    let help = "Connections of clients";
    one("etch_grpc_proxy_connections", "gauge", help, shared.clients.connections() as f64);
    let help = "Messages of clients";
    one(
        "etch_grpc_proxy_messages_received_total",
        "counter",
        help,
        sum(|of| &of.stats.messages_in),
    );
    let help = "Messages to clients";
    one("etch_grpc_proxy_messages_sent_total", "counter", help, sum(|of| &of.stats.messages_out));
    let connected = u8::from(proxy.upstream.is_connected());
    let help = "Whether an endpoint of the cluster is connected";
    one("etch_grpc_proxy_connected", "gauge", help, f64::from(connected));
    let mut page = Page::default();
    process::write(&mut page);
    shared.calls.write(&mut page);
    page.finish(&mut out);
    if let Some(tls) = shared.tls.as_ref().filter(|tls| tls.options().demands_certificates()) {
        authorities(tls, &mut out);
    }
    if let Some(tls) = &shared.tls {
        tls_files(tls, &mut out);
    }
    out
}

/// Writes the metrics for TLS reload failures and certificate expiry, under the same names as a
/// member.
fn tls_files(tls: &Acceptor, out: &mut String) {
    let help = "1 while the TLS files cannot be used as they are on disk";
    Family::begin(out, "etch_reload_failed", "gauge", help)
        .sample(&label("config", "client-tls"), u64::from(tls.has_reload_failed()));
    let help = "1 while a reloaded CA file no longer accepts the server's own certificate";
    Family::begin(out, "etch_tls_own_certificate_untrusted", "gauge", help)
        .sample(&label("endpoint", "client"), u64::from(tls.lost_trust().is_some()));
    let help = "When a certificate that is in use expires, in seconds since 1970";
    let mut family =
        Family::begin(out, "etch_tls_certificate_expiry_timestamp_seconds", "gauge", help);
    for Expiry { usage, subject, serial, not_after } in tls.expiries() {
        let labels =
            [("endpoint", "client"), ("serial", &serial), ("subject", &subject), ("usage", usage)];
        family.sample(&labels.map(|(name, value)| label(name, value)).join(","), not_after as f64);
    }
}

/// Writes the metrics that count client connections by CA, under the same names as a member.
fn authorities(tls: &Acceptor, out: &mut String) {
    let uses = tls.by_authority();
    let untrusted = uses.iter().filter(|of| !of.is_trusted).map(|of| of.connections).sum::<u64>();
    let help = "Open connections whose CA is not in the CA file any more";
    let endpoint = label("endpoint", "client");
    Family::begin(out, "etch_tls_untrusted_connections", "gauge", help)
        .sample(&endpoint, untrusted);
    let help = "Open connections by the CA of the other side's certificate";
    let mut family = Family::begin(out, "etch_tls_connections", "gauge", help);
    for AuthorityUse { authority, serial, connections, .. } in uses {
        let authority = label("authority", &authority);
        let serial = label("serial", &serial);
        family.sample(&format!("{authority},{endpoint},{serial}"), connections);
    }
}
