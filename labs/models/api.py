"""A model API on loopback with a token bucket and one outage. It repeats each prompt."""

import json
import math
import random
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

RATE, BURST = 20, 5
OUTAGE_AFTER_CALLS, OUTAGE_SECONDS = 300, 60


class Api(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.accepted: list[float] = []
        self.refused = self.refused_in_outage = 0
        self._lock = threading.Lock()
        self._tokens, self._at, self._outage_ends = float(BURST), time.monotonic(), 0.0

    def admit(self) -> int:
        """Returns 0, or else the seconds for `Retry-After`."""
        with self._lock:
            now = time.monotonic()
            self._tokens, self._at = min(BURST, self._tokens + RATE * (now - self._at)), now
            if now < self._outage_ends:
                self.refused_in_outage += 1
                return math.ceil(self._outage_ends - now)
            if self._tokens < 1:
                self.refused += 1
                return 1
            self._tokens -= 1
            self.accepted.append(now)
            if len(self.accepted) == OUTAGE_AFTER_CALLS:
                self._outage_ends = now + OUTAGE_SECONDS
            return 0


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Api

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        answer: object = {"error": {"message": "Rate limit reached"}}
        if not (retry_after := self.server.admit()):
            time.sleep(random.uniform(0.2, 1))
            answer = {"choices": [{"message": request["messages"][0]}]}
        body = json.dumps(answer).encode()
        self.send_response(429 if retry_after else 200)
        if retry_after:
            self.send_header("Retry-After", str(retry_after))
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass
