"""What the process of a node uses, according to its line, its disk and Linux."""

from __future__ import annotations

import contextlib
import functools
import os
from pathlib import Path
from typing import NamedTuple

from labs.faults.node import Node
from labs.harness.wiring import run


class Usage(NamedTuple):
    # Bytes sent and received, with the headers of IP.
    traffic: float
    syncs: float
    # The voluntary context switches of all threads.
    wake_ups: float
    cpu_s: float


@functools.cache
def mount_proc() -> None:
    """Makes /proc show the processes of this run under the numbers that they have here."""
    run(["mount", "-t", "proc", "proc", "/proc"])


class Meter:
    """Counts from its creation. A thread that ends keeps the wake-ups of the last `read`."""

    def __init__(self, node: Node) -> None:
        mount_proc()
        self._node = node
        self._wake_ups: dict[str, int] = {}
        self._first = self._totals()

    def read(self) -> Usage:
        return Usage(*(a - b for a, b in zip(self._totals(), self._first, strict=True)))

    def _totals(self) -> Usage:
        node = self._node
        if (code := node.process.poll()) is not None:
            raise RuntimeError(f"{node.name} has ended with code {code}")
        process = Path(f"/proc/{node.process.pid}")
        for thread in (process / "task").iterdir():
            with contextlib.suppress(OSError):
                switches = (thread / "status").read_text().split("\nvoluntary_ctxt_switches:")[1]
                self._wake_ups[thread.name] = int(switches.split()[0])
        user, system = (process / "stat").read_text().rpartition(")")[2].split()[11:13]
        traffic = node.machine.line.traffic()
        return Usage(
            traffic.sent_bytes + traffic.received_bytes,
            node.machine.disk.syncs,
            sum(self._wake_ups.values()),
            (int(user) + int(system)) / os.sysconf("SC_CLK_TCK"),
        )
