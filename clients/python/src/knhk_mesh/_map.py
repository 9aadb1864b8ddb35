"""`map`: keeps a window of tasks in a queue, and gives their results in order.

Each task passes these counters in turn:

    pushed -> sent -> added -> read -> consumed -> expired -> forgotten

The program pushes and consumes, on any thread. Three coroutines on the client's loop do the rest.
Without a batch name, they add and withdraw tasks through `MapTasks`.

An item that is an error has a position in the window, but no task, and passes no counter.
"""

import asyncio
import math
import secrets
import threading
import time
import weakref
from collections import deque
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
    Sized,
)
from contextlib import suppress
from dataclasses import dataclass, is_dataclass
from functools import partial
from itertools import islice
from typing import Any

from . import _completions, _futures, _payloads, _progress, _queues, _stalls
from ._client import TIMEOUT, Json, escape, insist, logger, outlast
from ._errors import MeshError, TaskFailed
from ._futures import ValueTask
from ._keeper import wait_for_thread
from ._map_tasks import MapTasks
from ._queues import MAX_BATCH_TASKS, MAX_GROUP_BYTES, PARALLEL_TRANSFERS, Fields
from ._session import Session
from ._stragglers import Stragglers
from ._time import Duration, seconds
from ._values import Decoder, encode_body
from .models import Data

# The most bytes of the bodies in the window, of the results that wait for the program, and of the
# consumed tasks that stay.
MAX_BYTES = 64 << 20
# Expired tasks are collected for so long before they are forgotten together.
FORGET_DELAY = 0.05
# How long the end of a named batch waits for the answer to its last request.
CLOSE_TIMEOUT = 5.0
# For how long items are taken from the iterable while results wait.
FILL_TIME = 0.01
NEVER_READ = "the map of %s has added no task, because nobody read it: put it into a `for` loop"
CHANGED_BATCH = (
    "keep each item at its position, and add new ones at the end. The agent that has added a "
    "failed or cancelled item may change it. Under another batch name, all items run again"
)


@dataclass
class Options:
    task: ValueTask
    """Has the attempts, the limit and the priority."""
    weight: int | Callable[[Any], int]
    batch: str | None
    window: int
    returns: object
    return_exceptions: bool
    timeout: Duration | None
    progress: bool


class _Signal:
    """Wakes one coroutine from any thread, with one system call at most for each wait."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop, self._event, self._is_set = loop, asyncio.Event(), False

    def set(self) -> None:
        if not self._is_set:
            self._is_set = True
            # The loop may be closed.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._event.set)

    async def wait(self) -> None:
        await self._event.wait()
        self._event.clear()
        self._is_set = False


class Mapper:
    """It is a lease of its session, so that its tasks are cancelled when the program ends."""

    _is_granted, _promises_exclusion = True, False

    def __init__(self, session: Session, queue: str, items: object, options: Options) -> None:
        _queues.check_name(queue)
        if isinstance(items, str | bytes):
            raise TypeError("items must be a list; `submit` takes a single one")
        if isinstance(items, Mapping):
            raise TypeError("items is a mapping: pass its .values(), .keys() or .items()")
        if options.window < 1:
            raise ValueError("the window must be at least 1")
        self._session, self._client, self._queue = session, session.client, queue
        self._options, self._decode = options, Decoder(options.returns)
        self.timeout = math.inf if options.timeout is None else seconds(options.timeout)
        self._prefix = options.batch or f"map-{secrets.token_hex(6)}"
        self._pushed = self._sent = self._added = self._read = self._expired = 0
        # The sizes of the consumed tasks that stay.
        self._staying: deque[int] = deque()
        self._bytes_staying = 0
        self._tasks = MapTasks(session, queue, self._prefix)
        self._unsent: deque[ValueTask] = deque()
        self._unread: deque[str] = deque()
        self._position = 0
        # For each item that is not consumed: the size of its body, or its error.
        self._window: deque[int | Exception] = deque()
        self._outcomes: deque[tuple[Data, str | None] | TaskFailed] = deque()
        # Each counter of bytes is changed by one thread only.
        self._bytes_pushed = self._bytes_freed = self._bytes_read = self._bytes_consumed = 0
        self._busy_since = 0.0
        self.error: BaseException | None = None
        signals = (_Signal(self._client.loop) for _ in range(4))
        self._on_push, self._on_add, self._on_space, self._on_consume = signals
        self._running: list[asyncio.Task[None]] = []
        self._is_closing = False
        self._settling: asyncio.Task[None] | None = None
        self._notify: Callable[[], object] = lambda: None
        self._progress: _progress.Progress | None = None
        self._total = len(items) if isinstance(items, Sized) else None
        self._never_read = weakref.finalize(self, logger.warning, NEVER_READ, queue)

    async def start(self, notify: Callable[[], object]) -> None:
        """`notify` is called when there is a result or an error."""
        self._never_read.detach()
        self._client.check_caller()
        self._notify = notify
        if self._options.progress and _progress.is_terminal():
            self._progress = _progress.Progress(self._queue, self._total)
        self._session.leases.add(self)
        loops = (self._send_all, self._read_all, self._forget_all)
        self._running = [asyncio.create_task(self._guard(it)) for it in loops]

    async def _guard(self, loop: Callable[[], Coroutine[None, None, None]]) -> None:
        try:
            await loop()
        except Exception as error:
            self.error = self.error or error
            self._notify()

    @property
    def has_room(self) -> bool:
        is_light = self._bytes_pushed - self._bytes_freed < MAX_BYTES
        return is_light and len(self._window) < self._options.window

    @property
    def is_drained(self) -> bool:
        return not self._window

    @property
    def is_ready(self) -> bool:
        """Whether the first item of the window has its outcome."""
        if not self._window:
            return False
        return bool(self._outcomes) or isinstance(self._window[0], Exception)

    def push(self, item: object) -> None:
        if self.is_drained:
            self._busy_since = time.monotonic()
        # An exception that is a dataclass has JSON, and no map yields one as a failure.
        if isinstance(item, Exception) and not is_dataclass(type(item)):
            return self._push_error(item)
        try:
            # After a failure, a second run may name the batch.
            body = encode_body(item, has_id=True)
        except (TypeError, ValueError) as error:
            return self._push_error(error)

        weight = self._options.weight
        weight = weight(item) if callable(weight) else weight
        self._position += 1
        self._pushed += 1
        # A batch leaves the id of a failed item free for its next run.
        number = self._position if self._options.batch else self._pushed
        shared, id = self._options.task, f"{self._prefix}-{number}"
        task = ValueTask(body.raw, id, (), shared.attempts, shared.limit, shared.priority)
        task.weight, task.media_type, task.former_bodies = weight, body.media_type, body.former
        self._window.append(len(body.raw))
        self._bytes_pushed += len(body.raw)
        self._unsent.append(task)
        self._on_push.set()

    def _push_error(self, error: Exception) -> None:
        if not self._options.return_exceptions:
            raise error
        self._position += 1
        self._window.append(error)
        self._notify()

    def keeping_results(self, error: Exception) -> Exception:
        """The map ends with `error`, which must not cost the results of the other items."""
        if self._options.batch is not None or not self._pushed:
            return error

        self._tasks.keeps_results = True
        note = f"batch={self._prefix!r} reuses the other results of the map of {self._queue}"
        if isinstance(error, MeshError):
            error.help += f"; {note}"
            error.details.setdefault("batch", self._prefix)
        else:
            # Python 3.10 lacks `add_note`.
            vars(error).setdefault("__notes__", []).append(note)
        return error

    def consume(self) -> object:
        """Returns the outcome of the first item, which `is_ready`."""
        first = self._window.popleft()
        value = first if isinstance(first, Exception) else self._consume_task(first)
        if self._progress:
            self._progress.update(self._position - len(self._window))
            self._progress.hide()
        return value

    def _consume_task(self, size: int) -> object:
        outcome = self._outcomes.popleft()
        self._bytes_freed += size
        if isinstance(outcome, TaskFailed):
            if not self._options.return_exceptions:
                raise self.keeping_results(outcome)
            value: object = outcome
        else:
            self._bytes_consumed += len(outcome[0])
            size += len(outcome[0])
            try:
                value = self._decode(*outcome)
            except ValueError as error:
                if not self._options.return_exceptions:
                    self.keeping_results(error)
                    raise
                value = error
        self._note_consumed(size)
        self._on_space.set()
        return value

    def _note_consumed(self, size: int) -> None:
        """A window of tasks stays, because `list(map(...))` loses its results if an item fails."""
        self._staying.append(size)
        self._bytes_staying += size
        while len(self._staying) > self._options.window or self._bytes_staying > MAX_BYTES:
            self._bytes_staying -= self._staying.popleft()
            self._expired += 1
            self._on_consume.set()

    def idle_time(self, since: float) -> float:
        """How long the program may sleep before it calls this again; 0 after the timeout."""
        left = max(0, max(since, self._busy_since) + self.timeout - time.monotonic())
        if self._progress:
            self._progress.update(self._position - len(self._window))
        return min(left, _progress.INTERVAL if self._progress else 3600)

    async def timed_out(self) -> Exception:
        if self._unread:
            return await _futures.timed_out(
                self._client, self._queue, self._unread[0], self.timeout
            )
        return await _stalls.timed_out(self._client, self._queue, self.timeout)

    async def _send_all(self) -> None:
        client, queue = self._client, self._queue
        retried = await self._unsuccessful() if self._options.batch else set()
        while not self._is_closing:
            group: list[ValueTask] = []
            size = 0
            while self._unsent and len(group) < MAX_BATCH_TASKS and size < MAX_GROUP_BYTES:
                group.append(self._unsent.popleft())
                size += len(group[-1].body)
            if not group:
                await self._on_push.wait()
                continue
            if self._options.batch:
                fields = await outlast(partial(_futures.repeatable_fields, client, queue, group))
            else:
                fields = await _queues.all_fields(client, queue, group)
            for part in _queues.parts(fields):
                self._sent += len(part)
                try:
                    await self._add(part, retried)
                except MeshError as error:
                    # Tasks with other bodies under these ids are not this map's to cancel.
                    self._sent = self._added if error.code == "conflict" else self._sent
                    raise
                again = (str(it["id"]) for it in part if it["id"] in retried)
                await asyncio.gather(*map(self._retry, again))
                self._added = self._sent
                self._unread.extend(str(it["id"]) for it in part)
                self._on_add.set()

    async def _add(self, part: list[Fields], unsuccessful: set[str]) -> None:
        """Adds tasks. In a batch, a changed item replaces a task that has no result."""
        client, queue, batch = self._client, self._queue, self._options.batch
        if batch is None:
            keeper = self._session.keeper
            adding = asyncio.run_coroutine_threadsafe(self._tasks.add(part), keeper.loop)
            if not await wait_for_thread(adding):
                await client.refuse_while_stopping()
            return

        add = partial(_queues.add_part, client, queue, part)
        compare = partial(_queues.differing, client, queue, part)
        try:
            await outlast(add)
        except MeshError as error:
            if error.code != "conflict" or not (ids := await outlast(compare)):
                raise
            # A task may have been retried since the start of this run.
            if unsuccessful.issuperset(ids) and await _queues.have_failed(client, queue, ids):
                await outlast(partial(_queues.withdraw, client, queue, ids, forget=True))
                # The tasks of another node or agent stay.
                if not await outlast(compare):
                    unsuccessful.difference_update(ids)
                    await outlast(add)
                    return
            first = next((it for it in ids if it not in unsuccessful), ids[0])
            message = f"the batch {batch} of {queue} has {first} with another item"
            raise MeshError("conflict", message, CHANGED_BATCH, ids=ids) from None

    async def _unsuccessful(self) -> set[str]:
        """The ids of the batch that have failed or were cancelled in an earlier run."""
        ids: set[str] = set()
        for state in ("failed", "cancelled"):
            after = 0
            while page := await outlast(
                partial(_queues.page, self._client, self._queue, state, after, self._options.batch)
            ):
                ids.update(it["id"] for it in page if it["id"].startswith(self._prefix))
                after = page[-1]["number"]
        return ids

    async def _retry(self, id: str) -> None:
        path = f"tasks/{escape(self._queue)}/{escape(id)}"
        try:
            await outlast(lambda: insist(self._client, "POST", path, {"action": "retry"}))
        except MeshError as error:
            # Somebody else has retried it, and it is done.
            if error.code != "conflict":
                raise

    async def _read_all(self) -> None:
        client, queue, count = self._client, self._queue, 16
        stragglers = Stragglers(client, queue, self._unread)
        while True:
            while not self._unread:
                await self._on_add.wait()
            ids = list(islice(self._unread, count))
            with _stalls.watching(client, queue), stragglers.watching():
                tasks = await _completions.next_finished(client, queue, ids)
            for _ in tasks:
                self._unread.popleft()
            count = min(2 * len(tasks) + 16, MAX_BATCH_TASKS)
            for at in range(0, len(tasks), PARALLEL_TRANSFERS):
                await self._load(tasks[at : at + PARALLEL_TRANSFERS])
            self._notify()

    async def _load(self, tasks: list[Json]) -> None:
        while self._bytes_read - self._bytes_consumed > MAX_BYTES:
            self._notify()
            await self._on_space.wait()
        for task in tasks:
            _futures.warn_of_missing_writes(self._queue, task)
        outcomes: list[tuple[Data, str | None] | TaskFailed]
        if all(it["state"] == "done" and not _payloads.is_file(it, "result") for it in tasks):
            outcomes = [
                (_payloads.decode(it["result"]) or "", it.get("result_type")) for it in tasks
            ]
        else:
            self._notify()
            outcomes = await asyncio.gather(*map(self._outcome, tasks))
        self._bytes_read += sum(len(it[0]) for it in outcomes if isinstance(it, tuple))
        self._read += len(outcomes)
        self._outcomes.extend(outcomes)

    async def _outcome(self, task: Json) -> tuple[Data, str | None] | TaskFailed:
        if task["state"] != "done":
            return await _futures.failure_of(self._client, self._queue, task)
        return await _payloads.load(self._client, task, "result") or "", task.get("result_type")

    async def _forget_all(self) -> None:
        while self._options.batch is None:
            await asyncio.sleep(FORGET_DELAY)
            await self._on_consume.wait()
            await self._tasks.forget(self._expired)

    def stop(self) -> None:
        """Lets the keeper withdraw what is left. No cancellation can interrupt that."""
        if self._options.batch is None and self._is_held:
            for one in self._running:
                one.cancel()
            self._session.keeper.loop.call_soon_threadsafe(self._hand_over)

    @property
    def _is_held(self) -> bool:
        return self in self._session.leases and not self._client.is_inherited

    async def close(self) -> None:
        """Ends the map, and waits until its tasks are withdrawn."""
        self.stop()
        if self._progress:
            self._progress.close()
        if not self._is_held:
            return
        if self._options.batch is None:
            await wait_for_thread(self._session.keeper.submit(self._wait_until_settled()))
        else:
            await self._close_batch(self._options.batch)

    async def _wait_until_settled(self) -> None:
        """If the node does not answer, the program goes on while the keeper tries further."""
        settling, timeout = self._hand_over(), TIMEOUT
        while timeout > 0 and not settling.done():
            await asyncio.wait([settling], timeout=timeout)
            timeout = self._tasks.time_left()

    async def _close_batch(self, batch: str) -> None:
        if self._read < self._sent:
            logger.warning(
                "unfinished tasks of the batch %s go on: a second run reads their results, and "
                "`knhk-mesh task cancel %s --batch %s` stops them",
                *(batch, self._queue, batch),
            )
        self._is_closing = True
        self._on_push.set()
        sender, *others = self._running
        try:
            for one in others:
                one.cancel()
            if self._sent > self._added:
                await asyncio.wait([sender], timeout=CLOSE_TIMEOUT)
        finally:
            sender.cancel()
            self._session.leases.discard(self)

    def _abort(self) -> None:
        for one in self._running:
            one.cancel()
        self.error = MeshError(
            "usage", "the mesh is used after its `with` block has ended", "connect again"
        )
        self._notify()

    def _note_stop(self, cause: BaseException | None, is_exit: bool) -> None:
        self._is_closing = True

    def _hand_over(self) -> asyncio.Task[None]:
        if self._settling is None:
            self._settling = self._session.keeper.spawn(self._settle())
        return self._settling

    async def _settle(self) -> None:
        try:
            await self._tasks.end()
        except MeshError as error:
            self._warn_of_rest(error.message)
        except asyncio.CancelledError:
            self._warn_of_rest("the node or its voters did not answer in time")
            raise
        finally:
            self._session.leases.discard(self)

    def _warn_of_rest(self, cause: str) -> None:
        if self._read < self._tasks.count:
            logger.warning(
                "tasks of the map may still run: %s; "
                "`knhk-mesh task cancel %s --batch %s` stops them",
                *(cause, self._queue, self._prefix),
            )


async def _feed(
    mapper: Mapper, items: Iterable[Any] | AsyncIterable[Any], room: asyncio.Event
) -> None:
    async def until_room() -> None:
        while not mapper.has_room:
            room.clear()
            await room.wait()

    if isinstance(items, AsyncIterable):
        async for item in items:
            mapper.push(item)
            await until_room()
        return
    pause_at = time.monotonic() + FILL_TIME
    for item in items:
        mapper.push(item)
        await until_room()
        if time.monotonic() >= pause_at:
            await asyncio.sleep(0)
            pause_at = time.monotonic() + FILL_TIME


async def results(
    mapper: Mapper, items: Iterable[Any] | AsyncIterable[Any]
) -> AsyncGenerator[Any, None]:
    """The results for asyncio. An error of `items` comes after the results before it."""
    woken, room = asyncio.Event(), asyncio.Event()
    await mapper.start(woken.set)
    feeding = asyncio.create_task(_feed(mapper, items, room))
    feeding.add_done_callback(lambda _: woken.set())
    try:
        since = time.monotonic()
        while not (feeding.done() and mapper.is_drained):
            if mapper.is_ready:
                room.set()
                yield mapper.consume()
                since = time.monotonic()
                continue
            if mapper.error:
                raise mapper.error
            if mapper.is_drained:
                # The wait for an item is no wait for a result.
                since = time.monotonic()
            if not (idle := mapper.idle_time(since)) and not mapper.is_drained:
                raise mapper.keeping_results(await mapper.timed_out())
            woken.clear()
            timer = asyncio.get_running_loop().call_later(max(idle, FILL_TIME), woken.set)
            await woken.wait()
            timer.cancel()
        if not feeding.cancelled() and isinstance(error := feeding.exception(), Exception):
            mapper.keeping_results(error)
        feeding.result()
    finally:
        feeding.cancel()
        # A second cancellation can keep `close` from starting.
        mapper.stop()
        await asyncio.gather(feeding, mapper.close(), return_exceptions=True)


def blocking_results(
    mapper: Mapper, items: Iterable[Any], woken: threading.Event, timed_out: Callable[[], Exception]
) -> Iterator[Any]:
    """The results for a program without asyncio, whose own thread reads `items`."""
    source: Iterator[Any] | None = iter(items)
    error: Exception | None = None
    while source is not None or not mapper.is_drained:
        end = time.monotonic() + FILL_TIME
        while source is not None and mapper.has_room and not mapper.error:
            try:
                mapper.push(next(source))
            except StopIteration:
                source = None
            except Exception as raised:
                source, error = None, raised
            if mapper.is_ready and time.monotonic() >= end:
                break
        since = time.monotonic()
        while not (mapper.is_ready or mapper.error or mapper.is_drained):
            if not (idle := mapper.idle_time(since)):
                raise mapper.keeping_results(timed_out())
            woken.wait(idle)
            woken.clear()
        if mapper.error and not mapper.is_ready:
            raise mapper.error
        for _ in range(MAX_BATCH_TASKS):
            if not mapper.is_ready:
                break
            yield mapper.consume()
    if error:
        raise mapper.keeping_results(error)
