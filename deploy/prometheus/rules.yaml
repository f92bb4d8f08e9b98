# Alerts for cored, as rules of Prometheus. They expect that the scrape job is called cored:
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
          summary: "{{ $labels.instance }} cannot be reached. Look at its exit code and the end of its log."

      # Kubernetes removes a pod that is gone from the targets, and so its `up`. The other members still miss it.
      - alert: CoredMemberNotConnected
        expr: |
          min by (job, namespace, Remote) (
            etcd_network_active_peers{job="cored"} and etcd_network_known_peers{job="cored"} == 1) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Another member has no connection to member {{ $labels.Remote }}. Look whether it runs, and at the network."

      - alert: CoredNoMembers
        expr: absent(up{job="cored"})
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus has no member of cored to ask. Look whether they run, and at the scrape job."

      - alert: CoredNoMajority
        expr: sum by (job, namespace) (up{job="cored"}) <= count by (job, namespace) (up{job="cored"}) / 2
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Only {{ $value }} members can be reached, which is no majority. Nobody can write."

      - alert: CoredNoLeader
        expr: etcd_server_has_leader{job="cored"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} knows no leader. It cannot write or do linearizable reads."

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
          summary: "{{ $value | humanizePercentage }} of the calls of {{ $labels.grpc_method }} fail on {{ $labels.instance }}."

      # Only with --metrics extensive. The calls that are left out wait on purpose.
      - alert: CoredRequestsSlow
        expr: |
          histogram_quantile(0.99, sum by (job, namespace, instance, grpc_method, le) (rate(
            grpc_server_handling_seconds_bucket{job="cored", grpc_type="unary",
            grpc_method!~"Campaign|Defragment|Lock"}[5m]))) > 0.15
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "One of a hundred calls of {{ $labels.grpc_method }} on {{ $labels.instance }} takes {{ $value | humanizeDuration }}."

      - alert: CoredProposalsFail
        expr: rate(etcd_server_proposals_failed_total{job="cored"}[15m]) > 5
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanize }} writes per second fail on {{ $labels.instance }}: no leader, or no majority."

      - alert: CoredDiskSlow
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="cored"}[5m])) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "One of a hundred durable writes on {{ $labels.instance }} takes {{ $value | humanizeDuration }}."

      # It fires while the write is still unfinished.
      - alert: CoredDiskHangs
        expr: cored_wal_unfinished_write_seconds{job="cored"} > 5
        labels: { severity: critical }
        annotations:
          summary: "A write to the disk of {{ $labels.instance }} has not ended for {{ $value | humanizeDuration }}."

      # The others go on without it, but not without two of three.
      - alert: CoredDiskFull
        expr: cored_disk_full{job="cored"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full. The member ends when its reserve is used up. Free some hundred MiB."

      - alert: CoredMembersFarApart
        expr: |
          histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket{job="cored"}[15m])) > 0.15
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} waits {{ $value | humanizeDuration }} for an answer of member {{ $labels.To }}."

      # The quota counts the bytes in use. The total size has no limit but the disk.
      - alert: CoredQuotaAlmostReached
        expr: etcd_mvcc_db_total_size_in_use_in_bytes{job="cored"} / (etcd_server_quota_backend_bytes{job="cored"} > 0) > 0.9
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the quota is in use on {{ $labels.instance }}. At 100 % writes are refused."

      - alert: CoredQuotaReachedSoon
        expr: |
          predict_linear(etcd_mvcc_db_total_size_in_use_in_bytes{job="cored"}[4h], 4 * 3600)
          > (etcd_server_quota_backend_bytes{job="cored"} > 0)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} reaches its quota within four hours if it grows as in the last four."

      # Each member knows the alarms of all.
      - alert: CoredNoSpace
        expr: max by (job, namespace, server_id) (etcd_debugging_server_alarms{job="cored", alarm_type="NOSPACE"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "Member {{ $labels.server_id }} has no space, and writes are refused. Make space. If it was the quota, also disarm the alarm."

      - alert: CoredDataDamaged
        expr: max by (job, namespace, server_id) (etcd_debugging_server_alarms{job="cored", alarm_type="CORRUPT"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "Member {{ $labels.server_id }} has damaged data, and writes are refused. Its log names file and offset."

      - alert: CoredFilesAlmostUsedUp
        expr: process_open_fds{job="cored"} / process_max_fds{job="cored"} > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of the open files that it may have. Raise LimitNOFILE."
