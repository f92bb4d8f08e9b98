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

  - name: one of three members has no target any more, and another one was removed from the cluster
    interval: 1m
    input_series:
      - { series: 'up{job="cored", instance="a"}', values: "1x20" }
      - { series: 'up{job="cored", instance="b"}', values: "1x20" }
      - { series: 'up{job="cored", instance="c"}', values: "1x5 stale" }
      - { series: 'etcd_network_active_peers{job="cored", instance="a", Local="1", Remote="2"}', values: "1x20" }
      - { series: 'etcd_network_active_peers{job="cored", instance="a", Local="1", Remote="3"}', values: "1x5 0x14" }
      - { series: 'etcd_network_active_peers{job="cored", instance="a", Local="1", Remote="4"}', values: "1x5 0x14" }
      - { series: 'etcd_network_active_peers{job="cored", instance="b", Local="2", Remote="1"}', values: "1x20" }
      - { series: 'etcd_network_active_peers{job="cored", instance="b", Local="2", Remote="3"}', values: "1x5 0x14" }
      - { series: 'etcd_network_known_peers{job="cored", instance="a", Local="1", Remote="2"}', values: "1x20" }
      - { series: 'etcd_network_known_peers{job="cored", instance="a", Local="1", Remote="3"}', values: "1x20" }
      - { series: 'etcd_network_known_peers{job="cored", instance="a", Local="1", Remote="4"}', values: "1x5 0x14" }
      - { series: 'etcd_network_known_peers{job="cored", instance="b", Local="2", Remote="1"}', values: "1x20" }
      - { series: 'etcd_network_known_peers{job="cored", instance="b", Local="2", Remote="3"}', values: "1x20" }
    alert_rule_test:
      - { alertname: CoredMemberDown, eval_time: 15m }
      - { alertname: CoredNoMembers, eval_time: 15m }
      - alertname: CoredMemberNotConnected
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: cored, Remote: 3 }
            exp_annotations:
              summary: A peer has no connection to member 3. Check that it is running, and check the network.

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

  - name: one disk stalls, and another one had a single slow write
    interval: 15s
    input_series:
      - { series: 'cored_wal_unfinished_write_seconds{job="cored", instance="a"}', values: "0x7 10+15x12" }
      - { series: 'cored_wal_unfinished_write_seconds{job="cored", instance="b"}', values: "0x13 2 0x6" }
    alert_rule_test:
      - alertname: CoredDiskHangs
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: critical, job: cored, instance: a }
            exp_annotations: { summary: A disk write on a has been stalled for 2m 10s. }

  - name: one of two disks is full
    interval: 1m
    input_series:
      - { series: 'cored_disk_full{job="cored", instance="a"}', values: "0x20" }
      - { series: 'cored_disk_full{job="cored", instance="b"}', values: "0x5 1x14" }
    alert_rule_test:
      - { alertname: CoredDiskFull, eval_time: 5m }
      - alertname: CoredDiskFull
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: critical, job: cored, instance: b }
            exp_annotations:
              summary: The disk of b is full. The member exits when its reserve is used up. Free a few hundred MiB.

  - name: the quota counts what is in use, and a negative one is no limit
    interval: 1m
    input_series:
      - { series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="cored", instance="a"}', values: "95x20" }
      - { series: 'etcd_server_quota_backend_bytes{job="cored", instance="a"}', values: "100x20" }
      - { series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="cored", instance="b"}', values: "50x20" }
      - { series: 'etcd_mvcc_db_total_size_in_bytes{job="cored", instance="b"}', values: "150x20" }
      - { series: 'etcd_server_quota_backend_bytes{job="cored", instance="b"}', values: "100x20" }
      - { series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="cored", instance="c"}', values: "95x20" }
      - { series: 'etcd_server_quota_backend_bytes{job="cored", instance="c"}', values: "-1x20" }
    alert_rule_test:
      - alertname: CoredQuotaAlmostReached
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: critical, job: cored, instance: a }
            exp_annotations: { summary: 95% of the quota is in use on a. At 100 % writes are rejected. }

  - name: an alarm that all members report is one alert
    interval: 1m
    input_series:
      - { series: 'etcd_debugging_server_alarms{job="cored", instance="a", alarm_type="NOSPACE", server_id="cd"}', values: "1x5" }
      - { series: 'etcd_debugging_server_alarms{job="cored", instance="b", alarm_type="NOSPACE", server_id="cd"}', values: "1x5" }
    alert_rule_test:
      - { alertname: CoredDataDamaged, eval_time: 2m }
      - alertname: CoredNoSpace
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: critical, job: cored, server_id: cd }
            exp_annotations:
              summary: Member cd is out of space, and writes are rejected. Free up space. If it exceeded the quota, also disarm the alarm.

  - name: an expiring certificate, an old backup, and standbys without the latest data
    interval: 1m
    input_series:
      - { series: 'cored_certificate_expiry_timestamp_seconds{job="cored", instance="a", file="a.crt"}', values: "86400x5" }
      - { series: 'cored_certificate_expiry_timestamp_seconds{job="cored", instance="a", file="b.crt"}', values: "9000000x5" }
      - { series: 'cored_backup_last_timestamp_seconds{job="cored", instance="a"}', values: "60x5000" }
      - { series: 'cored_standby_state{job="cored", instance="a", state="diverged"}', values: "1x5" }
      - { series: 'cored_standby_state{job="cored", instance="b", state="stalled"}', values: "1x5" }
    alert_rule_test:
      - alertname: CoredCertificateExpires
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: warning, job: cored, instance: a, file: a.crt }
            exp_annotations: { summary: The certificate a.crt of a expires within two weeks. }
      - { alertname: CoredBackupIsOld, eval_time: 2d, exp_alerts: [] }
      - alertname: CoredBackupIsOld
        eval_time: 74h
        exp_alerts:
          - exp_labels: { severity: warning, job: cored }
            exp_annotations: { summary: The cluster has had no backup or archive for days. }
      - alertname: CoredStandbyDiverged
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical, job: cored, instance: a, state: diverged }
            exp_annotations: { summary: The standby a has diverged from its source. Run coredctl follow status. }
      - alertname: CoredStandbyIsStalled
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: critical, job: cored, instance: b, state: stalled }
            exp_annotations: { summary: The standby b is stalled. Run coredctl follow status. }

  - name: one standby lags, and another has lost its source
    interval: 1m
    input_series:
      - { series: 'cored_standby_lag_revisions{job="cored", instance="a"}', values: "20000x5" }
      - { series: 'cored_standby_last_contact_seconds{job="cored", instance="a"}', values: "0x5" }
      - { series: 'cored_standby_last_contact_seconds{job="cored", instance="b"}', values: "0+60x5" }
    alert_rule_test:
      - alertname: CoredStandbyLags
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: warning, job: cored, instance: a }
            exp_annotations: { summary: The standby a is 20000 revisions behind its source. Run coredctl follow status. }
      - alertname: CoredStandbyLostSource
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: critical, job: cored, instance: b }
            exp_annotations: { summary: The standby b has not reached a quorum of its source for 2m 0s. }
