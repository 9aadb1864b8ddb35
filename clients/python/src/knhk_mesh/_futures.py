"""The outcome of a task as a value or an exception, and `submit`."""

from collections.abc import Sequence
from functools import partial
from typing import Any

from . import _logs, _payloads, _queues, _stalls
from ._client import NEWER, Client, Json, escape, logger, outlast
from ._errors import MeshError, TaskFailed
from ._queues import OPEN_STATES
from ._time import Duration
from ._values import Decoder


async def require_functions(client: Client) -> None:
    if not await client.has_protocol(4):
        raise MeshError("usage", "this node knows no functions as tasks", NEWER)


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
            message = f"the task {ids[0]} has vanished from {queue} before its result was read"
            help = "it was cleared, forgotten, or lost with the former leaders; add it again"
            raise MeshError("not_found", message, help) from None
        first = tasks[0]
        if first["state"] not in OPEN_STATES:
            return tasks
        if "question" in first and first["fence"] != fence:
            fence = first["fence"]
            warn_of_question(queue, ids[0], first["question"])


def warn_of_question(queue: str, id: str, question: str) -> None:
    what = (id, question, queue, id)
    logger.warning("%s asks %r; answer with `knhk-mesh task reply %s %s TEXT`", *what)


async def failure_of(client: Client, queue: str, task: Json) -> TaskFailed:
    id, state = task["id"], task["state"]
    if state == "cancelled":
        message = f"the task {id} of {queue} was cancelled"
        return TaskFailed(state, message, "add it again", id=id, queue=queue)
    try:
        traceback = (await _logs.read(client, queue, id, 0)).stderr
    except MeshError:
        traceback = ""
    message = f"the task {id} of {queue} has failed: {(task['error'] or '').rstrip()}"
    help = "fix the cause, and run it again"
    return TaskFailed(state, message, help, id=id, queue=queue, traceback=traceback)


class Future:
    """A task that `Mesh.submit` has added. It stays in its queue like any other."""

    def __init__(self, client: Client, queue: str, id: str, decode: Decoder) -> None:
        self.queue = queue
        self.id = id
        self._client, self._decode = client, decode

    async def result(self, timeout: Duration | None = None) -> Any:  # noqa: ANN401
        """Waits for the result, or raises `TaskFailed`. After `WaitTimeout`, the task goes on."""
        client, queue = self._client, self.queue
        client.check_caller()
        waiting = next_finished(client, queue, [self.id])
        (task,) = await _stalls.within(client, queue, timeout, waiting)
        if task["state"] != "done":
            raise await failure_of(client, queue, task)
        data = await _payloads.load(client, task, "result")
        return self._decode(data or "", task.get("result_type"))

    async def cancel(self) -> None:
        """Cancels the task, unless it is finished."""
        await _queues.withdraw(self._client, self.queue, [self.id], forget=False)
