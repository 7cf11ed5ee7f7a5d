# Prometheus alerting rules for etch and etcd. See docs/operators/monitoring.md.
# Alerts with the severity "critical" should wake a person; a "warning" can wait for working hours.
# Rules on metrics that other services have too select the scrape job: its name must have "etcd" or the word "etch".
# Each cluster is judged by itself. A cluster is identified by the labels `job` and `namespace`; `namespace` may be missing.
groups:
  - name: etch
    rules:
      # Availability

      - alert: EtchMemberDown
        expr: up{job=~".*etcd.*|(.*[^a-z])?etch([^a-z].*)?", job!~".*-(backup|operator|proxy)"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"

      - alert: EtchNoTargets
        expr: absent(up{job=~".*etcd.*|(.*[^a-z])?etch([^a-z].*)?", job!~".*-(backup|operator|proxy|replicas)"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus scrapes no member, so the other alerts cannot fire: check service discovery and the job's name"

      # Pods without an address are no targets, so they have no `up == 0`.
      - alert: EtchClusterGone
        expr: |
          group by (job, namespace) (max_over_time(up{job=~".*etcd.*|(.*[^a-z])?etch([^a-z].*)?", job!~".*-(backup|operator|proxy|replicas)"}[1d]))
            unless group by (job, namespace) (up{job=~".*etcd.*|(.*[^a-z])?etch([^a-z].*)?", job!~".*-(backup|operator|proxy|replicas)"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "All members of {{ $labels.job }} have disappeared from Prometheus' targets. If the cluster was removed, silence this alert for a day"

      - alert: EtchQuorumLost
        expr: |
          sum by (job, namespace) (up{job=~".*etcd.*|(.*[^a-z])?etch([^a-z].*)?", job!~".*-(backup|operator|proxy|replicas)"})
            <= count by (job, namespace) (up{job=~".*etcd.*|(.*[^a-z])?etch([^a-z].*)?", job!~".*-(backup|operator|proxy|replicas)"}) / 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Half or more of the members of {{ $labels.job }} are down: no writes are possible"

      - alert: EtchNoLeader
        expr: etcd_server_has_leader{job!~".*-replicas"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader: it refuses writes"

      # More writes fail than succeed. A member that lacks etch_writes_failed_total, such as etcd, counts the writes that
      # have failed after more than a second.
      - alert: EtchWritesFail
        expr: |
          sum by (job, namespace) (
            rate(etch_writes_failed_total{job!~".*-replicas"}[3m]) or on (job, namespace, instance)
              rate(etcd_server_request_duration_seconds_count{job!~".*-replicas", type=~"Put|DeleteRange|Txn", success="false"}[3m])
              - ignoring (le) rate(etcd_server_request_duration_seconds_bucket{success="false", le="1.024"}[3m]))
          > (sum by (job, namespace) (rate(etcd_server_request_duration_seconds_count{type=~"Put|DeleteRange|Txn", success="true"}[3m]))
            or 0 * group by (job, namespace) (up))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Most writes to {{ $labels.job }} time out or are refused: etchctl cluster status names the cause"

      # A repair passes through several states, so the rule adds them up.
      - alert: EtchMemberWaits
        expr: sum by (job, namespace, instance) (etch_join_state{state!~"voter|observer|replica", job!~".*-replicas"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs but has no vote: etchctl cluster status shows what it waits for"

      - alert: EtchAllReplicasDown
        expr: |
          group by (job, namespace) (max_over_time(up{job=~".*etcd.*|(.*[^a-z])?etch([^a-z].*)?", job=~".*-replicas"}[1d]))
            unless group by (job, namespace) (up{job=~".*etcd.*|(.*[^a-z])?etch([^a-z].*)?", job=~".*-replicas"} == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No read replica of {{ $labels.job }} answers. If the replicas were removed, silence this alert for a day"

      - alert: EtchReplicaLags
        expr: etch_replica_lag_milliseconds > 5000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The replica {{ $labels.instance }} is behind or has no source: its /readyz says why"

      - alert: EtchReplicaCopiesOften
        expr: increase(etch_replica_copies_total[1h]) > 3
        labels: {severity: warning}
        annotations:
          summary: "The replica {{ $labels.instance }} keeps replacing its data: its log says why"

      # Each member judges the whole cluster. Those without a leader have the alerts above.
      - alert: EtchClusterUnhealthy
        expr: min by (job, namespace) (etch_cluster_healthy and etcd_server_has_leader == 1) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} is not healthy, or could not repair a member: etchctl cluster status says why"

      # Every member reports every alarm. `NOSPACE` clears itself when there is room again.
      - alert: EtchAlarm
        expr: max by (job, namespace, alarm_type, server_id) (etcd_debugging_server_alarms) > 0
        labels: {severity: critical}
        annotations:
          summary: "Member {{ $labels.server_id }} of {{ $labels.job }} has the alarm {{ $labels.alarm_type }}: the cluster refuses writes"

      - alert: EtchLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[15m]) >= 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} saw {{ $value | humanize }} leader changes in 15 minutes: look at disk and network latency"

      # Space. etcd's quota counts the size of the file, etch's the part that is in use. Only etch has etch_* metrics.

      - alert: EtchSpaceLow
        expr: |
          (etcd_mvcc_db_total_size_in_bytes unless etch_memory_limit_bytes or etcd_mvcc_db_total_size_in_use_in_bytes)
            / (etcd_server_quota_backend_bytes > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota: at 100% it refuses writes"

      - alert: EtchSpaceVeryLow
        expr: |
          (etcd_mvcc_db_total_size_in_bytes unless etch_memory_limit_bytes or etcd_mvcc_db_total_size_in_use_in_bytes)
            / (etcd_server_quota_backend_bytes > 0) > 0.95
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota: compact now, and with etcd also defragment"

      # A cluster that has just been filled grows fast too, so the rule waits until half of the quota is in use.
      - alert: EtchQuotaFillsUp
        expr: |
          predict_linear(etcd_mvcc_db_total_size_in_use_in_bytes[6h], 86400) > (etcd_server_quota_backend_bytes > 0)
            and etcd_mvcc_db_total_size_in_use_in_bytes / etcd_server_quota_backend_bytes > 0.5
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will reach its quota within a day: etchctl usage shows what takes the space"

      # The log needs 64 MB and an inode for each new file.
      - alert: EtchDiskNearlyFull
        expr: etch_disk_free_bytes{job!~".*-replicas"} < 128e6 or etch_disk_free_inodes{job!~".*-replicas"} < 100
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has less than 128 MB or 100 inodes free for its {{ $labels.directory }} directory, and stops when the disk is full"

      - alert: EtchDiskFillsUp
        expr: |
          predict_linear(etch_disk_free_bytes[6h], 86400) < 128e6 and etch_disk_free_bytes / etch_disk_size_bytes < 0.5
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The disk of the {{ $labels.directory }} directory of {{ $labels.instance }} will be full within a day"

      # Integrity

      - alert: EtchDataDiffers
        expr: max by (job, namespace) (etch_integrity_difference) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The members of {{ $labels.job }} have different data, so clients can get wrong answers: see etchctl cluster status"

      - alert: EtchDataDamaged
        expr: etch_integrity_damaged > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has damaged data: etchctl cluster status shows what is damaged"

      # A repair can be over between two scrapes, or before the first.
      - alert: EtchDataRepaired
        expr: increase(etch_integrity_repairs_total[1d]) > 0 or (etch_integrity_repairs_total > 0 unless etch_integrity_repairs_total offset 1d)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has had to replace damaged data: check its disk and memory"

      - alert: EtchScrubOverdue
        expr: etch_integrity_scrub_overdue_seconds > 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a scrub is overdue by {{ $value | humanizeDuration }}, so damage can stay unnoticed"

      - alert: EtchNotCompared
        expr: etch_integrity_uncompared > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot compare its data with another member: etchctl cluster status has the reason"

      - alert: EtchChecksumsMissing
        expr: etch_integrity_checksummed_percent < 100 unless etch_integrity_checks_off > 0
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: only {{ $value }}% of the pages have checksums"

      - alert: EtchIntegrityChecksOff
        expr: etch_integrity_checks_off > 0
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs with --integrity-checks=off, and would serve damaged data"

      # CPU, disk and network. A process that lacks CPU time measures long times for everything, so it has only the first alert.

      - alert: EtchCPUThrottled
        expr: avg_over_time(etch_cpu_throttled_percent[5m]) >= 25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} waits for a CPU for {{ $value | humanize }}% of the time: raise its CPU limit or request, or find the load with etchctl top"

      - alert: EtchSlowDisk
        expr: |
          histogram_quantile(0.99, sum by (job, namespace, instance, le) (rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))) > 0.1
            unless on (job, namespace, instance) avg_over_time(etch_cpu_throttled_percent[5m]) >= 25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: syncing the log takes {{ $value | humanizeDuration }} (99th percentile)"

      - alert: EtchSlowCommit
        expr: |
          histogram_quantile(0.99, sum by (job, namespace, instance, le) (rate(etcd_disk_backend_commit_duration_seconds_bucket[5m]))) > 0.5
            unless on (job, namespace, instance) avg_over_time(etch_cpu_throttled_percent[5m]) >= 25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a database commit takes {{ $value | humanizeDuration }} (99th percentile)"

      # A member that lacks CPU time answers late, so the other members measure slow round trips too.
      - alert: EtchSlowPeer
        expr: |
          histogram_quantile(0.99, sum by (job, namespace, instance, To, le) (rate(etcd_network_peer_round_trip_time_seconds_bucket[5m]))) > 0.15
            unless on (job, namespace) avg_over_time(etch_cpu_throttled_percent[5m]) >= 25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a round trip to member {{ $labels.To }} takes {{ $value | humanizeDuration }}"

      # Requests and resources

      # Without a leader, requests time out under any load.
      - alert: EtchOverloaded
        expr: rate(etch_overload_failures_total[3m]) >= 2 and etcd_server_has_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanize }} requests a second are refused or time out. etchctl top shows the clients"

      - alert: EtchProposalsFail
        expr: increase(etcd_server_proposals_failed_total[15m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanize }} writes failed in 15 minutes"

      - alert: EtchRequestErrors
        expr: |
          sum by (job, namespace, instance) (rate(grpc_server_handled_total{job=~".*etcd.*|(.*[^a-z])?etch([^a-z].*)?", job!~".*-(backup|operator|proxy)", grpc_type="unary", grpc_code=~"Unknown|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m]))
            / sum by (job, namespace, instance) (rate(grpc_server_handled_total{job=~".*etcd.*|(.*[^a-z])?etch([^a-z].*)?", job!~".*-(backup|operator|proxy)", grpc_type="unary"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanizePercentage }} of the requests fail"

      - alert: EtchLimitRefuses
        expr: sum by (job, namespace, limit) (rate(etch_limits_refused_total[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The limit {{ $labels.limit }} of {{ $labels.job }} keeps refusing a client: the access log shows the client"

      - alert: EtchFilesLow
        expr: process_open_fds{job=~".*etcd.*|(.*[^a-z])?etch([^a-z].*)?", job!~".*-(backup|operator|proxy)"} / process_max_fds > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors"

      - alert: EtchMemoryNear
        expr: etch_memory_used_bytes / (etch_memory_limit_bytes > 0) > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory limit, and refuses large reads"

      - alert: EtchRestarts
        expr: changes(process_start_time_seconds{job=~".*etcd.*|(.*[^a-z])?etch([^a-z].*)?", job!~".*-(backup|operator|proxy)"}[30m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} restarted {{ $value }} times in 30 minutes"

      # Certificates and settings

      - alert: EtchCertificateExpiresSoon
        expr: etch_tls_certificate_expiry_timestamp_seconds - time() < 21 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the certificate {{ $labels.subject }} ({{ $labels.endpoint }}, {{ $labels.usage }}) has {{ $value | humanizeDuration }} left"

      - alert: EtchCertificateExpiresVerySoon
        expr: etch_tls_certificate_expiry_timestamp_seconds - time() < 2 * 86400
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the certificate {{ $labels.subject }} ({{ $labels.endpoint }}, {{ $labels.usage }}) has {{ $value | humanizeDuration }} left: new connections then fail"

      # A member has a series only in the last tenth of the certificate's lifetime, and at most 21 days ahead.
      - alert: EtchClientCertificateExpiresSoon
        expr: min by (job, namespace, subject) (etch_tls_client_certificate_expiry_timestamp_seconds)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A client of {{ $labels.job }} uses the certificate {{ $labels.subject }}, which ends at {{ $value | humanizeTimestamp }}"

      - alert: EtchOwnCertificateUntrusted
        expr: etch_tls_own_certificate_untrusted > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the reloaded CA file ({{ $labels.endpoint }}) no longer accepts the server's own certificate: new connections may fail"

      - alert: EtchUntrustedConnections
        expr: etch_tls_untrusted_connections > 0
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} connections ({{ $labels.endpoint }}) have certificates of a CA that was removed"

      - alert: EtchReloadFailed
        expr: etch_reload_failed > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use its {{ $labels.config }} files: the log has the reason. Fix them before a restart"

      # Backups. The metric etch_backup_* comes from `etchctl backup --metrics-file`.

      # The label `server_id` of a backup names its source: a member, which may have been replaced since, or a replica in the
      # job JOB-replicas.
      - alert: EtchBackupMissing
        expr: |
          group by (job, namespace) (etcd_server_has_leader{job!~".*-(backup|operator|proxy|replicas)"})
            unless on (job, namespace) etch_archive_last_base_timestamp_seconds > 0
            unless on (job, namespace) label_replace(
              group by (job, namespace, server_id) (max_over_time(etcd_server_id[2d])) and on (server_id) etch_backup_last_success_seconds,
              "job", "$1", "job", "(.*)-replicas")
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has no archive and no backup, or the backup's metrics file is not scraped"

      - alert: EtchBackupOld
        expr: time() - etch_backup_last_success_seconds > 26 * 3600
        labels: {severity: warning}
        annotations:
          summary: "The newest backup on {{ $labels.instance }} is {{ $value | humanizeDuration }} old"

      # The archive. One member that uploads is enough, so delays count by the best member of a cluster.

      - alert: EtchArchiveLag
        expr: min by (job, namespace) (etch_archive_lag_seconds and etcd_server_has_leader == 1) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: the writes of the last {{ $value | humanizeDuration }} are not archived. The members' logs have the reason"

      # This rule is for single members: while another member uploads, no delay shows their faults.
      - alert: EtchArchiveFailing
        expr: etch_archive_failing_seconds > 15 * 60
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been unable to archive for {{ $value | humanizeDuration }}. etchctl cluster status shows the error"

      - alert: EtchArchiveOverdue
        expr: min by (job, namespace) (etch_archive_overdue_seconds and etcd_server_has_leader == 1) > 2 * 3600
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a base or a trial restore is overdue by {{ $value | humanizeDuration }}. The members' logs have the reason"

      - alert: EtchArchiveTrialFailed
        expr: increase(etch_archive_verify_failures_total[1d]) > 0 or (etch_archive_verify_failures_total > 0 unless etch_archive_verify_failures_total offset 1d)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a trial restore has failed: an object is damaged or has vanished, or a base differs from the log. etch archive verify --all names it"

      - alert: EtchArchiveSuspect
        expr: min by (job, namespace) (etch_archive_suspect_bases and etch_archive_last_base_timestamp_seconds > 0) > 0
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: the newest bases differ from the archived log. Either a member or the archive has wrong data"

      - alert: EtchArchiveHole
        expr: max by (job, namespace) (etch_archive_holes) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: some moments within the retention cannot be restored. etch archive list names them"

      - alert: EtchArchiveNotPruned
        expr: max by (job, namespace) (etch_archive_prune_failing_seconds) > 0
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: old objects of the archive cannot be deleted, so it grows. The members' logs have the reason"

      - alert: EtchArchiveGap
        expr: increase(etch_archive_gaps_total[1d]) > 0 or (etch_archive_gaps_total > 0 unless etch_archive_gaps_total offset 1d)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} could not continue the archive, and has begun a new timeline"

      - alert: EtchArchiveShared
        expr: max by (job, namespace) (etch_archive_foreign_timelines) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: the archive also has the data of another cluster, or this one has started empty"
