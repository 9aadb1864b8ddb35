"""Adds and withdraws the tasks of a `map` without a batch name, so that none outlasts the map.

A withdrawal ignores unknown ids, so it must not overtake the request that adds them. The keeper
sends both, because it still gets answers when the program's event loop is blocked or closed.

An add without an answer is uncertain: it may take effect at any later time. So it is repeated, and
its tasks are cancelled but not forgotten. The late request then finds its ids, and adds nothing.
"""

import asyncio
import time
from functools import partial

from . import _queues
from ._client import TIMEOUT, Client, outlast
from ._errors import MeshError
from ._queues import MAX_BATCH_TASKS, Fields
from ._session import Session


class MapTasks:
    """`forget` runs on the program's event loop, and the other coroutines on the keeper."""

    def __init__(self, session: Session, queue: str, prefix: str) -> None:
        self._session, self._queue, self._prefix = session, queue, prefix
        self.keeps_results = False
        """After a failure, the tasks stay for `task logs` and for a second run."""
        self._sent = self._refused = self._forgotten = 0
        # The ids that a request may still add.
        self._uncertain: set[str] = set()
        # The tasks of the latest add, until it has succeeded or is refused for certain.
        self._unconfirmed: list[Fields] = []
        self._adding: asyncio.Task[None] | None = None
        self._is_ending = False

    @property
    def count(self) -> int:
        """How many tasks the node has accepted, or may still accept."""
        return self._sent - self._refused

    async def add(self, part: list[Fields]) -> bool:
        """Returns False if the map or its session ends first."""
        if self._is_ending or self._session.client.is_stopping:
            return False

        self._sent += len(part)
        self._unconfirmed = part
        self._uncertain.update(_ids_of(part))
        self._adding = self._session.keeper.spawn(self._add(part))
        await asyncio.wait([self._adding])
        if self._adding.cancelled():
            return False
        self._adding.result()
        return True

    async def _add(self, part: list[Fields]) -> None:
        client = self._session.adder
        before = client.uncertain_requests
        try:
            await outlast(partial(_queues.add_part, client, self._queue, part))
        except MeshError:
            if client.uncertain_requests == before:
                self._unconfirmed = []
                self._refused = len(part)
                self._uncertain.difference_update(_ids_of(part))
            raise

        self._unconfirmed = []
        if client.uncertain_requests == before:
            self._uncertain.difference_update(_ids_of(part))

    async def forget(self, last: int) -> None:
        """Forgets the finished tasks up to the number `last`."""
        for ids in self._groups(last):
            await self._withdraw(self._session.client, ids)
        self._forgotten = last

    async def end(self) -> None:
        """Withdraws all tasks that are left."""
        self._is_ending = True
        part = self._unconfirmed
        try:
            # This comes first, so that the work stops also if no add is ever answered.
            for ids in self._groups(self._sent):
                self._extend_deadline()
                await self._withdraw(self._session.spare, ids)
            if part:
                await self._withdraw_latest(part)
        finally:
            self._session.deadlines.pop(self, None)
            if self._adding:
                self._adding.cancel()

    async def _withdraw_latest(self, part: list[Fields]) -> None:
        """Withdraws the tasks that were being added at the end of the map."""
        client, ids = self._session.spare, _ids_of(part)
        if self._unconfirmed:
            before = client.uncertain_requests
            self._extend_deadline()
            try:
                await outlast(partial(_queues.add_part, client, self._queue, part))
            except MeshError:
                # The refusal does not matter if the first request has had its answer meanwhile.
                if self._unconfirmed:
                    raise
            self._extend_deadline()
            await outlast(partial(_queues.withdraw, client, self._queue, ids, forget=False))
            if client.uncertain_requests != before or self._uncertain.issuperset(ids):
                return

        self._extend_deadline()
        await self._withdraw(client, ids)

    async def _withdraw(self, client: Client, ids: list[str]) -> None:
        """Cancels tasks, and forgets those that no request can add again."""
        staying = set(ids) if self.keeps_results else self._uncertain
        going = [id for id in ids if id not in staying]
        kept = [id for id in ids if id in staying]
        if going:
            await outlast(partial(_queues.withdraw, client, self._queue, going, forget=True))
        if kept:
            await outlast(partial(_queues.withdraw, client, self._queue, kept, forget=False))

    def _groups(self, last: int) -> list[list[str]]:
        """The ids up to the number `last` that are not forgotten, split into requests."""
        numbers = range(self._forgotten + 1, last + 1)
        ids = [f"{self._prefix}-{number}" for number in numbers]
        return [ids[at : at + MAX_BATCH_TASKS] for at in range(0, len(ids), MAX_BATCH_TASKS)]

    def _extend_deadline(self) -> None:
        """The limit is for each step, so a wide window or a busy node only takes longer."""
        self._session.deadlines[self] = time.monotonic() + TIMEOUT

    def time_left(self) -> float:
        """For how many more seconds the program waits for the present step of `end`."""
        return self._session.deadlines.get(self, 0) - time.monotonic()


def _ids_of(part: list[Fields]) -> list[str]:
    return [str(task["id"]) for task in part]
