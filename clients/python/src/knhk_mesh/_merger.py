"""Lets the calls of one turn of the event loop share a request.

A shared request only reports successes. Every other call then sends its own request, which is
idempotent. So errors and retries need no second implementation.
"""

import asyncio
import math
import time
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
# For so many seconds after a shared request, its callers are expected to call again together.
BUSY_FOR = 0.1
# The smallest number of calls for which two pipelined requests are faster than one.
MIN_PIPELINED = 48
# A request that takes more seconds per call mostly waits for disks or the network. It is not
# split, because each half would wait for the commit of the other.
PIPELINED_TIME_PER_CALL = 0.00025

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
        self._requests: set[asyncio.Task[None]] = set()
        self._busy_until = -math.inf

    @property
    def is_busy(self) -> bool:
        """Whether a call should join. If the first went alone, all would wait for its commit."""
        return bool(self._requests) or time.monotonic() < self._busy_until

    def join(self, key: Hashable, send: Send, item: object, size: int = 0) -> asyncio.Future[Any]:
        """The answer for `item`, or None. Calls with equal keys use the `send` of the first."""
        key = (key, _trace.current())
        group = self._open.get(key)
        if group is None or len(group.calls) == MAX_ITEMS or group.size + size > MAX_BYTES:
            group = self._open[key] = _Group()
            request = self._loop.create_task(self._send(key, group, send))
            self._requests.add(request)
            request.add_done_callback(self._requests.discard)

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
                    sent_at = time.monotonic()
                    answers = await send([item for item, _ in calls]) if calls else []
                await self._resume([answered for _, answered in calls], answers, sent_at)
        finally:
            for _, answered in group.calls:
                if not answered.done():
                    answered.set_result(None)

    async def _resume(
        self, callers: list[asyncio.Future[Any]], answers: Sequence[object], sent_at: float
    ) -> None:
        now = time.monotonic()
        if len(answers) > 1:
            self._busy_until = now + BUSY_FOR

        # With all callers in one request, the program and the node would wait for each other in
        # turns. So the node gets the next request of one half before the other half runs.
        was_quick = now - sent_at <= len(answers) * PIPELINED_TIME_PER_CALL
        is_pipelined = was_quick and len(answers) >= MIN_PIPELINED and len(self._requests) == 1
        for index, (answered, answer) in enumerate(zip(callers, answers, strict=False)):
            if is_pipelined and index == len(answers) // 2:
                await asyncio.sleep(0)
            if not answered.done():
                answered.set_result(answer)
