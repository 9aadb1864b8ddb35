"""Calls the functions of a worker, and gets its slots back from calls that hang (ADR 0139)."""

import asyncio
import gc
import inspect
import math
import re
import threading
import time
from collections.abc import Awaitable, Mapping, Sequence
from typing import Protocol

from . import _faults
from ._attempt import Attempt
from ._calls import Call, Function, Outcome, Threads
from ._client import logger

# So many seconds after its limit, a call counts as hung. A new process is safe sooner, because the
# old call cannot go on beside the next one.
HUNG_AFTER, HUNG_AFTER_IF_SUPERVISED = 20.0, 2.0
# How long a call gets to end after its interrupt.
INTERRUPT_TIMEOUT = 2.0
# `work` fails if so many more threads than its concurrency hang for good.
SPARE_THREADS = 16
OUT_OF_MEMORY = re.compile(r"memory|alloc|\boom\b", re.IGNORECASE)
NESTED_LOOP = re.compile("from a running event loop|loop is (already )?running")


class Supervisor(Protocol):
    """Replaces this process if a call hangs."""

    def note_deadline(self, deadline: float) -> None:
        """The earliest limit of the running calls has changed."""

    def note_hang(self) -> None: ...


def _is_async(function: object) -> bool:
    return any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))


def _wraps_async(function: object) -> bool:
    return _is_async(inspect.unwrap(getattr(function, "func", function)))  # type: ignore[arg-type]


class Runner:
    def __init__(self, functions: Mapping[str, Function], concurrency: int) -> None:
        self.threads = Threads()
        self.supervisor: Supervisor | None = None
        self.needs_new_process = False
        self.functions = functions
        self._concurrency = concurrency
        self._on_loop = {
            name for name, it in functions.items() if _is_async(it) or _wraps_async(it)
        }
        self._running: set[Call] = set()
        # The future of each hung call completes when that call is to be interrupted.
        self._hung: dict[Call, asyncio.Future[None]] = {}
        self._abandoned: set[asyncio.Future[Outcome]] = set()
        self._is_ending = False
        self._reporting = threading.Lock()

    def is_on_loop(self, queue: str) -> bool:
        return queue in self._on_loop

    async def run(self, call: Call, attempts: Sequence[Attempt], argument: object) -> Outcome:
        """A thread goes on if this is cancelled, so `reclaim` has to follow."""
        for attempt in attempts:
            attempt._find_stack = call.stack
        return await self.watch(call, self.call(call, self.functions[call.queue], argument))

    async def watch(self, call: Call, outcome: Awaitable[Outcome]) -> Outcome:
        """Counts `call` as running until it has its outcome."""
        call.task = asyncio.current_task()
        self._running.add(call)
        self.report_deadline()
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
        began = time.monotonic()
        try:
            result, error = await self._begin(call, function, argument)
            if inspect.isawaitable(result):
                call.has_changed_thread = call.queue not in self._on_loop
                result = await result
            if call.queue in self._on_loop:
                call.took += time.monotonic() - began
            return result, error
        except (Exception, SystemExit) as raised:
            if _faults.is_stop(raised):
                raise
            return None, _faults.detach(raised)
        except asyncio.CancelledError as raised:
            if _faults.is_cancelling():
                raise
            return None, _faults.detach(raised)

    async def _begin(self, call: Call, function: Function, argument: object) -> Outcome:
        """Calls the function, whose result may have to be awaited."""
        if call.queue in self._on_loop:
            try:
                return function(argument), None
            except RuntimeError as error:
                # The wrapper of a coroutine function may need this loop, or run one of its own.
                if not NESTED_LOOP.search(str(error)):
                    raise
                self._on_loop.discard(call.queue)

        self.threads.grow_to(self._concurrency + len(self._abandoned))
        call.ended = self.threads.start(call, function, argument)
        outcome = await asyncio.shield(call.ended)
        call.ended = None
        return outcome

    def _forget(self, call: Call) -> None:
        self._running.discard(call)
        self.report_deadline()

    def report_deadline(self) -> None:
        """Any thread may call this."""
        if not self.supervisor:
            return
        with self._reporting:
            deadlines = (call.deadline for call in self._running.copy())
            self.supervisor.note_deadline(min(deadlines, default=math.inf))

    async def reclaim(self, call: Call) -> None:
        """Returns when the slot of a call is free, which takes longer if its attempt was lost."""
        if (ended := call.ended) is None:
            return
        grace = HUNG_AFTER_IF_SUPERVISED if self.supervisor else HUNG_AFTER
        await asyncio.wait([ended], timeout=call.deadline + grace - time.monotonic())
        self._forget(call)
        if ended.done():
            return

        if self.supervisor:
            self.needs_new_process = True
            self.supervisor.note_hang()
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
