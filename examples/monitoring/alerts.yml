# Prometheus alerting rules. They assume a job name that starts with `raftlet` and a `cluster` label, as in prometheus.yml.
groups:
  - name: raftlet
    rules:
      - alert: RaftletNoLeader
        # Uses readiness, because a leader without a quorum still reports is_leader. If all nodes are down, only `up` exists.
        expr: sum by (job, cluster) (raftlet_ready) == 0 or sum by (job, cluster) (up{job=~"raftlet.*"}) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Cluster {{ $labels.cluster }} is unavailable: no node is ready"
          description: "The cluster has probably lost its quorum. Check /_/ready on each node for the reason."
      - alert: RaftletNodeDown
        expr: up{job=~"raftlet.*"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} is unreachable"
          description: "Start the node. If its disk is lost, replace it with: raftlet node replace ID"
      - alert: RaftletMemberUnreachable
        # A pod that isn't scheduled is no scrape target, so only its peers notice.
        expr: max by (job, cluster, node) (rate(raftlet_peer_unreachable_total[3m])) > 0
        for: 6m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.node }} of cluster {{ $labels.cluster }} can't be reached by its peers"
      - alert: RaftletClusterMissing
        expr: group by (job, cluster) (last_over_time(up{job=~"raftlet.*"}[1d])) unless group by (job, cluster) (up)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "All nodes of cluster {{ $labels.cluster }} have disappeared from service discovery"
      - alert: RaftletNotReady
        expr: raftlet_ready == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} has not been ready for 5 minutes"
          description: "Check /_/ready on that node for the reason."
      - alert: RaftletQuarantined
        expr: raftlet_quarantined == 1 or raftlet_held == 1
        labels: { severity: critical }
        annotations:
          summary: "Node {{ $labels.instance }} has stopped applying the log: its state has diverged, or an entry crashes it"
          description: "Check /_/status on that node for the reason, and follow docs/operations/troubleshooting.md."
      - alert: RaftletDiskLow
        expr: raftlet_disk_low == 1
        labels: { severity: critical }
        annotations:
          summary: "Node {{ $labels.instance }} rejects writes because its disk is nearly full"
      - alert: RaftletDiskFills
        expr: predict_linear(raftlet_disk_free_bytes[6h], 24 * 3600) < 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The disk of node {{ $labels.instance }} is predicted to be full within 24 hours"
      - alert: RaftletMemoryFills
        expr: (raftlet_memory_used_bytes or raftlet_memory_bytes) / raftlet_memory_limit_bytes > 0.7
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} uses more than 70% of its memory limit"
          description: "All data is kept in memory, and a node holds two copies while it installs a snapshot."
      - alert: RaftletMemoryAlarm
        expr: max by (job, cluster) (raftlet_memory_alarm) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Cluster {{ $labels.cluster }} is low on memory, and rejects writes that add data"
      - alert: RaftletSchedulePaused
        expr: max by (job, cluster) (raftlet_schedule_paused) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Cluster {{ $labels.cluster }} was restored, and runs no scheduled requests, so etcd leases don't expire"
      - alert: RaftletCertificateExpires
        expr: (raftlet_tls_certificate_expiry_timestamp_seconds > 0) - time() < 14 * 86400
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The TLS certificate of node {{ $labels.instance }} expires in less than 14 days"
      - alert: RaftletQuotaFills
        expr: max by (job, cluster, module) (raftlet_store_bytes / (raftlet_store_quota_bytes > 0)) > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The module at {{ $labels.module }} of cluster {{ $labels.cluster }} uses more than 80% of its quota"
      - alert: RaftletNoQuota
        # Only in a shared cluster, and not for an unused module, such as the default one at /.
        expr: >
          max by (job, cluster, module) (raftlet_store_quota_bytes == 0 and raftlet_store_bytes > 0)
          and on (job, cluster) count by (job, cluster, instance) (raftlet_store_bytes > 0) > 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The module at {{ $labels.module }} has no quota, and shares cluster {{ $labels.cluster }} with others"
      - alert: RaftletBehind
        expr: max by (job, cluster) (raftlet_applied_index) - on (job, cluster) group_right () raftlet_applied_index > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.instance }} has lagged by more than 10,000 log entries for 5 minutes"
      - alert: RaftletSlow
        expr: histogram_quantile(0.99, sum by (job, cluster, le) (rate(raftlet_commit_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 commit latency of cluster {{ $labels.cluster }} is above 500 ms"
      - alert: RaftletErrors
        expr: >
          sum by (job, cluster) (rate(raftlet_http_requests_total{status="5xx"}[5m]))
          / sum by (job, cluster) (rate(raftlet_http_requests_total[5m])) > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "More than 1% of the requests to cluster {{ $labels.cluster }} fail with a 5xx status"
      - alert: RaftletGrpcErrors
        # A failed call has the HTTP status 200. These codes mean a fault or a limit of the server.
        expr: >
          sum by (job, cluster, module) (rate(grpc_server_handled_total{job=~"raftlet.*",
          grpc_code=~"Unknown|Internal|Unavailable|DataLoss|DeadlineExceeded|ResourceExhausted"}[5m]))
          / sum by (job, cluster, module) (rate(grpc_server_handled_total[5m])) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "More than 5% of the gRPC calls to {{ $labels.module }} of cluster {{ $labels.cluster }} fail"
