# A region of 27 nodes, for `make overload-plot`: 20 edge nodes with 2,000 agents each.
topology: hierarchical
agent_count: 40000
hierarchy:
  levels: 3
  level1_global:
    coordinators: 3
    regions: 1
  level2_regional:
    aggregators_per_region: 4
    agents_per_aggregator: 10000
  level3_edge:
    edge_nodes_per_aggregator: 5
    agents_per_edge: 2000
gossip:
  edge_to_edge: 10
  edge_to_aggregator: 5
  aggregator_to_coordinator: 3
  intervals:
    edge_ms: 100
    aggregator_ms: 500
    global_ms: 1000
network:
  transport: QUIC
  tls: true
  compression: zstd
  batching: true
  batch_size: 100
security:
  mtls: true
  signature_algo: ed25519
  rate_limit_per_peer: 10000
  byzantine_threshold: 0.7
  encryption: AES-256-GCM
  key_rotation_hours: 12
