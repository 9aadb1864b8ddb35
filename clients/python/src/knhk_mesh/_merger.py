"""Lets the calls of one turn of the event loop share a request.

A shared request only reports successes. Every other call then sends its own request, which is
idempotent. So errors, retries and older nodes need no second implementation.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from . import _trace
from ._errors import MeshError

# The limits of one shared request.
MAX_ITEMS, MAX_BYTES = 256, 40_000
# Further shared requests queue, because a node limits the requests of a connection.
MAX_IN_FLIGHT = 32

Send = Callable[[list[Any]], Awaitable[Sequence[object]]]
"""Sends items, and returns an answer or None for each. It may leave out the last ones."""


@dataclass
class _Group:
    calls: list[tuple[object, asyncio.Future[Any]]] = field(default_factory=list)
    size: int = 0


class Merger:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._open: dict[Hashable, _Group] = {}
        self._permits = asyncio.Semaphore(MAX_IN_FLIGHT)
        self.requests: set[asyncio.Task[None]] = set()

    def join(self, key: Hashable, send: Send, item: object, size: int = 0) -> asyncio.Future[Any]:
        """The answer for `item`, or None. Calls with equal keys use the `send` of the first."""
        key = (key, _trace.current())
        group = self._open.get(key)
        if group is None or len(group.calls) == MAX_ITEMS or group.size + size > MAX_BYTES:
            group = self._open[key] = _Group()
            request = self._loop.create_task(self._send(key, group, send))
            self.requests.add(request)
            request.add_done_callback(self.requests.discard)

        answered: asyncio.Future[Any] = asyncio.Future(loop=self._loop)
        group.calls.append((item, answered))
        group.size += size
        return answered

    async def _send(self, key: Hashable, group: _Group, send: Send) -> None:
        if self._open.get(key) is group:
            del self._open[key]

        try:
            with suppress(MeshError):
                async with self._permits:
                    calls = [it for it in group.calls if not it[1].cancelled()]
                    answers = await send([item for item, _ in calls]) if calls else []
                for (_, answered), answer in zip(calls, answers, strict=False):
                    if not answered.done():
                        answered.set_result(answer)
        finally:
            for _, answered in group.calls:
                if not answered.done():
                    answered.set_result(None)
