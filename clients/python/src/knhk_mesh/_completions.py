"""Waits for any number of single tasks with few requests (ADR 0140).

The first waits of a client each have a long poll. Further ones read their task once, and then share
one stream of finished tasks for each queue.
"""

import asyncio
import shlex
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from weakref import WeakKeyDictionary

from ._client import LONG_POLL, Client, Json, escape, insist, logger, outlast
from ._errors import MeshError, printable
from ._queues import OPEN_STATES, result_page

# How many waits have a long poll of their own, which carries no results of other programs.
MAX_OWN_POLLS = 64
# A stream does not show that a task has vanished. So this many waits, in turn, read their tasks
# again in each interval of a long poll.
SAMPLE = 32
# For how many queues the position of the last stream is remembered.
MAX_CURSORS = 1_024
# The stream of a batch without tasks reaches the end of its queue, and transfers no result.
EMPTY_BATCH = "knhk-mesh.no-tasks"


def _vanished(queue: str, id: str) -> MeshError:
    message = f"the task {id} has vanished from {queue} before its result was read"
    help = "it was cleared, forgotten, or lost with the former voters; add it again"
    return MeshError("not_found", message, help)


def answer_command(question: Json) -> str:
    """`question` has the `queue` and `id` of a task, and its `fence` or the `signal` of a wait."""
    task = f"{question['queue']} {question['id']}"
    if name := question.get("signal"):
        return f"`knhk-mesh task signal {task} {printable(shlex.quote(name))} TEXT`"
    return f"`knhk-mesh task reply {task} TEXT --fence {question['fence']}`"


def warn_of_question(question: Json) -> None:
    what = (question["id"], question["question"], answer_command(question))
    logger.warning("%s asks %r; answer with %s", *what)


async def next_finished(client: Client, queue: str, ids: Sequence[str]) -> list[Json]:
    """Waits for the first of `ids`, and returns it with the finished ones that follow it."""
    path, fence = f"results/{escape(queue)}", 0
    while True:
        try:
            wait = partial(client.wait, path, {"ids": ids, "fence": fence})
            tasks: list[Json] = await outlast(wait)
        except MeshError as error:
            if error.code != "not_found":
                raise
            raise _vanished(queue, ids[0]) from None
        first = tasks[0]
        if first["state"] not in OPEN_STATES:
            return tasks
        if "question" in first and first["fence"] != fence:
            fence = first["fence"]
            warn_of_question(first | {"queue": queue})


async def read(client: Client, queue: str, id: str) -> Json:
    """The task as it is now, or None if the queue does not have it."""
    try:
        tasks = await insist(
            client, "POST", f"results/{escape(queue)}", {"ids": [id], "wait_ms": 0}
        )
    except MeshError as error:
        if error.code != "not_found":
            raise
        return None
    return tasks[0]


@dataclass
class _Waits:
    """Those of one client."""

    own_polls: int = 0
    streams: dict[str, "_Stream"] = field(default_factory=dict)
    cursors: dict[str, str] = field(default_factory=dict)


_waits: WeakKeyDictionary[Client, _Waits] = WeakKeyDictionary()


async def finished(client: Client, queue: str, id: str) -> Json:
    """Waits until a task is done, failed or cancelled, and returns it."""
    waits = _waits.setdefault(client, _Waits())
    while waits.own_polls >= MAX_OWN_POLLS:
        if queue not in waits.streams:
            waits.streams[queue] = _Stream(client, queue, waits)
        if task := await waits.streams[queue].wait(id):
            return task

    waits.own_polls += 1
    try:
        return (await next_finished(client, queue, [id]))[0]
    finally:
        waits.own_polls -= 1


class _Stream:
    """Follows the finished tasks of a queue while somebody waits for one."""

    def __init__(self, client: Client, queue: str, waits: _Waits) -> None:
        self._client, self._queue, self._waits = client, queue, waits
        # Each gets its finished task, or None if it has to read that again. The oldest come first.
        self._sleepers: dict[str, list[asyncio.Future[Json]]] = {}
        self._has_begun = self._has_ended = False
        self._error: Exception | None = None
        self._following = asyncio.create_task(self._run())

    async def wait(self, id: str) -> Json:
        """Returns None if the stream ends before the task is finished."""
        known = None
        try:
            while not self._has_begun and not self._has_ended:
                with self._listening(id) as woken:
                    await woken

            while self._error is None:
                # It listens before it reads, so that no result falls between the two.
                with self._listening(id) as woken:
                    task = await outlast(partial(read, self._client, self._queue, id))
                    if task is None:
                        if known:
                            # Tasks rarely vanish alone, so all waits begin anew.
                            self._end()
                        raise _vanished(self._queue, id)
                    if task["state"] not in OPEN_STATES:
                        return task
                    if self._has_ended:
                        return None
                    known, task = task, await woken
                # A page may be older than a retry, or than a new task with this id.
                if task and task["state"] == "done" and task["added_ms"] == known["added_ms"]:
                    return task
            raise self._error.with_traceback(None)
        finally:
            if not self._sleepers:
                self._end()

    @contextmanager
    def _listening(self, id: str) -> Iterator[asyncio.Future[Json]]:
        woken: asyncio.Future[Json] = self._client.loop.create_future()
        self._sleepers[id] = [*self._sleepers.pop(id, ()), woken]
        try:
            yield woken
        finally:
            self._sleepers[id].remove(woken)
            if not self._sleepers[id]:
                del self._sleepers[id]

    def _wake(self, id: str, task: Json = None) -> None:
        for woken in self._sleepers.get(id, ()):
            if not woken.done():
                woken.set_result(task)

    def _end(self) -> None:
        if self._has_ended:
            return
        self._has_ended = True
        del self._waits.streams[self._queue]
        self._following.cancel()
        for id in self._sleepers:
            self._wake(id)

    async def _run(self) -> None:
        try:
            await self._follow()
        except Exception as error:
            # A recovery of the voters invalidates the cursor, so the next stream begins without.
            had_cursor = self._waits.cursors.pop(self._queue, None) is not None
            if not (had_cursor and isinstance(error, MeshError) and error.code == "conflict"):
                self._error = error
        finally:
            self._end()

    async def _follow(self) -> None:
        """Returns when the queue has no unfinished task."""
        page = await self._page(self._waits.cursors.get(self._queue), EMPTY_BATCH)
        while not page["last"]:
            page = await self._page(page["next"], EMPTY_BATCH)
        self._has_begun = True
        for id in self._sleepers:
            self._wake(id)

        sampled_at = time.monotonic()
        while True:
            page = await self._page(page["next"], None)
            for found in page["results"]:
                self._wake(found["task"]["id"], found["task"])
            if page["last"]:
                return
            if time.monotonic() - sampled_at >= LONG_POLL:
                sampled_at = time.monotonic()
                for id in islice(self._sleepers, SAMPLE):
                    self._wake(id)

    async def _page(self, after: str | None, batch: str | None) -> Json:
        client, queue, cursors = self._client, self._queue, self._waits.cursors
        page = await result_page(client, queue, batch=batch, as_finished=True, after=after)
        if len(cursors) >= MAX_CURSORS:
            cursors.clear()
        cursors[queue] = page["next"]
        return page
