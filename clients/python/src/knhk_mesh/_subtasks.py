"""The tasks that an attempt adds, and for which its own task waits without a slot (ADR 0159)."""

import asyncio
import hashlib
from collections import Counter
from collections.abc import AsyncIterable, Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, is_dataclass, replace
from functools import partial
from typing import Any

from pydantic_core import to_json

from . import _futures, _payloads, _queues
from ._client import NEWER, Client, Json, escape, insist, outlast
from ._endings import AwaitSubtasks, GiveUp, WaitingForSubtasks
from ._errors import MeshError
from ._queues import MAX_BATCH_TASKS, MAX_GROUP_BYTES, OPEN_STATES, PARALLEL_TRANSFERS, NewTask
from ._values import Decoder, encode_body

# The node has the same bound. Checking it here keeps a longer list from being paid in part.
MAX_SUBTASKS = 500_000
# How many of the calls that have returned the node wants to know.
MAX_READ_CALLS = 256
REPEATED = (
    "this call of `subtasks` has the same items as one before the last checkpoint, so the next "
    "start could not tell them apart: pass the round as `batch`"
)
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


def _hash(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:24]


def _groups(tasks: list[NewTask]) -> Iterator[list[NewTask]]:
    """Long bodies are uploaded one group at a time, because the node keeps them only an hour."""
    group: list[NewTask] = []
    size = 0
    for task in tasks:
        group.append(task)
        size += len(task.body)
        if len(group) == MAX_BATCH_TASKS or size >= MAX_GROUP_BYTES:
            yield group
            group, size = [], 0
    if group:
        yield group


class Preparer:
    """Makes the tasks of one call. Each has the same id at every start of the function."""

    def __init__(self, family: bytes, options: Options) -> None:
        self._family, self._options = family, options
        self._occurrences: Counter[str] = Counter()
        self.entries: list[Entry] = []

    def add(self, item: object) -> None:
        if len(self.entries) == MAX_SUBTASKS:
            raise GiveUp("a task can have 500,000 subtasks; let subtasks add the items in groups")

        # An exception that is a dataclass has JSON, and is never a failure of an earlier call.
        if isinstance(item, Exception) and not is_dataclass(type(item)):
            return self._add_error(item)
        try:
            body, media_type, _ = encode_body(item, has_id=True)
        except (TypeError, ValueError) as error:
            return self._add_error(error)

        key = _hash(b"%b %b %b" % (self._family, media_type.encode(), body))
        self._occurrences[key] += 1
        id = "sub." + _hash(f"{key} {self._occurrences[key]}".encode())
        weight = self._options.weight
        weight = weight(item) if callable(weight) else weight
        task = replace(self._options.task, body=body, id=id, weight=weight, media_type=media_type)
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


class Subtasks:
    """The calls of `subtasks` in one attempt. Its coroutines run on the client's event loop."""

    def __init__(self, client: Client, parent_queue: str, parent: Json) -> None:
        self._client, self._parent_queue, self._parent = client, parent_queue, parent
        self.ending: AwaitSubtasks | None = None
        """Once it is set, the attempt ends with it, whatever its function goes on to do."""
        # The calls that have begun, and have not found unfinished subtasks.
        self._calls: list[int] = []
        # The position of the call that `ending` names.
        self._awaited_position = 0
        self._begun = 0
        self._running: set[asyncio.Future[None]] = set()
        # How often each list was asked for, and how many checkpoints were saved before the first.
        self._asked: dict[str, tuple[int, int]] = {}
        self._checkpoints = 0
        self.has_left = False
        """Whether the function was told to leave. What it does afterwards lacks the results."""
        self.not_awaited = 0
        """How many calls async code has made, and not awaited."""

    def note_checkpoint(self) -> None:
        self.leave_again()
        self._checkpoints += 1

    def leave_again(self) -> None:
        if self.has_left:
            raise self.leave()

    def leave(self) -> WaitingForSubtasks:
        assert self.ending is not None
        self.has_left = True
        return WaitingForSubtasks(self.ending)

    def preparer(self, queue: str, items: object, options: Options) -> Preparer:
        self.leave_again()
        _queues.check_name(queue)
        if isinstance(items, str | bytes):
            raise TypeError("items must be a list, and not a text: put a single item into one")
        if isinstance(items, Mapping):
            raise TypeError("items is a mapping: pass its .values(), .keys() or .items()")

        parent = [self._parent_queue, self._parent["id"], self._parent.get("added_ms")]
        return Preparer(to_json([*parent, queue, options.batch]), options)

    async def run(self, queue: str, entries: list[Entry], options: Options) -> list[Any] | None:
        """Returns None if the task has to wait."""
        ended = asyncio.get_running_loop().create_future()
        self._running.add(ended)
        try:
            finished = await self._read_or_add(queue, entries)
        finally:
            self._running.discard(ended)
            ended.set_result(None)

        # Concurrent calls add their subtasks first, so that all of them run side by side.
        while self._running:
            await asyncio.wait(self._running)
        if self.ending:
            self.ending.read_calls = self._calls[-MAX_READ_CALLS:]
            return None

        assert finished is not None
        outcomes = iter(await self._outcomes(queue, finished, options))
        return [it if isinstance(it, Exception) else next(outcomes) for it in entries]

    async def _read_or_add(self, queue: str, entries: list[Entry]) -> list[Json] | None:
        tasks = self._number_repetition([it for it in entries if isinstance(it, NewTask)])
        call = int(_hash(to_json([it.id for it in tasks]))[:8], 16)
        self._calls.append(call)
        self._begun += 1
        position = self._begun
        if not await self._client.has_protocol(6):
            raise MeshError("usage", "this node knows no subtasks", NEWER)

        finished = await self._read_finished(queue, tasks)
        if len(finished) == len(tasks):
            return finished

        await self._add(queue, tasks[len(finished) :])
        self._calls.remove(call)
        self.ending = self.ending or AwaitSubtasks(call)
        # The next start tells the node only of its last calls.
        if position > self._awaited_position:
            self._awaited_position, self.ending.call = position, call
        return None

    def _number_repetition(self, tasks: list[NewTask]) -> list[NewTask]:
        """Gives a repeated list other ids, so that it runs again."""
        name = _hash(to_json([it.id for it in tasks]))
        times, checkpoints = self._asked.get(name, (0, self._checkpoints))
        self._asked[name] = (times + 1, checkpoints)
        if tasks and checkpoints != self._checkpoints:
            raise GiveUp(REPEATED)
        return [replace(it, id=f"{it.id}.{times + 1}") for it in tasks] if times else tasks

    async def _read_finished(self, queue: str, tasks: list[NewTask]) -> list[Json]:
        """Reads the tasks up to the first one that is unfinished or missing."""
        finished: list[Json] = []
        while len(finished) < len(tasks):
            ids = [it.id for it in tasks[len(finished) : len(finished) + MAX_BATCH_TASKS]]
            try:
                page = await self._post(f"results/{escape(queue)}", {"ids": ids, "wait_ms": 0})
            except MeshError as error:
                if error.code == "not_found":
                    break
                raise

            for task in page:
                if task["state"] in OPEN_STATES or _queues.is_lost(task):
                    return finished
                finished.append(task)
        return finished

    async def _add(self, queue: str, tasks: list[NewTask]) -> None:
        attempt = self._parent
        parent = {"queue": self._parent_queue, "id": attempt["id"], "fence": attempt["fence"]}
        for group in _groups(tasks):
            fields = await _queues.all_fields(self._client, queue, group)
            for part in _queues.parts(fields):
                try:
                    await self._post(f"queues/{escape(queue)}", {"tasks": part, "parent": parent})
                except MeshError as error:
                    # The next attempt would meet the same bound.
                    if error.code == "too_large":
                        raise GiveUp(f"{error.message}; {error.help}") from None
                    raise

    async def _post(self, path: str, body: Json) -> Json:
        """An election must not cost an attempt."""
        return await outlast(partial(insist, self._client, "POST", path, to_json(body)))

    async def _outcomes(self, queue: str, finished: list[Json], options: Options) -> list[Any]:
        decode = Decoder(options.returns)
        outcomes: list[Any] = []
        for at in range(0, len(finished), PARALLEL_TRANSFERS):
            group = finished[at : at + PARALLEL_TRANSFERS]
            loads = [self._outcome(queue, task, decode) for task in group]
            if any(_payloads.is_file(task, "result") for task in group):
                loaded = await asyncio.gather(*loads)
            else:
                loaded = [await load for load in loads]

            for value, error in loaded:
                if error and not options.return_exceptions:
                    raise error
                outcomes.append(error or value)
            if at % ITEMS_PER_TURN == 0:
                await asyncio.sleep(0)
        return outcomes

    async def _outcome(
        self, queue: str, task: Json, decode: Decoder
    ) -> tuple[object, Exception | None]:
        if task["state"] != "done":
            failure = await _futures.failure_of(self._client, queue, task)
            failure.help = "mend the cause, and retry the root of its tree"
            failure.details["is_subtask"] = True
            return None, failure

        data = await _payloads.load(self._client, task, "result")
        try:
            return decode(data or "", task.get("result_type")), None
        except ValueError as error:
            return None, error
