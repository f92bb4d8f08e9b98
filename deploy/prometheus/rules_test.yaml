# Series that must raise an alert, and series that must not: promtool test rules rules_test.yaml
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - name: one of three members is down
    interval: 1m
    input_series:
      - { series: 'up{job="cored", instance="a"}', values: "1x20" }
      - { series: 'up{job="cored", instance="b"}', values: "1x20" }
      - { series: 'up{job="cored", instance="c"}', values: "1x5 0x14" }
    alert_rule_test:
      - { alertname: CoredNoMajority, eval_time: 15m }
      - alertname: CoredMemberDown
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: cored, instance: c }
            exp_annotations: { summary: c is unreachable. Check its exit code and the end of its log. }

  - name: two of three members are down
    interval: 1m
    input_series:
      - { series: 'up{job="cored", instance="a"}', values: "1x20" }
      - { series: 'up{job="cored", instance="b"}', values: "0x20" }
      - { series: 'up{job="cored", instance="c"}', values: "0x20" }
    alert_rule_test:
      - alertname: CoredNoMajority
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: critical, job: cored }
            exp_annotations: { summary: "Only 1 members are reachable, which is not a quorum. All writes fail." }

  - name: no member has a target
    interval: 1m
    input_series:
      - { series: 'up{job="cored", instance="a"}', values: "1x5 stale" }
    alert_rule_test:
      - { alertname: CoredNoMembers, eval_time: 8m }
      - alertname: CoredNoMembers
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical, job: cored }
            exp_annotations:
              summary: Prometheus has no cored targets. Check that the members are running, and check the scrape job.

  - name: conditions raise alerts by their severity, but not during a restart
    interval: 1m
    input_series:
      - { series: 'cored_condition{job="cored", instance="a", condition="fenced", severity="critical"}', values: "0x5 1x14" }
      - { series: 'cored_condition{job="cored", instance="a", condition="disk_full", severity="error"}', values: "0x5 1x14" }
      - { series: 'cored_condition{job="cored", instance="a", condition="disk_slow", severity="warning"}', values: "0x5 1x14" }
      - { series: 'cored_condition{job="cored", instance="a", condition="member_unreachable", severity="warning"}', values: "1x3 0x16" }
      - { series: 'cored_condition{job="cored", instance="b", condition="starting", severity="critical"}', values: "1x3 0x16" }
    alert_rule_test:
      - { alertname: CoredRequestsRejected, eval_time: 3m }
      - { alertname: CoredWarning, eval_time: 3m }
      - alertname: CoredRequestsRejected
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: critical, job: cored, instance: a, condition: fenced }
            exp_annotations: { summary: "Requests to a fail: fenced. Run coredctl report." }
      - alertname: CoredMemberImpaired
        eval_time: 9m
        exp_alerts:
          - exp_labels: { severity: critical, job: cored, instance: a, condition: disk_full }
            exp_annotations: { summary: "a needs an operator: disk_full. Run coredctl report." }
      - alertname: CoredWarning
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, job: cored, instance: a, condition: disk_slow }
            exp_annotations: { summary: a has the condition disk_slow. Run coredctl report. }

  - name: five elections are an alert, unless a member has restarted
    interval: 1m
    input_series:
      - { series: 'etcd_server_leader_changes_seen_total{job="cored", instance="a"}', values: "1x20 6x40 11x20" }
      - { series: 'process_start_time_seconds{job="cored", instance="a"}', values: "0x82" }
      - { series: 'process_start_time_seconds{job="cored", instance="b"}', values: "0x20 1260x61" }
    alert_rule_test:
      - { alertname: CoredLeaderChanges, eval_time: 30m }
      - alertname: CoredLeaderChanges
        eval_time: 70m
        exp_alerts:
          - exp_labels: { severity: warning, job: cored }
            exp_annotations: { summary: "The leader changed 5 times in 15 minutes. Check network, CPU and disks." }

  - name: the latest backup gets old
    interval: 1m
    input_series:
      - { series: 'cored_backup_last_timestamp_seconds{job="cored", instance="a"}', values: "0x4400" }
    alert_rule_test:
      - { alertname: CoredBackupIsOld, eval_time: 2d, exp_alerts: [] }
      - alertname: CoredBackupIsOld
        eval_time: 3d1h
        exp_alerts:
          - exp_labels: { severity: warning, job: cored }
            exp_annotations: { summary: The cluster has had no backup or archive for days. }
