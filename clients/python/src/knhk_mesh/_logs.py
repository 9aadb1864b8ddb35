"""The output of attempts: a worker writes it, and anybody reads or follows it."""

import asyncio
import io
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from pydantic_core import from_json

from ._client import Client, Json, escape, insist, outlast
from ._connection import Call
from ._errors import MeshError
from ._payloads import decode, encode, to_bytes
from ._streams import stream_ended
from .models import Log, LogChunk, Stream

# The bytes that a node keeps of each stream, and that it accepts in one request.
MAX_KEPT, MAX_CHUNK = 1 << 20, 32 << 10
# How often output is sent to the node without a flush.
INTERVAL = 0.25
STREAMS: tuple[Stream, Stream] = ("stdout", "stderr")


class LogWriter(io.TextIOBase):
    """One output of an attempt. It takes text and bytes from any thread, and never waits."""

    def __init__(self, on_flush: Callable[[], None]) -> None:
        self._on_flush = on_flush
        self._lock = threading.RLock()
        self._tail = bytearray()
        self._length = 0
        self._sent = 0

    def writable(self) -> bool:
        return True

    def write(self, data: str | bytes) -> int:
        raw = data.encode(errors="backslashreplace") if isinstance(data, str) else memoryview(data)
        with self._lock:
            self._tail += raw[-MAX_KEPT:]
            del self._tail[:-MAX_KEPT]
            self._length += len(raw)
        return len(data)

    def flush(self) -> None:
        """Sends what was written to the node now, without waiting for that."""
        if self._sent < self._length:
            self._on_flush()

    def _pieces(self, is_all: bool) -> list[tuple[int, bytes]]:
        """The pieces that the node lacks, or all that are kept, with their offsets."""
        with self._lock:
            first = self._length - len(self._tail)
            sent = max(self._sent, first)
            if is_all and len(self._tail) <= MAX_CHUNK:
                sent = first

            starts = list(range(sent, self._length, MAX_CHUNK))
            if is_all:
                # A node takes an earlier piece only if it touches what the node has.
                starts += reversed(range(first, sent, MAX_CHUNK))
            return [(at, bytes(self._tail[at - first : at - first + MAX_CHUNK])) for at in starts]


class Output:
    """Both streams of an attempt. `loop` is the one on which `send_while` runs."""

    def __init__(self, queue: str, id: str, fence: int, loop: asyncio.AbstractEventLoop) -> None:
        self.writers = {stream: LogWriter(self._flush) for stream in STREAMS}
        self._path = _path("logs", queue, id)
        self._fence = fence
        self._loop = loop
        self._is_due = asyncio.Event()

    def _flush(self) -> None:
        # A file is also flushed when it is collected, and the loop may be closed by then.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._is_due.set)

    async def send_while(self, client: Client, is_running: Callable[[], bool]) -> None:
        """Sends new output after each flush, and a few times a second."""
        while True:
            timer = self._loop.call_later(INTERVAL, self._is_due.set)
            await self._is_due.wait()
            timer.cancel()
            self._is_due.clear()
            if not is_running():
                return
            try:
                await self.send(client)
            except MeshError:
                await asyncio.sleep(INTERVAL)

    async def send(self, client: Client, *, is_last: bool = False) -> None:
        """Sends what is new, and at the end all that is kept, as the node may have restarted."""
        for stream, writer in self.writers.items():
            for offset, piece in writer._pieces(is_last):
                body = {"fence": self._fence, stream: {"offset": offset, "data": encode(piece)}}
                await client.ask("POST", self._path, body, patient=False)
                writer._sent = max(writer._sent, offset + len(piece))


def _path(route: str, queue: str, id: str) -> str:
    return f"{route}/{escape(queue)}/{escape(id)}"


async def read(client: Client, queue: str, id: str, fence: int) -> Log:
    found = await insist(client, "GET", _path("logs", queue, id), fence=fence)
    return Log(
        attempt=found["attempt"],
        fence=found["fence"],
        ended=found["ended"],
        stdout_bytes=to_bytes(decode(found["stdout"]["data"])),
        stderr_bytes=to_bytes(decode(found["stderr"]["data"])),
        stdout_skipped=found["stdout"]["offset"],
        stderr_skipped=found["stderr"]["offset"],
    )


@asynccontextmanager
async def follow(
    client: Client, queue: str, id: str, after: str | None, tree: bool
) -> AsyncIterator[AsyncIterator[LogChunk]]:
    follower = Follower(client, _path("streams", queue, id), after, tree)
    try:
        await outlast(follower.open)
        yield follower
    finally:
        follower.close()


class Follower(AsyncIterator[LogChunk]):
    """Reads the events of the node, and asks again from the last one if they break off.

    Unlike a generator, it goes on after an error, and after a read was cancelled.
    """

    def __init__(self, client: Client, path: str, after: str | None, tree: bool) -> None:
        self._client = client
        self._path = path
        self._cursor = after or None
        self._tree = tree
        self._call: Call | None = None
        # The events of that call with their sizes. One without JSON marks the end of the call.
        self._events: asyncio.Queue[tuple[bytes | None, int]] = asyncio.Queue()
        self._has_ended = False
        self._is_closed = False

    async def open(self) -> None:
        # A call that has failed to open must not reach the queue of the next one.
        events = self._events = asyncio.Queue()

        def receive(_call: Call, _id: bytes, event: bytes | None, size: int) -> None:
            events.put_nowait((event, size))

        head = self._client.head("GET", self._path, {"after": self._cursor, "tree": self._tree})
        self._call = await self._client.open_stream(head, receive)
        if self._is_closed:
            self.close()

    def close(self) -> None:
        self._is_closed = True
        self._events.put_nowait((None, 0))
        if self._call:
            self._call.connection.cancel(self._call)

    async def __anext__(self) -> LogChunk:
        while not self._has_ended:
            self._client.check_caller()
            if self._is_closed:
                raise stream_ended()
            if self._call is None:
                await outlast(self.open)
                continue

            text, size = await self._events.get()
            if text is None:
                self._call = None
                continue
            self._call.has_read(size)
            event = from_json(text)
            self._cursor = event["cursor"]
            if event["kind"] != "end":
                return _to_chunk(event)
            self._has_ended = True
        raise StopAsyncIteration


def _to_chunk(event: Json) -> LogChunk:
    data = to_bytes(decode(event.get("data", "")))
    return LogChunk(
        kind=event["kind"],
        cursor=event["cursor"],
        queue=event["queue"],
        id=event["id"],
        fence=event["fence"],
        attempt=event["attempt"],
        stream=event.get("stream", "stdout"),
        text=data.decode(errors="replace"),
        data=data,
        skipped=event.get("skipped", 0),
        reason=event.get("reason"),
    )
