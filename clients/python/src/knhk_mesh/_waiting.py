"""How a call waits for its answer.

To sleep and be woken takes longer than a node needs for a read or a publish. So if a program makes
such calls one after another, the client busy-polls for each answer instead (ADR 0071).
"""

import asyncio
import math
import time

from ._connection import LATE, Call

# A call polls if it follows the last answer within this time, and for at most this time.
POLL = 0.000_2
# A timer that fires BLOCKED seconds late shows a blocked event loop. Calls then get GRACE more.
BLOCKED, GRACE = 0.5, 5.0


class Waiting:
    """The calls of a client that have no answer yet."""

    def __init__(self) -> None:
        self._deadlines: dict[Call, float] = {}
        # One timer serves all calls, because a timer costs about as much as the rest of a call.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._answered_at = -math.inf

    def __len__(self) -> int:
        return len(self._deadlines)

    async def answer(self, call: Call, limit: float, quick: bool) -> tuple[bytes, bytes]:
        """Returns the status and the body of the answer. After `limit` seconds, that is `LATE`."""
        now = time.monotonic()
        self._deadlines[call] = now + limit
        if now + limit < self._timer_at:
            self._set_timer(now + limit)
        status = LATE
        try:
            if quick and now < self._answered_at + POLL:
                # The other tasks run while the node works.
                await asyncio.sleep(0)
                if len(self._deadlines) == 1:
                    call.connection.poll(call, time.monotonic() + POLL)
            status, body = await call.answered
        finally:
            del self._deadlines[call]
            if status == LATE:
                call.connection.cancel(call)
        self._answered_at = time.monotonic() if quick else -math.inf
        return status, body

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
            self._deadlines = {call: max(at, now + GRACE) for call, at in self._deadlines.items()}
        self._timer_at = math.inf
        for call, deadline in self._deadlines.items():
            if deadline <= now:
                call.answer(LATE)
        if later := [deadline for deadline in self._deadlines.values() if deadline > now]:
            self._set_timer(min(later))
