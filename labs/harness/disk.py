"""A small disk in memory that can be slow, stalled or full. `disk.c` delays its syncs."""

from __future__ import annotations

import errno
import mmap
import shutil
import time
from pathlib import Path

from .native import compiled
from .wiring import run

# The places of the numbers that `disk.c` shares.
SYNC_NS, STALLED_UNTIL_NS, SYNCS = range(3)


class Disk:
    """The file system at `folder`. Only processes with the variables in `env` have slow syncs."""

    def __init__(self, name: str, size_mib: int) -> None:
        self.folder = Path(f"/run/disk-{name}")
        self.folder.mkdir()
        run(["mount", "-t", "tmpfs", "-o", f"size={size_mib}m,mode=700", "disk", str(self.folder)])
        shared = Path(f"/run/syncs-{name}")
        shared.write_bytes(bytes(3 * 8))
        with open(shared, "r+b") as file:
            self._numbers = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
        library = compiled("disk", "-shared", "-fPIC")
        self.env = {"LD_PRELOAD": str(library), "SLOW_DISK": str(shared)}

    @property
    def syncs(self) -> int:
        return self._numbers[SYNCS]

    def used_bytes(self) -> int:
        return shutil.disk_usage(self.folder).used

    def slow(self, sync_ms: float) -> None:
        self._numbers[SYNC_NS] = int(sync_ms * 1e6)

    def stall(self, seconds: float) -> None:
        """No sync ends for so long. This call does not wait."""
        self._numbers[STALLED_UNTIL_NS] = time.monotonic_ns() + int(seconds * 1e9)

    def fill(self) -> None:
        with open(self.folder / "filler", "ab", buffering=0) as filler:
            try:
                while True:
                    filler.write(bytes(1 << 20))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise

    def free(self) -> None:
        (self.folder / "filler").unlink()
