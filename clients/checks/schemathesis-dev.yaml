# The generated faults soon kill the voters, and each request about tasks then waits for a failover.
leaders:
  failover_timeout_ms: 200
  heartbeat_ms: 80
# As in `dev` without a file.
node:
  bind: 127.0.0.1:0
partition:
  detect: fast
