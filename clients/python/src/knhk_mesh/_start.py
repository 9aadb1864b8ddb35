"""One start of a function: its calls of `subtasks`, `step` and `wait_for`, and how it leaves."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar

from ._endings import AwaitSubtasks, Ending, WaitingForSubtasks

# A start with branches ends when none has made a call for as long as it has run, within these
# seconds. Its subtasks run meanwhile. A branch that is cut off makes its call in the next start.
MIN_QUIET, MAX_QUIET = 0.2, 2.0

# The asyncio task in which `work` awaits the function.
function_task: ContextVar[asyncio.Task[object] | None] = ContextVar("function_task", default=None)
# The names of the steps in whose functions this code runs, the outermost first.
enclosing_steps: ContextVar[tuple[str, ...]] = ContextVar("enclosing_steps", default=())


def cancel_function() -> None:
    """`gather(return_exceptions=True)` would let an async function go on without its results."""
    function = function_task.get()
    is_same_loop = function and function.get_loop() is asyncio.get_running_loop()
    if function and is_same_loop and function is not asyncio.current_task():
        function.cancel()


def _is_in_branch(call: object) -> bool:
    """Whether the coroutine `call` is awaited by a task that the function has started."""
    function, current = function_task.get(), asyncio.current_task()
    # The calls that are passed to `gather` themselves all begin at once.
    return bool(function and current and current is not function and current.get_coro() is not call)


class Start:
    """Its coroutines, and the methods that count calls, run on the client's event loop."""

    def __init__(self, began: float) -> None:
        self.ending: Ending | None = None
        """Once it is set, the attempt ends with it, whatever its function goes on to do."""
        self.has_left = False
        """Whether the function was told to leave. What it does afterwards lacks the results."""
        self.not_awaited: list[str] = []
        """The methods that async code has called, and not awaited."""
        self.has_branches = False
        """Whether a call was made by an asyncio task that may have siblings."""
        self.running = 0
        """How many calls of `subtasks` and `wait_for` are talking to the node."""
        self.began = min(began, time.monotonic())

        self._running_steps: set[str] = set()
        self._last_call_at = self.began
        self._progress = asyncio.Event()

    def note_awaited(self, method: str, call: object) -> None:
        """Is called when the coroutine `call` begins, on the event loop of its caller."""
        self.not_awaited.remove(method)
        self.has_branches |= _is_in_branch(call)

    def leave_again(self) -> None:
        if self.has_left:
            raise self.leave()

    def leave(self) -> WaitingForSubtasks:
        assert self.ending is not None
        self.has_left = True
        return WaitingForSubtasks(self.ending)

    @contextmanager
    def call(self) -> Iterator[None]:
        """No other call leaves the function during this block."""
        self.running += 1
        try:
            yield
        finally:
            self.running -= 1
            self._note_end_of_call()

    def note_step(self, name: str) -> None:
        """No call outside this step leaves the function before `note_end_of_step`."""
        self._running_steps.add(name)

    def note_end_of_step(self, name: str) -> None:
        self._running_steps.discard(name)
        self._note_end_of_call()

    def _note_end_of_call(self) -> None:
        self._last_call_at = time.monotonic()
        self.note_progress()

    def note_progress(self) -> None:
        self._progress.set()
        self._progress = asyncio.Event()

    async def wait_for_progress(self, timeout: float | None) -> None:
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._progress.wait(), timeout)

    async def until_others_have_ended(self) -> None:
        """Precedes `leave`, so that all branches add their subtasks, and store their steps."""
        # The steps around this call cannot end before it.
        for name in enclosing_steps.get():
            self.note_end_of_step(name)

        while not self.has_left:
            quiet = min(max(self._last_call_at - self.began, MIN_QUIET), MAX_QUIET)
            left = self._last_call_at + quiet - time.monotonic()
            if self.running or self._running_steps:
                await self._progress.wait()
            elif self.has_branches and left > 0 and isinstance(self.ending, AwaitSubtasks):
                await asyncio.sleep(left)
            else:
                # Another thread must begin no step from here on.
                self.has_left = True
