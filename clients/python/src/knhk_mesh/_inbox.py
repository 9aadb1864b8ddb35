"""The reader of an inbox, and the removal of the letters that it has finished (ADR 0101)."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import suppress

from pydantic_core import ValidationError, from_json

from . import _otel
from ._client import TIMEOUT, Client, ms, timed_out
from ._connection import LOST, Call, Connection
from ._errors import MeshError
from ._streams import Event, stream_ended
from .models import Letter

# A reader prefetches up to PREFETCH letters after it has needed less than FAST seconds for each of
# FAST_LETTERS in a row. It gives them back when it needs more than SLOW seconds for one.
PREFETCH, FAST_LETTERS, FAST, SLOW = 64, 16, 0.002, 0.05
# A reader waits for the node's disk when so many removals have no answer.
MAX_REMOVALS = 128

Answered = asyncio.Future[tuple[bytes, bytes]]

parse_letter: Callable[[bytes], Letter] = Letter.__pydantic_validator__.validate_json


class Removals:
    """The removals that the node has not confirmed. They outlast a reader and a connection."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._running: dict[Answered, tuple[list[str], Callable[[], None]]] = {}
        self._failed: set[str] = set()
        self._retrying: asyncio.Task[None] | None = None

    @property
    def is_full(self) -> bool:
        return len(self._running) >= MAX_REMOVALS

    def begin(
        self,
        via: Connection,
        ids: list[str],
        at_once: bool,
        is_last: bool,
        on_failure: Callable[[], None],
    ) -> None:
        """Sends a removal, and does not wait for its answer.

        With `is_last`, the stream is about to end, so what it holds besides was not handed out.
        """
        if not via.is_open:
            self._retry_later(ids)
            return
        also = f"&also={','.join(ids[1:])}" if len(ids) > 1 else ""
        head = f"{self._client.head('DELETE', f'inbox/{ids[0]}', {})}&only=true{also}"
        if is_last:
            head += "&last=true"
        answered = via.begin(head, b"", None, at_once).answered
        self._running[answered] = ids, on_failure
        answered.add_done_callback(self._end)

    def _end(self, answered: Answered) -> None:
        ids, on_failure = self._running.pop(answered)
        status, _ = answered.result()
        if status != b"200":
            self._retry_later(ids)
            if status != LOST:
                on_failure()

    def _retry_later(self, ids: list[str]) -> None:
        """Does not wait for the next read, because another reader could get the letters first."""

        async def retry() -> None:
            # `confirm` reports what still fails.
            with suppress(MeshError):
                await self._retry()

        self._failed.update(ids)
        if not self._client.is_stopping and (self._retrying is None or self._retrying.done()):
            self._retrying = self._client.loop.create_task(retry())

    async def _retry(self) -> None:
        while self._failed:
            id = next(iter(self._failed))
            await self._client.ask("DELETE", f"inbox/{id}", only=True)
            self._failed.discard(id)

    async def confirm(self) -> None:
        """Returns when all removals are on the node's disk."""
        if self._running and (await asyncio.wait(self._running, timeout=TIMEOUT))[1]:
            raise timed_out()
        await self._retry()


class Inbox(AsyncIterator[Letter]):
    """One consumer of an inbox. The node leases it one letter at a time, exclusively.

    A fast reader gets letters in advance while the inbox has no other reader.
    """

    def __init__(
        self, client: Client, removals: Removals, wait: float, max_deliveries: int | None = None
    ) -> None:
        self._client = client
        self._removals = removals
        self._wait = wait
        self._max_deliveries = max_deliveries
        self._queue: asyncio.Queue[Event] = asyncio.Queue()
        self._call: Call | None = None
        self._read: Letter | None = None
        # The ids of finished letters of the current stream whose removal has not been sent.
        self._finished: list[str] = []
        self._reading = asyncio.Lock()
        self._is_closed = False
        self._has_cancelled = False
        self._prefetches = False
        self._fast_letters = 0
        self._returned_at = -math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._ending_prefetch: asyncio.Task[None] | None = None
        self._parent = _otel.Parent()

    def __anext__(self) -> Coroutine[None, None, Letter]:
        # This runs in the reader's context, even if `wait_for` gives the read a task of its own.
        self._parent.clear()
        return self._hand_out()

    async def _hand_out(self) -> Letter:
        self._client.check_caller()
        await self._reading.acquire()
        try:
            if self._is_closed:
                raise stream_ended()
            letter = await self._next()
            self._parent.set(letter.traceparent)
            return letter
        finally:
            self._reading.release()
            self._returned_at = time.monotonic()
            if self._prefetches and self._timer is None:
                self._timer = self._client.loop.call_later(SLOW, self._check_pause)

    async def _next(self) -> Letter:
        if self._has_cancelled:
            await self._confirm_cancel()
        if self._read:
            pause = time.monotonic() - self._returned_at
            self._fast_letters = self._fast_letters + 1 if pause < FAST else 0
            reopens = pause > SLOW if self._prefetches else self._should_prefetch()
            await self._finish(self._read, is_last=reopens)
            if reopens:
                self._give_back()
        if self._removals.is_full:
            await self._removals.confirm()
        found = await self._take()
        if found is None:
            raise StopAsyncIteration
        self._read = found
        return found

    def _should_prefetch(self) -> bool:
        # A stream with a timeout could end while this reader holds letters.
        return self._fast_letters >= FAST_LETTERS and self._wait == math.inf

    async def _finish(self, letter: Letter, *, is_last: bool) -> None:
        if self._call is None:
            await self._client.ask("DELETE", f"inbox/{letter.id}", only=True)
        else:
            self._finished.append(letter.id)
            # The node has to know of a message before the program begins the next one, and may be
            # killed. Questions can share a request, because their answers remove them too.
            at_once = letter.answer_by_ms is None or is_last
            if at_once or not self._prefetches or len(self._finished) >= PREFETCH // 2:
                self._send_finished(at_once=at_once, is_last=is_last)
        self._read = None

    def _send_finished(self, *, at_once: bool, is_last: bool = False) -> None:
        if (call := self._call) and self._finished:
            # The node finds the stream by the first id, and may have dropped answered questions.
            ids, self._finished = self._finished[::-1], []
            # After a failure, the reader opens a new stream, and so reports the error.
            self._removals.begin(
                call.connection,
                ids,
                at_once,
                is_last,
                lambda: self._queue.put_nowait((call, None, 0)),
            )

    async def end(self, *, has_failed: bool) -> None:
        """Waits for the disk. Unless the program has failed, the last letter is finished too."""
        if self._client.is_inherited:
            return
        if self._read and not has_failed:
            await self._finish(self._read, is_last=True)
        self._send_finished(at_once=True)
        await self._removals.confirm()

    def close(self) -> None:
        self._is_closed = True
        self._parent.clear()
        if self._client.is_inherited:
            return
        for pending in (self._timer, self._ending_prefetch):
            if pending:
                pending.cancel()
        if self._call:
            # This wakes a reader that still waits.
            self._queue.put_nowait((self._call, None, 0))
        self._give_back()

    def _give_back(self) -> None:
        """Ends the stream, so that others get the letters that were not removed."""
        self._send_finished(at_once=True)
        self._prefetches = False
        if self._call:
            self._has_cancelled = self._call.connection.is_open
            self._call.connection.cancel(self._call)
            self._call = None

    async def _confirm_cancel(self) -> None:
        """`CANCEL` has no answer, and the node ends the stream a moment after it has read it.

        Without a round trip in between, the next letter could overtake those of that stream.
        """
        if self._has_cancelled:
            await self._client.ask("GET", "status")
            self._has_cancelled = False

    def _check_pause(self) -> None:
        self._timer = None
        if self._reading.locked() or not self._prefetches:
            return
        if (left := self._returned_at + SLOW - time.monotonic()) > 0:
            self._timer = self._client.loop.call_later(left, self._check_pause)
        else:
            self._ending_prefetch = self._client.loop.create_task(self._end_prefetch())

    async def _end_prefetch(self) -> None:
        """Gives back all letters but the one at which the program works."""
        if self._reading.locked():
            return
        async with self._reading:
            self._fast_letters = 0
            if not (self._call and self._call.connection.is_open):
                return
            held = self._read.id if self._read else None
            query: dict[str, object] = {"take_over": held, "max_deliveries": self._max_deliveries}
            head = self._client.head("GET", "inbox/stream", query)
            # After a failure, the letters stay with this reader until its next read.
            with suppress(MeshError):
                call = await self._client.open_stream(head, self._receive, patient=False)
                self._give_back()
                self._call = call

    def _receive(self, call: Call, id: bytes, event: bytes | None, size: int) -> None:
        call.has_read(size)
        if event != b"":
            self._queue.put_nowait((call, event, size))

    async def _open(self) -> None:
        # Otherwise a node that has restarted would send finished letters again.
        await self._removals.confirm()
        await self._confirm_cancel()

        prefetches = self._should_prefetch()
        idle_ms = None if self._wait == math.inf else ms(max(self._wait, 0))
        query: dict[str, object] = {
            "idle_ms": idle_ms,
            "prefetch": PREFETCH if prefetches else None,
            "max_deliveries": self._max_deliveries,
        }
        head = self._client.head("GET", "inbox/stream", query)
        self._call = await self._client.open_stream(head, self._receive)
        self._prefetches = prefetches

    async def _take(self) -> Letter | None:
        while not self._is_closed:
            if self._call is None:
                await self._open()
                continue
            if self._queue.empty():
                self._send_finished(at_once=False)
                call, text, _ = await self._queue.get()
            else:
                call, text, _ = self._queue.get_nowait()
            if call is not self._call:
                continue
            if text is None or not call.connection.is_open:
                # The node has released the letters that it leased on this stream.
                self._fast_letters = 0
                self._give_back()
                continue
            try:
                return parse_letter(text)
            except ValidationError:
                if "idle" not in from_json(text):
                    raise
            self._give_back()
            return None
        self._give_back()
        raise stream_ended()
