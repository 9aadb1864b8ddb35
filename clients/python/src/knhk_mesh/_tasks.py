"""Work that lasts as long as a block."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any


class Background:
    """Runs `work` as a task during a block, once that has lasted for `after` seconds."""

    def __init__(self, work: Callable[[], Coroutine[Any, Any, None]], *, after: float = 0) -> None:
        self._work = work
        self._after = after
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(self._after, self._begin)

    def _begin(self) -> None:
        self._task = asyncio.create_task(self._work())

    async def __aexit__(self, *_: object) -> None:
        self._timer.cancel()
        # A cancellation can get lost if the timeout of `wait_for` ends at the same moment.
        while self._task and self._task.cancel():
            await asyncio.wait([self._task], timeout=0.1)
