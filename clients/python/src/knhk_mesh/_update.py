"""Read-modify-write of a value under a lock, which the node holds while a stream is open."""

import asyncio
import inspect
import math
import time
from collections.abc import Callable

from pydantic_core import from_json

from ._client import YEAR, Client, escape, ms
from ._connection import Call
from ._errors import MeshError
from ._payloads import decode, to_bytes, to_data
from ._time import Duration, seconds
from ._values import encode_plain
from .models import Data

# The node retries a commit through an election, for so many seconds beyond the usual timeout.
COMMIT_TIMEOUT = 20

Edit = Callable[[Data | None], object]
"""Makes the new value of the current one, which is None if there is none."""


class Update:
    """One call of `Mesh.update`. It alternates `begin` and `commit` until that has written."""

    def __init__(self, client: Client, key: Data, ttl: Duration | None, wait: Duration) -> None:
        self._client = client
        self._path = f"updates/{escape(key)}"
        self._ttl_ms = ms(ttl)
        self._deadline = time.monotonic() + min(seconds(wait), YEAR)
        self._call: Call | None = None
        self._id = ""

    async def begin(self) -> Data | None:
        """Waits for the lock, and returns the value."""
        events: asyncio.Queue[bytes | None] = asyncio.Queue()
        event = None
        # The stream ends without an event if the node stops.
        while event is None:
            waiting = max(1, math.ceil(self._deadline - time.monotonic()))
            head = f"{self._client.head('GET', self._path, {})}\nprefer: wait={waiting}"
            self._call = await self._client.open_stream(
                head, lambda _call, _id, event, _size: events.put_nowait(event), waiting=waiting
            )
            event = await events.get()

        begun = from_json(event)
        self._id = begun["id"]
        return decode(begun["value"])

    async def commit(self, value: object) -> Data | None:
        """Writes `value`, and returns it as `get` would. After None, the update begins again."""
        if value is None:
            raise TypeError("the function of `update` has returned None: return the new value")

        raw = to_bytes(encode_plain(value))
        try:
            await self._client.ask(
                "PUT",
                self._path,
                raw,
                repeat="never",
                waiting=COMMIT_TIMEOUT,
                id=self._id,
                ttl_ms=self._ttl_ms,
            )
        except MeshError as error:
            if error.code != "lost" or time.monotonic() >= self._deadline:
                raise
            return None
        return to_data(raw)

    async def release(self) -> None:
        """Frees the lock, unless a commit has done that."""
        if self._call and not self._client.is_inherited:
            self._call.connection.cancel(self._call)
        self._call = None

    async def run(self, function: Edit) -> Data:
        while True:
            try:
                value = function(await self.begin())
                if inspect.isawaitable(value):
                    value = await value
                if (written := await self.commit(value)) is not None:
                    return written
            finally:
                await self.release()
