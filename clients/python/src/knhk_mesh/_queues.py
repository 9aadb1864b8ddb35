"""Adds tasks to queues, and reads them and their results."""

import asyncio
import math
import os
import re
import secrets
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial

from pydantic_core import to_json

from . import _payloads
from ._client import (
    TIMEOUT,
    Client,
    Json,
    escape,
    insist,
    logger,
    long_poll,
    ms,
    outlast,
)
from ._errors import Incomplete, MeshError
from ._time import Duration
from ._values import plain_bytes
from .models import Data, Queue, Task

# The limits of one request, whose tasks are added atomically.
MAX_BATCH_TASKS, MAX_BATCH_BYTES = 256, 40_000
# The bodies that are taken from an iterator before they are added.
MAX_GROUP_BYTES = 8 << 20
PAGE = 500
# How many long bodies or results are transferred at a time.
PARALLEL_TRANSFERS = 8
OPEN_STATES = ("waiting", "held")
STATES = (*OPEN_STATES, "done", "failed", "cancelled")

Fields = dict[str, object]


@dataclass
class NewTask:
    """A task for `Mesh.add_tasks`. The fields are the arguments of `Mesh.add_task`."""

    body: Data
    id: str | None = None
    after: Sequence[str] = ()
    attempts: int = 3
    limit: Duration = 1800
    priority: int = 0
    delay: Duration = 0
    weight: int = 1
    media_type: str | None = None
    """Tells a worker how to decode the body, as in `application/json`."""
    key: str | None = field(default=None, kw_only=True)


@lru_cache(maxsize=64, typed=True)
def _options(attempts: int, limit: Duration, priority: int, delay: Duration) -> Fields:
    """The fields that the tasks of a list usually share."""
    numbers = {"limit": ms(limit), "delay": ms(delay or 0), "attempts": attempts}
    for (name, number), given in zip(numbers.items(), (limit, delay, attempts), strict=True):
        # The node refuses this too, but as malformed JSON, and without the name of the option.
        if isinstance(number, int) and number < 0:
            raise MeshError("usage", f"{name}={given!r} is negative", "choose another value")

    fields: Fields = {"attempts": attempts, "limit_ms": numbers["limit"]}
    if priority:
        fields["priority"] = priority
    if delay:
        fields["delay_ms"] = numbers["delay"]
    return fields


def option_fields(task: NewTask, random_id: str | None) -> Fields:
    """All but the body."""
    if isinstance(task.after, str):
        raise TypeError(f"after must be a list, such as [{task.after!r}]")

    fields = _options(task.attempts, task.limit, task.priority, task.delay).copy()
    # With an id, a repetition adds nothing twice.
    fields["id"] = random_id if task.id is None else task.id
    if after := list(task.after):
        fields["after"] = after
    if task.weight != 1:
        fields["weight"] = math.ceil(task.weight)
    if task.media_type:
        fields["body_type"] = task.media_type
    if task.key is not None:
        fields["key"] = check_key(task.key)
    return fields


def check_key(key: object) -> str:
    if not isinstance(key, str):
        raise TypeError(f"a key must be a string, and not {type(key).__name__}: pass str(key)")
    return key


def key_filter(key: str | None, key_prefix: str | None) -> dict[str, Json]:
    """The node refuses an empty one, and both at once."""
    given = {"key": key, "key_prefix": key_prefix}
    return {name: check_key(it) for name, it in given.items() if it is not None}


async def all_fields(client: Client, queue: str, tasks: Sequence[NewTask]) -> list[Fields]:
    """Uploads several long bodies at a time, because each waits for the disks."""
    found: list[Fields] = []
    long: list[tuple[Fields, Data]] = []
    random_ids = secrets.token_bytes(8 * len(tasks)).hex(" ", 8).split()
    for task, random_id in zip(tasks, random_ids, strict=True):
        fields, body = option_fields(task, random_id), task.body
        is_long = isinstance(body, str) and len(body) > _payloads.MAX_INLINE
        if is_long or len(raw := plain_bytes(body)) > _payloads.MAX_INLINE:
            long.append((fields, body))
        else:
            fields["body"] = _payloads.encode(raw)
        found.append(fields)

    if long:
        upload = partial(_upload_bodies, client, queue, iter(long))
        await _in_parallel(upload, min(len(long), PARALLEL_TRANSFERS))
    return found


async def _upload_bodies(client: Client, queue: str, rest: Iterator[tuple[Fields, Data]]) -> None:
    for fields, body in rest:
        fields.update(await _payloads.store(client, queue, "body", plain_bytes(body)))


async def _in_parallel(work: Callable[[], Coroutine[None, None, None]], count: int) -> None:
    if count == 1:
        return await work()
    running = [asyncio.create_task(work()) for _ in range(count)]
    try:
        await asyncio.gather(*running)
    finally:
        for one in running:
            one.cancel()


def parts(tasks: list[Fields]) -> Iterator[list[Fields]]:
    """Splits tasks into requests that a node takes."""
    part: list[Fields] = []
    size = 0
    for task in tasks:
        part.append(task)
        size += len(to_json(task))
        if len(part) == MAX_BATCH_TASKS or size >= MAX_BATCH_BYTES:
            yield part
            part, size = [], 0
    if part:
        yield part


async def _post(client: Client, queue: str, tasks: list[Fields], **options: object) -> Json:
    body = to_json({"tasks": tasks, **options})
    return await insist(client, "POST", f"queues/{escape(queue)}", body)


async def _post_one(client: Client, queue: str, task: Fields) -> Json:
    client.check_caller()
    if client.is_busy and "body" in task:
        path, raw = f"queues/{escape(queue)}", to_json(task)
        if added := await client.merger.join(path, partial(_post_raw, client, path), raw, len(raw)):
            return added
    return (await _post(client, queue, [task]))[0]


async def _post_raw(client: Client, path: str, tasks: list[bytes]) -> Json:
    return await client.ask("POST", path, b'{"tasks":[%b]}' % b",".join(tasks), patient=False)


async def add_fields(client: Client, queue: str, task: Fields) -> str:
    return str((await _post_one(client, queue, task))["id"])


async def add_part(client: Client, queue: str, part: list[Fields]) -> list[str]:
    return [one["id"] for one in await _post(client, queue, part)]


async def differing(client: Client, queue: str, part: list[Fields]) -> list[str]:
    """The ids of `part` that the queue has with another body."""
    return [it["id"] for it in await _post(client, queue, part, check=True) if it.get("differs")]


async def withdraw(client: Client, queue: str, ids: list[str], *, forget: bool) -> None:
    """Leaves the tasks of others alone, also if the caller may manage the queue."""
    body = {"ids": ids, "forget": True, "only_own": True} if forget else {"ids": ids}
    await insist(client, "POST", f"withdrawals/{escape(queue)}", body)


async def add_one(client: Client, queue: str, task: NewTask) -> str:
    if task.key is None:
        return await _add_one(client, queue, task)
    async with client.key_order.turn(queue, [check_key(task.key)]):
        return await _add_one(client, queue, task)


async def _add_one(client: Client, queue: str, task: NewTask) -> str:
    fields = option_fields(task, os.urandom(8).hex())
    fields |= await _payloads.store(client, queue, "body", plain_bytes(task.body))
    return await add_fields(client, queue, fields)


def numbered(tasks: Iterable[NewTask], batch: str) -> Iterator[NewTask]:
    for number, task in enumerate(tasks, 1):
        if task.id is not None:
            raise MeshError("usage", f"{task.id} is an id in a batch", "pass either ids or batch")
        yield replace(task, id=f"{batch}-{number}")


def _groups(tasks: Iterable[NewTask], is_lazy: bool) -> Iterator[list[NewTask]]:
    """An iterator may be slow or endless, so it is checked and added in groups."""
    group: list[NewTask] = []
    size = 0
    for task in tasks:
        group.append(task)
        size += len(task.body) if isinstance(task.body, str | bytes) else 0
        if is_lazy and (len(group) == MAX_BATCH_TASKS or size >= MAX_GROUP_BYTES):
            yield group
            group, size = [], 0
    if group:
        yield group


def _upload_chunks(tasks: list[NewTask]) -> list[list[NewTask]]:
    """Splits a list with many long bodies, so that workers begin while the rest is uploaded."""
    chunks: list[list[NewTask]] = [[]]
    size = uploads = 0
    for task in tasks:
        if size >= MAX_GROUP_BYTES and uploads >= PARALLEL_TRANSFERS:
            chunks.append([])
            size = uploads = 0
        chunks[-1].append(task)
        if isinstance(task.body, str | bytes) and len(task.body) > _payloads.MAX_INLINE:
            size += len(task.body)
            uploads += 1

    # A wrong argument in a later chunk has to fail before the first one is added.
    for chunk in chunks[1:]:
        for task in chunk:
            option_fields(task, "")
            if not isinstance(task.body, str | bytes):
                plain_bytes(task.body)
    return chunks


async def add_many(
    client: Client, queue: str, tasks: Iterable[NewTask], is_lazy: bool
) -> list[str]:
    ids: list[str] = []
    try:
        for group in _groups(tasks, is_lazy):
            keys = {check_key(task.key) for task in group if task.key is not None}
            async with client.key_order.turn(queue, keys):
                await _add_group(client, queue, group, ids)
    except MeshError as error:
        error.details["added"] = ids
        raise
    return ids


async def _add_group(client: Client, queue: str, group: list[NewTask], added: list[str]) -> None:
    # Ids have to be compared before any task is added, which needs all bodies.
    has_ids = any(task.id is not None for task in group)
    for chunk in [group] if has_ids else _upload_chunks(group):
        split = list(parts(await all_fields(client, queue, chunk)))
        if has_ids:
            await _refuse_conflicts(client, queue, chunk, split)
        for part in split:
            added += await add_part(client, queue, part)


async def _refuse_conflicts(
    client: Client, queue: str, tasks: list[NewTask], parts: list[list[Fields]]
) -> None:
    by_id: dict[str, NewTask] = {}
    for task in tasks:
        first = task if task.id is None else by_id.setdefault(task.id, task)
        if first is not task and plain_bytes(first.body) != plain_bytes(task.body):
            message = f"the list has the id {task.id} with two bodies, so nothing was added"
            raise MeshError("conflict", message, "give each task its own id", ids=[task.id])
    ids: list[str] = []
    for part in parts:
        ids += await differing(client, queue, part)
    _refuse(queue, ids)


def _refuse(queue: str, ids: list[str]) -> None:
    if ids:
        message = f"the list is refused, because {queue} has other bodies under {abbreviate(ids)}"
        raise MeshError("conflict", message, "choose new ids, or clear the queue", ids=ids)


def check_name(queue: object) -> None:
    if not isinstance(queue, str):
        raise TypeError(f"the first argument must be the name of a queue, and not {queue!r:.60}")


def abbreviate(ids: Sequence[str]) -> str:
    return ", ".join(ids[:3]) + (f" and {len(ids) - 3} more" if len(ids) > 3 else "")


async def _get(client: Client, queue: str, id: str) -> Json:
    return await insist(client, "GET", f"tasks/{escape(queue)}/{escape(id)}")


async def have_failed(client: Client, queue: str, ids: list[str]) -> bool:
    """Whether each of these tasks has failed or was cancelled."""
    tasks = await asyncio.gather(*(_get(client, queue, id) for id in ids))
    return all(it["state"] in ("failed", "cancelled") for it in tasks)


async def page(
    client: Client,
    queue: str,
    state: str | None,
    after: int | None,
    batch: str | None = None,
    **keys: Json,
) -> Json:
    query: Json = {"queue": queue, "state": state, "after": after, "batch": batch}
    return await insist(client, "GET", "tasks", limit=PAGE, **query, **keys)


async def _list(
    client: Client, queue: str, state: str | None = None, batch: str | None = None, **keys: Json
) -> list[Json]:
    found: list[Json] = []
    while True:
        after = found[-1]["number"] if found else None
        some = await page(client, queue, state, after, batch, **keys)
        found += some
        if len(some) < PAGE:
            return found
        if "key_prefix" in keys:
            keys["after_key"] = found[-1]["key"]


def is_lost(task: Json) -> bool:
    """Whether it is only the placeholder for a task that a damaged disk has lost."""
    return bool(task.get("lost"))


def has_lost_id(task: Json) -> bool:
    """Whether it stands for a task whose id a damaged disk has lost. The leader lists those with
    each batch that may lack them."""
    return bool(task["id"].startswith("lost.") and is_lost(task))


async def _batch(client: Client, queue: str, batch: str) -> list[Json]:
    tasks = await _list(client, queue, batch=batch)
    form = re.compile(re.escape(batch) + "-[0-9]+")
    if any(form.fullmatch(it["id"]) for it in tasks):
        return [it for it in tasks if form.fullmatch(it["id"]) or has_lost_id(it)]
    help = "add it first; tasks are forgotten 7 days after their job ends, or over budget"
    raise MeshError("not_found", f"{queue} has no batch {batch}", help)


async def _with_results(client: Client, found: list[Json]) -> tuple[list[Task], dict[str, str]]:
    """Returns the tasks with their long results, and why some of those cannot be read."""
    tasks = list(map(Task.model_validate, found))
    long = ((task, it) for task, it in zip(tasks, found, strict=True) if task.result_file)
    unreadable: dict[str, str] = {}
    # All loads share one deadline, so that many missing files do not add up their timeouts.
    end = time.monotonic() + TIMEOUT

    async def load() -> None:
        for task, it in long:
            try:
                task.result = await _payloads.load(client, it, "result", end - time.monotonic())
            except MeshError as error:
                if error.code not in ("not_found", "unavailable", "conflict"):
                    raise
                unreadable[task.id] = error.message

    await _in_parallel(load, PARALLEL_TRANSFERS)
    return tasks, unreadable


async def listed(client: Client, queue: str, state: str | None, **keys: Json) -> list[Task]:
    tasks, unreadable = await _with_results(client, await _list(client, queue, state, **keys))
    # One file that is gone does not hide the other tasks.
    if unreadable:
        logger.warning(
            "the results of %s in %s cannot be read", abbreviate(list(unreadable)), queue
        )
    return tasks


async def whole(client: Client, queue: str, id: str) -> Task:
    found = await _get(client, queue, id)
    task = Task.model_validate(found)
    await load_payloads(client, task, found)
    return task


async def load_payloads(client: Client, task: Task, found: Json) -> None:
    task.body = await _payloads.load(client, found, "body")
    task.result = await _payloads.load(client, found, "result")
    task.checkpoint = await _payloads.load(client, found, "checkpoint")


async def _counts(client: Client, queue: str, batch: str | None = None) -> Queue:
    """The counts of the queue. With `batch`, the `forgotten_` fields are those of the batch."""
    counts = await insist(client, "GET", f"queues/{escape(queue)}", forgotten_in=batch)
    return Queue.model_validate(counts)


async def results(client: Client, queue: str, batch: str | None) -> dict[str, Data]:
    found = await (_list(client, queue) if batch is None else _batch(client, queue, batch))
    # This is asked second, so that it includes tasks that were forgotten during the listing.
    counts = await _counts(client, queue, batch)
    forgotten = counts.forgotten
    if not (found or forgotten):
        raise MeshError("not_found", f"the queue {queue} has no tasks", "`queues` lists the queues")
    long, missing = await _with_results(client, [it for it in found if it["result_file"]])
    missing |= {it["id"]: it["error"] or it["state"] for it in found if it["state"] != "done"}
    done = {
        it["id"]: _payloads.decode(it["result"]) or "" for it in found if it["id"] not in missing
    }
    done |= {it.id: it.result or "" for it in long if it.id not in missing}
    if batch is not None:
        numbers = {int(it["id"].rpartition("-")[2]) for it in found if not has_lost_id(it)}
        gaps = max([counts.forgotten_up_to, *numbers]) - len(numbers)
        forgotten = max(gaps, counts.forgotten_failed)
    if not (missing or forgotten):
        return done
    lacks = [f"{abbreviate(list(missing))} gave no result"] if missing else []
    lacks += [f"{forgotten} finished tasks were forgotten"] if forgotten else []
    message = f"the results of {queue} are incomplete: {', and '.join(lacks)}"
    help = 'call `wait_for_tasks` first, or retry what failed; details["results"] has the others'
    raise Incomplete(
        "incomplete", message, help, results=done, missing=missing, forgotten=forgotten
    )


def _total(counts: Queue) -> int:
    return sum(getattr(counts, state) for state in STATES)


def _vanished(queue: str, count: int) -> MeshError:
    message = f"{count} of the tasks of {queue} vanished, and may not have run"
    help = "they were cleared, or lost with the former voters; add them again"
    return MeshError("not_found", message, help)


async def wait(client: Client, queue: str) -> Queue:
    first = counts = await _counts(client, queue)
    if not _total(counts):
        logger.warning("the queue %s has no tasks, so there is nothing to wait for", queue)
    while open := counts.waiting + counts.held:
        answer = await long_poll(client, f"queues/{escape(queue)}", unfinished=open)
        before, counts = counts, Queue.model_validate(answer)
        # Without a recovery, only finished tasks can go, which matters if nothing else is left.
        expected = 0 if counts.waiting + counts.held else open
        if counts.epoch != before.epoch:
            expected = _total(before)
        if (lost := expected - _total(counts) - max(0, counts.forgotten - before.forgotten)) > 0:
            raise _vanished(queue, lost)
    if (forgotten := counts.forgotten - first.forgotten) > 0:
        logger.warning("%s has forgotten %d finished tasks meanwhile", queue, forgotten)
    counts.failed += counts.forgotten_failed
    return counts


async def result_page(client: Client, queue: str, **query: Json) -> Json:
    """Waits for the next finished tasks, also while the leaders are absent."""
    path = f"results/{escape(queue)}"
    return await outlast(lambda: client.wait(path, **query))


async def _follow_batch(client: Client, queue: str, batch: str, ids: set[str]) -> set[str]:
    """Waits for a batch, and returns the `ids` that did not come."""
    after = None
    try:
        while True:
            page = await result_page(client, queue, batch=batch, as_finished=True, after=after)
            ids -= {it["task"]["id"] for it in page["results"]}
            if page["last"]:
                return ids
            after = page["next"]
    except MeshError as error:
        # A recovery of the voters has invalidated the cursor, so the caller lists the batch again.
        if error.code != "conflict":
            raise
        return ids


async def wait_for_batch(client: Client, queue: str, batch: str) -> Queue:
    # The tasks that were open, and were not seen to finish.
    unseen: set[str] = set()
    first = await _counts(client, queue)
    while True:
        members = await outlast(lambda: _batch(client, queue, batch))
        unseen -= {it["id"] for it in members}
        if not (open := {it["id"] for it in members if it["state"] in OPEN_STATES}):
            break
        unseen |= await _follow_batch(client, queue, batch, open)
    counts = await outlast(lambda: _counts(client, queue, batch))
    if len(unseen) > max(0, counts.forgotten - first.forgotten):
        raise _vanished(queue, len(unseen))
    found = Counter(it["state"] for it in members)
    found["failed"] += counts.forgotten_failed
    return counts.model_copy(update={"ready": 0, **{state: found[state] for state in STATES}})
