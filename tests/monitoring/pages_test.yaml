# What wakes a person and what does not, in the form of alerts_test.yaml.
rule_files: [rules/healthy-clusters.yaml, ../../docs/monitoring/alerts.yaml]
group_eval_order: [healthy-clusters, etch]

tests:
  - name: an idle cluster pages nobody, also after one failed write
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'etcd_server_has_leader{job="etch", instance="a"}', values: 1x20}
      - {series: 'etcd_server_request_duration_seconds_count{job="etch", instance="a", type="Put", success="true"}', values: 7x20}
      - {series: 'etcd_server_request_duration_seconds_count{job="etch", instance="a", type="Put", success="false"}', values: 0x4 1x15}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etch", instance="a", type="Put", success="false", le="1.024"}', values: 0x20}
    promql_expr_test:
      - expr: &paged 'max_over_time(ALERTS{alertstate="firing", severity="critical"}[20m])'
        eval_time: 20m
        exp_samples: []

  - name: the certificate of a client is one warning for all members, and pages nobody even after its end
    interval: 1m
    input_series:
      - {series: 'etch_tls_client_certificate_expiry_timestamp_seconds{job="etch", instance="a", subject="CN=shop"}', values: 300x14 stale}
      - {series: 'etch_tls_client_certificate_expiry_timestamp_seconds{job="etch", instance="b", subject="CN=shop"}', values: 300x14 stale}
    alert_rule_test:
      - alertname: EtchClientCertificateExpiresSoon
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: etch, subject: CN=shop}
            exp_annotations: {summary: "A client of etch uses the certificate CN=shop, which ends at 1970-01-01 00:05:00 +0000 UTC"}
      - {alertname: EtchClientCertificateExpiresSoon, eval_time: 16m, exp_alerts: []}
    promql_expr_test:
      - expr: 'group by (alertname, job) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="EtchClientCertificateExpiresSoon", job="etch"}', value: 1}
      - expr: *paged
        eval_time: 20m
        exp_samples: []

  - name: a rolling restart pages nobody
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x1 0 1x17}
      - {series: 'etcd_server_has_leader{job="etch", instance="a"}', values: 1x1 stale 0 1x16}
      - {series: 'etcd_server_request_duration_seconds_count{job="etch", instance="a", type="Put", success="true"}', values: 0+10x1 stale 0+10x17}
      - {series: 'etcd_server_request_duration_seconds_count{job="etch", instance="a", type="Put", success="false"}', values: 0x0 5 stale 2x17}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etch", instance="a", type="Put", success="false", le="1.024"}', values: 0x1 stale 0x17}
      - {series: 'up{job="etch", instance="b"}', values: 1x4 0 1x14}
      - {series: 'etcd_server_has_leader{job="etch", instance="b"}', values: 1x4 stale 0 1x13}
      - {series: 'etcd_server_request_duration_seconds_count{job="etch", instance="b", type="Put", success="true"}', values: 0+10x4 stale 0+10x14}
      - {series: 'etcd_server_request_duration_seconds_count{job="etch", instance="b", type="Put", success="false"}', values: 0x3 5 stale 2x14}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etch", instance="b", type="Put", success="false", le="1.024"}', values: 0x4 stale 0x14}
      - {series: 'up{job="etch", instance="c"}', values: 1x7 0 1x11}
      - {series: 'etcd_server_has_leader{job="etch", instance="c"}', values: 1x7 stale 0 1x10}
      - {series: 'etcd_server_request_duration_seconds_count{job="etch", instance="c", type="Put", success="true"}', values: 0+10x7 stale 0+10x11}
      - {series: 'etcd_server_request_duration_seconds_count{job="etch", instance="c", type="Put", success="false"}', values: 0x6 5 stale 2x11}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etch", instance="c", type="Put", success="false", le="1.024"}', values: 0x7 stale 0x11}
    promql_expr_test:
      - expr: *paged
        eval_time: 20m
        exp_samples: []

  - name: a client whose writes all fail through its own short timeout pages nobody, and neither does a replica
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'etcd_server_request_duration_seconds_count{job="etch", instance="a", type="Put", success="true"}', values: 0x20}
      - {series: 'etcd_server_request_duration_seconds_count{job="etch", instance="a", type="Put", success="false"}', values: 0+600x20}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etch", instance="a", type="Put", success="false", le="1.024"}', values: 0+600x20}
      - {series: 'etcd_server_proposals_failed_total{job="etch", instance="a"}', values: 0+600x20}
      - {series: 'grpc_server_handled_total{job="etch", instance="a", grpc_type="unary", grpc_code="DeadlineExceeded"}', values: 0+600x20}
      - {series: 'etch_limits_refused_total{job="etch", instance="a", limit="shop"}', values: 0+600x20}
      - {series: 'etcd_server_request_duration_seconds_count{job="etch-replicas", instance="b", type="Put", success="true"}', values: 0x20}
      - {series: 'etcd_server_request_duration_seconds_count{job="etch-replicas", instance="b", type="Put", success="false"}', values: 0+60x20}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etch-replicas", instance="b", type="Put", success="false", le="1.024"}', values: 0x20}
      - {series: 'etch_writes_failed_total{job="etch-replicas", instance="b"}', values: 0+60x20}
      - {series: 'etch_disk_free_inodes{job="etch-replicas", instance="b", directory="data"}', values: 0x20}
      - {series: 'etch_disk_free_bytes{job="etch-replicas", instance="b", directory="data"}', values: 1000x20}
    promql_expr_test:
      - expr: *paged
        eval_time: 20m
        exp_samples: []

  - name: all writes to etcd time out for ten minutes
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'etcd_server_request_duration_seconds_count{job="etch", instance="a", type="Put", success="true"}', values: 0+60x1 60x9 120+60x8}
      - {series: 'etcd_server_request_duration_seconds_count{job="etch", instance="a", type="Put", success="false"}', values: 0x1 10+10x9 100x8}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etch", instance="a", type="Put", success="false", le="1.024"}', values: 0x20}
    promql_expr_test:
      - expr: &firing 'group by (alertname, job, namespace) (ALERTS{alertstate="firing"})'
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="EtchWritesFail", job="etch"}', value: 1}
      - expr: *firing
        eval_time: 14m
        exp_samples: []

  - name: all clients give up early, and no write has ever succeeded
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'etch_writes_failed_total{job="etch", instance="a"}', values: 0x1 10+10x9 100x8}
      - {series: 'etcd_server_request_duration_seconds_count{job="etch", instance="a", type="Put", success="false"}', values: 0x1 10+10x9 100x8}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etch", instance="a", type="Put", success="false", le="1.024"}', values: 0x1 10+10x9 100x8}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="EtchWritesFail", job="etch"}', value: 1}
      - expr: *firing
        eval_time: 15m
        exp_samples: []

  - name: a failed write counts once, and fewer failures than successes page nobody
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'etch_writes_failed_total{job="etch", instance="a"}', values: 0+40x20}
      - {series: 'etcd_server_request_duration_seconds_count{job="etch", instance="a", type="Put", success="true"}', values: 0+60x20}
      - {series: 'etcd_server_request_duration_seconds_count{job="etch", instance="a", type="Put", success="false"}', values: 0+40x20}
      - {series: 'etcd_server_request_duration_seconds_bucket{job="etch", instance="a", type="Put", success="false", le="1.024"}', values: 0x20}
    promql_expr_test:
      - expr: *paged
        eval_time: 20m
        exp_samples: []

  - name: a burst of refusals is no alert, but a lasting overload is a warning
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x30}
      - {series: 'etcd_server_has_leader{job="etch", instance="a"}', values: 1x30}
      - {series: 'etch_overload_failures_total{job="etch", instance="a"}', values: 0 5000+60x9 6000+600x19}
    promql_expr_test:
      - expr: 'max_over_time(ALERTS{alertstate="firing"}[10m])'
        eval_time: 10m
        exp_samples: []
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="EtchOverloaded", job="etch"}', value: 1}

  - name: timeouts without a leader are no overload
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'etcd_server_has_leader{job="etch", instance="a"}', values: 0x20}
      - {series: 'etch_overload_failures_total{job="etch", instance="a"}', values: 0+600x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="EtchNoLeader", job="etch"}', value: 1}

  - name: a disk has free space, but no inodes
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'etch_disk_free_bytes{job="etch", instance="a", directory="data"}', values: 900000000x20}
      - {series: 'etch_disk_free_inodes{job="etch", instance="a", directory="data"}', values: 5000x4 3x15}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="EtchDiskNearlyFull", job="etch"}', value: 1}

  - name: a disk is nearly full
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'etch_disk_free_bytes{job="etch", instance="a", directory="wal"}', values: 200000000x4 6000000x4 900000000x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="EtchDiskNearlyFull", job="etch"}', value: 1}
      - expr: *firing
        eval_time: 10m
        exp_samples: []

  - name: a lack of CPU time is not blamed on the disk
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x20}
      - {series: 'etch_cpu_throttled_percent{job="etch", instance="a"}', values: 80x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etch", instance="a", le="0.128"}', values: 0x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etch", instance="a", le="0.256"}', values: 0+60x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etch", instance="a", le="+Inf"}', values: 0+60x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="EtchCPUThrottled", job="etch"}', value: 1}

  - name: a limit refuses a burst, and then keeps refusing
    interval: 1m
    input_series:
      - {series: 'up{job="etch", instance="a"}', values: 1x30}
      - {series: 'etch_limits_refused_total{job="etch", instance="a", limit="shop"}', values: 0 500x9 501+1x19}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: []
      - expr: *firing
        eval_time: 27m
        exp_samples:
          - {labels: '{alertname="EtchLimitRefuses", job="etch"}', value: 1}
