"""Watches, subscriptions and the inbox."""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TypeVar

from pydantic import BaseModel
from pydantic_core import from_json

from ._client import Client, Json, escape, ms
from ._connection import Call
from ._errors import MeshError, Missed
from .models import Letter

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


def _ended() -> MeshError:
    return MeshError("unreachable", "the stream has ended with its block", "open it again")


def _missed(count: int) -> Missed:
    what = f"has skipped {count} items" if count else "may have skipped items"
    help = "read on, and after a watch list the keys again"
    return Missed("missed", f"the stream {what}", help, count=count)


class Events(AsyncIterator[M]):
    """A stream that resumes after a restart of the node.

    Unlike a generator, it goes on after an error, and after a read was cancelled.
    """

    def __init__(self, client: Client, model: type[M], head: str) -> None:
        self._client = client
        self._model = model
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
        self._call, _ = await self._client.send(self._head + position, on_event=self._receive)

    def close(self) -> None:
        self._is_closed = True
        self._queue.put_nowait(_ended())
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
        gap_is_reported = bool(self._last_id) and self._client.is_current
        try:
            await self.open()
        except MeshError as error:
            self._has_failed = True
            self._queue.put_nowait(error)
        else:
            if not (gap_is_reported and self._client.is_current):
                self._queue.put_nowait(_missed(0))

    async def __anext__(self) -> M:
        if self._queue.empty():
            self._client.check_caller()
            if self._is_closed:
                raise _ended()
            if self._has_failed:
                self._has_failed = False
                self._resuming = asyncio.create_task(self._resume())
        item = await self._queue.get()
        if isinstance(item, MeshError):
            raise item
        call, text, size = item
        call.has_read(size)
        event = from_json(text or b"")
        if (count := event.get("missed", event.get("lagged"))) is not None:
            raise _missed(count)
        return self._model.model_validate(event)


class Inbox(AsyncIterator[Letter]):
    """One consumer of an inbox. The node leases it one letter at a time, exclusively."""

    def __init__(self, client: Client, wait: float) -> None:
        self._client = client
        self._wait = wait
        self._queue: asyncio.Queue[Event] = asyncio.Queue()
        self._call: Call | None = None
        self._read: Letter | None = None
        self._reading = asyncio.Lock()
        self._is_closed = False

    async def __anext__(self) -> Letter:
        self._client.check_caller()
        async with self._reading:
            if self._is_closed:
                raise _ended()
            await self.remove_read()
            found = await (self._take() if self._client.is_current else self._peek())
            if found is None:
                raise StopAsyncIteration
            self._read = Letter.model_validate(found)
            return self._read

    async def remove_read(self) -> None:
        if self._read and not self._client.is_inherited:
            only = self._client.is_current or None
            await self._client.ask("DELETE", f"inbox/{escape(self._read.id)}", only=only)
            self._read = None

    def close(self) -> None:
        self._is_closed = True
        if self._call:
            # This wakes a reader that still waits.
            self._queue.put_nowait((self._call, None, 0))
        self._give_back()

    def _give_back(self) -> None:
        """Ends the stream, so that others get a letter that was not removed."""
        if self._call:
            self._call.connection.cancel(self._call)
            self._call = None

    def _receive(self, call: Call, id: bytes, event: bytes | None, size: int) -> None:
        call.has_read(size)
        if event != b"":
            self._queue.put_nowait((call, event, size))

    async def _take(self) -> Json:
        while not self._is_closed:
            if self._call is None:
                idle_ms = None if self._wait == math.inf else ms(max(self._wait, 0))
                head = self._client.head("GET", "inbox/stream", {"idle_ms": idle_ms})
                self._call, _ = await self._client.send(head, on_event=self._receive)
                continue
            call, text, _ = await self._queue.get()
            if call is not self._call:
                continue
            if text is None or not call.connection.is_open:
                # The node has released the letter that it leased on this stream.
                self._give_back()
                continue
            event = from_json(text)
            if "idle" in event:
                self._give_back()
                return None
            return event
        self._give_back()
        raise _ended()

    async def _peek(self) -> Json:
        """A node of release 0.1.0 shows each consumer the same letters."""
        unread = await self._client.ask("GET", "inbox", waiting=self._wait, wait=self._wait > 0)
        return next(iter(unread["messages"]), None)
