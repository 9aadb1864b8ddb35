"""The outcome of a task as a value or an exception, futures, and `as_completed`."""

import asyncio
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, NoReturn

from . import _completions, _logs, _payloads, _queues, _stalls
from ._client import Client, Json, escape, insist, logger
from ._errors import MeshError, TaskFailed, WaitTimeout, printable
from ._queues import OPEN_STATES, Fields, NewTask
from ._time import Duration, seconds
from ._values import Decoder

# Even with no time, `as_completed` asks the node once.
MIN_TIMEOUT = 0.1


@dataclass
class ValueTask(NewTask):
    former_bodies: Sequence[bytes] = ()
    """The other forms in which a stored task may have the same value."""


async def repeatable_fields(client: Client, queue: str, tasks: Sequence[ValueTask]) -> list[Fields]:
    """The fields of tasks. One that the queue has with a former body keeps that."""
    fields = await _queues.all_fields(client, queue, tasks)
    by_id = {it.id: it for it in tasks if it.id and it.former_bodies}

    stored: dict[object, Fields] = {}
    for part in _queues.parts([it for it in fields if it["id"] in by_id]):
        for id in await _queues.differing(client, queue, part):
            for body in by_id[id].former_bodies:
                older = await _queues.all_fields(client, queue, [replace(by_id[id], body=body)])
                if not await _queues.differing(client, queue, older):
                    stored[id] = older[0]
                    break
    return [stored.get(it["id"], it) for it in fields]


async def add(client: Client, queue: str, task: ValueTask) -> str:
    (fields,) = await repeatable_fields(client, queue, [task])
    return await _queues.add_fields(client, queue, fields)


async def failure_of(client: Client, queue: str, task: Json) -> TaskFailed:
    id, state = task["id"], task["state"]
    if state == "cancelled":
        message = f"the task {id} of {queue} was cancelled"
        help = f"`retry_task({queue!r}, {id!r})` runs it again"
        return TaskFailed(state, message, help, id=id, queue=queue)
    try:
        traceback = (await _logs.read(client, queue, id, 0)).stderr
    except MeshError:
        traceback = ""
    message = f"the task {id} of {queue} has failed: {printable(task['error'] or state).rstrip()}"
    help = "fix the cause, and run it again"
    return TaskFailed(state, message, help, id=id, queue=queue, traceback=traceback)


def warn_of_missing_writes(queue: str, task: Json) -> None:
    """A bare result has no field that could say so."""
    if node := task.get("missing_writes"):
        message = "writes of %s from before the result of %s in %s have not arrived"
        logger.warning(message, node, task["id"], queue)


class _Answer:
    """An awaitable that is no condition. A coroutine would make `if future.done()` always true."""

    def __init__(self, ask: Callable[[], Awaitable[bool]]) -> None:
        self._ask = ask

    def __await__(self) -> Generator[Any, None, bool]:
        return self._ask().__await__()

    def __bool__(self) -> NoReturn:
        raise TypeError("`done` asks the node: write `await future.done()`")


class Future:
    """A task from `Mesh.submit` or `Mesh.future`. It stays in its queue like any other."""

    def __init__(self, client: Client, queue: str, id: str, decode: Decoder, is_own: bool) -> None:
        self.queue = queue
        self.id = id
        self.missing_writes: str | None = None
        """After `result`: the worker's node, if its earlier writes have not arrived in time."""
        self._client, self._decode, self._is_own = client, decode, is_own
        # The done task that `as_completed` has read, until `result` takes it.
        self._prefetched: Json = None

    def __repr__(self) -> str:
        return f"<Future of the task {self.id} of {self.queue}>"

    def __await__(self) -> Generator[Any, None, Any]:
        return self.result().__await__()

    def done(self) -> Awaitable[bool]:
        """Asks whether `result` would not wait: the task is done, failed, cancelled or gone."""
        return _Answer(self._is_done)

    async def _is_done(self) -> bool:
        task = await _completions.read(self._client, self.queue, self.id)
        return task is None or task["state"] not in OPEN_STATES

    async def result(self, timeout: Duration | None = None) -> Any:  # noqa: ANN401
        """Waits for the result, or raises `TaskFailed`. After `WaitTimeout`, the task goes on."""
        client, queue = self._client, self.queue
        client.check_caller()
        task, self._prefetched = self._prefetched, None
        if task is None:
            waiting = _completions.finished(client, queue, self.id)
            task = await _stalls.within(client, queue, timeout, waiting, self.id)
        if task["state"] != "done":
            raise await failure_of(client, queue, task)
        self.missing_writes = task.get("missing_writes")
        warn_of_missing_writes(queue, task)
        data = await _payloads.load(client, task, "result")
        return self._decode(data or "", task.get("result_type"))

    async def cancel(self) -> None:
        """Cancels the task, unless it is finished."""
        if self._is_own:
            return await _queues.withdraw(self._client, self.queue, [self.id], forget=False)

        # A withdrawal would ignore the task of another program.
        path = f"tasks/{escape(self.queue)}/{escape(self.id)}"
        try:
            await insist(self._client, "POST", path, {"action": "cancel"})
        except MeshError as error:
            if error.code != "conflict" or not await self._is_done():
                raise

    async def _wait(self) -> None:
        """Waits until `done` is true, and leaves the errors of the task itself to `result`."""
        self._client.check_caller()
        try:
            with _stalls.watching(self._client, self.queue, self.id):
                task = await _completions.finished(self._client, self.queue, self.id)
        except MeshError as error:
            if error.code != "not_found":
                raise
        else:
            # A failed task may be retried before `result` is called.
            self._prefetched = task if task["state"] == "done" else None

    async def _timed_out(self, timeout: float) -> WaitTimeout:
        return await timed_out(self._client, self.queue, self.id, timeout)


async def timed_out(client: Client, queue: str, id: str, timeout: float) -> WaitTimeout:
    """The error of a wait for several tasks, of which `id` is the first unfinished one."""
    error = await _stalls.timed_out(client, queue, timeout, id)
    return WaitTimeout(error.code, f"{error.message}; {id} is unfinished", error.help, id=id)


async def as_completed(
    futures: Iterable[Future], timeout: Duration | None = None
) -> AsyncGenerator[Future, None]:
    """Yields each future once, as soon as it is done. They may be of different queues.

    It raises `WaitTimeout` if some are unfinished after `timeout`. It cancels no task.
    """
    unique = dict.fromkeys(futures)
    if not all(isinstance(it, Future) for it in unique):
        raise TypeError("pass futures from `await mesh.submit`; or use `sync.as_completed`")

    limit = math.inf if timeout is None else seconds(timeout)
    ended: asyncio.Queue[asyncio.Task[None] | None] = asyncio.Queue()
    timer = asyncio.get_running_loop().call_later(max(limit, MIN_TIMEOUT), ended.put_nowait, None)
    waits = {asyncio.create_task(it._wait()): it for it in unique}
    for one in waits:
        one.add_done_callback(ended.put_nowait)

    try:
        while waits:
            wait = await ended.get()
            if wait is None:
                raise await next(iter(waits.values()))._timed_out(limit)
            wait.result()
            yield waits.pop(wait)
    finally:
        timer.cancel()
        for one in waits:
            one.cancel()
