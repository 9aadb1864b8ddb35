# Samples are a minute apart. Each alert is quiet at first, and then fires for the region `eu`, or the
# instance or queue `a`, but not for the harmless series beside it.
rule_files: [rules.yml]

tests:
  - interval: 1m
    input_series:
      - series: up{job="knhk-mesh", instance="a"}
        values: "0x20"
      - series: up{job="knhk-mesh", instance="b"}
        values: "1 0 1x18"
    alert_rule_test:
      - {alertname: MeshTargetDown, eval_time: 1m}
      - alertname: MeshTargetDown
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, job: knhk-mesh, instance: a}
            exp_annotations:
              summary: A node or collector does not answer Prometheus.

  - interval: 1m
    input_series:
      - series: mesh_nodes{mesh_region="eu"}
        values: "3 stale"
      - series: mesh_nodes{mesh_region="us"}
        values: "3x20"
    alert_rule_test:
      - {alertname: MeshRegionSilent, eval_time: 1m}
      - alertname: MeshRegionSilent
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, mesh_region: eu}
            exp_annotations:
              summary: No node reports from a region that did so within a day.

  - interval: 1m
    input_series:
      - series: mesh_nodes{mesh_region="eu", mesh_partition_status="partitioned"}
        values: "1x20"
      - series: mesh_nodes{mesh_region="us", mesh_partition_status="partitioned"}
        values: "0x20"
      - series: mesh_nodes{mesh_region="eu", mesh_partition_status="healthy"}
        values: "2x20"
      - series: mesh_nodes{mesh_region="us", mesh_partition_status="healthy"}
        values: "3x20"
    alert_rule_test:
      - {alertname: MeshPartitioned, eval_time: 0m}
      - alertname: MeshPartitioned
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, mesh_region: eu, mesh_partition_status: partitioned}
            exp_annotations:
              summary: Nodes reach too few members of their region.

  - interval: 1m
    input_series:
      - series: mesh_leader_unavailable{mesh_region="eu", mesh_scope="region"}
        values: "1x20"
      - series: mesh_leader_unavailable{mesh_region="us", mesh_scope="region"}
        values: "0x20"
    alert_rule_test:
      - {alertname: MeshLeadersUnavailable, eval_time: 0m}
      - alertname: MeshLeadersUnavailable
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, mesh_region: eu, mesh_scope: region}
            exp_annotations:
              summary: Claims are stopped, because nodes reach no majority of the voters.

  - interval: 1m
    input_series:
      - series: mesh_health_problems{mesh_region="eu", mesh_problem_code="pass_ends"}
        values: "1x20"
      - series: mesh_health_problems{mesh_region="eu", mesh_problem_code="no_majority"}
        values: "1 1 0x18"
    alert_rule_test:
      - {alertname: MeshNodeProblem, eval_time: 4m}
      - alertname: MeshNodeProblem
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu, mesh_problem_code: pass_ends}
            exp_annotations:
              summary: A node has a problem. Its status says what to do.

  # A node that is still joining answers Prometheus, but is not a member yet.
  - interval: 1m
    input_series:
      - series: up{job="knhk-mesh", instance="a"}
        values: "1x20"
      - series: mesh_health_problems{mesh_region="eu", mesh_problem_code="unreached", instance="a"}
        values: "1x20"
      - series: mesh_health_problems{mesh_region="us", mesh_problem_code="unreached", instance="b"}
        values: "1 1 stale"
    alert_rule_test:
      - {alertname: MeshNodeProblem, eval_time: 4m}
      - alertname: MeshNodeProblem
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu, mesh_problem_code: unreached}
            exp_annotations:
              summary: A node has a problem. Its status says what to do.

  - interval: 1m
    input_series:
      - series: mesh_health_warnings{mesh_region="eu", mesh_problem_code="one_copy"}
        values: "1x20"
      - series: mesh_health_warnings{mesh_region="eu", mesh_problem_code="initial_sync"}
        values: "1x8 0x11"
    alert_rule_test:
      - {alertname: MeshNodeWarning, eval_time: 9m}
      - alertname: MeshNodeWarning
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu, mesh_problem_code: one_copy}
            exp_annotations:
              summary: A node has a warning. Its status says what to do.

  - interval: 1m
    input_series:
      - series: mesh_disk_failed{mesh_region="eu"}
        values: "1x20"
      - series: mesh_disk_failed{mesh_region="us"}
        values: "0x20"
    alert_rule_test:
      - {alertname: MeshDiskFailed, eval_time: 0m}
      - alertname: MeshDiskFailed
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, mesh_region: eu}
            exp_annotations:
              summary: A node refuses writes, because its disk is full or fails.

  - interval: 1m
    input_series:
      - series: mesh_byzantine_detected_total{mesh_region="eu", mesh_byzantine_type="equivocation"}
        values: "0 1x19"
      - series: mesh_byzantine_detected_total{mesh_region="us", mesh_byzantine_type="equivocation"}
        values: "4x20"
    alert_rule_test:
      - {alertname: MeshByzantinePeer, eval_time: 0m}
      - alertname: MeshByzantinePeer
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, mesh_region: eu, mesh_byzantine_type: equivocation}
            exp_annotations:
              summary: A peer sent forged, malformed or contradicting messages.

  - interval: 1m
    input_series:
      - series: mesh_peer_failed{mesh_region="eu"}
        values: "1x20"
      - series: mesh_peer_failed{mesh_region="us"}
        values: "0x20"
    alert_rule_test:
      - {alertname: MeshMemberFailed, eval_time: 4m}
      - alertname: MeshMemberFailed
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu}
            exp_annotations:
              summary: The nodes agree that a member has failed.

  - interval: 1m
    input_series:
      - series: mesh_write_refused_total{mesh_region="eu", mesh_write_refusal="full"}
        values: "0+5x20"
      - series: mesh_write_refused_total{mesh_region="us", mesh_write_refusal="full"}
        values: "0 5x19"
      - series: mesh_write_refused_total{mesh_region="us", mesh_write_refusal="invalid"}
        values: "0+5x20"
    alert_rule_test:
      - {alertname: MeshWritesRefused, eval_time: 9m}
      - alertname: MeshWritesRefused
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu, mesh_write_refusal: full}
            exp_annotations:
              summary: Nodes keep refusing valid writes.

  - interval: 1m
    input_series:
      - series: mesh_region_leader_elections_total{mesh_region="eu", mesh_scope="region"}
        values: "0+1x20"
      - series: mesh_region_leader_elections_total{mesh_region="us", mesh_scope="region"}
        values: "0 1 2 3x17"
    alert_rule_test:
      - {alertname: MeshLeadersUnstable, eval_time: 0m}
      - alertname: MeshLeadersUnstable
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu, mesh_scope: region}
            exp_annotations:
              summary: There were more than five elections in 15 minutes.

  - interval: 1m
    input_series:
      - series: mesh_clock_offset_seconds{mesh_region="eu"}
        values: "3x20"
      - series: mesh_clock_offset_seconds{mesh_region="us"}
        values: "1x20"
    alert_rule_test:
      - {alertname: MeshClockOffset, eval_time: 4m}
      - alertname: MeshClockOffset
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu}
            exp_annotations:
              summary: A clock differs from those of its peers by more than 2 s.

  - interval: 1m
    input_series:
      - series: mesh_gossip_lag_seconds{mesh_region="eu"}
        values: "40x20"
      - series: mesh_gossip_lag_seconds{mesh_region="us"}
        values: "20x20"
    alert_rule_test:
      - {alertname: MeshGossipLagging, eval_time: 4m}
      - alertname: MeshGossipLagging
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu}
            exp_annotations:
              summary: A linked peer is more than 30 s behind.

  - interval: 1m
    input_series:
      - series: mesh_gossip_latency_seconds_bucket{mesh_region="eu", mesh_frame_size="batched", le="0.000002"}
        values: "0+980x20"
      - series: mesh_gossip_latency_seconds_bucket{mesh_region="eu", mesh_frame_size="batched", le="0.000004"}
        values: "0+1000x20"
      - series: mesh_gossip_latency_seconds_bucket{mesh_region="eu", mesh_frame_size="batched", le="+Inf"}
        values: "0+1000x20"
      - series: mesh_gossip_latency_seconds_bucket{mesh_region="us", mesh_frame_size="batched", le="0.000002"}
        values: "0+995x20"
      - series: mesh_gossip_latency_seconds_bucket{mesh_region="us", mesh_frame_size="batched", le="0.000004"}
        values: "0+1000x20"
      - series: mesh_gossip_latency_seconds_bucket{mesh_region="us", mesh_frame_size="batched", le="+Inf"}
        values: "0+1000x20"
      - series: mesh_gossip_latency_seconds_bucket{mesh_region="us", mesh_frame_size="small", le="0.000002"}
        values: "0+0x20"
      - series: mesh_gossip_latency_seconds_bucket{mesh_region="us", mesh_frame_size="small", le="0.000004"}
        values: "0+1000x20"
      - series: mesh_gossip_latency_seconds_bucket{mesh_region="us", mesh_frame_size="small", le="+Inf"}
        values: "0+1000x20"
    alert_rule_test:
      - {alertname: MeshHotPathSlow, eval_time: 9m}
      - alertname: MeshHotPathSlow
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu}
            exp_annotations:
              summary: More than 1 % of the batched frames take over 8 ticks (2 us) a record.

  - interval: 1m
    input_series:
      - series: mesh_hierarchy_coverage_ratio{mesh_region="eu"}
        values: "0.9x20"
      - series: mesh_hierarchy_coverage_ratio{mesh_region="us"}
        values: "0.99x20"
    alert_rule_test:
      - {alertname: MeshTotalsIncomplete, eval_time: 4m}
      - alertname: MeshTotalsIncomplete
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu}
            exp_annotations:
              summary: The totals of a coordinator cover less than 95 % of the nodes.

  - interval: 1m
    input_series:
      - series: mesh_nodes{mesh_region="eu"}
        values: "3x20"
      - series: mesh_health_ready{mesh_region="eu"}
        values: "2x20"
      - series: mesh_nodes{mesh_region="us"}
        values: "3x20"
      - series: mesh_health_ready{mesh_region="us"}
        values: "3x20"
    alert_rule_test:
      - {alertname: MeshNodeNotReady, eval_time: 4m}
      - alertname: MeshNodeNotReady
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu}
            exp_annotations:
              summary: Nodes cannot write or claim, or are still copying their data.

  - interval: 1m
    input_series:
      - series: mesh_health_validity_seconds{mesh_region="eu"}
        values: "90000x70"
      - series: mesh_health_validity_seconds{mesh_region="us"}
        values: "900000x70"
    alert_rule_test:
      - {alertname: MeshCredentialEnds, eval_time: 59m}
      - alertname: MeshCredentialEnds
        eval_time: 62m
        exp_alerts:
          - exp_labels: {severity: critical, mesh_region: eu}
            exp_annotations:
              summary: A pass or a certificate ends within two days.

  - interval: 1m
    input_series:
      - series: mesh_relay_packets_total{mesh_region="eu", mesh_relay_result="over_budget"}
        values: "0+9x20"
      - series: mesh_relay_packets_total{mesh_region="us", mesh_relay_result="forwarded"}
        values: "0+9x20"
    alert_rule_test:
      - {alertname: MeshRelayOverBudget, eval_time: 9m}
      - alertname: MeshRelayOverBudget
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu}
            exp_annotations:
              summary: A relay keeps dropping packets, because a member is over its budget.

  - interval: 1m
    input_series:
      - series: mesh_task_count{mesh_task_queue="a", mesh_task_state="ready"}
        values: "5x20"
      - series: mesh_task_count{mesh_task_queue="a", mesh_task_state="held"}
        values: "0x20"
      - series: mesh_task_count{mesh_task_queue="b", mesh_task_state="ready"}
        values: "5x20"
      - series: mesh_task_count{mesh_task_queue="b", mesh_task_state="held"}
        values: "1x20"
    alert_rule_test:
      - {alertname: MeshQueueUnattended, eval_time: 14m}
      - alertname: MeshQueueUnattended
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: warning, mesh_task_queue: a}
            exp_annotations:
              summary: Tasks are ready, and no worker holds one.

  - interval: 1m
    input_series:
      - series: mesh_task_count{mesh_task_queue="a", mesh_task_state="failed"}
        values: "1x20"
      - series: mesh_task_count{mesh_task_queue="b", mesh_task_state="done"}
        values: "5x20"
    alert_rule_test:
      - {alertname: MeshTasksFailed, eval_time: 4m}
      - alertname: MeshTasksFailed
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, mesh_task_queue: a}
            exp_annotations:
              summary: A queue has tasks that have failed for good.

  - interval: 1m
    input_series:
      - series: mesh_file_held{mesh_region="eu", mesh_file_copies="too_few"}
        values: "1x20"
      - series: mesh_file_held{mesh_region="us", mesh_file_copies="enough"}
        values: "5x20"
    alert_rule_test:
      - {alertname: MeshFileCopiesMissing, eval_time: 14m}
      - alertname: MeshFileCopiesMissing
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu}
            exp_annotations:
              summary: Files have fewer than two copies.

  - interval: 1m
    input_series:
      - series: mesh_file_actions_total{mesh_region="eu", mesh_file_action="unavailable"}
        values: "0 0 0 1x17"
      - series: mesh_file_actions_total{mesh_region="us", mesh_file_action="read"}
        values: "0+9x20"
    alert_rule_test:
      - {alertname: MeshFileUnavailable, eval_time: 2m}
      - alertname: MeshFileUnavailable
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu}
            exp_annotations:
              summary: A file could not be read, because no holder answered.

  - interval: 1m
    input_series:
      - series: mesh_telemetry_dropped_total{mesh_region="eu"}
        values: "0+9x20"
      - series: mesh_telemetry_dropped_total{mesh_region="us"}
        values: "0 9x19"
    alert_rule_test:
      - {alertname: MeshTelemetryDropped, eval_time: 9m}
      - alertname: MeshTelemetryDropped
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu}
            exp_annotations:
              summary: Telemetry does not reach the collector.

  - interval: 1m
    input_series:
      - series: mesh_overload_active{mesh_region="eu"}
        values: "0x4 1 1 0 1 1 1 0 1 1 0x9"
      - series: mesh_overload_delay_seconds{mesh_region="eu"}
        values: "0x4 3 4 0 8 5 4 0 3 3 0x9"
      - series: mesh_overload_active{mesh_region="us"}
        values: "0x8 1 0x14"
      - series: mesh_overload_delay_seconds{mesh_region="us"}
        values: "0x8 9 0x14"
    alert_rule_test:
      - {alertname: MeshNodeOverloaded, eval_time: 7m}
      - alertname: MeshNodeOverloaded
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu}
            exp_annotations:
              summary: Nodes are overloaded, and up to 8s behind. Give them more CPU, or write less.
      - {alertname: MeshNodeOverloaded, eval_time: 20m}

  # The query for autoscalers, of docs/FLEETS.md and the chart. The leader is `a`, and then `b`.
  - interval: 1m
    input_series:
      - series: mesh_leader_active{instance="a", mesh_scope="mesh"}
        values: "1 1 0 1 0 0 0"
      - series: mesh_leader_active{instance="b", mesh_scope="mesh"}
        values: "0 0 0 1 1 1 1"
      - series: mesh_leader_active{instance="c", mesh_scope="region"}
        values: "1x6"
      - series: mesh_task_count{instance="a", mesh_task_queue="review", mesh_task_state="ready"}
        values: "_ 7 0 7 0 0 0"
      - series: mesh_task_count{instance="a", mesh_task_queue="review", mesh_task_state="held"}
        values: "_ 2 0 2 0 0 0"
      - series: mesh_task_count{instance="a", mesh_task_queue="review", mesh_task_state="blocked"}
        values: "_ 50 0 50 0 0 0"
      - series: mesh_task_count{instance="b", mesh_task_queue="review", mesh_task_state="ready"}
        values: "_ _ _ 6 0 stale"
      - series: mesh_task_count{instance="b", mesh_task_queue="lint", mesh_task_state="ready"}
        values: "_ _ _ 30x3"
      - series: mesh_task_count{instance="b", mesh_task_queue="other", mesh_task_state="ready"}
        values: "_ _ _ _ _ 40 0"
    promql_expr_test:
      # The queue does not exist yet.
      - eval_time: 0m
        exp_samples: [{value: 0}]
        expr: &backlog |
          (
            sum(max by (mesh_task_queue, mesh_task_state) (
              mesh_task_count{mesh_task_queue=~"review", mesh_task_state=~"ready|held"})) > 0
            or clamp_max(sum(mesh_task_count{mesh_task_queue="other", mesh_task_state=~"ready|held"}), 1)
            or vector(0)
          ) and on () mesh_leader_active{mesh_scope="mesh"} > 0
      # Ready and running tasks count, and blocked ones do not.
      - {expr: *backlog, eval_time: 1m, exp_samples: [{value: 9}]}
      # The mesh has no leader. The former one exports zeros, and a region has its own.
      - {expr: *backlog, eval_time: 2m, exp_samples: []}
      # Prometheus still has the last samples of the former leader.
      - {expr: *backlog, eval_time: 3m, exp_samples: [{value: 9}]}
      # The queue is empty.
      - {expr: *backlog, eval_time: 4m, exp_samples: [{value: 0}]}
      # The queue may be among those that have no label of their own.
      - {expr: *backlog, eval_time: 5m, exp_samples: [{value: 1}]}
      # Those are empty too.
      - {expr: *backlog, eval_time: 6m, exp_samples: [{value: 0}]}
