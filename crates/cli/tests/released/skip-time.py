"""usage: skip-time.py FILE SECONDS [SOCKET]

Raises the offset in FILE, which labs/harness/skip.c adds to all clocks, to SECONDS. Voters take
such a jump for an outage, in which no task ages. With the SOCKET of a leader whose failover
timeout is a minute, the offset rises by a minute at a time, with a commit after each step.
"""

import http.client
import json
import mmap
import socket
import sys

STEP_SECONDS = 60


def commit(leader: http.client.HTTPConnection, nonce: int) -> None:
    take = {"action": "take", "nonce": nonce, "ttl_ms": 2000}
    leader.request("POST", "/v1/claims/minute", json.dumps(take))
    leader.getresponse().read()


def main() -> None:
    with open(sys.argv[1], "r+b") as file:
        skipped = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
    goal = int(sys.argv[2])

    if len(sys.argv) > 3:
        leader = http.client.HTTPConnection("node")
        for seconds in range(skipped[0], goal, STEP_SECONDS):
            skipped[0] = seconds
            # The node closes a connection that was idle for a minute.
            leader.sock = socket.socket(socket.AF_UNIX)
            leader.sock.connect(sys.argv[3])
            commit(leader, seconds + 1)
            leader.close()

    skipped[0] = goal


if __name__ == "__main__":
    main()
