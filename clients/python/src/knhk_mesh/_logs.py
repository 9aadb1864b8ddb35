"""The output of attempts: a worker writes it, and anybody reads or follows it."""

import codecs
import io
import threading
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ._client import Client, Json, escape, insist, long_poll, outlast
from ._payloads import decode, encode, to_bytes
from ._queues import OPEN_STATES
from .models import Log, LogChunk, Stream

# The bytes that a node keeps of each stream, and that it accepts in one request.
MAX_KEPT, MAX_CHUNK = 64 << 10, 32 << 10
STREAMS: tuple[Stream, Stream] = ("stdout", "stderr")


class LogWriter(io.TextIOBase):
    """One output of an attempt. It takes text and bytes from any thread, and never waits."""

    def __init__(self) -> None:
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

    def _unsent(self) -> list[tuple[int, bytes]]:
        """The pieces that the node lacks, with their offsets."""
        with self._lock:
            first = self._length - len(self._tail)
            starts = range(max(self._sent, first), self._length, MAX_CHUNK)
            return [(at, bytes(self._tail[at - first : at - first + MAX_CHUNK])) for at in starts]


class Output:
    """Both streams of an attempt."""

    def __init__(self, queue: str, id: str, fence: int) -> None:
        self.writers = {stream: LogWriter() for stream in STREAMS}
        self._path = _path("logs", queue, id)
        self._fence = fence

    async def send(self, client: Client, *, is_last: bool = False) -> None:
        """Sends what is new, and at the end all that is kept, as the node may have restarted."""
        for stream, writer in self.writers.items():
            if is_last:
                writer._sent = 0
            for offset, piece in writer._unsent():
                body = {"fence": self._fence, stream: {"offset": offset, "data": encode(piece)}}
                await client.ask("POST", self._path, body, patient=False)
                writer._sent = offset + len(piece)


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
async def follow(client: Client, queue: str, id: str) -> AsyncIterator[AsyncIterator[LogChunk]]:
    follower = Follower(client, queue, id)
    await follower.start()
    yield follower


class Follower(AsyncIterator[LogChunk]):
    """Reads the last attempt and all later ones. It goes on after an error or a cancellation."""

    def __init__(self, client: Client, queue: str, id: str) -> None:
        self._client = client
        self._log_path, self._task_path = _path("logs", queue, id), _path("tasks", queue, id)
        self._chunks: deque[LogChunk] = deque()
        self._begin(0)

    def _begin(self, fence: int) -> None:
        self._fence = fence
        self._has_ended = False
        self._offsets: dict[str, int] = dict.fromkeys(STREAMS, 0)
        # A chunk may end in the middle of a character.
        self._decoders = {it: codecs.getincrementaldecoder("utf-8")("replace") for it in STREAMS}

    async def start(self) -> None:
        self._add(await insist(self._client, "GET", self._log_path))

    def _add(self, found: Json) -> None:
        self._fence, self._has_ended = found["fence"], found["ended"]
        for stream in STREAMS:
            offset, data = found[stream]["offset"], to_bytes(decode(found[stream]["data"]))
            if data:
                text = self._decoders[stream].decode(data, final=self._has_ended)
                skipped = offset - self._offsets[stream]
                self._offsets[stream] = offset + len(data)
                self._chunks.append(
                    LogChunk(
                        attempt=found["attempt"],
                        stream=stream,
                        text=text,
                        data=data,
                        skipped=skipped,
                    )
                )

    async def __anext__(self) -> LogChunk:
        while not self._chunks:
            if self._fence and not self._has_ended:
                position = {"fence": self._fence, **self._offsets}
                self._add(await long_poll(self._client, self._log_path, **position))
                continue
            task = await outlast(lambda: insist(self._client, "GET", self._task_path))
            fences = [it["fence"] for it in task.get("history") or []] + [task["fence"]]
            if later := [fence for fence in fences if fence > self._fence]:
                self._begin(min(later))
            elif task["state"] in OPEN_STATES:
                await long_poll(self._client, self._task_path, fence=self._fence)
            else:
                raise StopAsyncIteration
        return self._chunks.popleft()
