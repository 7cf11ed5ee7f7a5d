//! The metric families by area, with etcd's names and types.

use etch_os::metrics::{Counter, Counters, FrequentCounters, Gauge, Gauges, Histogram, Info, Page};

/// Defines a group of metrics: a struct with a field for each family, and a method that writes the
/// families to `/metrics`.
macro_rules! area {
    ($(#[$doc:meta])* $area:ident {
        $($field:ident: $kind:ty = $new:expr, $name:literal, $help:literal;)*
    }) => {
        $(#[$doc])*
        pub struct $area {
            $(#[doc = concat!("`", $name, "`: ", $help)] pub $field: $kind,)*
        }

        impl $area {
            pub(super) fn new() -> $area {
                $area { $($field: $new,)* }
            }

            pub(super) fn write(&self, page: &mut Page) {
                $(page.add($name, $help, &self.$field);)*
            }
        }

        #[cfg(test)]
        impl super::reference::AddSeries for $area {
            fn add_series(&self) {
                $(self.$field.add_series();)*
            }
        }
    };
}

fn counter() -> Counter {
    Counter::default()
}

fn gauge() -> Gauge {
    Gauge::default()
}

area! {
    /// The member: raft, versions, requests, health.
    Server {
        cluster_version: Info = Info::new("cluster_version"), "etcd_cluster_version", "The cluster version, as a label.";
        version: Info = Info::new("server_version"), "etcd_server_version", "The version of etcd that this member matches, as a label.";
        go_version: Info = Info::new("server_go_version"), "etcd_server_go_version", "What this server is built with, as a label.";
        id: Info = Info::new("server_id"), "etcd_server_id", "The member's ID in hexadecimal, as a label.";
        has_leader: Gauge = gauge(), "etcd_server_has_leader", "1 if there is a leader.";
        is_leader: Gauge = gauge(), "etcd_server_is_leader", "1 if this member is the leader.";
        is_learner: Gauge = gauge(), "etcd_server_is_learner", "1 if this member is a learner.";
        leader_changes: Counter = counter(), "etcd_server_leader_changes_seen_total", "Changes of leader that this member has seen.";
        learner_promotions: Counter = counter(), "etcd_server_learner_promote_successes", "Learners promoted while this member was the leader.";
        learner_promotions_failed: Counters<1> = Counters::new(["Reason"]), "etcd_server_learner_promote_failures", "Promotions refused while this member was the leader.";
        heartbeat_send_failures: Counter = counter(), "etcd_server_heartbeat_send_failures_total", "Heartbeats that a leader was late to send.";
        snapshot_applying: Gauge = gauge(), "etcd_server_snapshot_apply_in_progress_total", "1 while a snapshot of the leader is applied.";
        proposals_committed: Gauge = gauge(), "etcd_server_proposals_committed_total", "Index of the last entry committed.";
        proposals_applied: Gauge = gauge(), "etcd_server_proposals_applied_total", "Index of the last entry applied.";
        proposals_pending: Gauge = gauge(), "etcd_server_proposals_pending", "Proposals that wait to be committed.";
        proposals_failed: Counter = counter(), "etcd_server_proposals_failed_total", "Proposals that were not committed in time.";
        slow_applies: Counter = counter(), "etcd_server_slow_apply_total", "Entries that took long to apply.";
        slow_read_indexes: Counter = counter(), "etcd_server_slow_read_indexes_total", "Read index requests that were slow or timed out.";
        read_indexes_failed: Counter = counter(), "etcd_server_read_indexes_failed_total", "Read index requests that failed because the leader changed.";
        quota_bytes: Gauge = gauge(), "etcd_server_quota_backend_bytes", "The space quota.";
        leases_expired: Counter = counter(), "etcd_debugging_server_lease_expired_total", "Leases expired.";
        alarms: Gauges<2> = Gauges::new(["alarm_type", "server_id"]), "etcd_debugging_server_alarms", "1 for each active alarm.";
        auth_revision: Gauge = gauge(), "etcd_debugging_auth_revision", "The revision of the auth store.";
        requests: FrequentCounters<2> = FrequentCounters::new(["client_api_version", "type"]), "etcd_server_client_requests_total", "Requests by the client's version.";
        features: Gauges<2> = Gauges::new(["name", "stage"]), "etcd_server_feature_enabled", "1 if the feature gate is enabled.";
        health_success: Counter = counter(), "etcd_server_health_success", "Successful checks of /health.";
        health_failures: Counter = counter(), "etcd_server_health_failures", "Failed checks of /health.";
        access_log_dropped: Counter = counter(), "etch_access_log_dropped_total", "Lines of the access log that could not be written.";
        spans_dropped: Counter = counter(), "etch_tracing_spans_dropped_total", "Spans that were dropped, because the trace collector was unreachable or too slow, or has refused them.";
        cluster_healthy: Gauge = gauge(), "etch_cluster_healthy", "1 if this member has found the whole cluster healthy within the last 30 s, by the rules of etchctl cluster status. A replica has 1 while it follows a leader.";
        join_state: Gauges<1> = Gauges::new(["state"]), "etch_join_state", "1 for the current state of a process with --auto-join, --observer or --replica-of, 0 for the others.";
        limits_refused: Counters<1> = Counters::new(["limit"]), "etch_limits_refused_total", "Requests that a limit of the limits file has refused.";
        limits_delayed: Counters<1> = Counters::new(["limit"]), "etch_limits_delayed_total", "Requests that have waited for a rate of the limits file.";
        reload_failed: Gauges<1> = Gauges::new(["config"]), "etch_reload_failed", "1 while the limits file or the TLS files cannot be used as they are on disk.";
        memory_limit: Gauge = gauge(), "etch_memory_limit_bytes", "The memory near which reads that need much memory are refused; 0 is none.";
        memory_used: Gauge = gauge(), "etch_memory_used_bytes", "Memory in use that counts towards the limit.";
        memory_refused: Counter = counter(), "etch_memory_refused_total", "Requests refused because the memory limit was near.";
        cpu_wait: Gauge = gauge(), "etch_cpu_throttled_percent", "The share of the last 30 s in which a thread has waited for a CPU, because of a CPU limit or a busy machine.";
        overload_failures: Counter = counter(), "etch_overload_failures_total", "Requests that were refused with too many requests, or have timed out after 1 s or more.";
        writes_failed: Counter = counter(), "etch_writes_failed_total", "Puts, deletes and writing transactions that were refused with too many requests, or have timed out after 100 ms or more.";
        disk_free: Gauges<1> = Gauges::new(["directory"]), "etch_disk_free_bytes", "Free space on the file system of the directory data, and of the directory wal if that is another file system.";
        disk_size: Gauges<1> = Gauges::new(["directory"]), "etch_disk_size_bytes", "The size of the file systems in etch_disk_free_bytes.";
        disk_free_inodes: Gauges<1> = Gauges::new(["directory"]), "etch_disk_free_inodes", "The free inodes of the file systems in etch_disk_free_bytes, if they have a limit on inodes.";
        cold_reads: Counter = counter(), "etch_cold_reads_total", "Reads, and pieces of large responses, that have waited for the disk because their values were not in the page cache.";
        healthcheck: Gauges<2> = Gauges::new(["name", "type"]), "etcd_server_healthcheck", "1 if the last run of the health check succeeded.";
        healthchecks: Counters<3> = Counters::new(["name", "status", "type"]), "etcd_server_healthchecks_total", "Health checks, by result.";
    }
}

area! {
    /// Keys, revisions, watches, compaction.
    Mvcc {
        puts: Counter = counter(), "etcd_mvcc_put_total", "Puts applied.";
        deletes: Counter = counter(), "etcd_mvcc_delete_total", "Deletes applied.";
        ranges: Counter = counter(), "etcd_mvcc_range_total", "Ranges read.";
        txns: Counter = counter(), "etcd_mvcc_txn_total", "Transactions applied.";
        keys: Gauge = gauge(), "etcd_debugging_mvcc_keys_total", "Keys in the index.";
        put_bytes: Gauge = gauge(), "etcd_debugging_mvcc_total_put_size_in_bytes", "Bytes of the puts seen.";
        events: Counter = counter(), "etcd_debugging_mvcc_events_total", "Events sent to watchers.";
        pending_events: Gauge = gauge(), "etcd_debugging_mvcc_pending_events_total", "Events that wait to be sent.";
        watch_streams: Gauge = gauge(), "etcd_debugging_mvcc_watch_stream_total", "Watch streams.";
        watchers: Gauge = gauge(), "etcd_debugging_mvcc_watcher_total", "Watchers.";
        slow_watchers: Gauge = gauge(), "etcd_debugging_mvcc_slow_watcher_total", "Watchers that catch up from history.";
        current_revision: Gauge = gauge(), "etcd_debugging_mvcc_current_revision", "The current revision.";
        compact_revision: Gauge = gauge(), "etcd_debugging_mvcc_compact_revision", "The revision of the last compaction, -1 before the first.";
        db_compaction_keys: Counter = counter(), "etcd_debugging_mvcc_db_compaction_keys_total", "Revisions that compaction has removed.";
        db_compaction_last: Gauge = gauge(), "etcd_debugging_mvcc_db_compaction_last", "When the last compaction ended, in seconds since 1970.";
        db_compaction_pause: Histogram = Histogram::in_millis::<13>(1.0), "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds", "Duration of a compaction's steps in the database.";
        db_compaction_total: Histogram = Histogram::in_millis::<14>(100.0), "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds", "Duration of whole compactions.";
        index_compaction_pause: Histogram = Histogram::in_millis::<14>(0.5), "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds", "Duration of a compaction's steps in the index.";
        hash: Histogram = Histogram::centis::<15>(), "etcd_mvcc_hash_duration_seconds", "Time to hash the whole database.";
        hash_rev: Histogram = Histogram::centis::<15>(), "etcd_mvcc_hash_rev_duration_seconds", "Time to hash the keys at a revision.";
        watch_send: Histogram = Histogram::millis(), "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds", "Time to send a batch of events on a watch stream.";
        watch_send_event: Histogram = Histogram::millis(), "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds", "Time to send one event on a watch stream.";
        watch_control: Histogram = Histogram::millis(), "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds", "Time to answer a request on a watch stream.";
        watch_progress: Histogram = Histogram::millis(), "etcd_debugging_server_watch_send_loop_progress_duration_seconds", "Time to send progress notifications.";
    }
}

area! {
    /// Leases.
    Lease {
        granted: Counter = counter(), "etcd_debugging_lease_granted_total", "Leases granted.";
        renewed: Counter = counter(), "etcd_debugging_lease_renewed_total", "Lease renewals.";
        revoked: Counter = counter(), "etcd_debugging_lease_revoked_total", "Leases revoked.";
        ttl: Histogram = Histogram::plain::<24>(), "etcd_debugging_lease_ttl_total", "Times to live of the leases granted, in seconds.";
    }
}

area! {
    /// The log, the database, snapshots.
    Disk {
        wal_fsync: Histogram = Histogram::millis(), "etcd_disk_wal_fsync_duration_seconds", "Duration of the WAL's syncs: one for a batch of entries.";
        wal_write: Histogram = Histogram::millis(), "etcd_disk_wal_write_duration_seconds", "Duration of writes to the WAL.";
        wal_bytes: Gauge = gauge(), "etcd_disk_wal_write_bytes_total", "Bytes written to the WAL.";
        backend_commit: Histogram = Histogram::millis(), "etcd_disk_backend_commit_duration_seconds", "Duration of the database's commits.";
        backend_rebalance: Histogram = Histogram::millis(), "etcd_debugging_disk_backend_commit_rebalance_duration_seconds", "The part of a commit that merges pages.";
        backend_spill: Histogram = Histogram::millis(), "etcd_debugging_disk_backend_commit_spill_duration_seconds", "The part of a commit that splits pages.";
        backend_write: Histogram = Histogram::millis(), "etcd_debugging_disk_backend_commit_write_duration_seconds", "The part of a commit that writes pages.";
        backend_snapshot: Histogram = Histogram::centis::<17>(), "etcd_disk_backend_snapshot_duration_seconds", "Time to send the database as a snapshot.";
        backend_defrag: Histogram = Histogram::decis::<13>(), "etcd_disk_backend_defrag_duration_seconds", "Duration of defragmentations.";
        defrag_inflight: Gauge = gauge(), "etcd_disk_defrag_inflight", "1 while the database is defragmented.";
        open_reads: Gauge = gauge(), "etcd_mvcc_db_open_read_transactions", "Open read transactions of the database.";
        size: Gauge = gauge(), "etcd_mvcc_db_total_size_in_bytes", "Size of the database file.";
        size_in_use: Gauge = gauge(), "etcd_mvcc_db_total_size_in_use_in_bytes", "The part of the database file that is in use, which the quota counts.";
        snap_marshal: Histogram = Histogram::millis(), "etcd_debugging_snap_save_marshalling_duration_seconds", "Time to encode a raft snapshot.";
        snap_save: Histogram = Histogram::millis(), "etcd_debugging_snap_save_total_duration_seconds", "Time to save a raft snapshot.";
        snap_fsync: Histogram = Histogram::millis(), "etcd_snap_fsync_duration_seconds", "Time to sync a raft snapshot.";
        snap_db_fsync: Histogram = Histogram::millis(), "etcd_snap_db_fsync_duration_seconds", "Time to sync a database received from the leader.";
        snap_db_save: Histogram = Histogram::decis::<10>(), "etcd_snap_db_save_total_duration_seconds", "Time to save a database received from the leader.";
    }
}

area! {
    /// Clients, peers, and scrapes.
    Network {
        client_received: Counter = counter(), "etcd_network_client_grpc_received_bytes_total", "Bytes of messages received from clients.";
        client_sent: Counter = counter(), "etcd_network_client_grpc_sent_bytes_total", "Bytes of messages sent to clients.";
        stream_failures: Counters<2> = Counters::new(["API", "Type"]), "etcd_network_server_stream_failures_total", "Streams that failed on the server's side. Never set: as in etcd, a failure counts as the client's.";
        known_peers: Gauges<2> = Gauges::new(["Local", "Remote"]), "etcd_network_known_peers", "1 for each member known.";
        tls_connections: Gauges<3> = Gauges::new(["authority", "endpoint", "serial"]), "etch_tls_connections", "Open connections by the CA of the other side's certificate.";
        tls_untrusted: Gauges<1> = Gauges::new(["endpoint"]), "etch_tls_untrusted_connections", "Open connections whose CA is not in the CA file any more.";
        tls_own_untrusted: Gauges<1> = Gauges::new(["endpoint"]), "etch_tls_own_certificate_untrusted", "1 while a reloaded CA file no longer accepts the server's own certificate.";
        tls_client_expiry: Gauges<1> = Gauges::new(["subject"]), "etch_tls_client_certificate_expiry_timestamp_seconds", "When a client's certificate that is in use and near its end expires, in seconds since 1970. Only the first 10 subjects have a series.";
        tls_expiry: Gauges<4> = Gauges::new(["endpoint", "serial", "subject", "usage"]), "etch_tls_certificate_expiry_timestamp_seconds", "When a certificate that is in use expires, in seconds since 1970.";
        scrapes: Counters<1> = Counters::new(["code"]), "promhttp_metric_handler_requests_total", "Scrapes served.";
        scrapes_under_way: Gauge = gauge(), "promhttp_metric_handler_requests_in_flight", "Scrapes in progress.";
    }
}

area! {
    /// Metrics of etcd's v2 store and proxy, which etch's server does not have. Always 0, so that queries for them
    /// still work.
    Elsewhere {
        store_expires: Counter = counter(), "etcd_debugging_store_expires_total", "Keys of the v2 store expired: there is none.";
        store_watch_requests: Counter = counter(), "etcd_debugging_store_watch_requests_total", "Watches of the v2 store: there is none.";
        store_watchers: Gauge = gauge(), "etcd_debugging_store_watchers", "Watchers of the v2 store: there is none.";
        cache_hits: Gauge = gauge(), "etcd_grpc_proxy_cache_hits_total", "Only the gRPC proxy counts this.";
        cache_keys: Gauge = gauge(), "etcd_grpc_proxy_cache_keys_total", "Only the gRPC proxy counts this.";
        cache_misses: Gauge = gauge(), "etcd_grpc_proxy_cache_misses_total", "Only the gRPC proxy counts this.";
        events_coalescing: Counter = counter(), "etcd_grpc_proxy_events_coalescing_total", "Only the gRPC proxy counts this.";
        watchers_coalescing: Gauge = gauge(), "etcd_grpc_proxy_watchers_coalescing_total", "Only the gRPC proxy counts this.";
    }
}

area! {
    /// Read replicas and their sources.
    Replica {
        copies: Counter = counter(), "etch_replica_copies_total", "Copies of the database that this replica has begun, including those that failed.";
        feeds: Gauge = gauge(), "etch_replica_feeds", "Replicas whose source is this process.";
        lag: Gauge = gauge(), "etch_replica_lag_milliseconds", "How long this replica takes to catch up with the cluster. It grows while there is no source, and is 0 on a member.";
        lag_entries: Gauge = gauge(), "etch_replica_lag_entries", "Entries that this replica knows to be committed, and has not applied.";
        sent_bytes: Counter = counter(), "etch_replica_sent_bytes_total", "Bytes that this process has sent to replicas.";
    }
}

area! {
    /// Checksums, scrubs and comparisons.
    Integrity {
        checks_off: Gauge = gauge(), "etch_integrity_checks_off", "1 with --integrity-checks=off.";
        checksummed: Gauge = gauge(), "etch_integrity_checksummed_percent", "The part of the database's pages that have checksums, from 0 to 100.";
        damaged: Gauge = gauge(), "etch_integrity_damaged", "1 while this member knows that its data is damaged.";
        difference: Gauge = gauge(), "etch_integrity_difference", "1 while this member reports a difference between the members' data.";
        last_compared: Gauge = gauge(), "etch_integrity_last_compared_timestamp_seconds", "When this member was last found equal to another voter; 0 if it was not yet.";
        last_scrubbed: Gauge = gauge(), "etch_integrity_last_scrubbed_timestamp_seconds", "When the last scrub of the whole database has ended; 0 if none has yet.";
        repairs: Counter = counter(), "etch_integrity_repairs_total", "How often this process, with --auto-join or --observer, has had to replace damaged data.";
        scrub_overdue: Gauge = gauge(), "etch_integrity_scrub_overdue_seconds", "By how much the time since the last scrub, or else since the member's start, exceeds --scrub-interval.";
        uncompared: Gauge = gauge(), "etch_integrity_uncompared", "1 while there are other voters, and no comparison with them succeeds.";
    }
}

area! {
    /// Continuous backup.
    Archive {
        lag: Gauge = gauge(), "etch_archive_lag_seconds", "Age of the oldest write that this member does not know to be archived, or 0. A member that does not upload can show up to --archive-interval plus 4 s. The value also grows while this member cannot catch up with its cluster.";
        index: Gauge = gauge(), "etch_archive_index", "Index of the last entry that this member knows to be archived.";
        is_uploader: Gauge = gauge(), "etch_archive_is_uploader", "1 if this member uploads the segments.";
        failing: Gauge = gauge(), "etch_archive_failing_seconds", "For how long this member has been unable to upload segments, or to stand by for the member that does.";
        overdue: Gauge = gauge(), "etch_archive_overdue_seconds", "For how long a base or a trial restore has been due.";
        last_base: Gauge = gauge(), "etch_archive_last_base_timestamp_seconds", "Time of the timeline's newest base.";
        last_verified: Gauge = gauge(), "etch_archive_last_verified_timestamp_seconds", "Time of the timeline's newest trial restore that has passed.";
        oldest: Gauge = gauge(), "etch_archive_oldest_restorable_timestamp_seconds", "Time from which every moment of the timeline can be restored.";
        suspect_bases: Gauge = gauge(), "etch_archive_suspect_bases", "Bases after the last good one that restores pass over.";
        holes: Gauge = gauge(), "etch_archive_holes", "Parts of the retention that the last trial restore found not to be restorable.";
        prune_failing: Gauge = gauge(), "etch_archive_prune_failing_seconds", "For how long this member has tried to delete old objects without success.";
        foreign_timelines: Gauge = gauge(), "etch_archive_foreign_timelines", "Timelines of other histories at the same URL.";
        gaps: Counter = counter(), "etch_archive_gaps_total", "Timelines that this member has begun because the one before could not be continued.";
        verify_failures: Counter = counter(), "etch_archive_verify_failures_total", "Trial restores of this member that have failed, and losses of objects that it has found between them.";
        uploaded_bytes: Counter = counter(), "etch_archive_uploaded_bytes_total", "Bytes of the segments and bases that this member has uploaded.";
        errors: Counters<1> = Counters::new(["operation"]), "etch_archive_errors_total", "Failed attempts, which are retried: segment, base, verify or prune.";
    }
}
