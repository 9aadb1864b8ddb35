"""Tasks for a mesh whose copies diverge. Each node adds some and does fewer, so some always wait.

Each task is added by one request, and each result is unique, even if two sides grant one fence.
"""

from __future__ import annotations

import itertools
import time
from random import Random
from typing import Any

from labs.harness.waiting import TIMEOUT, require

from .clients import spawn
from .history import FinalTask, now
from .mesh import Mesh
from .node import Node
from .rules.backlog import result_of

# Both sides of a split do the tasks of this queue. Each node also has a queue that only it serves.
SHARED = "shared"
TTL = 3

_tokens = itertools.count(1)


class Backlog:
    """The clients of one node."""

    def __init__(self, mesh: Mesh, node: Node) -> None:
        self.node = node
        self.seed = mesh.seed
        self.history = mesh.history
        self.queues = [SHARED, *(member.name for member in mesh.members)]

    def start(self) -> None:
        self.node.writers += [spawn(self.node, self.seed, job) for job in (self.add, self.work)]

    def add(self, rng: Random) -> None:
        node = self.node
        while not node.quiet.wait(rng.uniform(0.2, 0.5)):
            queue, name = rng.choice([SHARED, *self.queues]), f"b{next(_tokens)}"
            request = {"tasks": [{"id": name, "body": name, "attempts": 100}]}
            node.call("backlog_add", f"POST queues/{queue}", request, name=f"{queue}/{name}")

    def work(self, rng: Random) -> None:
        node = self.node
        while not node.quiet.wait(rng.uniform(0.3, 0.6)):
            # A task that is done again before the merge would hide that its first result is lost.
            is_merging = any(one.healed <= now() <= one.merged for one in self.history.divergences)
            queue, token = rng.choice([SHARED, SHARED if is_merging else node.name]), next(_tokens)
            request = {"nonce": token, "ttl_ms": 1000 * TTL, "wait_ms": 0}
            take = node.call("backlog_take", f"POST attempts/{queue}", request, token=token)
            if take.ok and (task := take.answer["task"]):
                take.name, take.answer = f"{queue}/{task['id']}", {"fence": task["fence"]}
                time.sleep(rng.uniform(0, 0.1))
                body = {"action": "finish", "fence": task["fence"], "result": result_of(token)}
                line = f"POST tasks/{take.name}"
                node.call("backlog_finish", line, body, name=take.name, token=token)

    def note_final_tasks(self) -> None:
        self.history.backlog = {
            f"{queue}/{task['id']}": FinalTask(task["state"], _result(self.node, queue, task))
            for queue in self.queues
            for task in _list(self.node, queue)
        }


def _list(node: Node, queue: str) -> list[dict[str, Any]]:
    tasks: list[dict[str, Any]] = []

    def has_all() -> bool:
        after = tasks[-1]["number"] if tasks else 0
        code, page = node.ask("GET", f"tasks?queue={queue}&after={after}", timeout=TIMEOUT)
        tasks.extend(page if code == "ok" else [])
        return code == "not_found" or page == []

    require(f"{node.name} lists the queue {queue}", has_all, interval=0.05)
    return tasks


def _result(node: Node, queue: str, task: dict[str, Any]) -> str | None:
    """The result, or why it cannot be read."""
    if not task["result_file"]:
        result: str | None = task["result"] or task["error"]
        return result
    printed = node.run("task", "result", queue, task["id"], "--timeout", "5s")
    return printed.stderr if printed.returncode else printed.stdout
