"""A second queue, whose workers are `knhk-mesh work` with a command.

One worker is sound and stays, one is broken, and the others are stopped with SIGTERM and replaced
again and again. The output of the sound command passes a filter that outlasts the command.
"""

from __future__ import annotations

import itertools
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from random import Random

from labs.harness.waiting import TIMEOUT, until

from .history import Attempt, CommandTask, Span, now
from .mesh import Mesh
from .node import Node
from .rules.commands import BROKEN
from .workers import DRAIN_TIMEOUT

QUEUE = "commands"
STOPPED_WORKERS = 2
# The lines of a result: within 4 KiB, above it, and above the 64 KiB of a pipe.
LINES = [1, 1, 50, 50, 2_000, 15_000]
# It touches the file $1 when it begins, and prints what `rules.commands.expected` returns.
SOUND_SCRIPT = """
: > "$1"
lines=$(cat)
exec > >(sleep 0.2; head -c 100; sleep 0.2; cat)
seq "$lines"
sleep 0.1
echo "end of $KNHK_TASK"
"""
BROKEN_SCRIPT = "echo 'the tool is missing' >&2; exit 127"


class Commands:
    """Adds `count` tasks evenly within `seconds`."""

    def __init__(self, mesh: Mesh, count: int, seconds: float) -> None:
        self.mesh = mesh
        self.history = mesh.history
        self.count = count
        self.seconds = seconds
        self.lines: dict[str, int] = {}
        self.over = threading.Event()
        self.threads: list[threading.Thread] = []
        self._names = itertools.count()

    def start(self) -> None:
        jobs: list[Callable[[Random], None]] = [
            self._add,
            # These two share a node, so no fault leaves the broken one alone with the queue.
            lambda _: self._keep("steady", SOUND_SCRIPT),
            lambda _: self._keep(BROKEN, BROKEN_SCRIPT),
            *[self._stop_and_replace] * STOPPED_WORKERS,
        ]
        for number, job in enumerate(jobs if self.count else []):
            thread = threading.Thread(target=self._run, args=(job, number), daemon=True)
            self.threads.append(thread)
            thread.start()

    def _run(self, job: Callable[[Random], None], number: int) -> None:
        try:
            job(Random(f"{self.mesh.seed} commands {number}"))
        except Exception as error:
            self.history.mishaps.append(f"the thread {number} of the commands failed: {error!r}")

    def _add(self, rng: Random) -> None:
        began = now()
        for number in range(self.count):
            time.sleep(max(0, began + self.seconds * (number + 1) / self.count - now()))
            name, lines = f"c{number}", rng.choice(LINES)
            request = {"tasks": [{"id": name, "body": str(lines)}]}
            while rng.choice(self.mesh.members).ask("POST", f"queues/{QUEUE}", request)[0] != "ok":
                if self.over.wait(0.2):
                    return
            self.lines[name] = lines

    def _work(self, node: Node, name: str, script: str) -> subprocess.Popen[bytes]:
        options = ["work", QUEUE, "--as", name, "-j", "2", "--ttl", "10s"]
        return node.spawn("workers", options, ["bash", "-c", script, name, f"/run/{name}"])

    def _keep(self, name: str, script: str) -> None:
        while not self.over.is_set():
            node = self.mesh.members[0]
            worker = self._work(node, name, script)
            while not (self.over.wait(0.2) or node.gone.is_set()):
                pass
            if (code := worker.poll()) is not None and not node.gone.is_set():
                self.history.mishaps.append(f"the worker {name} ended with code {code}")
            worker.terminate()
            worker.wait(TIMEOUT)

    def _stop_and_replace(self, rng: Random) -> None:
        while not self.over.is_set():
            node = rng.choice([one for one in self.mesh.members if not one.is_guest])
            name = f"stopped{next(self._names)}"
            worker = self._work(node, name, SOUND_SCRIPT)
            self.over.wait(rng.uniform(1, 3))
            # The signal should meet a command that runs.
            begun = Path(f"/run/{name}")
            begun.unlink(missing_ok=True)
            until(begun.exists, 4)
            stop = Span("stop", [f"{name}@{node.name}"], now())
            worker.terminate()
            worker.wait(TIMEOUT)
            stop.ended = now()
            self.history.stops.append(stop)

    def finish(self) -> None:
        """Waits until no task is left, and notes what became of each."""
        if not self.count:
            return

        def is_empty() -> bool:
            counts = not self.threads[0].is_alive() and self.mesh.members[0].read(f"queues/{QUEUE}")
            return bool(counts and not counts["waiting"] + counts["held"])

        if not until(is_empty, DRAIN_TIMEOUT):
            self.history.mishaps.append(f"commands are left {DRAIN_TIMEOUT} s after the last fault")
        self.over.set()
        for thread in self.threads:
            thread.join()
        self.history.commands = [self._read(name, lines) for name, lines in self.lines.items()]

    def _read(self, name: str, lines: int) -> CommandTask:
        task = self.mesh.members[0].read(f"tasks/{QUEUE}/{name}", TIMEOUT)
        if task is None:
            return CommandTask(name, lines, "unknown", 0, 0, None, [])
        result = task["result"]
        if task["result_file"]:
            printed = self.mesh.members[0].run("task", "result", QUEUE, name)
            result = printed.stdout if printed.returncode == 0 else printed.stderr
        start_of_run = time.time() - now()
        attempts = []
        for one in task.get("history", []):
            began = one["started_ms"] / 1000 - start_of_run
            ended = began + (one["duration_ms"] or 0) / 1000
            attempts.append(Attempt(one["worker"], began, ended, one["end"], one["error"]))
        counts = task["attempts"], task["max_attempts"]
        return CommandTask(name, lines, task["state"], *counts, result, attempts)
