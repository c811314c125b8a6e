# promtool test rules alerts-test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: A leader without a quorum counts as unavailable
    interval: 15s
    input_series:
      - { series: 'up{job="raftlet", cluster="a", instance="a1"}', values: 1x40 }
      - { series: 'up{job="raftlet", cluster="a", instance="a2"}', values: 0x40 }
      - { series: 'up{job="raftlet", cluster="a", instance="a3"}', values: 0x40 }
      - { series: 'raftlet_is_leader{job="raftlet", cluster="a", instance="a1"}', values: 1x40 }
      - { series: 'raftlet_ready{job="raftlet", cluster="a", instance="a1"}', values: 1x3 0x36 }
      # A healthy cluster must not raise the alert.
      - { series: 'up{job="raftlet", cluster="b", instance="b1"}', values: 1x40 }
      - { series: 'raftlet_ready{job="raftlet", cluster="b", instance="b1"}', values: 1x40 }
    alert_rule_test:
      - { eval_time: 45s, alertname: RaftletNoLeader }
      - eval_time: 2m
        alertname: RaftletNoLeader
        exp_alerts: &unavailable
          - exp_labels: { severity: critical, job: raftlet, cluster: a }
            exp_annotations:
              summary: "Cluster a is unavailable: no node is ready"
              description: "The cluster has probably lost its quorum. Check /_/ready on each node for the reason."
  - name: All nodes are down
    interval: 15s
    input_series:
      - { series: 'up{job="raftlet", cluster="a", instance="a1"}', values: 1x3 0x36 }
      - { series: 'up{job="raftlet", cluster="a", instance="a2"}', values: 1x3 0x36 }
      - { series: 'raftlet_ready{job="raftlet", cluster="a", instance="a1"}', values: 1x3 stale }
      - { series: 'raftlet_ready{job="raftlet", cluster="a", instance="a2"}', values: 1x3 stale }
      - { series: 'up{job="raftlet-tls", cluster="b", instance="b1"}', values: 1x40 }
      - { series: 'up{job="other", instance="c1"}', values: 0x40 }
    alert_rule_test:
      - { eval_time: 2m, alertname: RaftletNoLeader, exp_alerts: *unavailable }
  - name: Lag is measured within each cluster
    interval: 1m
    input_series:
      - { series: 'raftlet_applied_index{job="raftlet", cluster="a", instance="a1"}', values: 900000x20 }
      - { series: 'raftlet_applied_index{job="raftlet", cluster="a", instance="a2"}', values: 800000x20 }
      - { series: 'raftlet_applied_index{job="raftlet", cluster="b", instance="b1"}', values: 10x20 }
      - { series: 'raftlet_applied_index{job="raftlet", cluster="b", instance="b2"}', values: 9x20 }
      - { series: 'raftlet_applied_index{job="raftlet-tls", instance="c1"}', values: 10x20 }
    alert_rule_test:
      - eval_time: 10m
        alertname: RaftletBehind
        exp_alerts:
          - exp_labels: { severity: warning, job: raftlet, cluster: a, instance: a2 }
            exp_annotations: { summary: "Node a2 has lagged by more than 10,000 log entries for 5 minutes" }
  - name: A healthy cluster does not mask the errors or latency of another
    interval: 1m
    input_series:
      - { series: 'raftlet_http_requests_total{job="raftlet", cluster="a", status="2xx"}', values: 0+100x30 }
      - { series: 'raftlet_http_requests_total{job="raftlet", cluster="a", status="5xx"}', values: 0+10x30 }
      - { series: 'raftlet_http_requests_total{job="raftlet", cluster="b", status="2xx"}', values: 0+100000x30 }
      - { series: 'raftlet_commit_seconds_bucket{job="raftlet", cluster="a", le="0.5"}', values: 0+1x30 }
      - { series: 'raftlet_commit_seconds_bucket{job="raftlet", cluster="a", le="1"}', values: 0+100x30 }
      - { series: 'raftlet_commit_seconds_bucket{job="raftlet", cluster="a", le="+Inf"}', values: 0+100x30 }
      - { series: 'raftlet_commit_seconds_bucket{job="raftlet", cluster="b", le="0.5"}', values: 0+100000x30 }
      - { series: 'raftlet_commit_seconds_bucket{job="raftlet", cluster="b", le="+Inf"}', values: 0+100000x30 }
    alert_rule_test:
      - eval_time: 20m
        alertname: RaftletErrors
        exp_alerts:
          - exp_labels: { severity: warning, job: raftlet, cluster: a }
            exp_annotations: { summary: "More than 1% of the requests to cluster a fail with a 5xx status" }
      - eval_time: 20m
        alertname: RaftletSlow
        exp_alerts:
          - exp_labels: { severity: warning, job: raftlet, cluster: a }
            exp_annotations: { summary: "The p99 commit latency of cluster a is above 500 ms" }
  - name: Alerts about single nodes
    interval: 1m
    input_series:
      - { series: 'up{job="raftlet", cluster="a", instance="a1"}', values: 0x20 }
      - { series: 'up{job="raftlet", cluster="a", instance="a2"}', values: 1x20 }
      - { series: 'raftlet_ready{job="raftlet", cluster="a", instance="a2"}', values: 0x20 }
      - { series: 'raftlet_ready{job="raftlet", cluster="a", instance="a3"}', values: 1x20 }
      - { series: 'raftlet_memory_bytes{job="raftlet", cluster="a", instance="a2"}', values: 70x20 }
      - { series: 'raftlet_memory_limit_bytes{job="raftlet", cluster="a", instance="a2"}', values: 100x20 }
      - { series: 'raftlet_memory_bytes{job="raftlet", cluster="a", instance="a3"}', values: 90x20 }
      - { series: 'raftlet_memory_limit_bytes{job="raftlet", cluster="a", instance="a3"}', values: 100x20 }
    alert_rule_test:
      - { eval_time: 15m, alertname: RaftletNoLeader }
      - eval_time: 15m
        alertname: RaftletNodeDown
        exp_alerts:
          - exp_labels: { severity: warning, job: raftlet, cluster: a, instance: a1 }
            exp_annotations:
              summary: "Node a1 is unreachable"
              description: "Start the node. If its disk is lost, replace it with: raftlet node replace ID"
      - eval_time: 15m
        alertname: RaftletNotReady
        exp_alerts:
          - exp_labels: { severity: warning, job: raftlet, cluster: a, instance: a2 }
            exp_annotations:
              summary: "Node a2 has not been ready for 5 minutes"
              description: "Check /_/ready on that node for the reason."
      - eval_time: 15m
        alertname: RaftletMemoryFills
        exp_alerts:
          - exp_labels: { severity: warning, job: raftlet, cluster: a, instance: a3 }
            exp_annotations:
              summary: "Node a3 uses more than 70% of its memory limit"
              description: "All data is kept in memory, and a node holds two copies while it installs a snapshot."
  - name: The memory alarm is reported once per cluster, until it ends
    interval: 1m
    input_series:
      - { series: 'raftlet_memory_alarm{job="raftlet", cluster="a", instance="a1"}', values: 1x5 0x5 }
      - { series: 'raftlet_memory_alarm{job="raftlet", cluster="a", instance="a2"}', values: 1x5 0x5 }
    alert_rule_test:
      - eval_time: 3m
        alertname: RaftletMemoryAlarm
        exp_alerts:
          - exp_labels: { severity: critical, job: raftlet, cluster: a }
            exp_annotations: { summary: "Cluster a is low on memory, and rejects writes that add data" }
      - { eval_time: 9m, alertname: RaftletMemoryAlarm, exp_alerts: [] }
  - name: A restored cluster is reported until its schedule is resumed
    interval: 1m
    input_series:
      - { series: 'raftlet_schedule_paused{job="raftlet", cluster="a", instance="a1"}', values: 1x10 0x10 }
    alert_rule_test:
      - eval_time: 8m
        alertname: RaftletSchedulePaused
        exp_alerts:
          - exp_labels: { severity: warning, job: raftlet, cluster: a }
            exp_annotations: { summary: "Cluster a was restored, and runs no scheduled requests, so etcd leases don't expire" }
      - { eval_time: 15m, alertname: RaftletSchedulePaused, exp_alerts: [] }
  - name: Only a certificate that expires soon is reported
    interval: 1m
    input_series:
      - { series: 'raftlet_tls_certificate_expiry_timestamp_seconds{job="raftlet", instance="soon"}', values: 86400x20 }
      - { series: 'raftlet_tls_certificate_expiry_timestamp_seconds{job="raftlet", instance="late"}', values: 8640000x20 }
      - { series: 'raftlet_tls_certificate_expiry_timestamp_seconds{job="raftlet", instance="none"}', values: 0x20 }
    alert_rule_test:
      - eval_time: 15m
        alertname: RaftletCertificateExpires
        exp_alerts:
          - exp_labels: { severity: warning, job: raftlet, instance: soon }
            exp_annotations: { summary: "The TLS certificate of node soon expires in less than 14 days" }
  - name: Quotas are checked for each module, and only a shared cluster needs them
    interval: 1m
    input_series:
      - { series: 'raftlet_store_bytes{job="raftlet", cluster="a", instance="a1", module="/"}', values: 0x40 }
      - { series: 'raftlet_store_quota_bytes{job="raftlet", cluster="a", instance="a1", module="/"}', values: 0x40 }
      - { series: 'raftlet_store_bytes{job="raftlet", cluster="a", instance="a1", module="/full"}', values: 90x40 }
      - { series: 'raftlet_store_quota_bytes{job="raftlet", cluster="a", instance="a1", module="/full"}', values: 100x40 }
      - { series: 'raftlet_store_bytes{job="raftlet", cluster="a", instance="a1", module="/open"}', values: 10x40 }
      - { series: 'raftlet_store_quota_bytes{job="raftlet", cluster="a", instance="a1", module="/open"}', values: 0x40 }
      - { series: 'raftlet_store_bytes{job="raftlet", cluster="a", instance="a1", module="/fine"}', values: 10x40 }
      - { series: 'raftlet_store_quota_bytes{job="raftlet", cluster="a", instance="a1", module="/fine"}', values: 100x40 }
      - { series: 'raftlet_store_bytes{job="raftlet", cluster="b", instance="b1", module="/"}', values: 10x40 }
      - { series: 'raftlet_store_quota_bytes{job="raftlet", cluster="b", instance="b1", module="/"}', values: 0x40 }
    alert_rule_test:
      - eval_time: 35m
        alertname: RaftletQuotaFills
        exp_alerts:
          - exp_labels: { severity: warning, job: raftlet, cluster: a, module: /full }
            exp_annotations: { summary: "The module at /full of cluster a uses more than 80% of its quota" }
      - eval_time: 35m
        alertname: RaftletNoQuota
        exp_alerts:
          - exp_labels: { severity: warning, job: raftlet, cluster: a, module: /open }
            exp_annotations: { summary: "The module at /open has no quota, and shares cluster a with others" }
  - name: Pods disappear, and a restart is no outage
    interval: 1m
    input_series:
      - { series: 'up{job="raftlet", cluster="a", instance="a1"}', values: 1x5 stale }
      - { series: 'up{job="raftlet", cluster="b", instance="b1"}', values: 1x40 }
      - { series: 'up{job="raftlet", cluster="b", instance="b2"}', values: 1x5 stale }
      - { series: 'raftlet_peer_unreachable_total{job="raftlet", cluster="b", instance="b1", node="2"}', values: 0x5 0+600x35 }
      - { series: 'raftlet_peer_unreachable_total{job="raftlet", cluster="b", instance="b1", node="3"}', values: 0x26 600 1200x12 }
    alert_rule_test:
      - { eval_time: 5m, alertname: RaftletClusterMissing }
      - eval_time: 30m
        alertname: RaftletClusterMissing
        exp_alerts:
          - exp_labels: { severity: critical, job: raftlet, cluster: a }
            exp_annotations: { summary: "All nodes of cluster a have disappeared from service discovery" }
      - eval_time: 30m
        alertname: RaftletMemberUnreachable
        exp_alerts:
          - exp_labels: { severity: warning, job: raftlet, cluster: b, node: 2 }
            exp_annotations: { summary: "Node 2 of cluster b can't be reached by its peers" }
  - name: One tenant's gRPC calls fail, and clients' mistakes don't count
    interval: 1m
    input_series:
      - { series: 'grpc_server_handled_total{job="raftlet", cluster="a", module="/a", grpc_code="Internal"}', values: 0+6x20 }
      - { series: 'grpc_server_handled_total{job="raftlet", cluster="a", module="/b", grpc_code="OK"}', values: 0+6000x20 }
      - { series: 'grpc_server_handled_total{job="raftlet", cluster="a", module="/b", grpc_code="NotFound"}', values: 0+6000x20 }
      - { series: 'grpc_server_handled_total{job="other", grpc_code="Internal"}', values: 0+6x20 }
    alert_rule_test:
      - eval_time: 10m
        alertname: RaftletGrpcErrors
        exp_alerts:
          - exp_labels: { severity: warning, job: raftlet, cluster: a, module: /a }
            exp_annotations: { summary: "More than 5% of the gRPC calls to /a of cluster a fail" }
  - name: A disk fills up, and a node stops applying the log
    interval: 1m
    input_series:
      - { series: 'raftlet_disk_free_bytes{instance="a1"}', values: 1000-10x60 }
      - { series: 'raftlet_disk_free_bytes{instance="a2"}', values: 1000000-10x60 }
      - { series: 'raftlet_disk_low{instance="a1"}', values: 0x50 1x10 }
      - { series: 'raftlet_quarantined{instance="a2"}', values: 0x10 1x10 0x40 }
      - { series: 'raftlet_held{instance="a2"}', values: 0x50 1x10 }
    alert_rule_test:
      - { eval_time: 40m, alertname: RaftletDiskLow }
      - { eval_time: 40m, alertname: RaftletQuarantined }
      - eval_time: 40m
        alertname: RaftletDiskFills
        exp_alerts:
          - exp_labels: { severity: warning, instance: a1 }
            exp_annotations: { summary: "The disk of node a1 is predicted to be full within 24 hours" }
      - eval_time: 55m
        alertname: RaftletDiskLow
        exp_alerts:
          - exp_labels: { severity: critical, instance: a1 }
            exp_annotations: { summary: "Node a1 rejects writes because its disk is nearly full" }
      - eval_time: 15m
        alertname: RaftletQuarantined
        exp_alerts: &stopped
          - exp_labels: { severity: critical, instance: a2 }
            exp_annotations:
              summary: "Node a2 has stopped applying the log: its state has diverged, or an entry crashes it"
              description: "Check /_/status on that node for the reason, and follow docs/operations/troubleshooting.md."
      - { eval_time: 55m, alertname: RaftletQuarantined, exp_alerts: *stopped }
