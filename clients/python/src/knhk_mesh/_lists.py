"""Takes and runs the short tasks of one slot of a worker in lists (ADR 0143)."""

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from functools import partial
from typing import Protocol

from . import _exchange, _faults, _otel, _payloads, _task_list
from ._attempt import Attempt, set_current
from ._calls import Call, Function, Outcome
from ._client import Json
from ._errors import MeshError
from ._objects import PLAIN
from ._queues import Fields
from ._runner import Runner
from ._session import Session
from ._task_list import TaskList
from ._values import encode_result
from .models import Data

# A list has work for about so many seconds, and at most so many tasks.
WORK_AHEAD, MAX_TASKS = 0.01, 64
# A list is at most so many times as long as what was run of the one before. So a function that
# often fails or is slow gives back few tasks.
GROWTH = 4
# The weight of one call in the moving average of the function's time.
WEIGHT = 0.25
# Asking for a list delays a result. So while no list comes, the requests back off exponentially,
# until there is one for this many results.
MAX_ASK_INTERVAL = 128


class Owner(Protocol):
    """The worker, as a slot sees it."""

    runner: Runner
    concurrency: int
    finished: int
    takes_left: float
    is_draining: bool

    def decode(self, queue: str, body: Data, media_type: str | None) -> object: ...

    async def resume(self, attempt: Attempt, call: Call, run: asyncio.Task[Outcome]) -> None: ...


class Lists:
    def __init__(
        self, session: Session, worker: Owner, queue: str, attempt: Callable[[], Attempt]
    ) -> None:
        self._session, self._client, self._worker = session, session.client, worker
        self._queue, self._new_attempt = queue, attempt
        self._mean_time: float | None = None
        self._mean_result_bytes = 0.0
        self._singles_in_a_row = 0
        # The options of the latest single take, which lists share.
        self._options: Fields = {}
        self._query: Json = {}
        self._ttl = 0.0
        # The list that is being taken, or has not begun.
        self._next: TaskList | None = None
        self._parent = _otel.Parent()

    def note_single(self, attempt: Attempt, call: Call) -> None:
        """After a short call, the request with its result also takes a list."""
        self._note_time(call.took, 1)
        task = attempt._task
        if task["attempts"] > 1 or task["max_attempts"] == 1 or _payloads.is_file(task, "body"):
            return
        if not self._size(1) or attempt._output or call.has_changed_thread:
            return

        self._singles_in_a_row += 1
        is_power_of_two = self._singles_in_a_row.bit_count() == 1
        if is_power_of_two or self._singles_in_a_row % MAX_ASK_INTERVAL == 0:
            self._options, self._query = attempt._take_options(), attempt._take_query
            self._ttl = attempt._ttl
            attempt._send_result = self._send_first

    def _note_time(self, took: float, calls: int) -> None:
        if self._mean_time is None:
            self._mean_time = took / calls
        self._mean_time += (took / calls - self._mean_time) * (1 - (1 - WEIGHT) ** calls)

    def _size(self, last_size: int) -> int:
        """How many tasks to take next; 0 to go on singly."""
        worker = self._worker
        if worker.is_draining or self._client.is_stopping:
            return 0

        fitting = WORK_AHEAD / self._mean_time if self._mean_time else MAX_TASKS
        share = worker.takes_left / worker.concurrency
        by_size = _task_list.MAX_RESULT_BYTES / max(1, self._mean_result_bytes)
        size = int(min(fitting, share, by_size, GROWTH * last_size, MAX_TASKS))
        return size if size > 1 else 0

    async def _send_first(self, result: Fields) -> bool:
        return await self._exchange([result], [])

    async def _exchange(self, results: list[Fields], unused: list[int]) -> bool:
        """Also takes the next list. Returns whether all results are committed."""
        size = self._size(len(results))
        taken = self._next = TaskList(
            self._session, self._queue, size, self._ttl, self._new_attempt
        )
        request = {"finish": results, "give_back": unused, "take": taken.nonces, "prefetch": True}
        self._worker.takes_left -= size
        try:
            answer = await _exchange.send(
                self._client, self._queue, request | self._options, **self._query
            )
            taken.receive(answer["tasks"])
        except MeshError:
            taken.abandon()
            answer = None

        self._worker.takes_left += size - len(taken.tasks)
        if not taken.tasks:
            self._next = None
        return answer is not None and not answer["refused"]

    async def run(self) -> None:
        """Returns when the slot has to take a single task."""
        while held := self._next:
            self._next, self._singles_in_a_row = None, 0
            calls = asyncio.create_task(self._call_all(held))
            try:
                await asyncio.wait([calls], timeout=_task_list.BEGIN_WITHIN)
                await self._complete(held, calls)
            except BaseException:
                held.abandon()
                calls.cancel()
                await asyncio.gather(calls, return_exceptions=True)
                raise

    def close(self) -> None:
        if self._next:
            self._next.abandon()

    async def _complete(self, held: TaskList, calls: asyncio.Task[Outcome]) -> None:
        finished, begun = held.close()
        self._worker.takes_left += len(held.tasks) - begun
        if finished and (supervision := self._worker.runner.supervision):
            supervision.health.note_success()

        if begun > finished:
            await held.dissolve()
            await self._worker.resume(held.attempt(finished), held.call, calls)
            self._note_time(time.monotonic() - held.arrived_at, 1)
            await held.settle()
        else:
            await calls
            if finished:
                self._note_time(held.call.took, finished)
                self._mean_result_bytes = held.result_bytes / finished
            held.is_sent = True
            if await self._exchange(held.results(), held.nonces[begun:]):
                held.forget()
            else:
                await held.settle()
        self._worker.finished += finished - held.failures

    async def _call_all(self, held: TaskList) -> Outcome:
        """Returns the outcome of the last call, if that has no result in the list."""
        runner = self._worker.runner
        if runner.is_on_loop(self._queue):
            return await runner.watch(held.call, self._call_on_loop(held))
        calls = partial(self._call_on_thread, runner.functions[self._queue])
        return await runner.watch(held.call, runner.call(held.call, calls, held))

    def _begin(self, held: TaskList, index: int) -> bool:
        if self._worker.is_draining or self._client.is_inherited or not held.begin(index):
            return False
        deadline = held.arrived_at + held.tasks[index]["limit_ms"] / 1000
        if deadline != held.call.deadline:
            held.call.set_deadline(deadline)
        return True

    def _enter(self, held: TaskList, index: int) -> object:
        """Makes a task the current one, and returns its argument."""
        task = held.tasks[index]
        set_current(partial(held.attempt, index), task.get("traceparent"))
        self._parent.set(task.get("traceparent"))
        body = _payloads.decode(task["body"]) or ""
        return self._worker.decode(self._queue, body, task.get("body_type"))

    def _call_on_thread(self, function: Function, held: TaskList) -> object:
        for index, task in enumerate(held.tasks):
            if not self._begin(held, index):
                break
            # No call sees the context variables that an earlier one has set.
            context = copy_context()
            value = context.run(function, context.run(self._enter, held, index))
            if type(value) not in PLAIN and inspect.isawaitable(value):
                return _await_for(held.attempt(index), value)

            result = encode_result(value, task.get("body_type"))
            del value
            if not held.add_result(index, result):
                return result
        return None

    async def _call_on_loop(self, held: TaskList) -> Outcome:
        runner = self._worker.runner
        function = runner.functions[self._queue]
        for index, task in enumerate(held.tasks):
            if not self._begin(held, index):
                break
            try:
                value, error = await runner.call(held.call, function, self._enter(held, index))
                if error:
                    return None, error
                result = encode_result(value, task.get("body_type"))
            except Exception as raised:
                return None, _faults.detach(raised)

            del value
            if not held.add_result(index, result):
                return result, None
        return None, None


async def _await_for(attempt: Attempt, value: Awaitable[object]) -> object:
    with attempt._context():
        return await value
