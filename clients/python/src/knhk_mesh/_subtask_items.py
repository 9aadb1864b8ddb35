"""Makes the tasks of one call of `subtasks`. The node gives them their ids."""

import asyncio
from collections.abc import AsyncIterable, Callable, Iterable
from dataclasses import dataclass, is_dataclass, replace
from typing import Any

from . import _values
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


class Preparer:
    def __init__(self, options: Options) -> None:
        self._options = options
        self.entries: list[Entry] = []

    def add(self, item: object) -> None:
        if len(self.entries) == MAX_SUBTASKS:
            raise GiveUp("a task can have 500,000 subtasks; let subtasks add the items in groups")

        # An exception that is a dataclass has JSON, and is never a failure of an earlier call.
        if isinstance(item, Exception) and not is_dataclass(type(item)):
            return self._add_error(item)
        try:
            # Sets are sorted, so that the node knows the item again at the next start.
            body = _values.encode_body(item, has_id=True)
        except (TypeError, ValueError) as error:
            return self._add_error(error)

        weight = self._options.weight
        weight = weight(item) if callable(weight) else weight
        task = replace(self._options.task, body=body.raw, weight=weight)
        task.media_type = body.media_type
        self.entries.append(task)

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
