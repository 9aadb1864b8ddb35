"""The short tasks that one slot of a worker holds, and runs one after another (ADR 0143).

Usually, the slot sends all results with its request for the next list, and builds no `Attempt`.
Anything else dissolves the list: a slow call, an exception, a log, a failed request, or a stop.
The keeper then sends the results, and gives back what has not begun. A task that has begun and
has no result in the list goes on as an ordinary `Attempt`.

The slot, the function's thread and the keeper share a list without a lock, because a signal
handler may interrupt the first two and wait for the third.
"""

import asyncio
import math
import secrets
import time
from collections.abc import Callable

from . import _exchange, _payloads
from ._attempt import Attempt
from ._calls import Call
from ._client import PASSING, RETRY, STOPPING, Json, logger
from ._errors import MeshError
from ._keeper import wait_for_thread
from ._queues import Fields
from ._session import Session
from ._values import Encoded

# No task begins later than so many seconds after its list has arrived.
BEGIN_WITHIN = 0.05
# No task begins once the results have so many bytes in JSON.
MAX_RESULT_BYTES = 256 << 10
# The escapes of shorter results are not counted, because a whole list of them fits in any case.
SHORT_RESULT = 64


class TaskList:
    """It is a lease of its session from the request that takes it until its last answer."""

    _promises_exclusion = False

    def __init__(
        self, session: Session, queue: str, size: int, ttl: float, attempt: Callable[[], Attempt]
    ) -> None:
        self._session, self._queue, self._ttl, self._new_attempt = session, queue, ttl, attempt
        first = secrets.randbits(52) + 1
        self.nonces = list(range(first, first + size))
        self.tasks: list[Json] = []
        self.call = Call(queue, math.inf)
        self.asked_at = self.arrived_at = time.monotonic()
        self.is_sent = False
        """Whether the slot has sent the results."""
        self.failures = 0
        """How many results were refused for good."""

        self._results: list[Encoded] = []
        self.result_bytes = 0
        # Task i begins in step 2i, and adds its result in step 2i + 1. The first thread to write
        # a step decides whether it happens, because `setdefault` is atomic.
        self._steps: dict[int, bool] = {}
        self._attempts: dict[int, Attempt] = {}
        self._is_granted = False
        self._owner = asyncio.current_task()
        self._detached: Attempt | None = None
        self._settling: asyncio.Task[None] | None = None
        session.leases.add(self)

    def receive(self, tasks: list[Json]) -> None:
        self.nonces = [nonce for nonce, task in zip(self.nonces, tasks, strict=False) if task]
        self.tasks = [task for task in tasks if task]
        self.arrived_at = time.monotonic()
        self._is_granted = True
        if not self.tasks:
            return self.forget()

        self.call.set_deadline(self.arrived_at + self.tasks[0]["limit_ms"] / 1000)
        self._session.keeper.defer(self._guard)
        # The answer may have waited for a blocked event loop, while the leases ran out.
        if self.arrived_at - self.asked_at > self._ttl / 2:
            self.close()

    def begin(self, index: int) -> bool:
        """Returns whether this task may run."""
        if time.monotonic() - self.arrived_at > BEGIN_WITHIN:
            return False
        if self.result_bytes >= MAX_RESULT_BYTES or _payloads.is_file(self.tasks[index], "body"):
            return False
        return self._steps.setdefault(2 * index, True)

    def add_result(self, index: int, result: Encoded) -> bool:
        """Returns False if the task has to finish as an ordinary attempt."""
        attempt = self._attempts.get(index)
        if len(result.raw) > _payloads.MAX_INLINE or (attempt and attempt._output):
            return False
        if attempt and attempt._ending_instead_of_result():
            return False

        self._results.append(result)
        size = len(result.raw)
        self.result_bytes += size if size <= SHORT_RESULT else _payloads.json_size(result.raw)
        if not self._steps.setdefault(2 * index + 1, True):
            return False
        if attempt:
            attempt._ending, attempt._has_left = "done", True
        return True

    def close(self) -> tuple[int, int]:
        """Allows no further step. Returns how many tasks have a result, and how many have begun."""
        step = max(0, len(self._steps) - 1)
        while self._steps.setdefault(step, False):
            step += 1
        return step // 2, (step + 1) // 2

    def attempt(self, index: int) -> Attempt:
        """Builds the attempt of a task when it is first needed, on any thread."""
        if index in self._attempts:
            return self._attempts[index]

        attempt = self._new_attempt()
        attempt._adopt({"task": self.tasks[index]}, age=time.monotonic() - self.arrived_at)
        attempt.body = _payloads.decode(self.tasks[index]["body"]) or ""
        attempt._is_granted = True
        if self._steps.get(2 * index + 1):
            attempt._ending, attempt._has_left = "done", True
        return self._attempts.setdefault(index, attempt)

    def results(self) -> list[Fields]:
        """Closes the list, and returns its results as the node takes them."""
        finished, _ = self.close()
        results = []
        for task, result in zip(self.tasks[:finished], self._results, strict=False):
            item = {
                "id": task["id"],
                "fence": task["fence"],
                "result": _payloads.encode(result.raw),
            }
            if result.media_type:
                item["result_type"] = result.media_type
            results.append(item)
        return results

    def forget(self) -> None:
        self._session.leases.discard(self)
        self._session.keeper.drop(self._guard)

    async def dissolve(self) -> None:
        """Returns when the keeper renews the lease of the task that has begun."""
        await wait_for_thread(self._session.keeper.submit(self._start_settling()))

    async def settle(self) -> None:
        """Dissolves the list, and waits until the node has answered."""
        await wait_for_thread(self._session.keeper.submit(self._wait_until_settled()))

    def abandon(self) -> None:
        """Leaves all to the keeper, also the task that has begun."""
        self.close()
        if not self._session.client.is_inherited:
            self._session.keeper.loop.call_soon_threadsafe(self._hand_over)

    def _abort(self) -> None:
        self.close()
        if self._owner and self._owner is not asyncio.current_task():
            self._owner.cancel()

    # The remaining methods run on the keeper.

    def _note_stop(self, cause: BaseException | None, is_exit: bool) -> None:
        self.close()

    def _hand_over(self) -> asyncio.Task[None]:
        return self._session.keeper.spawn(self._end())

    async def _end(self) -> None:
        ending = [self._dissolve()]
        if self._detached and self._detached in self._session.leases:
            self._detached._has_left = True
            ending.append(self._detached._hand_over())
        await asyncio.gather(*ending)

    async def _guard(self) -> None:
        """Acts for a slot whose event loop is blocked."""
        if self not in self._session.leases:
            return
        patience = self._ttl / 3 if self.is_sent else BEGIN_WITHIN
        if time.monotonic() - self.arrived_at < patience:
            self._session.keeper.defer(self._guard)
        else:
            self._dissolve()

    async def _start_settling(self) -> None:
        self._dissolve()

    async def _wait_until_settled(self) -> None:
        await self._dissolve()

    def _dissolve(self) -> asyncio.Task[None]:
        if self._settling:
            return self._settling

        session = self._session
        finished, begun = self.close()
        if begun > finished:
            attempt = self._detached = self.attempt(finished)
            attempt._call = self.call
            session.leases.add(attempt)
            session.keeper.defer(attempt._keep)
            if self.call.task:
                # It still runs. The attempt counts from its first renewal.
                session.keeper.spawn(self._confirm(attempt))

        self._settling = session.keeper.spawn(self._settle(self.nonces[begun:]))
        return self._settling

    async def _confirm(self, attempt: Attempt) -> None:
        await attempt._repeat(self._session.spare, "renew")

    async def _settle(self, unused: list[int]) -> None:
        results = dict(enumerate(self.results()))
        try:
            if not self._is_granted:
                # The node may still be working on the request to take.
                await asyncio.sleep(RETRY / 2)
            if results or unused:
                await self._send(results, unused)
            for index in results:
                await self._finish_singly(index)
        finally:
            self.forget()

    async def _send(self, results: dict[int, Fields], unused: list[int]) -> None:
        """Outlasts an outage, and removes the committed results from `results`."""
        while True:
            request = {"finish": list(results.values()), "give_back": unused}
            try:
                answer = await _exchange.send(self._session.spare, self._queue, request)
                break
            except MeshError as error:
                if error.code in STOPPING:
                    self._session.warn_of_outage(error)
                elif error.code not in PASSING:
                    # The node may have refused only the size of the results.
                    if results and unused:
                        await self._send({}, unused)
                    return
            await asyncio.sleep(RETRY)

        refused = {it["index"] for it in answer["refused"]}
        for position, index in enumerate(list(results)):
            if position not in refused:
                del results[index]

    async def _finish_singly(self, index: int) -> None:
        """An ordinary attempt knows which refusals to retry, and which ones fail the task."""
        attempt = self.attempt(index)
        attempt.result, attempt._ending = self._results[index], "done"
        await attempt._settle()
        if attempt._ending != "done":
            self.failures += 1
            cause = attempt._error or "it was cancelled, took too long, or lost its lease"
            logger.warning("the task %s of %s has no result: %s", attempt.id, self._queue, cause)
