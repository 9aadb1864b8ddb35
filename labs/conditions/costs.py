"""What operations cost on a slow line, and what a node keeps of data that has gone.

These cases have no limits. They fail only if an operation does.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from labs.faults.history import now, say
from labs.faults.node import Node
from labs.harness.line import path
from labs.harness.node import memory_mb
from labs.harness.waiting import require

from .lab import Lab, nonces, succeed
from .usage import Meter, mount_proc

BATCH = 200
# How long a node gets to free what has gone.
CLEANUP = 90


def operations(lab: Lab, trials: int, round_trip_ms: int, loss_percent: int, sync_ms: int) -> None:
    """The time, syncs and traffic of each operation between two followers among three voters."""
    lab.shape, lab.sync_ms = path(round_trip_ms, loss_percent / 100, up_mbit=50), sync_ms
    nodes = lab.equals(3)
    _, ada, bob = lab.mesh.voters()

    def set_until_visible(number: int) -> None:
        succeed(ada, "PUT", f"keys/key{number}", lab.text(256))
        require("the key arrives", lambda: bob.read(f"keys/key{number}"), interval=0.002)

    def send_until_read(_: int) -> None:
        succeed(ada, "POST", f"mail/{bob.name}", lab.text(256))
        [letter] = succeed(bob, "GET", "inbox?wait=true")["messages"]
        succeed(bob, "DELETE", f"inbox/{letter['id']}")

    def claim(number: int) -> None:
        take = {"action": "take", "nonce": next(nonces), "ttl_ms": 3_600_000}
        succeed(ada, "POST", f"claims/claim{number}", take)

    def add_until_done(_: int) -> None:
        succeed(ada, "POST", "queues/work", {"tasks": [{"body": lab.text(256)}]})
        _do_task(bob, "done")

    def put_small_file(number: int) -> None:
        succeed(ada, "PUT", f"files/file{number}", lab.text(1000))

    for operation in (set_until_visible, send_until_read, claim, add_until_done, put_small_file):
        say(name := operation.__name__)
        meters, times = [Meter(node) for node in nodes], []
        for number in range(trials):
            began = now()
            operation(number)
            times.append(now() - began)
        time.sleep(1)
        usages = [meter.read() for meter in meters]
        lab.figure(f"{name}_median_ms", 1000 * statistics.median(times))
        lab.figure(f"{name}_syncs", sum(used.syncs for used in usages) / trials)
        # Each byte is counted where it is sent, and where it arrives.
        lab.figure(f"{name}_kb", sum(used.traffic for used in usages) / 2000 / trials)


def _do_task(node: Node, result: str) -> None:
    take = {"nonce": next(nonces), "ttl_ms": 30_000, "wait_ms": 10_000}
    task = succeed(node, "POST", "attempts/work", take)["task"]
    finish = {"action": "finish", "fence": task["fence"], "result": result}
    succeed(node, "POST", f"tasks/work/{task['id']}", finish)


def churn(lab: Lab, keys: int, tasks: int, files: int) -> None:
    """The disk space and memory of each node before, with and after keys, tasks and files."""
    nodes = lab.cloud_and_laptops()
    _, ada, bob = nodes
    mount_proc()

    def note(when: str) -> None:
        for node in nodes:
            disk = node.machine.disk.used_bytes()
            lab.figure(f"{node.name}_{when}_disk_mb", disk / 1e6)
            lab.figure(f"{node.name}_{when}_heap_mb", memory_mb(node.process.pid, "RssAnon"))

    def each(count: int, step: Callable[[int], object]) -> None:
        with ThreadPoolExecutor(32) as pool:
            list(pool.map(step, range(count)))

    note("before")
    say(f"{keys} keys, {tasks} tasks and {files} files")
    lab.write_keys(ada, keys)
    for first in range(0, tasks, BATCH):
        added = [{"body": lab.text(1000)} for _ in range(min(BATCH, tasks - first))]
        succeed(ada, "POST", "queues/work", {"tasks": added})
    each(tasks, lambda _: _do_task(bob, lab.text(1000)))
    lab.write_files(ada, files)
    note("full")
    say(f"deleting all, and waiting for {CLEANUP} s")
    each(keys, lambda number: succeed(ada, "DELETE", f"keys/key{number}"))
    each(files, lambda number: succeed(ada, "DELETE", f"files/file{number}"))
    if tasks:
        succeed(ada, "DELETE", "queues/work")
    time.sleep(CLEANUP)
    note("after")
