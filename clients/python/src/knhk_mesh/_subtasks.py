"""The tasks that an attempt adds, and for which its own task waits without a slot (ADR 0159)."""

import asyncio
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from pydantic_core import to_json

from . import _futures, _payloads, _queues
from ._client import Client, Json, escape, insist, logger, outlast
from ._endings import (
    AwaitSubtasks,
    Ending,
    GiveUp,
    NeedsInput,
    RetryLater,
    SubtaskFailed,
)
from ._errors import MeshError
from ._queues import MAX_BATCH_TASKS, MAX_GROUP_BYTES, OPEN_STATES, PARALLEL_TRANSFERS, NewTask
from ._replay import Replay, Reuse
from ._start import Start
from ._subtask_ids import ITEMS_PER_TURN, Options, Preparer, short_hash
from ._values import Decoder

# How many of the calls that have returned the node wants to know.
MAX_READ_CALLS = 256
# Other branches get twice the time of the longest earlier start to ask for their subtasks again,
# and so many seconds more.
BRANCH_MARGIN = 2.0

REPEATED = (
    "this call of `subtasks` has the same items as one before the last checkpoint, so the next "
    "start could not tell them apart: pass the round as `batch`"
)
SHARED = (
    "the task %s of %s gets a result that an earlier call of `subtasks` has had. If that subtask "
    "should run again, pass the round as `batch`. This is logged once for each queue"
)
STALE = (
    "the task %s of %s pauses again, and its subtasks have not run since the last time. If they "
    "should, pass the round as `batch`"
)
REPLACES = (
    "the task %s of %s adds subtasks in place of finished ones (%d in %s) that it has not "
    "asked for again, as after a deploy that changes their items. `stop_if_changed=True` stops "
    "such a task"
)
# The voters look for the first line in the error of an attempt, so it must not change.
STOPPED = (
    "this start would add subtasks in place of finished ones"
    " ({count} in {queue}) that it has not asked for again, as after a deploy that changes their "
    "items. `knhk-mesh task retry {task}` lets it continue, and later subtasks can then run again"
)

# The queues for which this process has logged `SHARED`.
_warned_of_sharing: set[str] = set()


def _call_of(ids: list[Any]) -> int:
    return int(short_hash(to_json(ids))[:8], 16)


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


class Subtasks:
    """The calls of `subtasks` in one attempt. Its coroutines run on the client's event loop."""

    def __init__(
        self,
        client: Client,
        parent_queue: str,
        parent: Json,
        start: Start,
        has_read_checkpoint: Callable[[], bool],
    ) -> None:
        self._client, self._parent_queue, self._parent = client, parent_queue, parent
        self._start = start

        self._replay = Replay(parent.get("checkpoint_fence", 0))
        self._has_read_checkpoint = has_read_checkpoint
        # The answer of `/v1/starts`, and the `since` for which it was asked.
        self._earlier: Json = None
        self._earlier_since: int | None = None
        self._asking_for_earlier = asyncio.Lock()
        # The calls that have found all their subtasks finished.
        self._read_calls: list[int] = []
        self._awaited_call = 0
        # How often each list was asked for, and how many checkpoints were saved before the first.
        self._asked: dict[str, tuple[int, int]] = {}
        self._checkpoints = 0

    def note_checkpoint(self) -> None:
        self._start.leave_again()
        self._checkpoints += 1
        # A checkpoint beside a running call is that of one branch.
        if not self._start.running:
            self._replay.note_end_of_round()

    def preparer(self, queue: str, items: object, options: Options) -> Preparer:
        self._start.leave_again()
        _queues.check_name(queue)
        if isinstance(items, str | bytes):
            raise TypeError("items must be a list, and not a text: put a single item into one")
        if isinstance(items, Mapping):
            raise TypeError("items is a mapping: pass its .values(), .keys() or .items()")

        parent = [self._parent_queue, self._parent["id"], self._parent.get("added_ms")]
        return Preparer(to_json([*parent, queue, options.batch]), options)

    async def run(self, queue: str, preparer: Preparer, options: Options) -> list[Any] | None:
        """Returns None if the function has to leave."""
        with self._start.call():
            finished = await self._read_or_add(queue, preparer, options)
            # A call with results returns them also while others wait, so that its branch goes on.
            if finished is not None:
                outcomes = iter(await self._outcomes(queue, finished, options))
                entries = preparer.entries
                return [it if isinstance(it, Exception) else next(outcomes) for it in entries]

        await self._start.until_others_have_ended()
        return None

    async def _read_or_add(
        self, queue: str, preparer: Preparer, options: Options
    ) -> list[Json] | None:
        tasks = self._number_repetition([it for it in preparer.entries if isinstance(it, NewTask)])
        if preparer.former_ids:
            tasks = await self._with_former_ids(queue, tasks, preparer)

        # The items of a set come in another order in each process.
        ids = [str(it.id) for it in tasks]
        call = _call_of(sorted(ids))
        finished = await self._read_finished(queue, tasks)
        self._note_read(queue, call, options, finished)
        if len(finished) == len(tasks):
            # Release 0.1.5 has named its waits by the ids in their order.
            self._read_calls += {call, _call_of(ids)}
            return finished

        missing = tasks[len(finished) :]
        if await self._may_add(queue, missing, options):
            await self._add(queue, call, missing)
            # The next start names only its last calls, so the wait names the last one too.
            if not isinstance(self._start.ending, GiveUp):
                self._start.ending = self._start.ending or AwaitSubtasks(self._wait_fields)
                self._awaited_call = call
        return None

    async def _with_former_ids(
        self, queue: str, tasks: list[NewTask], preparer: Preparer
    ) -> list[NewTask]:
        """A subtask that release 0.1.5 has added keeps its id."""
        positions = [at for at, it in enumerate(preparer.entries) if isinstance(it, NewTask)]
        former: list[str | None] = []
        for position, task in zip(positions, tasks, strict=True):
            id = preparer.former_ids.get(position)
            # The number of a repetition follows the id.
            former.append(id and id + str(task.id)[len(id) :])

        existing = await self._existing(queue, [id for id in former if id])
        pairs = zip(tasks, former, strict=True)
        return [replace(task, id=id) if id in existing else task for task, id in pairs]

    def _note_read(self, queue: str, call: int, options: Options, finished: list[Json]) -> None:
        if self._has_read_checkpoint():
            self._replay.note_checkpoint_read()
        reuse = self._replay.note_read(queue, call, options.batch is not None, finished)
        self._start.note_progress()

        # The checkpoint of one branch ends no round of another.
        if reuse == Reuse.EARLIER_ROUND and not self._start.has_branches:
            raise GiveUp(REPEATED)
        if reuse != Reuse.NONE and self._parent_queue not in _warned_of_sharing:
            _warned_of_sharing.add(self._parent_queue)
            logger.warning(SHARED, self._parent["id"], self._parent_queue)

    async def _earlier_starts(self) -> Json:
        async with self._asking_for_earlier:
            if self._has_read_checkpoint():
                self._replay.note_checkpoint_read()

            since = self._replay.since
            if since != self._earlier_since:
                path = f"starts/{escape(self._parent_queue)}/{escape(self._parent['id'])}"
                ask = partial(insist, self._client, "GET", path, since=since)
                self._earlier, self._earlier_since = await outlast(ask), since
        return self._earlier

    async def _may_add(self, queue: str, missing: list[NewTask], options: Options) -> bool:
        """Warns or stops if the `missing` tasks would replace finished ones."""
        replay, earlier = self._replay, await self._earlier_starts()
        if not replay.unread(earlier):
            return True

        existing = await self._existing(queue, [it.id for it in missing])
        for id in existing:
            replay.note_asked(queue, id)
        self._start.note_progress()

        # Other branches may not have reached their calls yet.
        patience = 2 * earlier["longest_ms"] / 1000 + BRANCH_MARGIN
        deadline = self._start.began + min(patience, self._parent["limit_ms"] / 2000)
        while replay.unread(earlier) and time.monotonic() < deadline:
            await self._start.wait_for_progress(deadline - time.monotonic())
            earlier = await self._earlier_starts()

        is_first, id = not replay.replaced, self._parent["id"]
        count = replay.note_adding(queue, earlier) if len(existing) < len(missing) else 0
        if count and options.stop_if_changed and not earlier["may_replace"]:
            task = f"{self._parent_queue} {id}"
            self._start.ending = SubtaskFailed(STOPPED.format(count=count, queue=queue, task=task))
        elif count and is_first:
            logger.warning(REPLACES, id, self._parent_queue, count, queue)
        return not isinstance(self._start.ending, GiveUp)

    def _wait_fields(self) -> dict[str, object]:
        calls = self._read_calls
        # A wait names only the last calls, and the voters look for this one.
        if self._earlier and self._earlier["last_call"] in calls:
            calls = [*calls, self._earlier["last_call"]]

        fields: dict[str, object] = {"call": self._awaited_call}
        fields["read_calls"] = calls[-MAX_READ_CALLS:]
        if self._earlier and (skipped := self._replay.skipped(self._earlier)):
            fields |= {"skipped": skipped, "replaced": self._replay.replaced}
        return fields

    async def warn_if_stale(self, client: Client, ending: Ending) -> None:
        """Warns if the task pauses again, and has only read results of the last time."""
        asked = [it["question"] for it in self._parent.get("replies", ())]
        asks_again = isinstance(ending, NeedsInput) and asked[-1:] == [ending.question]
        may_repeat_itself = asks_again or isinstance(ending, RetryLater)
        if not may_repeat_itself or not self._replay.newest:
            return

        path = f"starts/{escape(self._parent_queue)}/{escape(self._parent['id'])}"
        with suppress(MeshError):
            earlier = await client.ask("GET", path, patient=False, since=0)
            if self._replay.newest < earlier["paused_fence"]:
                logger.warning(STALE, self._parent["id"], self._parent_queue)

    def _number_repetition(self, tasks: list[NewTask]) -> list[NewTask]:
        """Gives a repeated list other ids, so that it runs again."""
        name = short_hash(to_json([it.id for it in tasks]))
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

    async def _add(self, queue: str, call: int, tasks: list[NewTask]) -> None:
        id, fence = self._parent["id"], self._parent["fence"]
        parent = {"queue": self._parent_queue, "id": id, "fence": fence, "call": call}

        path = f"queues/{escape(queue)}"
        for group in _groups(tasks):
            fields = await _queues.all_fields(self._client, queue, group)
            for part in _queues.parts(fields):
                try:
                    answers = await self._post(path, {"tasks": part, "parent": parent})
                    # An item from a checkpoint has the id of a task whose body may differ. The
                    # node refuses the whole part then.
                    if any(it.get("differs") for it in answers):
                        new = [it for it, said in zip(part, answers, strict=True) if said["new"]]
                        await self._post(path, {"tasks": new, "parent": parent})
                except MeshError as error:
                    # The next attempt would meet the same bound.
                    if error.code == "too_large":
                        raise GiveUp(f"{error.message}; {error.help}") from None
                    raise

    async def _existing(self, queue: str, ids: list[str | None]) -> set[str]:
        existing: set[str] = set()
        for at in range(0, len(ids), MAX_BATCH_TASKS):
            tasks = [{"id": id} for id in ids[at : at + MAX_BATCH_TASKS]]
            answers = await self._post(f"queues/{escape(queue)}", {"tasks": tasks, "check": True})
            existing.update(it["id"] for it in answers if not it["new"])
        return existing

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
            failure.help = "fix the cause, and retry the root of its tree"
            failure.details["is_subtask"] = True
            return None, failure

        _futures.warn_of_missing_writes(queue, task)
        data = await _payloads.load(self._client, task, "result")
        try:
            return decode(data or "", task.get("result_type")), None
        except ValueError as error:
            return None, error
