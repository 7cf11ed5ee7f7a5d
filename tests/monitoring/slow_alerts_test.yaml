# The rules that take hours to fire, in the form of alerts_test.yaml. An evaluation each minute would take seconds.
rule_files: [rules/healthy-clusters.yaml, ../../docs/monitoring/alerts.yaml]
group_eval_order: [healthy-clusters, etch]
evaluation_interval: 1h

tests:
  - name: no backup has ever succeeded
    interval: 1h
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x2}
      - {series: 'etcd_server_has_leader{job="etch", instance="a"}', values: 1x2}
      - {series: 'etcd_server_id{job="etch", instance="a", server_id="1a"}', values: 1x2}
    promql_expr_test:
      - expr: &firing 'group by (alertname, job, namespace) (ALERTS{alertstate="firing"})'
        eval_time: 2h
        exp_samples:
          - {labels: '{alertname="EtchBackupMissing", job="etch"}', value: 1}

  - name: a backup counts for the cluster of its source, which is a replaced member or a replica
    interval: 1h
    input_series:
      - {series: 'etcd_server_has_leader{job="etch", instance="a"}', values: 1x4}
      - {series: 'etcd_server_id{job="etch", instance="a", server_id="1a"}', values: 1 stale}
      - {series: 'etcd_server_id{job="etch", instance="a", server_id="1b"}', values: _ 1x3}
      - {series: 'etch_backup_last_success_seconds{job="node", instance="n", server_id="1a"}', values: 0x4}
      - {series: 'etcd_server_has_leader{job="shop-etch", instance="a"}', values: 1x4}
      - {series: 'etcd_server_has_leader{job="shop-etch-replicas", instance="b"}', values: 1x4}
      - {series: 'etcd_server_id{job="shop-etch-replicas", instance="b", server_id="2b"}', values: 1x4}
      - {series: 'etch_backup_last_success_seconds{job="node", instance="n", server_id="2b"}', values: 0x4}
    promql_expr_test:
      - expr: *firing
        eval_time: 4h
        exp_samples: []

  - name: a cluster that was removed raises an alert for one day
    interval: 1h
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 23h
        exp_samples:
          - {labels: '{alertname="EtchClusterGone", job="etch"}', value: 1}
      - expr: *firing
        eval_time: 25h
        exp_samples: []

  - name: backups stop, and a removed CA stays in use
    interval: 1h
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x27}
      - {series: 'etcd_server_has_leader{job="etch", instance="a"}', values: 1x27}
      - {series: 'etcd_server_id{job="etch", instance="a", server_id="1a"}', values: 1x27}
      - {series: 'etch_backup_last_success_seconds{job="node", instance="a", server_id="1a"}', values: 0x27}
      - {series: 'etch_tls_untrusted_connections{job="etch", instance="a"}', values: 2x27}
    promql_expr_test:
      - expr: *firing
        eval_time: 23h
        exp_samples: []
      - expr: *firing
        eval_time: 27h
        exp_samples:
          - {labels: '{alertname="EtchBackupOld", job="node"}', value: 1}
          - {labels: '{alertname="EtchUntrustedConnections", job="etch"}', value: 1}

  - name: an archive that works is a backup, also if one member does not reach it
    interval: 1h
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x3}
      - {series: 'etcd_server_has_leader{job="etch", instance="a"}', values: 1x3}
      - {series: 'etcd_server_has_leader{job="etch", instance="b"}', values: 1x3}
      - {series: 'etch_archive_last_base_timestamp_seconds{job="etch", instance="a"}', values: 1x3}
      - {series: 'etch_archive_lag_seconds{job="etch", instance="a"}', values: 1x3}
      - {series: 'etch_archive_lag_seconds{job="etch", instance="b"}', values: 0+3600x3}
      - {series: 'etch_archive_gaps_total{job="etch", instance="a"}', values: 0x3}
    promql_expr_test:
      - expr: *firing
        eval_time: 3h
        exp_samples: []

  - name: an archive fails in every way, in part before the first scrape
    interval: 1h
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x3}
      - {series: 'etcd_server_has_leader{job="etch", instance="a"}', values: 1x3}
      - {series: 'etch_archive_last_base_timestamp_seconds{job="etch", instance="a"}', values: 0x3}
      - {series: 'etch_archive_lag_seconds{job="etch", instance="a"}', values: 0+3600x3}
      - {series: 'etch_archive_overdue_seconds{job="etch", instance="a"}', values: 0+3600x3}
      - {series: 'etch_archive_verify_failures_total{job="etch", instance="a"}', values: 0 0 1 1}
      - {series: 'etch_archive_gaps_total{job="etch", instance="a"}', values: 1x3}
      - {series: 'etch_archive_holes{job="etch", instance="a"}', values: 1x3}
      - {series: 'etch_archive_prune_failing_seconds{job="etch", instance="a"}', values: 1+3600x3}
      - {series: 'etch_archive_foreign_timelines{job="etch", instance="a"}', values: 1x3}
    promql_expr_test:
      - expr: *firing
        eval_time: 3h
        exp_samples:
          - {labels: '{alertname="EtchArchiveGap", job="etch"}', value: 1}
          - {labels: '{alertname="EtchArchiveHole", job="etch"}', value: 1}
          - {labels: '{alertname="EtchArchiveNotPruned", job="etch"}', value: 1}
          - {labels: '{alertname="EtchArchiveLag", job="etch"}', value: 1}
          - {labels: '{alertname="EtchArchiveOverdue", job="etch"}', value: 1}
          - {labels: '{alertname="EtchArchiveShared", job="etch"}', value: 1}
          - {labels: '{alertname="EtchArchiveTrialFailed", job="etch"}', value: 1}
          - {labels: '{alertname="EtchBackupMissing", job="etch"}', value: 1}

  - name: one member cannot archive while another uploads
    interval: 1h
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x3}
      - {series: 'etch_archive_last_base_timestamp_seconds{job="etch", instance="a"}', values: 1x3}
      - {series: 'etch_archive_failing_seconds{job="etch", instance="a"}', values: 0x3}
      - {series: 'etch_archive_failing_seconds{job="etch", instance="b"}', values: 0 60 3660 0}
    promql_expr_test:
      - {expr: *firing, eval_time: 1h, exp_samples: []}
      - expr: *firing
        eval_time: 2h
        exp_samples:
          - {labels: '{alertname="EtchArchiveFailing", job="etch"}', value: 1}
      - {expr: *firing, eval_time: 3h, exp_samples: []}

  - name: a young member gets its checksums, and later repairs itself
    interval: 1h
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x30}
      - {series: 'etch_archive_last_base_timestamp_seconds{job="etch", instance="a"}', values: 1x30}
      - {series: 'etch_integrity_checksummed_percent{job="etch", instance="a"}', values: 0 50 100x28}
      - {series: 'etch_integrity_uncompared{job="etch", instance="a"}', values: 1 0x29}
      - {series: 'etch_integrity_damaged{job="etch", instance="a"}', values: 0 0 1 0x27}
      - {series: 'etch_integrity_repairs_total{job="etch", instance="a"}', values: 0 0 1x28}
      - {series: 'etch_integrity_scrub_overdue_seconds{job="etch", instance="a"}', values: 0x30}
      - {series: 'etch_integrity_difference{job="etch", instance="a"}', values: 0x30}
      - {series: 'etch_integrity_checks_off{job="etch", instance="a"}', values: 0x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 1h
        exp_samples: []
      - expr: *firing
        eval_time: 2h
        exp_samples:
          - {labels: '{alertname="EtchDataRepaired", job="etch"}', value: 1}
      - expr: *firing
        eval_time: 28h
        exp_samples: []

  - name: every check of the data fails
    interval: 1h
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x30}
      - {series: 'etch_archive_last_base_timestamp_seconds{job="etch", instance="a"}', values: 1x30}
      - {series: 'etch_integrity_checksummed_percent{job="etch", instance="a"}', values: 40x30}
      - {series: 'etch_integrity_uncompared{job="etch", instance="a"}', values: 1x30}
      - {series: 'etch_integrity_damaged{job="etch", instance="a"}', values: 1x30}
      - {series: 'etch_integrity_difference{job="etch", instance="a"}', values: 1x30}
      - {series: 'etch_integrity_scrub_overdue_seconds{job="etch", instance="a"}', values: 0+3600x30}
      - {series: 'etch_integrity_checks_off{job="etch", instance="a"}', values: 0x30}
      - {series: 'etch_archive_suspect_bases{job="etch", instance="a"}', values: 2x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 1h
        exp_samples:
          - {labels: '{alertname="EtchDataDamaged", job="etch"}', value: 1}
          - {labels: '{alertname="EtchDataDiffers", job="etch"}', value: 1}
          - {labels: '{alertname="EtchNotCompared", job="etch"}', value: 1}
      - expr: *firing
        eval_time: 25h
        exp_samples:
          - {labels: '{alertname="EtchArchiveSuspect", job="etch"}', value: 1}
          - {labels: '{alertname="EtchChecksumsMissing", job="etch"}', value: 1}
          - {labels: '{alertname="EtchDataDamaged", job="etch"}', value: 1}
          - {labels: '{alertname="EtchDataDiffers", job="etch"}', value: 1}
          - {labels: '{alertname="EtchNotCompared", job="etch"}', value: 1}
          - {labels: '{alertname="EtchScrubOverdue", job="etch"}', value: 1}

  - name: checks that are off have one alert
    interval: 1h
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x30}
      - {series: 'etch_archive_last_base_timestamp_seconds{job="etch", instance="a"}', values: 1x30}
      - {series: 'etch_integrity_checksummed_percent{job="etch", instance="a"}', values: 40x30}
      - {series: 'etch_integrity_checks_off{job="etch", instance="a"}', values: 1x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 23h
        exp_samples: []
      - expr: *firing
        eval_time: 25h
        exp_samples:
          - {labels: '{alertname="EtchIntegrityChecksOff", job="etch"}', value: 1}

  - name: the database and the disk fill up on one cluster, and stay as full on another
    interval: 1h
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x8}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etch", instance="a"}', values: 40+3x8}
      - {series: 'etcd_server_quota_backend_bytes{job="etch", instance="a"}', values: 100x8}
      - {series: 'etch_disk_free_bytes{job="etch", instance="a", directory="data"}', values: 6000000000-300000000x8}
      - {series: 'etch_disk_size_bytes{job="etch", instance="a", directory="data"}', values: 10000000000x8}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="shop-etch", instance="a"}', values: 70x8}
      - {series: 'etcd_server_quota_backend_bytes{job="shop-etch", instance="a"}', values: 100x8}
      - {series: 'etch_disk_free_bytes{job="shop-etch", instance="a", directory="data"}', values: 1000000000x8}
      - {series: 'etch_disk_size_bytes{job="shop-etch", instance="a", directory="data"}', values: 10000000000x8}
    promql_expr_test:
      - expr: *firing
        eval_time: 3h
        exp_samples: []
      - expr: *firing
        eval_time: 6h
        exp_samples:
          - {labels: '{alertname="EtchQuotaFillsUp", job="etch"}', value: 1}
          - {labels: '{alertname="EtchDiskFillsUp", job="etch"}', value: 1}
