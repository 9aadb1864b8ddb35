"""The nodes of the lab, their common clock, and what they cost."""

from __future__ import annotations

import contextlib
import mmap
import time
from pathlib import Path
from typing import Any

from ..harness.native import compiled
from ..harness.node import Node, environment_in
from ..harness.waiting import TIMEOUT, Failed

ROOT = Path("/run")
# A request that fails so has had no effect. After a night, links and leaders are found anew.
REFUSALS = {"busy", "no_majority", "partitioned", "wrong_clock", "starting"}


class Calendar:
    """The clocks of the processes that have the variables in `env`."""

    def __init__(self) -> None:
        shared = ROOT / "skipped-time"
        shared.write_bytes(bytes(8))
        with open(shared, "r+b") as file:
            self._skipped = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
        library = compiled("skip", "-shared", "-fPIC")
        self.env = {"LD_PRELOAD": str(library), "SKIPPED_TIME": str(shared)}

    def skip_day(self) -> None:
        self._skipped[0] += 24 * 3600


class Machine(Node):
    def __init__(self, binary: Path, calendar: Calendar, name: str, port: int = 0) -> None:
        self.name = name
        self.home = ROOT / name
        self.home.mkdir()
        self.options = ["--name", name, "--bind", f"127.0.0.1:{port}"]
        env = environment_in(self.home) | calendar.env
        super().__init__(binary, self.home / "data", env=env, log=self.home / "log")

    def ask(self, method: str, path: str, body: object = None) -> Any:  # noqa: ANN401
        deadline = time.monotonic() + TIMEOUT
        while True:
            code, answer = self.request(method, path, body, TIMEOUT)
            if code == "ok":
                return answer
            if code not in REFUSALS or time.monotonic() > deadline:
                raise Failed(f"{method} {path} at {self.name}: {code}: {answer}")
            time.sleep(0.05)

    def cpu_ms(self) -> float:
        """Of all threads. The id is that which `clock_getcpuclockid` gives on Linux."""
        return time.clock_gettime(~self.process.pid << 3 | 2) * 1000

    def disk_mb(self) -> float:
        blocks = 0
        for path in (self.home / "data").rglob("*"):
            # The node may delete a file meanwhile.
            with contextlib.suppress(FileNotFoundError):
                blocks += path.stat().st_blocks
        return blocks * 512 / 1e6
