"""Clients that write, send and do tasks at a fixed rate, and count what is completed."""

import itertools
import os
import random
import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

from labs.harness.node import Node
from labs.harness.waiting import Failed

REQUEST_TIMEOUT = 30
KEYS, KEYS_AT_ONCE = 10_000, 20
# So many clients of a node share each kind of work, so that one slow answer does not stop it.
CLIENTS = 4


def ask(node: Node, method: str, path: str, body: object = None) -> Any:  # noqa: ANN401
    code, answer = node.request(method, path, body, REQUEST_TIMEOUT)
    if code != "ok":
        raise Failed(f"{method} {path.split('/')[0]}: {code}: {answer}")
    return answer


def read_inbox(node: Node) -> list[str]:
    """Removes the next messages, and returns their ids."""
    ids = [message["id"] for message in ask(node, "GET", "inbox")["messages"]]
    if ids:
        ask(node, "DELETE", f"inbox/{ids[-1]}")
    return ids


class Load:
    """The clients of `nodes`. Each node also sends one message a second to the node `slow`."""

    def __init__(self, nodes: dict[str, Node], slow: str) -> None:
        self.nodes, self.slow = nodes, slow
        self.counts: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self._numbers = itertools.count(1)
        self._lock = threading.Lock()
        self._over = threading.Event()
        self._threads: list[threading.Thread] = []

    def start(self, writes: float, messages: float, tasks: float) -> None:
        """Takes the rates a second of all nodes together."""
        for name in self.nodes:
            nodes = len(self.nodes)
            steps = [
                (self._send, CLIENTS * nodes / messages),
                (self._work, CLIENTS * nodes / tasks),
            ]
            steps *= CLIENTS
            steps.append((self._write, KEYS_AT_ONCE * nodes / writes))
            steps += [(self._read, 0.25), (self._send_to_slow, 1)]
            for step, period in steps:
                thread = threading.Thread(target=self._repeat, args=(step, name, period))
                thread.start()
                self._threads.append(thread)

    def stop(self) -> None:
        self._over.set()
        for thread in self._threads:
            thread.join()

    def completed(self) -> dict[str, int]:
        """The writes whose count all `nodes` have, the messages read, and the tasks finished."""
        writes = 0
        for name in self.nodes:
            seen = [ask(node, "GET", f"keys/written-{name}") for node in self.nodes.values()]
            writes += min(int(entry["value"]) for entry in seen)
        return {"writes": writes, "messages": self.counts["read"], "tasks": self.counts["tasks"]}

    def _repeat(self, step: Callable[[str], None], name: str, period: float) -> None:
        due = time.monotonic() + random.uniform(0, period)
        while not self._over.wait(max(0, due - time.monotonic())):
            try:
                step(name)
            except Failed as error:
                with self._lock:
                    self.errors[str(error)] += 1
            # A burst that made up for a long stall would hide it.
            due = max(due + period, time.monotonic() - 1)

    def _count(self, what: str, count: int = 1) -> None:
        with self._lock:
            self.counts[what] += count

    def _write(self, name: str) -> None:
        key = f"written-{name}"
        first = self.counts[key]
        numbers = range(first + 1, first + KEYS_AT_ONCE)
        entries = [[f"{name}/{number % KEYS}", os.urandom(50).hex()] for number in numbers]
        entries.append([key, str(first + KEYS_AT_ONCE)])
        ask(self.nodes[name], "POST", "keys", {"entries": entries})
        self._count(key, KEYS_AT_ONCE)

    def _send(self, name: str) -> None:
        receiver = random.choice([other for other in self.nodes if other != name])
        ask(self.nodes[name], "POST", f"mail/{receiver}", os.urandom(128).hex())

    def _send_to_slow(self, name: str) -> None:
        ask(self.nodes[name], "POST", f"mail/{self.slow}", os.urandom(128).hex())
        self._count("sent_to_slow")

    def _read(self, name: str) -> None:
        self._count("read", len(read_inbox(self.nodes[name])))

    def _work(self, name: str) -> None:
        node = self.nodes[name]
        ask(node, "POST", "queues/work", {"tasks": [{"body": os.urandom(50).hex()}]})
        take = {"nonce": next(self._numbers), "ttl_ms": 30_000, "wait_ms": 2_000}
        if task := ask(node, "POST", "attempts/work", take).get("task"):
            finish = {"action": "finish", "fence": task["fence"], "result": "done"}
            ask(node, "POST", f"tasks/work/{task['id']}", finish)
            self._count("tasks")
