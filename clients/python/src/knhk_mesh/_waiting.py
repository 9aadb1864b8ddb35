"""How a call waits for its turn and for its answer."""

import asyncio
import math
import time
from collections import OrderedDict

from ._connection import LATE, Call

# A timer that fires BLOCKED seconds late shows a blocked event loop. Calls then get GRACE more.
BLOCKED, GRACE = 0.5, 5.0


class Permits:
    """A fair semaphore. Unlike that of asyncio, it needs no coroutine while a permit is free."""

    def __init__(self, count: int) -> None:
        self._free = count
        self._waiters: OrderedDict[asyncio.Future[None], None] = OrderedDict()

    def try_acquire(self) -> bool:
        if self._free == 0:
            return False
        self._free -= 1
        return True

    async def wait(self) -> None:
        """Acquires a permit after `try_acquire` has failed."""
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters[granted] = None
        try:
            await granted
        except BaseException:
            self._waiters.pop(granted, None)
            if granted.done() and not granted.cancelled():
                self.release()
            raise

    def release(self) -> None:
        while self._waiters:
            granted, _ = self._waiters.popitem(last=False)
            if not granted.cancelled():
                granted.set_result(None)
                return
        self._free += 1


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
            self.deadlines |= {call: max(at, now + GRACE) for call, at in self.deadlines.items()}
        self._timer_at = math.inf
        # An answer can remove its call at once.
        for call, deadline in list(self.deadlines.items()):
            if deadline <= now:
                call.answer(LATE)
        if later := [deadline for deadline in self.deadlines.values() if deadline > now]:
            self._set_timer(min(later))
