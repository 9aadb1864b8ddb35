"""Watches and subscriptions."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import TypeVar

from pydantic import BaseModel
from pydantic_core import ValidationError, from_json

from ._client import Client
from ._connection import Call
from ._errors import MeshError, Missed

M = TypeVar("M", bound=BaseModel)

# An event with its call and size. Without JSON, it marks the end of the stream of that call.
Event = tuple[Call, bytes | None, int]


@asynccontextmanager
async def events(
    client: Client, model: type[M], path: str, **query: object
) -> AsyncIterator[AsyncIterator[M]]:
    stream = Events(client, model, client.head("GET", path, query))
    await stream.open()
    try:
        yield stream
    finally:
        stream.close()


def stream_ended() -> MeshError:
    return MeshError(
        "unreachable", "the stream was closed at the end of its `with` block", "open it again"
    )


def _missed(count: int) -> Missed:
    what = f"has skipped {count} items" if count else "may have skipped items"
    help = "keep reading, and after a watch list the keys again"
    return Missed("missed", f"the stream {what}", help, count=count)


class Events(AsyncIterator[M]):
    """A stream that resumes after a restart of the node.

    Unlike a generator, it goes on after an error, and after a read was cancelled.
    """

    def __init__(self, client: Client, model: type[M], head: str) -> None:
        self._client = client
        self._parse: Callable[[bytes], M] = model.__pydantic_validator__.validate_json
        self._head = head
        # The node sends no more than a window of events beyond those that were taken from here.
        self._queue: asyncio.Queue[Event | MeshError] = asyncio.Queue()
        self._call: Call | None = None
        self._last_id = b""
        self._resuming: asyncio.Task[None] | None = None
        self._has_failed = False
        self._is_closed = False

    async def open(self) -> None:
        position = f"\nlast-event-id: {self._last_id.decode()}" if self._last_id else ""
        self._call = await self._client.open_stream(self._head + position, self._receive)

    def close(self) -> None:
        self._is_closed = True
        self._queue.put_nowait(stream_ended())
        if self._resuming and not self._client.is_inherited:
            self._resuming.cancel()
        if self._call:
            self._call.connection.cancel(self._call)

    def _receive(self, call: Call, id: bytes, event: bytes | None, size: int) -> None:
        self._last_id = id or self._last_id
        if event:
            self._queue.put_nowait((call, event, size))
        elif event is not None:
            call.has_read(size)
        elif not self._is_closed:
            self._resuming = asyncio.create_task(self._resume())

    async def _resume(self) -> None:
        gap_is_reported = bool(self._last_id)
        try:
            await self.open()
        except MeshError as error:
            self._has_failed = True
            self._queue.put_nowait(error)
        else:
            if not gap_is_reported:
                self._queue.put_nowait(_missed(0))

    async def __anext__(self) -> M:
        if self._queue.empty():
            self._client.check_caller()
            if self._is_closed:
                raise stream_ended()
            if self._has_failed:
                self._has_failed = False
                self._resuming = asyncio.create_task(self._resume())
        item = await self._queue.get()
        if isinstance(item, MeshError):
            raise item
        call, text, size = item
        call.has_read(size)
        try:
            return self._parse(text or b"")
        except ValidationError:
            event = from_json(text or b"")
            if (count := event.get("missed", event.get("lagged"))) is None:
                raise
        raise _missed(count)
