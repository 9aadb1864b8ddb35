# Values for several regions with leaders. Install one release in each region, and set its `region`
# and its `seeds`. The pods of all regions have to reach each other on port 9000.
config:
  topology: multi_region_leaders
  agent_count: 1000-100000
  regions:
    - {name: us-east-1, leader_count: 3}
    - {name: eu-west-1, leader_count: 3}
    - {name: ap-southeast-1, leader_count: 3}
  gossip:
    fanout: null
    intra_region: {fanout: 20, interval_ms: 100}
    inter_region: {fanout: 3, interval_ms: 500}
  bootstrap: {seeds_per_region: 5}
  security: {rate_limit_per_peer: 5000, byzantine_threshold: 0.6, encryption: AES-256-GCM}
region: us-east-1
