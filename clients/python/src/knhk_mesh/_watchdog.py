"""Tells the parent of a supervised process when to kill it, unless it reports again (ADR 0139).

The parent keeps the timer, because no thread of this process runs while a call holds the GIL.
"""

import asyncio
import math
import threading
import time
from collections.abc import Callable

from ._attempt import Attempt
from ._calls import Call

# A process is killed if it has not dealt with a call so many seconds after the end of its attempt.
BLOCKED_AFTER = 10.0


class Watchdog:
    """Any thread may call its methods."""

    def __init__(self, report: Callable[[float], None], has_several_slots: bool) -> None:
        self._report = report
        self._has_several_slots = has_several_slots
        self._loop = asyncio.get_running_loop()
        self._calls: set[Call] = set()
        self._lock = threading.Lock()
        self._kill_at = math.inf
        # When the event loop has last shown that it runs, and when it will do so next.
        self._answered_at, self._answers_at = -math.inf, math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._thread_timer: threading.Timer | None = None

    def add(self, call: Call) -> None:
        call.on_change = self.update
        self._calls.add(call)
        self.update()

    def remove(self, call: Call) -> None:
        self._calls.discard(call)
        self.update()

    def note_blocked_grant(self, attempt: Attempt) -> None:
        """For a task that was granted while the event loop is blocked, and so has not begun."""
        call = Call(attempt.queue, attempt._ends)
        call.check_before(call.deadline)
        self.add(call)
        self._loop.call_soon_threadsafe(self.remove, call)

    def update(self) -> None:
        with self._lock:
            kill_at = answer_at = math.inf
            for call in self._calls.copy():
                kill_at = min(kill_at, min(call.deadline, call.lost_at) + BLOCKED_AFTER)
                # At their limits, the tasks beside a blocking call would each use up an attempt.
                # If the process is killed before that, they do not.
                if self._has_several_slots and self._answered_at < call.check_from:
                    kill_at = min(kill_at, call.check_until)
                    answer_at = min(answer_at, call.check_from)

            if kill_at != self._kill_at:
                self._kill_at = kill_at
                self._report(kill_at)
            # A timer that is too early does no harm, so most calls set none.
            if answer_at < self._answers_at:
                self._answers_at = answer_at
                self._loop.call_soon_threadsafe(self._set_timer)
                self._set_thread_timer()

    def _set_timer(self) -> None:
        if self._timer:
            self._timer.cancel()
        if self._answers_at < math.inf:
            self._timer = self._loop.call_later(self._answers_at - time.monotonic(), self._answer)

    def _set_thread_timer(self) -> None:
        if self._thread_timer:
            self._thread_timer.cancel()
        wait = self._answers_at - time.monotonic()
        self._thread_timer = threading.Timer(wait, self._answer_if_alone)
        self._thread_timer.daemon = True
        self._thread_timer.start()

    def _answer_if_alone(self) -> None:
        """A call that blocks the event loop, and has no neighbour, may use its whole limit."""
        if len(self._calls) <= 1:
            self._answer()

    def _answer(self) -> None:
        with self._lock:
            self._answered_at, self._answers_at = time.monotonic(), math.inf
        self.update()
