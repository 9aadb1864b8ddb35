"""A wall clock that can be wrong. `clock.c` shifts it, and the machine's own clock stays."""

from __future__ import annotations

import mmap
from pathlib import Path

from .native import compiled


class Clock:
    """The clock of the processes that have the variables in `env`."""

    def __init__(self, name: str) -> None:
        shared = Path(f"/run/clock-{name}")
        shared.write_bytes(bytes(8))
        with open(shared, "r+b") as file:
            self._offset = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
        library = compiled("clock", "-shared", "-fPIC")
        self.env = {"LD_PRELOAD": str(library), "WRONG_CLOCK": str(shared)}

    def set(self, ahead_s: int) -> None:
        """The clock is so far ahead of the right time at once, also in processes that run."""
        self._offset[0] = ahead_s
