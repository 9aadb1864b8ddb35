"""The answers of `reply(..., wait=False)` that the node has not confirmed yet."""

import asyncio
import time
from functools import partial

from ._client import Client, logger
from ._errors import MeshError

# A caller waits while so many answers or bytes are on their way. Both are below the limits of the
# connection, so that other calls go on.
MAX_ANSWERS, MAX_BYTES = 256, 1 << 20


class Answers:
    def __init__(self, client: Client) -> None:
        self._client = client
        self.pending = 0
        self._bytes = 0
        self._progress = asyncio.Event()

    async def send(self, path: str, body: bytes) -> None:
        self._client.check_caller()
        while self.pending >= MAX_ANSWERS or self._bytes >= MAX_BYTES:
            await self._wait_for_progress()
        self._client.check_open()

        try:
            if self._client.try_post(path, body, partial(self._end, len(body))):
                self.pending += 1
                self._bytes += len(body)
            else:
                await self._client.ask("POST", path, body, repeat="never")
        except MeshError as error:
            _warn(error)

    def _end(self, size: int, error: MeshError | None) -> None:
        self.pending -= 1
        self._bytes -= size
        if error:
            # This runs inside the connection, which a failing log handler must not interrupt.
            self._client.loop.call_soon(_warn, error)
        self._progress.set()

    async def _wait_for_progress(self) -> None:
        self._progress.clear()
        await self._progress.wait()

    async def drain(self) -> None:
        """Waits for the node's confirmations. Each request has a timeout."""
        self._client.check_caller()
        while self.pending:
            await self._wait_for_progress()

    async def drain_at_exit(self, timeout: float) -> None:
        """Runs on the keeper, and so cannot wait for an event of the program's loop."""
        deadline = time.monotonic() + timeout
        while self.pending and self._client.loop.is_running() and time.monotonic() < deadline:
            await asyncio.sleep(0.005)
        if self.pending:
            logger.warning("%d answers may not have been sent before the end", self.pending)


def _warn(error: MeshError) -> None:
    logger.warning("an answer was not sent: %s", error.message)
