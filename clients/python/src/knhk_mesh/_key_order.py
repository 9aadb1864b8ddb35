"""Keeps the order of a client's calls that add tasks with the same key (ADR 0164).

Otherwise an upload or a retry would let a later call overtake.
"""

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager


class KeyOrder:
    def __init__(self) -> None:
        # For each queue and key, the calls that have not ended, the oldest first.
        self._lines: dict[tuple[str, str], OrderedDict[asyncio.Event, None]] = {}

    @asynccontextmanager
    async def turn(self, queue: str, keys: Iterable[str | None]) -> AsyncIterator[None]:
        """A call joins the lines of all its keys at once, so no two calls wait for each other."""
        names = {(queue, key) for key in keys if key is not None}
        advanced = asyncio.Event()
        for name in names:
            self._lines.setdefault(name, OrderedDict())[advanced] = None

        try:
            for name in names:
                while next(iter(self._lines[name])) is not advanced:
                    advanced.clear()
                    await advanced.wait()
            yield
        finally:
            for name in names:
                line = self._lines[name]
                del line[advanced]
                if line:
                    next(iter(line)).set()
                else:
                    del self._lines[name]
