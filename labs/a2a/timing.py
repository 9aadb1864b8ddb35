"""`timing.py URL COUNT` prints the median milliseconds of a small call, on one connection."""

from __future__ import annotations

import http.client
import json
import statistics
import sys
import time
from urllib.parse import urlsplit

HEADERS = {"content-type": "application/json", "a2a-version": "1.0"}


def median_ms(url: str, count: int) -> float:
    parts = urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc, timeout=60)
    times = []
    for number in range(count):
        message = {"messageId": str(number), "role": "ROLE_USER", "parts": [{"text": "hello"}]}
        call = {"jsonrpc": "2.0", "id": 1, "method": "SendMessage", "params": {"message": message}}
        began = time.perf_counter()
        connection.request("POST", parts.path, json.dumps(call).encode(), HEADERS)
        answer = connection.getresponse().read()
        times.append(time.perf_counter() - began)
        if b"TASK_STATE_COMPLETED" not in answer:
            sys.exit(answer.decode())
    return statistics.median(times) * 1000


if __name__ == "__main__":
    print(median_ms(sys.argv[1], int(sys.argv[2])))
