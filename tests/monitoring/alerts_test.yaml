# Tests of the alerting rules: promtool test rules tests/monitoring/*.yaml
# Each check lists all alerts that fire, so one that fires without a reason fails it too. Time begins at 0.
# Two healthy clusters run beside those of each test. They must neither raise an alert nor hide one.
rule_files: [rules/healthy-clusters.yaml, ../../docs/monitoring/alerts.yaml]
group_eval_order: [healthy-clusters, etch]

tests:
  - name: other services raise no alert
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'up{job="image-fetcher", instance="a"}', values: 0x20}
      - {series: 'up{job="sketch", instance="a"}', values: 0x20}
      - {series: 'up{job="etch-grpc-proxy", instance="a"}', values: 0x20}
      - {series: 'up{job="etcd-operator", instance="a"}', values: 0x20}
      - {series: 'process_open_fds{job="thanos-store", instance="a"}', values: 90x20}
      - {series: 'process_max_fds{job="thanos-store", instance="a"}', values: 100x20}
      - {series: 'process_start_time_seconds{job="thanos-store", instance="a"}', values: 0+60x20}
      - {series: 'grpc_server_handled_total{job="thanos-store", instance="a", grpc_type="unary", grpc_code="Unavailable"}', values: 0+60x20}
    promql_expr_test:
      - expr: &firing 'group by (alertname, job, namespace) (ALERTS{alertstate="firing"})'
        eval_time: 15m
        exp_samples: []

  - name: replicas have their own alerts, and count for no quorum
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'up{job="etch-replicas", instance="b"}', values: 0x20}
      - {series: 'up{job="etch-replicas", instance="c"}', values: 1x20}
      - {series: 'etcd_server_has_leader{job="etch-replicas", instance="c"}', values: 0x20}
      - {series: 'etch_join_state{job="etch-replicas", instance="c", state="joining"}', values: 1x20}
      - {series: 'etch_replica_lag_milliseconds{job="etch-replicas", instance="c"}', values: 0+60000x20}
      - {series: 'etch_replica_copies_total{job="etch-replicas", instance="c"}', values: 0+1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="EtchMemberDown", job="etch-replicas"}', value: 1}
          - {labels: '{alertname="EtchReplicaLags", job="etch-replicas"}', value: 1}
          - {labels: '{alertname="EtchReplicaCopiesOften", job="etch-replicas"}', value: 1}

  - name: all replicas are down, or have left service discovery
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'up{job="etch-replicas", instance="b"}', values: 1 1 0x18}
      - {series: 'up{job="etch-replicas", instance="c"}', values: 1 1 0x18}
      - {series: 'up{job="etch-replicas", namespace="pending", instance="b"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="EtchMemberDown", job="etch-replicas"}', value: 1}
          - {labels: '{alertname="EtchAllReplicasDown", job="etch-replicas"}', value: 1}
          - {labels: '{alertname="EtchAllReplicasDown", job="etch-replicas", namespace="pending"}', value: 1}

  - name: a member or a replica raises the alerts that other services must not
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'process_open_fds{job="etch", instance="a"}', values: 90x20}
      - {series: 'process_max_fds{job="etch", instance="a"}', values: 100x20}
      - {series: 'process_start_time_seconds{job="etch", instance="a"}', values: 0+60x20}
      - {series: 'grpc_server_handled_total{job="etch", instance="a", grpc_type="unary", grpc_code="Unavailable"}', values: 0+60x20}
      - {series: 'process_open_fds{job="etch-replicas", instance="b"}', values: 90x20}
      - {series: 'process_max_fds{job="etch-replicas", instance="b"}', values: 100x20}
      - {series: 'process_start_time_seconds{job="etch-replicas", instance="b"}', values: 0+60x20}
      - {series: 'grpc_server_handled_total{job="etch-replicas", instance="b", grpc_type="unary", grpc_code="Unavailable"}', values: 0+60x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="EtchFilesLow", job="etch-replicas"}', value: 1}
          - {labels: '{alertname="EtchRequestErrors", job="etch-replicas"}', value: 1}
          - {labels: '{alertname="EtchRestarts", job="etch-replicas"}', value: 1}
          - {labels: '{alertname="EtchFilesLow", job="etch"}', value: 1}
          - {labels: '{alertname="EtchRequestErrors", job="etch"}', value: 1}
          - {labels: '{alertname="EtchRestarts", job="etch"}', value: 1}

  - name: members are down
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 0x20}
      - {series: 'up{job="etch", instance="b"}', values: 1x4 0x15}
      - {series: 'up{job="etch", instance="c"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="EtchMemberDown", job="etch"}', value: 1}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="EtchMemberDown", job="etch"}', value: 1}
          - {labels: '{alertname="EtchQuorumLost", job="etch"}', value: 1}

  - name: all members of two clusters leave service discovery, and those of a third get new addresses
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1 1 stale}
      - {series: 'up{job="kube-etcd", instance="a"}', values: 1 1 stale}
      - {series: 'up{job="myetcd", instance="a"}', values: 1 1 stale}
      - {series: 'up{job="myetcd", instance="b"}', values: _ _ _ _ 1x10}
      - {series: 'up{job="image-fetcher", instance="a"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="EtchClusterGone", job="etch"}', value: 1}
          - {labels: '{alertname="EtchClusterGone", job="kube-etcd"}', value: 1}

  - name: elections fail
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'etcd_server_has_leader{job="etch", instance="a"}', values: 1x9 0x10}
      - {series: 'etcd_server_leader_changes_seen_total{job="etch", instance="a"}', values: 0x9 1+1x10}
      - {series: 'etcd_server_proposals_failed_total{job="etch", instance="a"}', values: 0x9 2+2x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="EtchNoLeader", job="etch"}', value: 1}
          - {labels: '{alertname="EtchLeaderChanges", job="etch"}', value: 1}
          - {labels: '{alertname="EtchProposalsFail", job="etch"}', value: 1}

  - name: an alarm fires once for all members that report it, until it is disarmed
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'etcd_debugging_server_alarms{job="etch", instance="a", alarm_type="NOSPACE", server_id="1f"}', values: 1 1 0}
      - {series: 'etcd_debugging_server_alarms{job="etch", instance="b", alarm_type="NOSPACE", server_id="1f"}', values: 1 1 0}
      - {series: 'etcd_debugging_server_alarms{job="etcd", instance="a", alarm_type="CORRUPT", server_id="2e"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="EtchAlarm", job="etch"}', value: 1}
          - {labels: '{alertname="EtchAlarm", job="etcd"}', value: 1}
      - expr: *firing
        eval_time: 2m
        exp_samples: []
    alert_rule_test:
      - alertname: EtchAlarm
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: etch, alarm_type: NOSPACE, server_id: 1f}
            exp_annotations: {summary: "Member 1f of etch has the alarm NOSPACE: the cluster refuses writes"}
          - exp_labels: {severity: critical, job: etcd, alarm_type: CORRUPT, server_id: 2e}
            exp_annotations: {summary: "Member 2e of etcd has the alarm CORRUPT: the cluster refuses writes"}

  - name: etcd's quota counts the file, etch's the part in use
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd", instance="a"}', values: 96x20}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd", instance="a"}', values: 10x20}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd", instance="a"}', values: 100x20}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etch", instance="a"}', values: 96x20}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etch", instance="a"}', values: 10x20}
      - {series: 'etcd_server_quota_backend_bytes{job="etch", instance="a"}', values: 100x20}
      - {series: 'etch_memory_limit_bytes{job="etch", instance="a"}', values: 0x20}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etch-full", instance="a"}', values: 96x20}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etch-full", instance="a"}', values: 85x20}
      - {series: 'etcd_server_quota_backend_bytes{job="etch-full", instance="a"}', values: 100x20}
      - {series: 'etch_memory_limit_bytes{job="etch-full", instance="a"}', values: 0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="EtchSpaceLow", job="etcd"}', value: 1}
          - {labels: '{alertname="EtchSpaceVeryLow", job="etcd"}', value: 1}
          - {labels: '{alertname="EtchSpaceLow", job="etch-full"}', value: 1}

  - name: disk and network are slow
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etch", instance="a", le="0.128"}', values: 0x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etch", instance="a", le="0.256"}', values: 0+60x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etch", instance="a", le="+Inf"}', values: 0+60x20}
      - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="etch", instance="a", le="0.512"}', values: 0x20}
      - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="etch", instance="a", le="1.024"}', values: 0+60x20}
      - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="etch", instance="a", le="+Inf"}', values: 0+60x20}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etch", instance="a", le="0.2048"}', values: 0x20}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etch", instance="a", le="0.4096"}', values: 0+60x20}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etch", instance="a", le="+Inf"}', values: 0+60x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="EtchSlowDisk", job="etch"}', value: 1}
          - {labels: '{alertname="EtchSlowCommit", job="etch"}', value: 1}
          - {labels: '{alertname="EtchSlowPeer", job="etch"}', value: 1}

  - name: memory is near its limit, if there is one
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'etch_memory_used_bytes{job="etch", instance="a"}', values: 95x20}
      - {series: 'etch_memory_limit_bytes{job="etch", instance="a"}', values: 0x4 100x15}
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples: []
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="EtchMemoryNear", job="etch"}', value: 1}

  - name: certificates expire in 22 days, 20 days and 1 day; the last is renewed
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'etch_tls_certificate_expiry_timestamp_seconds{job="etch-22", instance="a"}', values: 1900800x20}
      - {series: 'etch_tls_certificate_expiry_timestamp_seconds{job="etch-20", instance="a"}', values: 1728000x20}
      - {series: 'etch_tls_certificate_expiry_timestamp_seconds{job="etch-1", instance="a"}', values: 86400x14 31536000x5}
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="EtchCertificateExpiresSoon", job="etch-20"}', value: 1}
          - {labels: '{alertname="EtchCertificateExpiresSoon", job="etch-1"}', value: 1}
          - {labels: '{alertname="EtchCertificateExpiresVerySoon", job="etch-1"}', value: 1}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="EtchCertificateExpiresSoon", job="etch-20"}', value: 1}

  - name: a repair is stuck; another one ends, and an observer needs no vote
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'etch_join_state{job="etch-stuck", instance="a", state="damaged"}', values: 1x5 0x14}
      - {series: 'etch_join_state{job="etch-stuck", instance="a", state="learner"}', values: 0x5 1x14}
      - {series: 'etch_join_state{job="etch-repaired", instance="a", state="learner"}', values: 1x5 0x14}
      - {series: 'etch_join_state{job="etch-repaired", instance="a", state="voter"}', values: 0x5 1x14}
      - {series: 'etch_join_state{job="etch-observer", instance="a", state="observer"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="EtchMemberWaits", job="etch-stuck"}', value: 1}

  - name: one member finds the cluster unhealthy for longer than a repair takes
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'etch_cluster_healthy{job="etch-stuck", instance="a"}', values: 1x20}
      - {series: 'etcd_server_has_leader{job="etch-stuck", instance="a"}', values: 1x20}
      - {series: 'etch_cluster_healthy{job="etch-stuck", instance="b"}', values: 0x20}
      - {series: 'etcd_server_has_leader{job="etch-stuck", instance="b"}', values: 1x20}
      - {series: 'etch_cluster_healthy{job="etch-repaired", instance="a"}', values: 0x5 1x14}
      - {series: 'etcd_server_has_leader{job="etch-repaired", instance="a"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
        exp_samples: []
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="EtchClusterUnhealthy", job="etch-stuck"}', value: 1}

  - name: a reload fails for more than a moment
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'etch_reload_failed{job="etch", instance="a", config="limits"}', values: 1 1 0 0 1x15}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="EtchReloadFailed", job="etch"}', value: 1}

  - name: a CA file is replaced before the certificates
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x5}
      - {series: 'etch_tls_own_certificate_untrusted{job="etch", instance="a", endpoint="peer"}', values: 0 1x4}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="EtchOwnCertificateUntrusted", job="etch"}', value: 1}
