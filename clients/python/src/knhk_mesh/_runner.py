"""Calls the functions of a worker, and gets its slots back from calls that hang (ADR 0139)."""

import asyncio
import gc
import inspect
import re
import sys
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from . import _faults
from ._attempt import Attempt
from ._calls import Call, Function, Outcome, Threads
from ._client import logger
from ._health import Health
from ._start import function_task
from ._watchdog import Watchdog

# So many seconds after its limit, a call counts as hung.
HUNG_AFTER = 20.0
# In a supervised process, that time counts from the loss of the attempt, whatever its cause. It is
# shorter, because a process that an interrupt leaves broken is replaced.
HUNG_AFTER_IF_SUPERVISED = 2.0
# How long a call gets to end after its interrupt. A new process costs more than a new thread.
INTERRUPT_TIMEOUT, INTERRUPT_TIMEOUT_IF_SUPERVISED = 2.0, 5.0
# `work` fails if so many more threads than its concurrency hang for good.
SPARE_THREADS = 16
OUT_OF_MEMORY = re.compile(r"memory|alloc|\boom\b", re.IGNORECASE)
NESTED_LOOP = re.compile("from a running event loop|loop is (already )?running")


@dataclass
class Supervision:
    """What a process of `python -m knhk_mesh work` has beyond an ordinary worker."""

    watchdog: Watchdog
    health: Health
    on_hang: Callable[[asyncio.Future[Outcome]], None]
    """Gets the future of a call that has not ended after its interrupt."""
    on_retiring: Callable[[], None]
    """Is called when the process has a free slot, and takes no more tasks."""


def _is_async(function: object) -> bool:
    return any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))


def _wraps_async(function: object) -> bool:
    return _is_async(inspect.unwrap(getattr(function, "func", function)))  # type: ignore[arg-type]


async def _in_own_task(call: Call, run: Callable[[], Awaitable[Outcome]]) -> Outcome:
    """An asyncio task has a copy of the context, so no later call sees what this one sets."""
    outer = call.task
    task = call.task = asyncio.create_task(_outcome_of(run))
    has_ended_by_itself = False
    try:
        # Python 3.10 cannot tell afterwards whether the worker was cancelled, or only the function.
        if sys.version_info < (3, 11):
            has_ended_by_itself = await _ends_by_itself(task)
        outcome: Outcome = await task
        return outcome
    except asyncio.CancelledError as raised:
        if _faults.is_cancelling() and not has_ended_by_itself:
            raise
        return None, _faults.detach(raised)
    finally:
        call.task = outer


async def _ends_by_itself(task: asyncio.Task[Outcome]) -> bool:
    """Waits for `task`. If the caller is cancelled first, it cancels `task` and returns False."""
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        if not task.cancel():
            raise
        return False
    return True


async def _outcome_of(run: Callable[[], Awaitable[Outcome]]) -> Outcome:
    """Makes an outcome of what a function raises on the event loop. See also `Call.run_here`."""
    function_task.set(asyncio.current_task())
    try:
        return await run()
    except (asyncio.CancelledError, KeyboardInterrupt, GeneratorExit):
        raise
    except BaseException as raised:
        # That includes `WaitingForSubtasks`, which a task group wraps in a group of exceptions.
        if _faults.is_stop(raised):
            raise
        return None, _faults.detach(raised)


async def _await_result(result: Awaitable[object]) -> Outcome:
    return await result, None


class Runner:
    def __init__(self, functions: Mapping[str, Function], concurrency: int) -> None:
        self.threads = Threads()
        self.supervision: Supervision | None = None
        self.needs_new_process = False
        self.functions = functions
        self._concurrency = concurrency
        self._on_loop = {
            name for name, it in functions.items() if _is_async(it) or _wraps_async(it)
        }
        # The future of each hung call completes when that call is to be interrupted.
        self._hung: dict[Call, asyncio.Future[None]] = {}
        self._abandoned: set[asyncio.Future[Outcome]] = set()
        self._is_ending = False

    def is_on_loop(self, queue: str) -> bool:
        return queue in self._on_loop

    async def run(self, call: Call, attempts: Sequence[Attempt], argument: object) -> Outcome:
        """A thread goes on if this is cancelled, so `reclaim` has to follow."""
        for attempt in attempts:
            attempt._call = call
        if self.supervision:
            call.attempts_left = len(attempts)
            call.check_before(min(attempt._ends for attempt in attempts))
        return await self.watch(call, self.call(call, self.functions[call.queue], argument))

    async def watch(self, call: Call, outcome: Awaitable[Outcome]) -> Outcome:
        """Counts `call` as running until it has its outcome."""
        call.task = asyncio.current_task()
        if self.supervision:
            self.supervision.watchdog.add(call)
        try:
            result, error = await outcome
        finally:
            call.task = None
            if call.ended is None:
                self._forget(call)

        if error:
            # Locals with reference cycles outlast their frames. A full collection is slow.
            gc.collect(2 if OUT_OF_MEMORY.search(str(error)) else 1)
        return result, error

    async def call(self, call: Call, function: Function, argument: object) -> Outcome:
        if call.queue in self._on_loop:
            return await _in_own_task(call, partial(self._call_on_loop, call, function, argument))

        self.threads.grow_to(self._concurrency + len(self._abandoned))
        call.ended = self.threads.start(call, function, argument)
        result, error = await asyncio.shield(call.ended)
        call.ended = None
        if not inspect.isawaitable(result):
            return result, error

        call.has_changed_thread = True
        return await _in_own_task(call, partial(_await_result, result))

    async def _call_on_loop(self, call: Call, function: Function, argument: object) -> Outcome:
        began = time.monotonic()
        try:
            result = function(argument)
        except RuntimeError as error:
            # The wrapper of a coroutine function may need this loop, or run one of its own.
            if not NESTED_LOOP.search(str(error)):
                raise
            self._on_loop.discard(call.queue)
        else:
            if inspect.isawaitable(result):
                result = await result
            call.took += time.monotonic() - began
            return result, None
        return await self.call(call, function, argument)

    def _forget(self, call: Call) -> None:
        if self.supervision:
            self.supervision.watchdog.remove(call)

    async def reclaim(self, call: Call) -> None:
        """Returns when the slot of a call is free, which takes longer if its attempt was lost."""
        if (ended := call.ended) is None:
            return
        if self.supervision:
            await self._stop(call, ended, self.supervision)
            return

        await asyncio.wait([ended], timeout=call.deadline + HUNG_AFTER - time.monotonic())
        if ended.done():
            return

        # An interrupt may leave the function's state half changed, so it is the last resort.
        due = self._hung[call] = asyncio.get_running_loop().create_future()
        self._check_hung()
        await asyncio.wait([ended, due], return_when=asyncio.FIRST_COMPLETED)
        del self._hung[call]
        if ended.done():
            return

        logger.warning("a call for %s still hangs after its limit, and is interrupted", call.queue)
        call.interrupt()
        await asyncio.wait([ended], timeout=INTERRUPT_TIMEOUT)
        if not ended.done():
            self._abandon(call, ended)

    async def _stop(
        self, call: Call, ended: asyncio.Future[Outcome], supervision: Supervision
    ) -> None:
        """Interrupts first, so that `finally` blocks run, and a model stays loaded."""
        try:
            await asyncio.wait([ended], timeout=HUNG_AFTER_IF_SUPERVISED)
            if ended.done():
                return

            logger.warning("a call for %s has lost its attempt, and is interrupted", call.queue)
            call.interrupt()
            await asyncio.wait([ended], timeout=INTERRUPT_TIMEOUT_IF_SUPERVISED)
        finally:
            self._forget(call)

        if not ended.done():
            self.needs_new_process = True
            supervision.on_hang(ended)

    def note_end_of_slot(self) -> None:
        """From now on, a hung call would only keep `work` from returning."""
        self._is_ending = True
        self._check_hung()

    def _check_hung(self) -> None:
        if self._is_ending or len(self._hung) >= self._concurrency:
            for due in self._hung.values():
                if not due.done():
                    due.set_result(None)

    def _abandon(self, call: Call, ended: asyncio.Future[Outcome]) -> None:
        self._abandoned.add(ended)
        ended.add_done_callback(self._abandoned.discard)
        advice = "`python -m knhk_mesh work` replaces the whole process instead"
        if len(self._abandoned) < self._concurrency + SPARE_THREADS:
            logger.warning("a hung thread of %s is replaced; %s", call.queue, advice)
            return

        # The thread that would get the exception may be among them.
        message = f"the worker stops, because {len(self._abandoned)} threads hang; {advice}"
        logger.error("%s", message)
        raise RuntimeError(message)
