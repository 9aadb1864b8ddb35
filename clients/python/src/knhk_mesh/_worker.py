"""`work`: runs a function for each task of some queues.

Each slot takes a task and waits for its outcome. A coroutine function runs in an asyncio task of
its own, and any other function on a thread. With chunks, there is one slot for each item of a
chunk. After a short call, a slot goes on with `Lists`.
"""

import asyncio
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any

from pydantic import ValidationError

from . import _faults, _health, _stalls
from ._attempt import Attempt
from ._calls import Call, Outcome
from ._calls import Function as Function
from ._chunks import Chunker
from ._client import Json, escape, logger
from ._completions import warn_of_question
from ._endings import Ending, GiveUp, Misfit
from ._errors import Empty, Lost, MeshError, printable
from ._lists import Lists
from ._runner import Runner
from ._session import Session
from ._values import Decoder, argument_type
from .models import Data

Queues = str | Sequence[str] | Mapping[str, Function]


def _by_queue(queues: Queues, function: Function | None) -> dict[str, Function]:
    if callable(queues) or isinstance(queues, Mapping) == (function is not None):
        raise TypeError("pass queues and a function, or a mapping from queues to functions")

    functions: dict[str, Function] = dict(queues) if isinstance(queues, Mapping) else {}
    if function is not None:
        functions = dict.fromkeys([queues] if isinstance(queues, str) else queues, function)
    if not functions or not all(map(callable, functions.values())):
        raise TypeError("a worker needs a queue, and a function for each queue")
    return functions


def _wants_list(error: ValueError) -> bool:
    """Whether the body as a whole should have been a list, and not one of its fields."""
    if not isinstance(error, ValidationError):
        return False
    return any(it["type"] == "list_type" and not it["loc"] for it in error.errors())


def _require_list_parameter(queue: str, function: Function) -> None:
    """A function for one text may accept a list too, and return wrong results."""
    kind = argument_type(function, is_list=False)
    if not isinstance(kind, type) or kind in (Any, object):
        return

    try:
        takes_list = issubclass(list, kind)
    except TypeError:
        # `issubclass` refuses generic aliases and most protocols.
        return
    if not takes_list:
        raise TypeError(
            f"with a chunk size, the function of {queue} gets a list, but its parameter is "
            f"annotated as {kind.__name__}: let it take a `list[...]`, or leave out the chunk size"
        )


def _adopt_outcome(attempt: Attempt, outcome: Outcome) -> None:
    attempt.result, error = outcome
    error = error and (attempt._awaited or error)
    if isinstance(error, Ending):
        attempt._note_ending(error)
    elif error:
        raise error


class Worker:
    def __init__(
        self,
        session: Session,
        queues: Queues,
        function: Function | None,
        concurrency: int,
        chunk_size: int | None,
        attempt: Callable[[Sequence[str]], Attempt],
        drain: float | None = None,
        lists: bool = True,
    ) -> None:
        functions = _by_queue(queues, function)
        if concurrency < 1 or (chunk_size is not None and chunk_size < 1):
            raise ValueError("concurrency and chunk_size must be at least 1")
        if drain is not None and (isinstance(drain, bool) or not drain >= 0):
            raise ValueError('drain must be a duration, such as 30 or "5m"')

        kinds = {it: argument_type(f, chunk_size is not None) for it, f in functions.items()}
        self._decoders = {name: Decoder(kind) for name, kind in kinds.items()}
        self._session = session
        self._new_attempt = partial(attempt, list(functions))
        self.concurrency = concurrency
        self.slot_count = concurrency * (chunk_size or 1)
        self._drain_time = drain
        # A list from one of several queues would ignore their order of preference.
        self._has_lists = lists and chunk_size is None and len(functions) == 1
        self.finished = 0
        self._questions: list[Json] = []
        # The current attempt of each slot.
        self._attempts: dict[asyncio.Task[None], Attempt] = {}
        self.is_draining = False
        self.takes_left = math.inf
        self.found_empty = False

        self.runner = Runner(functions, concurrency)
        self.threads = self.runner.threads
        self._chunker: Chunker | None = None
        if chunk_size:
            for name, it in functions.items():
                _require_list_parameter(name, it)
            self._chunker = Chunker(self.runner, chunk_size, self._argument, self._expects_more)

    def handling_sigterm(self) -> AbstractContextManager[None]:
        """Surrounds `run`, on the thread that has called `work`."""
        self._session.process.end_if_drained()
        if self._drain_time is None:
            return nullcontext()
        return self._session.process.draining(self.drain, self._drain_time)

    def drain(self) -> None:
        """Lets `run` return after the running calls. Any thread or signal handler may call this."""
        self.is_draining = True
        # The loop may be closed.
        with suppress(RuntimeError):
            self._session.client.loop.call_soon_threadsafe(self._cancel_takes)

    def give_back_all(self) -> None:
        """Ends a drain early. The threads of running calls go on, so the process has to end."""
        for slot in self._attempts:
            slot.cancel()

    def _cancel_takes(self) -> None:
        for slot, attempt in self._attempts.items():
            if not attempt._is_granted:
                slot.cancel()

    async def run(self, lent_threads: int = 0) -> int:
        """Returns how many tasks it has finished. So many threads call `threads.serve` already."""
        tasks: list[asyncio.Task[None]] = []
        self.threads.count = lent_threads
        try:
            self._session.client.check_caller()
            tasks += (asyncio.create_task(self._slot()) for _ in range(self.slot_count))
            slots = set(tasks)
            if chunker := self._chunker:
                tasks += (asyncio.create_task(chunker.serve()) for _ in range(self.concurrency))

            pending = set(tasks)
            while pending & slots:
                ended, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                self.runner.note_end_of_slot()
                self._check_retiring()
                for task in ended:
                    if not (task.cancelled() and self.is_draining):
                        task.result()
        finally:
            for task in tasks:
                task.cancel()
            self.threads.stop()
            await asyncio.gather(*tasks, return_exceptions=True)

        for it in self._questions:
            warn_of_question(it)
        return self.finished

    def _check_retiring(self) -> None:
        if not self.runner.supervision or len(self._attempts) == self.slot_count:
            return

        has_taken_all = self.takes_left <= 0 and all(
            it._is_granted for it in self._attempts.values()
        )
        if has_taken_all or self.is_draining:
            # A list may give takes back, which must not revive a process that is being replaced.
            self.is_draining = True
            self.runner.supervision.on_retiring()

    async def _slot(self) -> None:
        slot = asyncio.current_task()
        assert slot is not None
        _stalls.queues_of_slot.set(tuple(self._decoders))
        lists = Lists(self._session, self, next(iter(self._decoders)), self._new_attempt)
        try:
            while self.takes_left > 0 and not self.is_draining:
                self.takes_left -= 1
                self._attempts[slot] = self._new_attempt()
                await self._do(self._attempts[slot], lists)
                await lists.run()
        except Empty as error:
            self.found_empty = True
            self._questions = error.details.get("questions", [])
        finally:
            lists.close()
            self._attempts.pop(slot, None)

    async def _do(self, attempt: Attempt, lists: Lists) -> None:
        """Takes one task, and returns when the slot is free again."""
        call = item = None
        supervision = self.runner.supervision
        if supervision:
            attempt._on_blocked_grant = supervision.watchdog.note_blocked_grant

        with self._counting(attempt):
            async with attempt._hold(math.inf, False):
                self._check_retiring()
                value = self._argument(attempt)
                if self._chunker:
                    item = self._chunker.add(attempt, value)
                    _adopt_outcome(attempt, await self._chunker.outcome(item))
                elif supervision and not supervision.health.admits(attempt):
                    raise _health.given_back()
                else:
                    call = Call(attempt.queue, attempt._ends)
                    _adopt_outcome(attempt, await self.runner.run(call, [attempt], value))
                    if self._has_lists:
                        lists.note_single(attempt, call)

        if call:
            await self.runner.reclaim(call)
        if item:
            await asyncio.shield(item.ended)

    async def resume(self, attempt: Attempt, call: Call, run: asyncio.Task[Outcome]) -> None:
        """Like `_do`, for a call that has begun in a list."""
        with self._counting(attempt):
            async with attempt._hold(math.inf, False):
                # The keeper may have noticed the loss before there was a block to interrupt.
                if not run.done() and attempt.lost:
                    attempt._interrupt()
                _adopt_outcome(attempt, await run)
        await self.runner.reclaim(call)

    @contextmanager
    def _counting(self, attempt: Attempt) -> Iterator[None]:
        """Counts the result of an attempt, or logs its failure."""
        try:
            yield
        except Exception as raised:
            if not attempt._is_granted:
                raise
            self._report(attempt, raised)
            self._note_health(attempt, raised)
            # It would form a cycle with the frame that holds the argument.
            _faults.drop_frames(raised)
        else:
            self.finished += attempt._ending_raised is None
            if isinstance(attempt._ending_raised, GiveUp):
                self._report(attempt, attempt._ending_raised)
            self._note_health(attempt, attempt._ending_raised)

    def _note_health(self, attempt: Attempt, error: Exception | None) -> None:
        # The chunker does this for each of its calls.
        if self.runner.supervision and not self._chunker:
            self.runner.supervision.health.note_outcome(attempt, error)

    def _report(self, attempt: Attempt, error: Exception) -> None:
        if attempt._has_reported_limit:
            return
        if isinstance(error, Lost) and attempt.lost:
            logger.warning("%s", error.message)
            return
        what = (attempt.id, attempt.queue, attempt.number, printable(_faults.describe(error)))
        logger.warning("the task %s of %s has failed in attempt %d: %s", *what)

    def _argument(self, attempt: Attempt) -> object:
        return self.decode(attempt.queue, attempt.body, attempt.media_type)

    def decode(self, queue: str, body: Data, media_type: str | None) -> object:
        try:
            return self._decoders[queue](body, media_type)
        except ValueError as error:
            wants_list = self._chunker is None and _wants_list(error)
            hint = " (without chunk_size, it gets one body)" if wants_list else ""
            raise Misfit(f"the body does not fit the function{hint}: {error}") from None

    async def _expects_more(self, queue: str) -> bool:
        """Whether further tasks for a chunk are likely to come at once."""
        # The counts include the tasks of all authors.
        if self.is_draining or any(it._authors for it in self._attempts.values()):
            return False
        try:
            counts = await self._session.client.ask("GET", f"queues/{escape(queue)}", patient=False)
        except MeshError:
            return False
        return bool(counts["ready"])
