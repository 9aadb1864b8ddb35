"""Tasks with dependencies, and the workers that do them during a run."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable
from random import Random
from typing import Any

from labs.harness.waiting import TIMEOUT, until

from .history import Call, now
from .mesh import Mesh
from .node import Node

QUEUE = "work"
WORKERS = 20
ADDED_AT_ONCE = 50
TTL = 2
# The share of the attempts that fail, that are abandoned, and whose result comes too late.
FAIL, ABANDON, LATE = 0.03, 0.002, 0.002
# The share of the tasks of which every attempt fails.
HOPELESS = 0.003
# How long the workers may need after the last fault.
DRAIN_TIMEOUT = 300

_nonces = itertools.count(1)


class Workload:
    """Adds `count` tasks evenly within `seconds`, so that each fault meets some."""

    def __init__(self, mesh: Mesh, count: int, seconds: float) -> None:
        self.mesh = mesh
        self.history = mesh.history
        self.count = count
        self.seconds = seconds
        self.over = threading.Event()
        self.threads: list[threading.Thread] = []

    def start(self) -> None:
        for number, job in enumerate([self._add, *[self._work] * WORKERS] if self.count else []):
            thread = threading.Thread(target=self._run, args=(job, number), daemon=True)
            self.threads.append(thread)
            thread.start()

    def _run(self, job: Callable[[Random, int], None], number: int) -> None:
        try:
            job(Random(f"{self.mesh.seed} tasks {number}"), number)
        except Exception as error:
            self.history.mishaps.append(f"the worker {number} failed: {error!r}")

    def _add(self, rng: Random, _: int) -> None:
        began = now()
        for first in range(0, self.count, ADDED_AT_ONCE):
            time.sleep(max(0, began + self.seconds * first / self.count - now()))
            tasks: list[dict[str, Any]] = []
            for number in range(first, min(first + ADDED_AT_ONCE, self.count)):
                earlier = range(max(0, number - 300), number)
                after = rng.sample(earlier, min(len(earlier), rng.choice([0, 0, 0, 1, 2])))
                body = "hopeless" if rng.random() < HOPELESS else "possible"
                tasks.append({"id": f"t{number}", "body": body, "after": [f"t{n}" for n in after]})
            request = (f"POST queues/{QUEUE}", {"tasks": tasks})
            while not rng.choice(self.mesh.members).call("task_add", *request).ok:
                if self.over.wait(0.2):
                    return
            self.history.added |= {task["id"]: task["after"] for task in tasks}

    def _work(self, rng: Random, number: int) -> None:
        # A repeated request may return what an earlier one with its nonce has taken.
        nonce, began = next(_nonces), now()
        while not self.over.is_set():
            members = self.mesh.members
            node = members[number % len(members)]
            request = {"nonce": nonce, "ttl_ms": 1000 * TTL, "wait_ms": 2000}
            code, answer = node.ask("POST", f"attempts/{QUEUE}", request)
            if code != "ok":
                self.over.wait(0.2)
            elif task := answer["task"]:
                seen = {"attempts": task["attempts"]}
                call = Call("task_take", node.name, began, now(), code, seen, task["id"])
                call.token = task["fence"]
                self.history.calls.append(call)
                self._attempt(node, task, rng.random())
                nonce, began = next(_nonces), now()

    def _attempt(self, node: Node, task: dict[str, Any], luck: float) -> None:
        name, fence = task["id"], task["fence"]
        if luck < ABANDON:
            return
        body = {"action": "finish", "fence": fence, "result": f"{name} {fence}"}
        if task["body"] == "hopeless" or luck > 1 - FAIL:
            body = {"action": "fail", "fence": fence, "error": "planned"}
        elif luck < ABANDON + LATE:
            # By then, another worker has had the task.
            time.sleep(TTL + 3)
        request = f"POST tasks/{QUEUE}/{name}"
        while not (self.over.is_set() or node.gone.is_set()):
            call = node.call(f"task_{body['action']}", request, body, name=name, token=fence)
            if call.ok or call.code == "lost":
                return
            time.sleep(0.2)

    def finish(self) -> None:
        """Waits until no task is left, and notes what became of each."""
        if not self.count:
            return
        founder = self.mesh.members[0]

        def is_empty() -> bool:
            counts = not self.threads[0].is_alive() and founder.read(f"queues/{QUEUE}")
            return bool(counts and not counts["waiting"] + counts["held"])

        if not until(is_empty, DRAIN_TIMEOUT):
            self.history.mishaps.append(f"tasks are left {DRAIN_TIMEOUT} s after the last fault")
        self.over.set()
        for thread in self.threads:
            thread.join()
        tasks: list[dict[str, Any]] = []

        def has_all() -> bool:
            after = tasks[-1]["number"] if tasks else 0
            page = founder.read(f"tasks?queue={QUEUE}&after={after}", TIMEOUT)
            tasks.extend(page or [])
            return bool(page == [])

        until(has_all)
        self.history.tasks = tasks
