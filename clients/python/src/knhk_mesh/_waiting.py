"""How a call waits for its answer."""

import asyncio
import math
import time

from ._connection import LATE, Call

# A timer that fires BLOCKED seconds late shows a blocked event loop. Calls then get GRACE more.
BLOCKED, GRACE = 0.5, 5.0


class Waiting:
    """The calls of a client that have no answer yet."""

    def __init__(self) -> None:
        self.deadlines: dict[Call, float] = {}
        # One timer serves all calls, because a timer costs about as much as the rest of a call.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf

    def add(self, call: Call, limit: float) -> None:
        """After `limit` seconds, the answer is `LATE`. The caller removes it from `deadlines`."""
        deadline = self.deadlines[call] = time.monotonic() + limit
        if deadline < self._timer_at:
            self._set_timer(deadline)

    def close(self) -> None:
        if self._timer:
            self._timer.cancel()
        self._timer_at = math.inf

    def _set_timer(self, at: float) -> None:
        self.close()
        self._timer_at = at
        self._timer = asyncio.get_running_loop().call_later(at - time.monotonic(), self._expire)

    def _expire(self) -> None:
        now = time.monotonic()
        if now - self._timer_at > BLOCKED:
            # A request may be unsent, or its answer unread.
            self.deadlines = {call: max(at, now + GRACE) for call, at in self.deadlines.items()}
        self._timer_at = math.inf
        for call, deadline in self.deadlines.items():
            if deadline <= now:
                call.answer(LATE)
        if later := [deadline for deadline in self.deadlines.values() if deadline > now]:
            self._set_timer(min(later))
