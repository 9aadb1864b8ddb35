"""Read-modify-write of a value under a lock, which the node holds while a stream is open."""

import asyncio
import inspect
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from pydantic_core import from_json

from ._client import YEAR, Client, escape, ms
from ._connection import Call
from ._errors import MeshError
from ._payloads import decode, to_data
from ._time import Duration, seconds
from ._values import BINARY, encode_json, plain_bytes
from .models import Data

# The node retries a commit through an election, for so many seconds beyond the usual timeout.
COMMIT_TIMEOUT = 20
# A conditional write also waits for the lock, and for the last write of another node.
CONDITION_TIMEOUT = 60

Edit = Callable[[Data | None], object]
"""Makes the new value of the current one, which is None if there is none."""
JsonEdit = Callable[[Any], object]
"""The same for decoded JSON."""

_is_editing = ContextVar("is_editing", default=False)


@contextmanager
def editing() -> Iterator[None]:
    """The updates in this block need no permit, because all may be held by their callers."""
    token = _is_editing.set(True)
    try:
        yield
    finally:
        _is_editing.reset(token)


class Update:
    """One call of `Mesh.update`. It alternates `begin` and `commit` until that has written."""

    def __init__(
        self, client: Client, key: Data, ttl: Duration | None, wait: Duration, is_json: bool
    ) -> None:
        self._client, self._key, self._is_json = client, key, is_json
        self._needs_permit, self._has_permit = not _is_editing.get(), False
        self._path = f"updates/{escape(key)}"
        self._ttl_ms = ms(ttl)
        self._deadline = time.monotonic() + min(seconds(wait), YEAR)
        self._call: Call | None = None
        self._id = ""

    async def _acquire_permit(self) -> None:
        permits = self._client.update_permits
        try:
            if permits.locked():
                await asyncio.wait_for(permits.acquire(), self._deadline - time.monotonic())
            else:
                await permits.acquire()
        except asyncio.TimeoutError:
            message = "other updates of this connection have used up the timeout"
            raise MeshError("busy", message, "make fewer at a time, or wait longer") from None
        self._has_permit = True

    async def begin(self) -> object:
        """Waits for the lock, and returns the value."""
        if self._needs_permit:
            await self._acquire_permit()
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
        value = decode(begun["value"])
        if value is None or not self._is_json:
            return value
        try:
            return from_json(value)
        except ValueError as error:
            raise ValueError(f"the value of {self._key!r} is not JSON: {error}") from None

    def _encode(self, value: object) -> bytes:
        if not self._is_json:
            if isinstance(value, (str, *BINARY)):
                return plain_bytes(value)
            raise TypeError(
                f"the function of `update` has returned a {type(value).__name__}, but its next "
                "call would get text: pass `json=True`"
            )
        if isinstance(value, BINARY):
            raise TypeError(
                "the function of `update` has returned bytes, which are not JSON-serialisable"
            )

        raw = encode_json(value)
        if raw == b"null":
            raise TypeError(
                f"the function of `update` has returned {value!r}, which is not JSON-serialisable"
            )
        return raw

    async def commit(self, value: object) -> object:
        """Writes `value`, and returns it as `begin` would. After None, the update begins again."""
        if value is None:
            raise TypeError("the function of `update` has returned None: return the new value")

        raw = self._encode(value)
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
        return from_json(raw) if self._is_json else to_data(raw)

    async def release(self) -> None:
        """Frees the lock, unless a commit has done that."""
        if self._call and not self._client.is_inherited:
            self._call.connection.cancel(self._call)
        self._call = None
        if self._has_permit:
            self._has_permit = False
            self._client.update_permits.release()

    async def run(self, function: JsonEdit) -> object:
        while True:
            try:
                current = await self.begin()
                with editing():
                    value = function(current)
                    if inspect.isawaitable(value):
                        value = await value
                if (written := await self.commit(value)) is not None:
                    return written
            finally:
                await self.release()
