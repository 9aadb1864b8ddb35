"""The methods of `Mesh` for signals and steps, and for all tasks of a key (ADR 0174, 0175)."""

from collections.abc import Sequence
from functools import partial

from . import _payloads, _queues, _steps, _values
from ._client import Client, Json, escape, insist
from ._errors import MeshError
from .models import Step

# The seconds that the node gets for all tasks of a prefix.
LONG_REQUEST = 600
# The code and the help for each reason why the node does not forget a task.
REFUSALS = {
    "not_own": ("denied", "another node or agent has added them, so this needs the right `manage`"),
    "stopping": ("conflict", "their attempts have not stopped yet, so try again"),
}


class Conversations:
    _client: Client

    async def signal(self, queue: str, id: str, name: str, value: object = True) -> None:
        """Gives `value` to the call `wait_for(name)` of a task, also if that comes later.

        The code is `too_late` if the wait has timed out or the task has ended, and `conflict` if
        the name has another signal.
        """
        _steps.check_name(name)
        if value is None:
            raise TypeError("a signal cannot be None, which `wait_for` returns after its timeout")

        raw, media_type = _values.encode(value)
        stored = await _payloads.store(self._client, queue, "body", raw)
        fields = {field.replace("body", "value"): it for field, it in stored.items()}
        fields |= {"name": name, "value_type": media_type}
        await insist(self._client, "POST", f"signals/{escape(queue)}/{escape(id)}", fields)

    async def steps(self, queue: str, id: str) -> list[Step]:
        """Returns the steps and waits of a task with their results, the oldest first."""
        ask = partial(insist, self._client, "GET", f"steps/{escape(queue)}/{escape(id)}")
        steps = []
        for found in await _steps.read_all(ask):
            steps.append(Step.model_validate(found))
            steps[-1].result = await _payloads.load(self._client, found, "result")
        return steps

    async def cancel_tasks(
        self, queue: str, *, key: str | None = None, key_prefix: str | None = None
    ) -> int:
        """Cancels the unfinished tasks of a key or a prefix with their subtasks; counts them."""
        if (key is None) == (key_prefix is None):
            raise TypeError("pass either key or key_prefix; `cancel_task` takes an id")

        path, keys = f"cancellations/{escape(queue)}", _queues.key_filter(key, key_prefix)
        answer = await insist(self._client, "POST", path, waiting=LONG_REQUEST, **keys)
        return int(answer["cancelled"])

    async def forget(
        self,
        queue: str,
        id: str | Sequence[str] | None = None,
        *,
        key: str | None = None,
        key_prefix: str | None = None,
    ) -> int:
        """Deletes the tasks with an id or a list of ids, a key or a prefix, and counts them.

        Their subtasks, steps, logs and results go too. Unfinished ones are cancelled.
        """
        if [id, key, key_prefix].count(None) != 2:
            raise TypeError("pass exactly one of id, key and key_prefix")
        if id is None:
            answer = await self._forget(queue, _queues.key_filter(key, key_prefix))
            return int(answer["forgotten"])

        ids = [id] if isinstance(id, str) else list(id)
        forgotten, refused = 0, []
        for at in range(0, len(ids), _queues.MAX_BATCH_TASKS):
            answer = await self._forget(queue, {"ids": ids[at : at + _queues.MAX_BATCH_TASKS]})
            forgotten += answer["forgotten"]
            refused += [it for it in answer["skipped"] if it["reason"] != "unknown"]
        if refused:
            reason, left = refused[0]["reason"], [it["id"] for it in refused]
            code, help = REFUSALS.get(reason, ("conflict", reason))
            message = f"these tasks of {queue} are not forgotten: {_queues.abbreviate(left)}"
            raise MeshError(code, message, help, ids=left, forgotten=forgotten)
        return forgotten

    async def _forget(self, queue: str, which: Json) -> Json:
        path, body = f"withdrawals/{escape(queue)}", which | {"forget": True}
        return await insist(self._client, "POST", path, body, waiting=LONG_REQUEST)
