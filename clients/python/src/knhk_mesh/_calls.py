"""One call of a worker's function, and the threads on which such calls run."""

import asyncio
import contextvars
import math
import queue
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from types import CoroutineType, FrameType
from typing import Any

from . import _faults, _process

Function = Callable[[Any], object]
# A result, or else what `_faults.detach` has made of an exception.
Outcome = tuple[Any, Exception | None]

# A stack is shown from below the last frame of these modules.
CALLERS = (__name__, f"{__package__}._runner", f"{__package__}._lists")
# A blocked process is killed so many seconds before a time limit, or a fifth of a short one. Its
# parent needs that time to report the end.
KILL_LEAD = 5.0


# The event loop that blocking code has under it, as in a notebook.
_blocked_loop: contextvars.ContextVar[asyncio.AbstractEventLoop | None]
_blocked_loop = contextvars.ContextVar("blocked_loop", default=None)


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


@contextmanager
def blocking_code() -> Iterator[None]:
    """Marks code that awaits nothing, although its thread may have a running event loop."""
    outer = _blocked_loop.get()
    _blocked_loop.set(_running_loop())
    try:
        yield
    finally:
        _blocked_loop.set(outer)


def is_in_async_code() -> bool:
    return _running_loop() not in (None, _blocked_loop.get())


class Interrupted(BaseException):
    """Is raised in a call that has to stop. `except Exception` does not catch it."""


def settle(future: asyncio.Future[Outcome], outcome: Outcome) -> None:
    if not future.done():
        future.set_result(outcome)


class Call:
    def __init__(self, queue: str, deadline: float) -> None:
        self.queue = queue
        self.deadline = deadline
        """When its tasks reach their limit, by `time.monotonic`."""
        self.check_from = self.check_until = math.inf
        """In this period, the event loop of a supervised process has to show that it runs."""
        self.attempts_left = 1
        self.lost_at = math.inf
        """When the last of its attempts was lost."""
        self.on_change: Callable[[], None] | None = None
        """Is called when one of these times has changed."""
        self.ended: asyncio.Future[Outcome] | None = None
        """Exists while the outcome of a thread is awaited."""
        self.task: asyncio.Task[Any] | None = None
        self.took = 0.0
        """The seconds in the function, without the switches between threads."""
        self.has_changed_thread = False
        """Whether the function has run on a thread, and its result was awaited on the loop."""
        self._loop_thread = threading.get_ident()
        self._thread: int | None = None
        self._leaving = threading.Lock()

    def check_before(self, limit: float) -> None:
        lead = min(KILL_LEAD, (limit - time.monotonic()) / 5)
        # A limit that has passed cannot be averted.
        if lead > 0:
            self.check_from, self.check_until = limit - 2 * lead, limit - lead

    def set_deadline(self, deadline: float) -> None:
        self.deadline = deadline
        self.check_before(deadline)
        if self.on_change:
            self.on_change()

    def note_loss(self) -> None:
        """One of its attempts is lost. The keeper calls this, as the event loop may be blocked."""
        self.attempts_left -= 1
        if self.attempts_left == 0:
            self.lost_at = time.monotonic()
            if self.on_change:
                self.on_change()

    def run_here(self, function: Function, argument: object) -> Outcome:
        began = time.monotonic()
        try:
            try:
                self._thread = threading.get_ident()
                # Each call has a context of its own, so this need not be undone.
                _blocked_loop.set(_running_loop())
                return function(argument), None
            finally:
                # No interrupt may reach the next call of this thread.
                with self._leaving:
                    self._thread = None
                self.took += time.monotonic() - began
        except BaseException as error:
            if threading.current_thread() is threading.main_thread() and _faults.is_stop(error):
                raise
            return None, _faults.detach(error)

    def is_on_this_thread(self) -> bool:
        return self._thread == threading.get_ident()

    def interrupt(self) -> None:
        """Raises `Interrupted` in the call. Only the main thread also leaves a system call."""
        with self._leaving:
            if self._thread is None:
                return
            is_main = self._thread == threading.main_thread().ident
            if is_main and _process.current.run_on_main_thread(self._raise_if_running):
                return

            with suppress(ImportError, AttributeError):
                import ctypes

                thread, kind = ctypes.c_ulong(self._thread), ctypes.py_object(Interrupted)
                ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, kind)

    def _raise_if_running(self) -> None:
        if self._thread is not None:
            raise Interrupted

    def stack(self) -> str:
        """Where the function is now. Any thread may ask."""
        shown: list[tuple[FrameType, int]] = []
        for frame in self._frames():
            if frame.f_globals.get("__name__") in CALLERS:
                shown.clear()
            else:
                shown.append((frame, frame.f_lineno))
        return "".join(traceback.StackSummary.extract(shown).format())

    def _frames(self) -> list[FrameType]:
        """The outermost comes first."""
        thread, task = self._thread, self.task
        coroutine: object = task.get_coro() if task else None
        if thread is None and isinstance(coroutine, CoroutineType) and coroutine.cr_running:
            # It blocks the event loop.
            thread = self._loop_thread
        if thread is not None and (innermost := sys._current_frames().get(thread)):
            return [frame for frame, _ in traceback.walk_stack(innermost)][::-1]

        frames = []
        while isinstance(coroutine, CoroutineType) and (frame := coroutine.cr_frame):
            frames.append(frame)
            coroutine = coroutine.cr_await
        return frames


class Threads:
    """Runs calls on daemon threads, for which the end of the program does not wait."""

    def __init__(self) -> None:
        self._jobs: queue.SimpleQueue[tuple[Callable[[], Outcome], asyncio.Future[Outcome]] | None]
        self._jobs = queue.SimpleQueue()
        self.count = 0
        """How many threads call `serve`."""

    def grow_to(self, count: int) -> None:
        while self.count < count:
            threading.Thread(target=self.serve, name="knhk-mesh-work", daemon=True).start()
            self.count += 1

    def stop(self) -> None:
        self._jobs.put(None)

    def start(self, call: Call, function: Function, argument: object) -> asyncio.Future[Outcome]:
        ended: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        context = contextvars.copy_context()
        self._jobs.put((partial(context.run, call.run_here, function, argument), ended))
        return ended

    def serve(self) -> None:
        """Lends the calling thread until `stop`."""
        while self._serve_one():
            pass
        self.stop()

    def _serve_one(self) -> bool:
        """A function of its own, so that an idle thread holds no argument or result."""
        if (job := self._jobs.get()) is None:
            return False
        run, ended = job
        outcome = run()

        # The loop may be closed.
        with suppress(RuntimeError):
            ended.get_loop().call_soon_threadsafe(settle, ended, outcome)
        return True
