# Values for a hierarchy. Each region has one release of aggregators, whose ephemeral nodes are the
# edge nodes. The coordinators are further releases, with `lasting.level=coordinator`. Set `region`
# and `seeds` for each.
config:
  topology: hierarchical
  agent_count: 100000-1000000
  hierarchy:
    level1_global: {regions: 10}
    level2_regional: {aggregators_per_region: 5, agents_per_aggregator: 20000}
    level3_edge: {edge_nodes_per_aggregator: 10, agents_per_edge: 2000}
  gossip: {fanout: null, edge_to_edge: 10, edge_to_aggregator: 5, aggregator_to_coordinator: 3}
  network: {batch_size: 100}
  security:
    rate_limit_per_peer: 10000
    byzantine_threshold: 0.7
    encryption: AES-256-GCM
    key_rotation_hours: 12
region: region-1
lasting:
  replicas: 5
  level: aggregator
