"""Collects the tasks of a worker's slots into chunks, and calls the function for each chunk."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Set
from dataclasses import dataclass
from typing import Any

from . import _faults, _health, _trace
from ._attempt import TIME_LIMIT, Attempt, Running
from ._calls import Call, Outcome, settle
from ._endings import RetryLater
from ._runner import Runner

# A chunk that is not full waits for more tasks until none has come for the first of these times,
# and for the second at most.
LINGER, MAX_LINGER = 0.01, 0.1
# The same while the queue has tasks that are ready. They may be reserved for other workers.
FILL, MAX_FILL = 0.5, 2.0


@dataclass
class Item:
    attempt: Attempt
    value: object
    ended: asyncio.Future[Outcome]
    abandoned: asyncio.Future[Outcome]
    """Completes when its slot waits no longer, as after a cancellation."""
    has_begun: bool = False
    is_given_back: bool = False


def _not_begun() -> Outcome:
    return None, RetryLater(0, reason="its worker was busy with another chunk")


def _shared_trace(attempts: list[Attempt]) -> str | None:
    """A span has one parent, so a call continues a trace only if all its tasks belong to that."""
    traces = {it.traceparent and _trace.trace_id(it.traceparent) for it in attempts}
    return attempts[0].traceparent if len(traces) == 1 else None


class Chunker:
    def __init__(
        self,
        runner: Runner,
        size: int,
        decode: Callable[[Attempt], object],
        expects_more: Callable[[str], Awaitable[bool]],
    ) -> None:
        self._runner = runner
        self._size = size
        self._decode = decode
        self._expects_more = expects_more
        self._items: list[Item] = []
        self._arrived = asyncio.Event()
        self._collecting = asyncio.Lock()

    def add(self, attempt: Attempt, value: object) -> Item:
        loop = asyncio.get_running_loop()
        item = Item(attempt, value, loop.create_future(), loop.create_future())
        self._items.append(item)
        self._arrived.set()
        return item

    async def outcome(self, item: Item) -> Outcome:
        """A task that waits behind a hung chunk is given back, before that costs it an attempt."""
        try:
            await asyncio.wait([item.ended], timeout=(item.attempt._ends - time.monotonic()) / 2)
            if not item.has_begun and not item.ended.done():
                item.is_given_back = True
                return _not_begun()
            return await asyncio.shield(item.ended)
        except asyncio.CancelledError:
            settle(item.abandoned, (None, None))
            raise

    async def serve(self) -> None:
        """Runs one chunk at a time, until it is cancelled."""
        while True:
            await self._serve_one()

    async def _serve_one(self) -> None:
        async with self._collecting:
            await self._collect()
            items, self._items = self._items[: self._size], self._items[self._size :]

        by_queue: dict[str, list[Item]] = {}
        alone = []
        for item in items:
            if self._is_suspect(item.attempt):
                alone.append([item])
            else:
                by_queue.setdefault(item.attempt.queue, []).append(item)

        for chunk in [*by_queue.values(), *alone]:
            await self._run(chunk)

    def _is_suspect(self, attempt: Attempt) -> bool:
        """Any task of a chunk that has hung, or has broken its process, may be the cause."""
        if (attempt._task["error"] or "").startswith((TIME_LIMIT, _health.REPLACED)):
            return True
        return self._runner.supervision is not None and attempt.number > 1

    async def _collect(self) -> None:
        while not self._items:
            await self._arrives(None)

        began = time.monotonic()
        while self._lacks_items(began + MAX_LINGER) and await self._arrives(LINGER):
            pass

        first = self._items[0].attempt
        end = began + min(MAX_FILL, (first._ends - began) / 10)
        while self._lacks_items(end):
            count = len(self._items)
            if not await self._expects_more_within(first.queue, end - time.monotonic()):
                # The last tasks may have been granted, and be on their way.
                end = min(end, time.monotonic() + MAX_LINGER)
                while self._lacks_items(end) and await self._arrives(LINGER):
                    pass
                return

            wait = min(FILL, end - time.monotonic())
            if len(self._items) == count and not await self._arrives(wait):
                return

    async def _expects_more_within(self, queue: str, timeout: float) -> bool:
        # Before Python 3.12, `wait_for` can swallow a cancellation.
        asking = asyncio.ensure_future(self._expects_more(queue))
        try:
            await asyncio.wait([asking], timeout=timeout)
            return asking.done() and asking.result()
        finally:
            asking.cancel()

    def _lacks_items(self, end: float) -> bool:
        return len(self._items) < self._size and time.monotonic() < end

    async def _arrives(self, timeout: float | None) -> bool:
        count = len(self._items)
        self._arrived.clear()
        loop = asyncio.get_running_loop()
        timer = None if timeout is None else loop.call_later(timeout, self._arrived.set)
        await self._arrived.wait()
        if timer:
            timer.cancel()
        return len(self._items) > count

    async def _run(self, items: list[Item]) -> None:
        """After an error, it runs each half again, so that one bad input fails no other."""
        health = self._runner.supervision.health if self._runner.supervision else None
        chunk = []
        for item in items:
            if item.is_given_back or item.attempt.lost or self._runner.needs_new_process:
                settle(item.ended, _not_begun())
            elif health and not health.admits(item.attempt):
                settle(item.ended, (None, _health.given_back()))
            else:
                item.has_begun = True
                chunk.append(item)
        if not chunk:
            return

        results, error = await self._call(chunk)
        if error is None:
            results, error = _as_list(results, len(chunk))

        # A failure counts once the chunk is split down to one task, which then uses up an attempt.
        if health and (error is None or len(chunk) == 1):
            health.note_outcome(chunk[0].attempt, error)

        is_for_all = isinstance(error, RetryLater) and error.checkpoint is None
        if error and len(chunk) > 1 and not is_for_all:
            for item in chunk:
                # The function may have changed its arguments.
                item.value = self._decode(item.attempt)
            await self._run(chunk[: len(chunk) // 2])
            await self._run(chunk[len(chunk) // 2 :])
            return

        for at, item in enumerate(chunk):
            settle(item.ended, (None, error) if error else (results[at], None))

    async def _call(self, chunk: list[Item]) -> Outcome:
        attempts = [item.attempt for item in chunk]
        call = Call(attempts[0].queue, max(attempt._ends for attempt in attempts))
        values = [item.value for item in chunk]
        with Running(attempts[0] if len(chunk) == 1 else None, _shared_trace(attempts)):
            task = asyncio.create_task(self._runner.run(call, attempts, values))

        all_abandoned: asyncio.Future[Any] = asyncio.gather(*(it.abandoned for it in chunk))
        try:
            await asyncio.wait(
                [task, all_abandoned],
                timeout=call.deadline - time.monotonic(),
                return_when=asyncio.FIRST_COMPLETED,
            )
            if task.done() and not task.cancelled():
                return task.result()
        finally:
            if task.cancel():
                await asyncio.wait([task])

        await self._runner.reclaim(call)
        is_late = time.monotonic() >= call.deadline
        return None, _faults.Failure(TIME_LIMIT if is_late else "the call was cancelled", "")


def _as_list(results: Any, count: int) -> Outcome:  # noqa: ANN401
    try:
        if isinstance(results, str | bytes | Mapping | Set):
            raise TypeError(f"the function gave a {type(results).__name__}, and not a list")
        results = list(results)
        if len(results) != count:
            raise ValueError(f"the function gave {len(results)} results for {count}")
    except Exception as error:
        return None, _faults.detach(error)
    return results, None
