"""Names the one task that holds up a `map`, which gives its results in order."""

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from ._client import Client, logger
from ._completions import read
from ._errors import MeshError
from ._queues import OPEN_STATES

# A wait is examined after so many seconds, and then whenever its time has doubled.
FIRST_CHECK = 4.0
# What counts as a usual wait before the first result, in seconds.
FIRST_RESULT = 30.0


class Stragglers:
    def __init__(self, client: Client, queue: str, unread: Sequence[str]) -> None:
        """The map keeps the ids for which it waits in `unread`."""
        self._client, self._queue, self._unread = client, queue, unread
        self._longest_wait = 0.0

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Logs one warning if the block waits unusually long for the first unread task."""
        began = time.monotonic()
        watching = asyncio.create_task(self._watch(began))
        try:
            yield
        finally:
            watching.cancel()
            self._longest_wait = max(self._longest_wait, time.monotonic() - began)

    async def _watch(self, began: float) -> None:
        while not self._client.is_stopping:
            await asyncio.sleep(max(FIRST_CHECK, time.monotonic() - began))
            # The wait itself reports an outage.
            with suppress(MeshError):
                if warning := await self._describe(time.monotonic() - began):
                    logger.warning("%s", warning)
                    return

    async def _describe(self, waited: float) -> str | None:
        client, queue, id = self._client, self._queue, self._unread[0]
        last = await read(client, queue, self._unread[-1])
        is_overtaken = last is not None and last["state"] not in OPEN_STATES
        if not is_overtaken and waited < 2 * (self._longest_wait or FIRST_RESULT):
            return None

        # What keeps a task from its first attempt concerns the whole queue: see `_stalls`.
        task = await read(client, queue, id)
        if task is None or task["state"] not in OPEN_STATES or not task["holder"]:
            return None
        state = f"runs at {task['holder']}" if task["state"] == "held" else "waits to run again"
        return (
            f"waiting: the map has waited {waited:.0f} s for the task {id}, which {state}: "
            f"see `knhk-mesh task show {queue} {id}`"
        )
