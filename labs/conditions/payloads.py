"""A job whose bodies and results have every size at which a node stores them in another way."""

from __future__ import annotations

import itertools
import subprocess
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from labs.faults.node import Node
from labs.faults.workers import DRAIN_TIMEOUT
from labs.harness.waiting import TIMEOUT, until

from .lab import Lab

# Within a task, with the tasks, as a file, and above the limit of a request: each with its bounds.
SIZES = [1, 4_096, 4_097, 6_000, 32_768, 32_769, 131_072, 600_000, 3_000_000]
# The second queue gets its workers only at the end, so its bodies have to outlast the whole run.
QUEUE, LATE_QUEUE = "payloads", "late-payloads"
# A result is as long as its body, and depends on each of its bytes.
SWAP_CASE = ["tr", "A-Za-z", "a-zA-Z"]


class Added(NamedTuple):
    queue: str
    id: str
    body: str


class PayloadJob:
    """Each node has a `work` command, which stays through the restarts of that node."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        # Those that were acknowledged.
        self.added: list[Added] = []
        self._numbers = itertools.count()
        self._workers: list[subprocess.Popen[bytes]] = []

    def start_workers(self, queue: str = QUEUE) -> None:
        for node in self.lab.mesh.members:
            self._workers.append(node.spawn("workers", ["work", queue], SWAP_CASE))

    def add(self, node: Node) -> None:
        """Adds the next task. A node that restarts may refuse it."""
        number = next(self._numbers)
        size = SIZES[number % len(SIZES)]
        queue = LATE_QUEUE if number % 4 == 0 else QUEUE
        task = Added(queue, f"p{number}", self.lab.text(size + 4)[:size])
        if node.run("task", "add", queue, "--id", task.id, text=task.body).returncode == 0:
            self.added.append(task)

    def finish(self) -> None:
        """Waits for both queues, and compares each result at a random node."""
        lab = self.lab
        self.start_workers(LATE_QUEUE)
        if not until(lambda: self._is_empty(QUEUE) and self._is_empty(LATE_QUEUE), DRAIN_TIMEOUT):
            lab.outcome.violate("payload_job_ends", f"tasks are left after {DRAIN_TIMEOUT} s")

        for worker in self._workers:
            if (code := worker.poll()) is not None:
                lab.outcome.violate("payload_workers_stay", f"one has ended with code {code}")
            worker.terminate()
            worker.wait(TIMEOUT)

        readers = [lab.rng.choice(lab.mesh.members) for _ in self.added]
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(self._check_result, readers, self.added))

        for queue in (QUEUE, LATE_QUEUE):
            sizes = {len(task.body) for task in self.added if task.queue == queue}
            if missing := set(SIZES) - sizes:
                lab.outcome.violate("payloads_of_all_sizes", f"{queue} had none of {missing} bytes")
        lab.figure("payload_tasks", len(self.added))

    def _is_empty(self, queue: str) -> bool:
        counts = self.lab.mesh.members[0].read(f"queues/{queue}")
        return bool(counts and not counts["waiting"] + counts["held"])

    def _check_result(self, node: Node, task: Added) -> None:
        read = node.run("task", "result", task.queue, task.id)
        if read.stdout != task.body.swapcase():
            found = f"{len(read.stdout)} of {len(task.body)} bytes; {read.stderr.strip()}"
            self.lab.outcome.violate("payloads_stay", f"{task.id} at {node.name}: {found}")
