"""`work`: runs a function for each task of some queues.

Each slot takes a task and waits for its outcome. A coroutine function runs in its slot, and any
other function on a thread. With chunks, there is one slot for each item of a chunk.
"""

import asyncio
import contextvars
import inspect
import math
import queue
import threading
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from . import _faults
from ._attempt import Attempt, running
from ._client import logger
from ._endings import GiveUp, RetryLater
from ._errors import Empty, Lost
from ._futures import warn_of_question
from ._session import Session
from ._values import Decoder, argument_type

# A chunk that is not full waits for more tasks until none has come for the first of these times,
# and for the second at most.
LINGER, MAX_LINGER = 0.01, 0.1

Function = Callable[[Any], object]
Queues = str | Sequence[str] | Mapping[str, Function]
# A result, or else an exception. A future could not carry `StopIteration`.
Outcome = tuple[Any, Exception | None]


def _as_failure(error: BaseException) -> Exception:
    """Nothing that one task raises may end the worker."""
    if isinstance(error, Exception) and not isinstance(error, StopIteration | StopAsyncIteration):
        return error
    failure = RuntimeError(_faults.describe(error))
    failure.__cause__ = error
    return failure


def _settle(future: asyncio.Future[Outcome], outcome: Outcome) -> None:
    if not future.done():
        future.set_result(outcome)


class Threads:
    """Runs functions on daemon threads, for which the end of the program does not wait."""

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[tuple[Callable[[], object], asyncio.Future[Outcome]] | None]
        self._calls = queue.SimpleQueue()

    def start(self, count: int) -> None:
        for _ in range(count):
            threading.Thread(target=self.serve, name="knhk-mesh-work", daemon=True).start()

    def stop(self) -> None:
        self._calls.put(None)

    def call(self, function: Function, argument: object) -> asyncio.Future[Outcome]:
        ended: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        context = contextvars.copy_context()
        self._calls.put((lambda: context.run(function, argument), ended))
        return ended

    def serve(self) -> None:
        """Lends the calling thread until `stop`."""
        while call := self._calls.get():
            function, ended = call
            try:
                outcome: Outcome = (function(), None)
            except BaseException as error:
                if threading.current_thread() is threading.main_thread() and _faults.is_stop(error):
                    raise
                outcome = (None, _as_failure(error))
            # The loop may be closed.
            with suppress(RuntimeError):
                ended.get_loop().call_soon_threadsafe(_settle, ended, outcome)
        self.stop()


def _is_async(function: object) -> bool:
    inner = inspect.unwrap(getattr(function, "func", function))  # type: ignore[arg-type]
    return any(map(inspect.iscoroutinefunction, (function, inner, type(function).__call__)))


@dataclass
class _Item:
    attempt: Attempt
    value: object
    ended: asyncio.Future[Outcome]


class Worker:
    def __init__(
        self,
        session: Session,
        queues: Queues,
        function: Function | None,
        concurrency: int,
        chunk_size: int | None,
        attempt: Callable[[Sequence[str]], Attempt],
    ) -> None:
        if callable(queues) or isinstance(queues, Mapping) == (function is not None):
            raise TypeError("pass queues and a function, or a mapping from queues to functions")
        self._functions: dict[str, Function] = dict(queues) if isinstance(queues, Mapping) else {}
        if function is not None:
            self._functions = dict.fromkeys(
                [queues] if isinstance(queues, str) else queues, function
            )
        names = list(self._functions)
        if not names or not all(map(callable, self._functions.values())):
            raise TypeError("a worker needs a queue, and a function for each queue")
        if concurrency < 1 or (chunk_size is not None and chunk_size < 1):
            raise ValueError("concurrency and chunk_size are at least 1")
        kinds = {it: argument_type(f, chunk_size is not None) for it, f in self._functions.items()}
        self._decoders = {name: Decoder(kind) for name, kind in kinds.items()}
        self._async = {name for name, it in self._functions.items() if _is_async(it)}
        self._session, self._new_attempt = session, partial(attempt, names)
        self._concurrency, self._chunk_size = concurrency, chunk_size
        self._items: asyncio.Queue[_Item] = asyncio.Queue()
        self._collecting = asyncio.Lock()
        self._finished = 0
        self._questions: list[dict[str, str]] = []
        self.threads = Threads()

    async def run(self, lent_threads: int = 0) -> int:
        """Returns how many tasks it has finished. So many threads call `threads.serve` already."""
        slots: list[asyncio.Task[None]] = []
        chunkers: list[asyncio.Task[None]] = []
        try:
            self._session.client.check_caller()
            if len(self._async) < len(self._functions):
                self.threads.start(self._concurrency - lent_threads)
            for _ in range(self._concurrency):
                slots += (asyncio.create_task(self._slot()) for _ in range(self._chunk_size or 1))
                if self._chunk_size:
                    chunkers.append(asyncio.create_task(self._run_chunks(self._chunk_size)))
            await asyncio.gather(*slots)
        finally:
            for task in slots + chunkers:
                task.cancel()
            self.threads.stop()
            await asyncio.gather(*slots, *chunkers, return_exceptions=True)
        for it in self._questions:
            warn_of_question(it["queue"], it["id"], it["question"])
        return self._finished

    async def _slot(self) -> None:
        while True:
            attempt, ended = self._new_attempt(), None
            try:
                async with attempt._hold(math.inf, False):
                    value = self._argument(attempt)
                    if self._chunk_size is None and attempt.queue in self._async:
                        result, error = await self._call(attempt.queue, value)
                    else:
                        ended = self._start(attempt, value)
                        result, error = await asyncio.shield(ended)
                    if error:
                        raise error
                    attempt.result = result
            except Exception as error:
                if isinstance(error, Empty) and not attempt._is_granted:
                    self._questions = error.details.get("questions", [])
                    return
                if not attempt._is_granted:
                    raise
                self._report(attempt, error)
            else:
                self._finished += attempt._ending_raised is None
                if isinstance(attempt._ending_raised, GiveUp):
                    self._report(attempt, attempt._ending_raised)
            if ended and not ended.done():
                # The attempt is lost, but its thread cannot be interrupted.
                await asyncio.shield(ended)

    def _report(self, attempt: Attempt, error: Exception) -> None:
        if isinstance(error, Lost) and attempt.lost:
            logger.warning("%s", error.message)
            return
        what = (attempt.id, attempt.queue, attempt.number, _faults.describe(error))
        logger.warning("the task %s of %s has failed in attempt %d: %s", *what)

    def _argument(self, attempt: Attempt) -> object:
        try:
            return self._decoders[attempt.queue](attempt.body, attempt.media_type)
        except ValueError as error:
            wants_list = self._chunk_size is None and "should be a valid list" in str(error)
            hint = " (without chunk_size, it gets one body)" if wants_list else ""
            raise GiveUp(f"the body does not fit the function{hint}: {error}") from None

    def _start(self, attempt: Attempt, value: object) -> asyncio.Future[Outcome]:
        if self._chunk_size is None:
            return self.threads.call(self._functions[attempt.queue], value)
        item = _Item(attempt, value, asyncio.get_running_loop().create_future())
        self._items.put_nowait(item)
        return item.ended

    async def _call(self, name: str, argument: object) -> Outcome:
        function = self._functions[name]
        if name not in self._async:
            return await self.threads.call(function, argument)
        try:
            result = function(argument)
            return await result if isinstance(result, Awaitable) else result, None
        except (Exception, SystemExit) as error:
            if _faults.is_stop(error):
                raise
            return None, _as_failure(error)
        except asyncio.CancelledError as error:
            if _faults.is_cancelling():
                raise
            return None, _as_failure(error)

    async def _run_chunks(self, size: int) -> None:
        while True:
            async with self._collecting:
                chunk = [await self._items.get()]
                end = time.monotonic() + MAX_LINGER
                while len(chunk) < size:
                    if self._items.empty() and time.monotonic() < end:
                        await asyncio.sleep(LINGER)
                    if self._items.empty():
                        break
                    chunk.append(self._items.get_nowait())
            for name in self._functions:
                await self._run_chunk(name, [it for it in chunk if it.attempt.queue == name])

    async def _run_chunk(self, name: str, chunk: list[_Item]) -> None:
        """After an error, it runs each half again, so that one bad input fails no other."""
        if not chunk:
            return
        with running(chunk[0].attempt if len(chunk) == 1 else None):
            results, error = await self._call(name, [it.value for it in chunk])
        if error is None:
            try:
                if isinstance(results, str | bytes | Mapping | Set):
                    raise TypeError(f"the function gave a {type(results).__name__}, and no list")
                results = list(results)
                if len(results) != len(chunk):
                    raise ValueError(f"the function gave {len(results)} results for {len(chunk)}")
            except Exception as raised:
                error = _as_failure(raised)
        if (
            error
            and len(chunk) > 1
            and not (isinstance(error, RetryLater) and error.checkpoint is None)
        ):
            for item in chunk:
                # The function may have changed its arguments.
                item.value = self._argument(item.attempt)
            await self._run_chunk(name, chunk[: len(chunk) // 2])
            return await self._run_chunk(name, chunk[len(chunk) // 2 :])
        for at, item in enumerate(chunk):
            _settle(item.ended, (None, error) if error else (results[at], None))
