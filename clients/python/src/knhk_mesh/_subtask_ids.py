"""Makes the tasks of one call of `subtasks`. Each has the same id at every start of a function."""

import asyncio
import hashlib
from collections import Counter
from collections.abc import AsyncIterable, Callable, Iterable
from dataclasses import dataclass, is_dataclass, replace
from typing import Any

from . import _objects, _values
from ._endings import GiveUp
from ._queues import NewTask

# The node has the same bound. Checking it here keeps a longer list from being paid in part.
MAX_SUBTASKS = 500_000
# The event loop gets a turn after so many items.
ITEMS_PER_TURN = 1_000

Items = Iterable[Any] | AsyncIterable[Any]
# The task of an item, or why it gets none.
Entry = NewTask | Exception


@dataclass
class Options:
    task: NewTask
    """Has the attempts, the limit and the priority."""
    weight: int | Callable[[Any], int]
    batch: str | None
    returns: object
    return_exceptions: bool
    stop_if_changed: bool


def short_hash(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:24]


def _as_from_checkpoint(item: object, body: _values.Body) -> tuple[bytes, str]:
    """The encoding that an item has when it comes back from a checkpoint, as plain JSON."""
    is_plain = type(item) in _objects.PLAIN and _objects.is_builtin(item)
    if body.media_type != _values.JSON or is_plain:
        return body.unmarked, body.media_type
    return _values.encode(_values.decode(body.raw, body.media_type))


class Preparer:
    def __init__(self, family: bytes, options: Options) -> None:
        self._family, self._options = family, options
        self._occurrences: Counter[str] = Counter()
        self._former_occurrences: Counter[str] = Counter()
        self.entries: list[Entry] = []
        self.former_ids: dict[int, str] = {}
        """By position: the id that release 0.1.5 gives a task, if that is another one."""

    def add(self, item: object) -> None:
        if len(self.entries) == MAX_SUBTASKS:
            raise GiveUp("a task can have 500,000 subtasks; let subtasks add the items in groups")

        # An exception that is a dataclass has JSON, and is never a failure of an earlier call.
        if isinstance(item, Exception) and not is_dataclass(type(item)):
            return self._add_error(item)
        try:
            body = _values.encode_body(item, has_id=True)
            plain = _as_from_checkpoint(item, body)
        except (TypeError, ValueError) as error:
            return self._add_error(error)

        id = self._next_id(*plain, self._occurrences)
        former_id = self._next_id(body.unmarked, body.media_type, self._former_occurrences)
        if former_id != id:
            self.former_ids[len(self.entries)] = former_id

        weight = self._options.weight
        weight = weight(item) if callable(weight) else weight
        task = replace(self._options.task, body=body.raw, id=id, weight=weight)
        task.media_type = body.media_type
        self.entries.append(task)

    def _next_id(self, body: bytes, media_type: str, occurrences: Counter[str]) -> str:
        key = short_hash(b"%b %b %b" % (self._family, media_type.encode(), body))
        occurrences[key] += 1
        return "sub." + short_hash(f"{key} {occurrences[key]}".encode())

    def _add_error(self, error: Exception) -> None:
        if not self._options.return_exceptions:
            raise error
        self.entries.append(error)

    async def add_all(self, items: Items) -> None:
        if isinstance(items, AsyncIterable):
            async for item in items:
                self.add(item)
            return

        for item in items:
            self.add(item)
            if len(self.entries) % ITEMS_PER_TURN == 0:
                await asyncio.sleep(0)
