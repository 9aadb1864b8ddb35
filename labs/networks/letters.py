"""Streams of numbered direct messages, over the sockets of two nodes."""

from __future__ import annotations

import base64
import http.client
import itertools
import json
import os
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from labs.harness import node as harness

from .checks import fresh
from .machine import Machine

# How long a request may take, also one that waits for a message.
TIMEOUT = 30
SOCKET = "KNHK_MESH_CONTROL_SOCKET"


def open_socket(*machines: Machine) -> None:
    """Makes the nodes listen where a `Stream` finds them. This comes before their start."""
    for machine in machines:
        machine.variables[SOCKET] = str(machine.home / "node.sock")


class Connection(harness.Connection):
    def __init__(self, machine: Machine) -> None:
        super().__init__(machine.variables[SOCKET], TIMEOUT)

    def ask(self, method: str, path: str, body: bytes | None = None) -> Any:  # noqa: ANN401
        self.request(method, path, body)
        response = self.getresponse()
        text = response.read()
        if response.status >= http.client.BAD_REQUEST:
            raise OSError(f"{method} {path}: {text.decode()}")
        return json.loads(text or "null")


class Stream:
    """Begins to send `letters` messages, which `senders` threads share."""

    def __init__(
        self, source: Machine, target: Machine, letters: int, senders: int = 1, size: int = 200
    ) -> None:
        self.source, self.target, self.size = source, target, size
        self.agent = fresh("reader")
        self.each = letters // senders
        # When each message was read, and the numbers that were read of each sender.
        self.arrivals: list[float] = []
        self.read: list[list[int]] = [[] for _ in range(senders)]
        self.began = time.monotonic()
        pool = ThreadPoolExecutor(1 + senders)
        self.tasks = [pool.submit(self._send, sender) for sender in range(senders)]
        self.tasks.append(pool.submit(self._read))
        pool.shutdown(wait=False)

    def _send(self, sender: int) -> None:
        node = Connection(self.source)
        for number in range(self.each):
            # Random text hardly compresses.
            text = b"%d %d " % (sender, number) + base64.b85encode(os.urandom(self.size))
            node.ask("POST", f"/v1/mail/{self.agent}@{self.target.name}", text[: self.size])

    def _read(self) -> None:
        node = Connection(self.target)
        while len(self.arrivals) < self.each * len(self.read):
            letters = node.ask("GET", f"/v1/inbox?agent={self.agent}&wait=true")["messages"]
            for letter in letters:
                sender, number, _ = letter["message"].split()
                self.read[int(sender)].append(int(number))
                self.arrivals.append(time.monotonic())
            if letters:
                node.ask("DELETE", f"/v1/inbox/{letters[-1]['id']}?agent={self.agent}")

    def finish(self) -> str | None:
        """Waits for the end. Returns a fault unless all have arrived once and in order."""
        for task in self.tasks:
            if error := task.exception():
                return f"after {len(self.arrivals)} messages: {error!r}"
        more = Connection(self.target).ask("GET", f"/v1/inbox?agent={self.agent}")["messages"]
        is_right = all(numbers == list(range(self.each)) for numbers in self.read)
        return None if is_right and not more else "messages came twice, or out of order"

    def longest_pause(self) -> float:
        return max(later - earlier for earlier, later in itertools.pairwise(self.arrivals))

    def rate(self) -> float:
        """Messages per second."""
        return len(self.arrivals) / (self.arrivals[-1] - self.began)
