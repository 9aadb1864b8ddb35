# docs/OBSERVABILITY.md says what to do about each alert.
groups:
  # The rules of a group run in their order, so the alerts see what was just recorded.
  - name: knhk-mesh
    rules:
      - record: region:mesh_nodes:sum
        expr: sum by (mesh_region, mesh_partition_status) (mesh_nodes)
      - record: region:mesh_write_refused:rate5m
        expr: sum by (mesh_region, mesh_write_refusal) (rate(mesh_write_refused_total[5m]))
      - record: region:mesh_gossip_latency_ticks:p99_5m
        expr: |
          histogram_quantile(0.99, sum by (mesh_region, le) (
            rate(mesh_gossip_latency_seconds_bucket{mesh_frame_size="batched"}[5m]))) / 250e-9

      - alert: MeshTargetDown
        expr: up{job="knhk-mesh"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A node or collector does not answer Prometheus.

      - alert: MeshRegionSilent
        expr: |
          sum by (mesh_region) (max_over_time(region:mesh_nodes:sum[1d])) > 0
          unless sum by (mesh_region) (region:mesh_nodes:sum) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No node reports from a region that did so within a day.

      - alert: MeshPartitioned
        expr: region:mesh_nodes:sum{mesh_partition_status="partitioned"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Nodes reach too few members of their region.

      - alert: MeshLeadersUnavailable
        expr: sum by (mesh_region, mesh_scope) (mesh_leader_unavailable) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Claims are stopped, because nodes reach no majority of the voters.

      - alert: MeshDiskFailed
        expr: mesh_disk_failed > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A node refuses writes, because its disk is full or fails.

      - alert: MeshByzantinePeer
        expr: sum by (mesh_region, mesh_byzantine_type) (increase(mesh_byzantine_detected_total[30m])) > 0
        labels: {severity: critical}
        annotations:
          summary: A peer sent forged, malformed or contradicting messages.

      - alert: MeshNodeProblem
        expr: sum by (mesh_region, mesh_problem_code) (mesh_health_problems) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node has a problem. Its status says what to do.

      - alert: MeshNodeWarning
        expr: sum by (mesh_region, mesh_problem_code) (mesh_health_warnings) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A node has a warning. Its status says what to do.

      - alert: MeshMemberFailed
        expr: max by (mesh_region) (mesh_peer_failed) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The nodes agree that a member has failed.

      - alert: MeshWritesRefused
        expr: region:mesh_write_refused:rate5m{mesh_write_refusal!="invalid"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Nodes keep refusing valid writes.

      - alert: MeshLeadersUnstable
        expr: sum by (mesh_region, mesh_scope) (increase(mesh_region_leader_elections_total[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: There were more than five elections in 15 minutes.

      - alert: MeshClockOffset
        expr: mesh_clock_offset_seconds > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A clock differs from those of its peers by more than 2 s.

      # An average, because overload comes and goes while the nodes adapt their rate limits.
      - alert: MeshNodeOverloaded
        expr: |
          max by (mesh_region) (max_over_time(mesh_overload_delay_seconds[5m])
            and avg_over_time(mesh_overload_active[5m]) > 0.5)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Nodes are overloaded, and up to {{ $value | humanizeDuration }} behind. Give them more CPU, or write less.

      - alert: MeshGossipLagging
        expr: max by (mesh_region) (mesh_gossip_lag_seconds) > 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A linked peer is more than 30 s behind.

      - alert: MeshHotPathSlow
        expr: region:mesh_gossip_latency_ticks:p99_5m > 8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than 1 % of the batched frames take over 8 ticks (2 us) a record.

      - alert: MeshTotalsIncomplete
        expr: min by (mesh_region) (mesh_hierarchy_coverage_ratio) < 0.95
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The totals of a coordinator cover less than 95 % of the nodes.

      - alert: MeshNodeNotReady
        expr: sum by (mesh_region) (mesh_nodes) - sum by (mesh_region) (mesh_health_ready) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Nodes cannot write or claim, or are still copying their data.

      - alert: MeshCredentialEnds
        expr: min by (mesh_region) (mesh_health_validity_seconds) < 2 * 86400
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: A pass or a certificate ends within two days.

      - alert: MeshRelayOverBudget
        expr: sum by (mesh_region) (rate(mesh_relay_packets_total{mesh_relay_result="over_budget"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A relay keeps dropping packets, because a member is over its budget.

      - alert: MeshQueueUnattended
        expr: |
          sum by (mesh_task_queue) (mesh_task_count{mesh_task_state="ready"}) > 0
          unless sum by (mesh_task_queue) (mesh_task_count{mesh_task_state="held"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Tasks are ready, and no worker holds one.

      - alert: MeshTasksFailed
        expr: sum by (mesh_task_queue) (mesh_task_count{mesh_task_state="failed"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A queue has tasks that have failed for good.

      - alert: MeshFileCopiesMissing
        expr: sum by (mesh_region) (mesh_file_held{mesh_file_copies="too_few"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Files have fewer than two copies.

      - alert: MeshFileUnavailable
        expr: sum by (mesh_region) (increase(mesh_file_actions_total{mesh_file_action="unavailable"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: A file could not be read, because no holder answered.

      - alert: MeshTelemetryDropped
        expr: sum by (mesh_region) (rate(mesh_telemetry_dropped_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Telemetry does not reach the collector.
