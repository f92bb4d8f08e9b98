# Prometheus alerting rules for cored. They assume that the scrape job is named cored:
#
#   - job_name: cored
#     static_configs: [{ targets: ["10.0.0.1:2381", "10.0.0.2:2381", "10.0.0.3:2381"] }]     # --listen-metrics-urls
#
# Check: promtool check rules rules.yaml; promtool test rules rules_test.yaml
groups:
  - name: cored
    rules:
      # The members know what is wrong with them. See docs/operations/conditions.md.
      - alert: CoredRequestsRejected
        expr: cored_condition{job="cored", severity="critical", condition!~"starting|catching_up"} == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Requests to {{ $labels.instance }} fail: {{ $labels.condition }}. Run coredctl report."

      - alert: CoredMemberImpaired
        expr: cored_condition{job="cored", severity="error"} == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} needs an operator: {{ $labels.condition }}. Run coredctl report."

      - alert: CoredWarning
        expr: cored_condition{job="cored", severity="warning"} == 1 or cored_condition{job="cored", condition=~"starting|catching_up"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has the condition {{ $labels.condition }}. Run coredctl report."

      # The others need several members' views, or a history.
      - alert: CoredMemberDown
        expr: up{job="cored"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is unreachable. Check its exit code and the end of its log."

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

      # Members that are starting respond to scrapes too.
      - alert: CoredNoLeader
        expr: max by (job, namespace) (etcd_server_has_leader{job="cored"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No member has a leader. All writes fail. Run coredctl report."

      # A rolling restart has an election or two for each member.
      - alert: CoredLeaderChanges
        expr: |
          max by (job, namespace) (increase(etcd_server_leader_changes_seen_total{job="cored"}[15m]))
          > 3 + 12 * (max by (job, namespace) (process_start_time_seconds{job="cored"}) > bool time() - 900)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The leader changed {{ $value | printf `%.0f` }} times in 15 minutes. Check network, CPU and disks."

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

      # The quota counts the bytes in use. The total size is limited only by the disk.
      - alert: CoredQuotaReachedSoon
        expr: |
          predict_linear(etcd_mvcc_db_total_size_in_use_in_bytes{job="cored"}[4h], 4 * 3600)
          > (etcd_server_quota_backend_bytes{job="cored"} > 0)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} will reach its quota within four hours at its current growth rate."

      # Members forget the time when they restart, so this looks back further than it allows.
      - alert: CoredBackupIsOld
        expr: time() - max by (job, namespace) (max_over_time(cored_backup_last_timestamp_seconds{job="cored"}[3d])) > 2 * 86400
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: "The cluster has had no backup or archive for days."
