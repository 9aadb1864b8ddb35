"""The buffer of `publish(..., wait=False)`, and the task that sends it in batches (ADR 0101)."""

import asyncio
import time
from binascii import b2a_base64
from collections import deque
from contextvars import Context
from typing import NamedTuple

from . import _trace
from ._client import MAX_BODY, Client, escape, logger
from ._errors import MeshError

# The most entries in one request.
MAX_BATCH = 256
# A publisher waits while the buffer has so many messages or bytes.
MAX_MESSAGES, MAX_BYTES = 1_024, 1 << 20
# In base64, so many bytes fit into one request.
BATCH_BYTES = MAX_BODY // 2
# The errors that a single message can cause. The node has then published only those in `written`.
REFUSALS = {"too_large", "key_length", "topic_name", "denied", "usage"}
ENTRY = b'[{"base64":"%b"},{"base64":"%b"}]'


class Buffered(NamedTuple):
    topic: bytes
    content: bytes
    traceparent: str | None


class Publisher:
    """Has one request in flight at a time, which keeps the order of the messages."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._buffer: deque[Buffered] = deque()
        self._bytes = 0
        self._added = 0
        # How many of the added messages are published or have failed.
        self._ended = 0
        self._progress = asyncio.Event()
        self._sending: asyncio.Task[None] | None = None
        self._error: MeshError | None = None
        self._failed = 0

    @property
    def pending(self) -> int:
        return self._added - self._ended

    async def add(self, topic: bytes, content: bytes) -> None:
        self._client.check_caller()
        while len(self._buffer) >= MAX_MESSAGES or self._bytes >= MAX_BYTES:
            await self._wait_for_progress()
        self._client.check_open()
        self._buffer.append(Buffered(topic, content, _trace.current()))
        self._bytes += len(topic) + len(content)
        self._added += 1
        self._start()

    def _start(self) -> None:
        if self._sending is None or self._sending.done():
            # An empty context, so that only the trace of each message applies.
            self._sending = Context().run(self._client.loop.create_task, self.send(self._client))

    async def _wait_for_progress(self) -> None:
        self._start()
        self._progress.clear()
        await self._progress.wait()

    async def drain(self) -> None:
        """Waits for the messages that were added before this call."""
        self._client.check_caller()
        added = self._added
        while self._ended < added:
            await self._wait_for_progress()

    async def flush(self) -> None:
        await self.drain()
        if error := self._error:
            error.details["failed"], self._error, self._failed = self._failed, None, 0
            raise error

    async def drain_at_exit(self, spare: Client, timeout: float) -> None:
        """Runs on the keeper. Sends the rest itself if the program's event loop has stopped."""
        deadline = time.monotonic() + timeout
        while self.pending and self._client.loop.is_running() and time.monotonic() < deadline:
            await asyncio.sleep(0.005)
        if self._buffer and not self._client.loop.is_running():
            self._progress = asyncio.Event()
            sending = asyncio.create_task(self.send(spare))
            await asyncio.wait([sending], timeout=deadline - time.monotonic())
            sending.cancel()
        if self.pending:
            logger.warning("%d messages may not have been published before the end", self.pending)

    async def send(self, client: Client) -> None:
        while self._buffer:
            batch = self._take_batch()
            try:
                with _trace.trace(batch[0].traceparent):
                    await self._send_batch(client, batch)
            except asyncio.CancelledError:
                message = "the event loop has cancelled the request"
                self._fail(MeshError("failed", message, "call `flush` before its end"), len(batch))
                raise
            except Exception as cause:
                message = f"the request has failed: {cause!r}"
                error = MeshError("failed", message, "publish the messages again")
                error.__cause__ = cause
                self._fail(error, len(batch))
            finally:
                self._ended += len(batch)
                self._progress.set()

    def _take_batch(self) -> list[Buffered]:
        batch: list[Buffered] = []
        size, traceparent = 0, self._buffer[0].traceparent
        while self._buffer and len(batch) < MAX_BATCH:
            topic, content, parent = self._buffer[0]
            length = len(topic) + len(content)
            if batch and (size + length > BATCH_BYTES or parent != traceparent):
                break
            size += length
            batch.append(self._buffer.popleft())
        self._bytes -= size
        return batch

    async def _send_batch(self, client: Client, batch: list[Buffered]) -> None:
        if len(batch) > 1:
            entries = b",".join(
                ENTRY % (b2a_base64(topic, newline=False), b2a_base64(content, newline=False))
                for topic, content, _ in batch
            )
            try:
                await client.ask("POST", "topics", b'{"entries":[%b]}' % entries, repeat="never")
                return
            except MeshError as error:
                written = set(error.details.get("written", ()))
                batch = [it for index, it in enumerate(batch) if index not in written]
                if error.code not in REFUSALS:
                    self._fail_with_buffer(error, len(batch))
                    return
        # One by one, so that a message that is refused fails no other.
        for index, (topic, content, _) in enumerate(batch):
            try:
                await client.ask("POST", f"topics/{escape(topic)}", content, repeat="never")
            except MeshError as error:
                if error.code not in REFUSALS:
                    self._fail_with_buffer(error, len(batch) - index)
                    return
                self._fail(error, 1)

    def _fail_with_buffer(self, error: MeshError, count: int) -> None:
        """Each further batch would wait as long for a node that is down or stalled."""
        self._fail(error, count + len(self._buffer))
        self._ended += len(self._buffer)
        self._buffer.clear()
        self._bytes = 0

    def _fail(self, error: MeshError, count: int) -> None:
        self._failed += count
        if self._error is None:
            self._error = error
            # The program may never call `flush`.
            logger.warning("a publish with wait=False has failed: %s", error)
