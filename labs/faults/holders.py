"""Commands that hold a claim or a task for as long as a fault lasts."""

from __future__ import annotations

import fcntl
import itertools
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from labs.harness.waiting import TIMEOUT, require

from .history import Hold, now
from .node import Node

# It adds a byte to the file $1, and ends when the file $2 is no longer locked.
SCRIPT = 'echo >>"$1"; exec flock --shared "$2" true'

_numbers = itertools.count()


class _Holder:
    def __init__(self, kind: str, node: Node, options: Sequence[str], lock: Path) -> None:
        self.node = node
        self.options = options
        self.name = f"held{next(_numbers)}"
        self.starts = Path(f"/run/{self.name}")
        self.starts.touch()
        self.command = ["sh", "-c", SCRIPT, self.name, str(self.starts), str(lock)]
        self.hold = Hold(kind, node.name, now())
        self.over = threading.Event()
        job: Callable[[], None] = self._claim if kind == "claim" else self._task
        self.thread = threading.Thread(target=job, daemon=True)
        self.thread.start()

    def has_begun(self) -> bool:
        return self.starts.stat().st_size > 0

    def _claim(self) -> None:
        """Takes the claim again after a loss, so that each loss is counted."""
        words = ["claim", self.name, "--wait", "--lock", *self.options]
        while code := self.node.spawn("holders", words, self.command).wait():
            self.hold.losses.append(f"`claim` has ended with code {code} at {now():.1f} s")
            if self.over.wait(1):
                return

    def _task(self) -> None:
        add = {"tasks": [{"id": "held", "body": "", "attempts": 100, "limit_ms": 86_400_000}]}
        while self.node.ask("POST", f"queues/{self.name}", add)[0] != "ok":
            if self.over.wait(0.2):
                return
        words = ["work", self.name, "--until-empty", *self.options]
        code = self.node.spawn("holders", words, self.command).wait()
        while not (task := self.node.read(f"tasks/{self.name}/held")):
            time.sleep(0.2)
        ends = [attempt["end"] for attempt in task["history"]]
        starts = self.starts.stat().st_size
        if code or starts != 1 or ends != ["done"]:
            loss = f"`work` has ended with code {code} after {starts} starts and attempts {ends}"
            self.hold.losses += [loss] * max(1, starts - 1)


@contextmanager
def holding(nodes: list[Node], kinds: Sequence[str], *options: str) -> Iterator[None]:
    """Each node holds a `claim`, a `task` or both, with these options of `claim` and `work`.

    The history gets a `Hold` for each.
    """
    path = Path(f"/run/lock{next(_numbers)}")
    with open(path, "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        holders = [_Holder(kind, node, options, path) for node in nodes for kind in kinds]
        try:
            for holder in holders:
                require(f"{holder.node.name} gets a {holder.hold.kind}", holder.has_begun)
                holder.node.history.holds.append(holder.hold)
            yield
        finally:
            for holder in holders:
                holder.over.set()
            fcntl.flock(lock, fcntl.LOCK_UN)
    deadline = now() + 2 * TIMEOUT
    for holder in holders:
        holder.thread.join(max(0, deadline - now()))
        if holder.thread.is_alive():
            holder.hold.losses.append(f"no end {2 * TIMEOUT:.0f} s after that of its command")
