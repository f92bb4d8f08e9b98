# Prometheus alerting rules for cored. They assume that the scrape job is named cored:
#
#   - job_name: cored
#     static_configs: [{ targets: ["10.0.0.1:2381", "10.0.0.2:2381", "10.0.0.3:2381"] }]     # --listen-metrics-urls
#
# Check: promtool check rules rules.yaml; promtool test rules rules_test.yaml
groups:
  - name: cored
    rules:
      - alert: CoredMemberDown
        expr: up{job="cored"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is unreachable. Check its exit code and the end of its log."

      # Kubernetes drops a deleted pod from the targets, so it has no `up` series. Its peers still report it.
      - alert: CoredMemberNotConnected
        expr: |
          min by (job, namespace, Remote) (
            etcd_network_active_peers{job="cored"} and etcd_network_known_peers{job="cored"} == 1) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A peer has no connection to member {{ $labels.Remote }}. Check that it is running, and check the network."

      - alert: CoredNoMembers
        expr: absent(up{job="cored"})
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus has no cored targets. Check that the members are running, and check the scrape job."

      - alert: CoredNoMajority
        expr: sum by (job, namespace) (up{job="cored"}) <= count by (job, namespace) (up{job="cored"}) / 2
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Only {{ $value }} members are reachable, which is not a quorum. All writes fail."

      - alert: CoredNoLeader
        expr: etcd_server_has_leader{job="cored"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no leader. It cannot serve writes or linearizable reads."

      - alert: CoredLeaderChanges
        expr: max by (job, namespace) (increase(etcd_server_leader_changes_seen_total{job="cored"}[15m])) > 3
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The leader changed {{ $value | humanize }} times in 15 minutes. Check network, CPU and disks."

      - alert: CoredRequestsFail
        expr: |
          sum by (job, namespace, instance, grpc_service, grpc_method) (rate(grpc_server_handled_total{job="cored",
            grpc_code=~"DataLoss|DeadlineExceeded|Internal|ResourceExhausted|Unavailable|Unknown"}[5m]))
          / sum by (job, namespace, instance, grpc_service, grpc_method) (rate(grpc_server_handled_total{job="cored"}[5m]))
          > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of {{ $labels.grpc_method }} requests fail on {{ $labels.instance }}."

      # Only with --metrics extensive. The excluded methods block by design.
      - alert: CoredRequestsSlow
        expr: |
          histogram_quantile(0.99, sum by (job, namespace, instance, grpc_method, le) (rate(
            grpc_server_handling_seconds_bucket{job="cored", grpc_type="unary",
            grpc_method!~"Campaign|Defragment|Lock"}[5m]))) > 0.15
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 latency of {{ $labels.grpc_method }} on {{ $labels.instance }} is {{ $value | humanizeDuration }}."

      - alert: CoredProposalsFail
        expr: rate(etcd_server_proposals_failed_total{job="cored"}[15m]) > 5
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanize }} writes per second fail on {{ $labels.instance }}: no leader, or no quorum."

      - alert: CoredDiskSlow
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="cored"}[5m])) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 latency of WAL syncs on {{ $labels.instance }} is {{ $value | humanizeDuration }}."

      # Fires while the write is still in progress.
      - alert: CoredDiskHangs
        expr: cored_wal_unfinished_write_seconds{job="cored"} > 5
        labels: { severity: critical }
        annotations:
          summary: "A disk write on {{ $labels.instance }} has been stalled for {{ $value | humanizeDuration }}."

      # A three-member cluster tolerates one full disk, but not two.
      - alert: CoredDiskFull
        expr: cored_disk_full{job="cored"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full. The member exits when its reserve is used up. Free a few hundred MiB."

      - alert: CoredMembersFarApart
        expr: |
          histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket{job="cored"}[15m])) > 0.15
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The p99 round-trip time from {{ $labels.instance }} to member {{ $labels.To }} is {{ $value | humanizeDuration }}."

      # The quota counts the bytes in use. The total size is limited only by the disk.
      - alert: CoredQuotaAlmostReached
        expr: etcd_mvcc_db_total_size_in_use_in_bytes{job="cored"} / (etcd_server_quota_backend_bytes{job="cored"} > 0) > 0.9
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the quota is in use on {{ $labels.instance }}. At 100 % writes are rejected."

      - alert: CoredQuotaReachedSoon
        expr: |
          predict_linear(etcd_mvcc_db_total_size_in_use_in_bytes{job="cored"}[4h], 4 * 3600)
          > (etcd_server_quota_backend_bytes{job="cored"} > 0)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} will reach its quota within four hours at its current growth rate."

      # Every member reports the alarms of all members.
      - alert: CoredNoSpace
        expr: max by (job, namespace, server_id) (etcd_debugging_server_alarms{job="cored", alarm_type="NOSPACE"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "Member {{ $labels.server_id }} is out of space, and writes are rejected. Free up space. If it exceeded the quota, also disarm the alarm."

      - alert: CoredDataDamaged
        expr: max by (job, namespace, server_id) (etcd_debugging_server_alarms{job="cored", alarm_type="CORRUPT"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "Member {{ $labels.server_id }} has corrupt data, and writes are rejected. Its log names the file and offset."

      - alert: CoredRepairIsSlow
        expr: cored_checkpoint_corrupt{job="cored"} == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has corrupt data, and has not repaired it. Its log says why."

      - alert: CoredCertificateExpires
        expr: cored_certificate_expiry_timestamp_seconds{job="cored"} - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate {{ $labels.file }} of {{ $labels.instance }} expires within two weeks."

      # Members forget the time when they restart, so this looks back further than it allows.
      - alert: CoredBackupIsOld
        expr: time() - max by (job, namespace) (max_over_time(cored_backup_last_timestamp_seconds{job="cored"}[3d])) > 2 * 86400
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: "The cluster has had no backup or archive for days."

      - alert: CoredStandbyDiverged
        expr: cored_standby_state{job="cored", state="diverged"} == 1
        labels: { severity: critical }
        annotations:
          summary: "The standby {{ $labels.instance }} has diverged from its source. Run coredctl follow status."

      - alert: CoredStandbyIsStalled
        expr: cored_standby_state{job="cored", state=~"stalled|seeding"} == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The standby {{ $labels.instance }} is {{ $labels.state }}. Run coredctl follow status."

      - alert: CoredStandbyLags
        expr: cored_standby_lag_revisions{job="cored"} > 10000
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The standby {{ $labels.instance }} is {{ $value }} revisions behind its source. Run coredctl follow status."

      - alert: CoredStandbyLostSource
        expr: cored_standby_last_contact_seconds{job="cored"} > 30
        labels: { severity: critical }
        annotations:
          summary: "The standby {{ $labels.instance }} has not reached a quorum of its source for {{ $value | humanizeDuration }}."

      - alert: CoredFilesAlmostUsedUp
        expr: process_open_fds{job="cored"} / process_max_fds{job="cored"} > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptor limit. Raise LimitNOFILE."
