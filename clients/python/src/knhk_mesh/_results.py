"""The finished tasks of a queue as a stream."""

from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from . import _stalls
from ._client import Client, Json, escape, insist
from ._errors import Incomplete, MeshError
from ._queues import load_payloads, result_page
from ._time import Duration
from .models import FinishedTask


@asynccontextmanager
async def follow(
    client: Client,
    queue: str,
    batch: str | None,
    as_finished: bool,
    after: str | None,
    timeout: Duration | None,
) -> AsyncIterator[AsyncIterator[FinishedTask]]:
    follower = Follower(client, queue, batch, as_finished, after, timeout)
    await follower.start()
    yield follower


class Follower(AsyncIterator[FinishedTask]):
    """Reads until no task is unfinished. It goes on after an error or a cancellation."""

    def __init__(
        self,
        client: Client,
        queue: str,
        batch: str | None,
        as_finished: bool,
        after: str | None,
        timeout: Duration | None,
    ) -> None:
        self._timeout = timeout
        self._client, self._queue = client, queue
        self._query: Json = {"batch": batch, "as_finished": as_finished, "after": after}
        self._query["bodies"] = True
        self._is_resumed = after is not None
        self._found: deque[Json] = deque()
        self._is_last = False
        self._missed = 0
        self._count = 0

    async def start(self) -> None:
        path = f"results/{escape(self._queue)}"
        self._add(await insist(self._client, "GET", path, wait_ms=0, **self._query))

    def _add(self, page: Json) -> None:
        self._query["after"] = page["next"]
        self._found.extend(page["results"])
        self._is_last = page["last"]
        self._missed = page.get("missed", 0)

    async def _wait(self) -> None:
        while not (self._found or self._is_last):
            self._add(await result_page(self._client, self._queue, **self._query))

    async def __anext__(self) -> FinishedTask:
        if not (self._found or self._is_last):
            await _stalls.within(self._client, self._queue, self._timeout, self._wait())
        if not self._found:
            self._check_complete()
            raise StopAsyncIteration
        found = self._found[0]
        task = FinishedTask.model_validate({**found["task"], "cursor": found["cursor"]})
        await load_payloads(self._client, task, found["task"])
        self._found.popleft()
        self._count += 1
        return task

    def _check_complete(self) -> None:
        queue, missed = self._queue, self._missed
        if missed:
            message = f"{missed} tasks of {queue} were forgotten or cleared before they were read"
            help = "add them again, and raise `knhk-mesh task budget` if it is used up"
            raise Incomplete("incomplete", message, help, results={}, missing={}, forgotten=missed)
        if not (self._count or self._is_resumed):
            help = "add them first; tasks are forgotten 7 days after their job ends, or over budget"
            raise MeshError("not_found", f"the queue {queue} has no such tasks", help)
