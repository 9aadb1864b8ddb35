"""Holds the lease of a task while a worker runs it.

A task may run twice anyway. So unlike a claim, an attempt goes on while no leader answers, and is
lost only when the leader says so, or at its time limit.
"""

import asyncio
import math
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from typing import Any, cast

from pydantic_core import to_json

from . import _exchange, _faults, _otel, _payloads, _trace, _values
from ._calls import Call
from ._claim import FINAL
from ._client import (
    PASSING,
    RETRY,
    STOPPING,
    TIMEOUT,
    Client,
    Json,
    escape,
    logger,
    ms,
)
from ._durable import DurableCalls
from ._endings import Ending, GiveUp, Misfit, tail
from ._errors import Empty, Lost, MeshError
from ._logs import LogWriter, Output
from ._queues import Fields
from ._release import OLDER_NODE
from ._session import Session
from .models import Data, Reply, as_bytes

# How long one request waits for a task.
WAIT = 60
# An attempt that has run for so many seconds listens for the cancellation of its task. Shorter
# ones send no request for that.
LISTEN_AFTER = 0.3
# A cancellation has no known cause. It costs an attempt only if the task has run for MIN_RUN
# seconds, and this process has already released it FREE_CANCELLATIONS times.
MIN_RUN, FREE_CANCELLATIONS = 0.1, 2
# How long a block whose generator was closed waits to see how the program goes on.
GENERATOR_GRACE = 0.5
# How the leader words the error of an attempt that took too long. Its table never changes that.
TIME_LIMIT = "the attempt reached its time limit"
# The leader ends an attempt at its limit, and callers then read its log. So the stack is written
# this many seconds earlier, or a quarter of a short limit.
STACK_LEAD = 1.0
CAUGHT = (
    "the task %s of %s has caught the exception with which `subtasks` or `wait_for` leaves it. "
    "Its result is ignored, and it starts again after its wait"
)
# The most entries in each of the two tables below.
MAX_REMEMBERED = 1_024

_cancellations: dict[tuple[int, str, int, int | None], int] = {}
# When the pause of a worker ends, for each queue.
_pauses: dict[tuple[int, str], float] = {}
# For a task of a list, it has a function that builds the attempt.
_current: ContextVar["Attempt | Callable[[], Attempt] | None"] = ContextVar("attempt", default=None)


def current_task() -> "Attempt":
    """The task for which a function of `Mesh.work`, or a block of `Mesh.take`, runs."""
    if (attempt := _current.get()) is None:
        raise RuntimeError("this code runs for no task, or for a chunk of several")
    return attempt() if callable(attempt) else attempt


def running_task() -> "Attempt | None":
    """The current task, unless there is none, or this code has outlasted it or was forked."""
    if _current.get() is None:
        return None
    attempt = current_task()
    return None if attempt._has_left or attempt._client.is_inherited else attempt


def set_current(attempt: Callable[[], "Attempt"], traceparent: str | None) -> None:
    """Sets the current task for the rest of this context."""
    _current.set(attempt)
    _trace.of_task.set(traceparent)


class Running:
    """Sets the current task and its trace, for a block that may end in another context."""

    def __init__(self, attempt: "Attempt | None", traceparent: str | None) -> None:
        self._attempt, self._traceparent = attempt, traceparent
        self._parent = _otel.Parent()

    def __enter__(self) -> None:
        self._outer, self._outer_trace = _current.get(), _trace.of_task.get()
        _current.set(self._attempt)
        _trace.of_task.set(self._traceparent)
        self._parent.set(self._traceparent)

    def __exit__(self, *_: object) -> None:
        _current.set(self._outer)
        _trace.of_task.set(self._outer_trace)
        self._parent.clear()


class Attempt(DurableCalls):
    """A task that this program holds. `fence`, `lost` and `check` are those of a claim."""

    id: str
    body: Data
    number: int
    """1 for the first attempt."""
    author: str | None
    """Who has signed the task: the name of a node, or `agent@node`. None if it is unsigned."""
    traceparent: str | None
    """If the task belongs to a trace: the parent for the work on it."""
    result: Any
    """Set this. It becomes the result of the task at the end of the block."""
    media_type: str | None
    """That of the body, if `map` or `submit` has added the task."""
    replies: list[Reply]
    """The questions of earlier attempts with their answers, the oldest first."""

    _promises_exclusion = False

    def __init__(
        self,
        session: Session,
        queue: str | Sequence[str],
        ttl: float,
        until_empty: bool,
        authors: Sequence[str] | None = None,
        is_loop: bool = False,
    ) -> None:
        if isinstance(queue, str):
            self._queues = [queue]
        else:
            self._queues = list(queue)
            if not self._queues or any("," in name for name in self._queues[1:]):
                raise MeshError("usage", f"{queue!r} is not a list of queues", "pass 1 to 16 names")
        queue = self._queues[0]
        self._is_loop = is_loop
        self._worker = session.process.loop_worker if is_loop else session.process.worker
        self._ending_raised: Ending | None = None
        if isinstance(authors, str):
            raise TypeError(f"authors must be a list, such as [{authors!r}]")
        if authors is not None and not (authors and all(authors)):
            raise MeshError("usage", "the list of authors is empty", "pass None to take any task")
        super().__init__(session, queue, ttl)
        self._authors = None if authors is None else ",".join(authors)
        self.result = ""
        self._result: dict[str, object] | None = None
        self._queue = queue
        self._until_empty = until_empty
        self._task: Json = None
        self._began = self._ends = math.inf
        self._error: str | None = None
        self._output: Output | None = None
        self._is_taking = self._was_blocked = self._is_abandoned = False
        # `work` sets this when it calls its function.
        self._call: Call | None = None
        # `work` sets this to learn of a task that is granted while its event loop is blocked.
        self._on_blocked_grant: Callable[[Attempt], None] | None = None
        self._stack = ""
        self._has_reported_limit = False
        self._take_query: dict[str, Any] = {}
        # `work` sets this to take a list with the result. It returns whether that is committed.
        self._send_result: Callable[[Fields], Awaitable[bool]] | None = None

    @property
    def queue(self) -> str:
        """The queue of the task."""
        return self._queue

    @property
    def priority(self) -> int:
        """The priority of the task, which subtasks get only if it is passed on."""
        return int(self._task.get("priority", 0))

    @property
    def key(self) -> str | None:
        """The key by which the task is ordered, if it has one."""
        return cast(str | None, self._task.get("key"))

    @property
    def missing_writes(self) -> str | None:
        """The name of a node whose writes from before the task have not arrived in time."""
        return cast(str | None, self._task.get("missing_writes"))

    @property
    def parent(self) -> str | None:
        """For a subtask: the queue of the task that has added it, a `/`, and its id."""
        return cast(str | None, self._task.get("parent"))

    @property
    def value(self) -> Any:  # noqa: ANN401
        """The body as it was given to `map` or `submit`: a text, bytes or a JSON value."""
        return _values.Decoder()(self.body, self.media_type)

    @property
    def body_bytes(self) -> bytes:
        """The body as bytes, also if it is valid UTF-8."""
        return as_bytes(self.body)

    @property
    def stdout(self) -> LogWriter:
        """A file for the log of this attempt, as in `print("step 1", file=task.stdout)`."""
        return self._open_output().writers["stdout"]

    @property
    def stderr(self) -> LogWriter:
        """The same for errors. The traceback of an exception is added to it."""
        return self._open_output().writers["stderr"]

    def _open_output(self) -> Output:
        if self._client.is_inherited:
            raise RuntimeError("a forked child cannot write the log of its parent's attempt")
        if self._output is None:
            keeper = self._session.keeper
            self._output = Output(self._queue, self.id, self.fence, keeper.loop)
            keeper.submit(self._send_output(self._output))
        return self._output

    async def _send_output(self, output: Output) -> None:
        await output.send_while(self._session.spare, lambda: self._ending is None)

    async def _keep(self) -> None:
        logging_stack = asyncio.create_task(self._log_stack())
        listening = asyncio.create_task(self._listen_for_cancellation())
        await super()._keep()
        logging_stack.cancel()
        listening.cancel()
        # The event loop may be blocked.
        self._report_limit()
        if self._lost and self._call:
            self._call.note_loss()

    async def _listen_for_cancellation(self) -> None:
        await asyncio.sleep(self._renewed[0] + LISTEN_AFTER - time.monotonic())
        if self._ending is None:
            await self._session.cancellations.until_ended(self._path, self.fence)
        # Only a refused renewal ends the attempt, because the leader alone decides that.
        if self._ending is None:
            await self._repeat(self._session.spare, "renew")

    def _until_stack_is_due(self) -> float:
        lead: float = min(STACK_LEAD, self._task["limit_ms"] / 4000)
        return self._ends - lead - time.monotonic()

    async def _log_stack(self) -> None:
        await asyncio.sleep(self._until_stack_is_due())
        if not self._call or self._ending or self._has_left:
            return

        self._stack = self._call.stack()
        self.stderr.write(f"Just before its time limit {self._limit()}, the call was at:\n")
        self.stderr.write(self._stack)
        with suppress(MeshError):
            await self._open_output().send(self._session.spare)

    def _limit(self) -> str:
        return f"of {self._task['limit_ms'] / 1000:g} s (`limit=` sets it)"

    def _report_limit(self) -> bool:
        """Returns whether a call of `work` was lost at its limit, and logs that once."""
        if not (self._call and self._lost and self._until_stack_is_due() <= 0):
            return False

        self._error = f"{TIME_LIMIT} {self._limit()}"
        if not self._has_reported_limit:
            self._has_reported_limit = True
            text = f"{self._error}\n{self._stack}".rstrip()
            logger.warning("the task %s of %s has failed: %s", self.id, self._queue, text)
        return True

    def _is_lost(self) -> bool:
        # The limit does not run out while the leaders are absent, so a result waits for them.
        if time.monotonic() >= self._ends and not self._lost and self._ending != "done":
            self._error, self._lost = TIME_LIMIT, True
        return self._lost

    def check(self) -> None:
        """Raises `Lost` if the work has to stop."""
        if self.lost:
            message = f"the task {self.id} was cancelled, took too long, or lost its lease"
            raise Lost("lost", message, "take the next task") from None

    async def _request_task(self, client: Client, wait: float) -> Json:
        first, *others = self._queues
        path = f"attempts/{escape(first)}"
        query: dict[str, Any] = {"authors": self._authors, "also": ",".join(others) or None}
        if self._is_loop:
            query |= {"ends_with": str(os.getpid()), "keep": True}
            if supervisor := self._session.process.supervisor:
                # While that lives, it reports the end of this process, with the cause.
                query["ends_with"] += f",{supervisor}"
        self._take_query = query

        request = self._take_options() | {"nonce": self._nonce, "wait_ms": ms(wait)}
        return await client.ask("POST", path, to_json(request), waiting=max(wait, 1), **query)

    def _take_options(self) -> Fields:
        return {"worker": self._worker, "ttl_ms": ms(self._ttl), "until_empty": self._until_empty}

    def _may_merge(self) -> bool:
        """The slots of `work` have lists, or else the prefetch of single requests."""
        if self._is_loop or len(self._queues) > 1:
            return False
        return self._client.is_busy and not self._client.is_stopping

    async def _take_together(self, attempts: list["Attempt"]) -> list[Json]:
        if not _exchange.decide_to_share(self._client, len(attempts)):
            return []
        request = self._take_options() | {"take": [it._nonce for it in attempts]}
        answer = await _exchange.send(self._client, self._queue, request, authors=self._authors)
        tasks: list[Json] = answer["tasks"]

        for attempt, task in zip(attempts, tasks, strict=False):
            # Its call was cancelled, and its release may have overtaken this request.
            if task and attempt._has_left:
                self._session.keeper.submit(attempt._settle())
        return tasks

    async def _finish_together(self, results: list[Fields]) -> list[bool]:
        if not _exchange.decide_to_share(self._client, len(results)):
            return []
        answer = await _exchange.send(self._client, self._queue, {"finish": results})
        refused = {it["index"] for it in answer["refused"]}
        return [index not in refused for index in range(len(results))]

    async def _finish_in_list(self, completion: Fields) -> bool:
        """Returns False if the completion needs a request of its own."""
        if "result" not in completion or self._output:
            return False
        result = completion | {"id": self.id, "fence": self.fence}
        del result["action"]

        if self._send_result:
            return await self._send_result(result)
        if not self._may_merge():
            return False
        key, size = ("finish", self._queue), len(to_json(result))
        return bool(await self._client.merger.join(key, self._finish_together, result, size))

    async def _wait_for_task(self, wait: float) -> Json:
        end = time.monotonic() + wait
        retry_deadline = max(end, time.monotonic() + TIMEOUT)
        if self._may_merge():
            key = ("take", self._queue, self._ttl, self._until_empty, self._authors)
            if task := await self._client.merger.join(key, self._take_together, self):
                return {"task": task}

        while True:
            try:
                left = max(0, min(end - time.monotonic(), WAIT))
                taken = await self._request_task(self._client, left)
            except MeshError as error:
                if error.code in STOPPING and self._is_loop and self._session.workers_wait:
                    self._session.warn_of_outage(error)
                elif error.code not in PASSING or time.monotonic() > retry_deadline:
                    raise
                await asyncio.sleep(RETRY)
                continue
            self._session.has_warned_of_outage = False
            if paused := taken.get("paused"):
                self._warn_of_pause(taken.get("queue", self._queue), paused)
            if rejected := taken.get("rejected"):
                what = (rejected["id"], taken.get("queue", self._queue), rejected["reason"])
                logger.warning("the task %s of %s is not run: %s", *what)
            is_over = (taken["empty"] and self._until_empty) or time.monotonic() >= end
            if taken["task"] or self._task or is_over:
                return taken

    def _warn_of_pause(self, queue: str, paused: Json) -> None:
        key, now, left = (self._worker, queue), time.monotonic(), paused["left_ms"] / 1000
        if now + left > _pauses.get(key, -math.inf) + 1:
            logger.warning(
                "this worker pauses for %.0f s, because %d tasks of %s failed here in a row%s; "
                "`knhk-mesh task list %s` shows the errors",
                *(math.ceil(left), paused["failures"], queue),
                *(" while other workers succeed" if paused.get("others_succeed") else "", queue),
            )
        if len(_pauses) >= MAX_REMEMBERED:
            _pauses.clear()
        _pauses[key] = now + left

    async def _take(self, wait: float) -> None:
        self._is_taking = True
        self._session.keeper.defer(self._guard_take)
        try:
            taken = await self._wait_for_task(wait)
        finally:
            self._is_taking = False
            self._session.keeper.drop(self._guard_take)
        if taken["task"]:
            self._adopt(taken)
        elif self._task is None:
            if self._was_blocked:
                await self._end()
            why = "is waiting or running" if taken["empty"] else "is ready"
            why += " for this worker, which is paused" if taken.get("paused") else ""
            if questions := taken.get("questions"):
                message = f"the tasks that are left in {questions[0]['queue']} need replies"
                raise Empty("empty", message, "see `details['questions']`", questions=questions)
            names = ", ".join(self._queues)
            raise Empty("empty", f"no task of {names} {why}", "add tasks, or wait longer")

    async def _guard_take(self) -> None:
        """Runs on the keeper. A task may be granted while the event loop cannot read the answer."""
        while self._is_taking and not self._client.is_stopping:
            responded: list[bool] = []
            with suppress(RuntimeError):
                self._client.loop.call_soon_threadsafe(responded.append, True)
            await asyncio.sleep(self._ttl / 6)
            if not self._is_taking or self._client.is_stopping:
                return
            with suppress(MeshError):
                if self._task:
                    await self._act(self._session.spare, "renew")
                elif not responded:
                    self._was_blocked = True
                    # With the same nonce, the node returns the task that it has granted.
                    taken = await self._request_task(self._session.spare, 0)
                    if taken["task"] and self._is_taking:
                        self._adopt(taken)
                        if self._on_blocked_grant:
                            self._on_blocked_grant(self)

    def _adopt(self, taken: Json, age: float = 0) -> None:
        task = taken["task"]
        if self._task and self.fence >= task["fence"]:
            return
        self.name = self._queue = taken.get("queue", self._queue)
        self.media_type, self.checkpoint = task.get("body_type"), None
        self.replies = [Reply.model_validate(it) for it in task.get("replies", ())]
        self.traceparent, self.author = task.get("traceparent"), task.get("author")
        self.id, self.fence, self.number = task["id"], task["fence"], task["attempts"]
        self._renewed = (time.monotonic() - age, time.time() - age)
        self._ends = self._renewed[0] + task["limit_ms"] / 1000
        # Both consist of characters that a path may have, but a proxy would remove `..` from it.
        self._path = f"tasks/{self._queue}/{self.id.replace('.', '%2E')}"
        self._task = task

    async def _prepare(self) -> None:
        """Loads the body. It retries while no node can serve it, as a failure costs an attempt."""
        while True:
            try:
                self.body = await _payloads.load(self._client, self._task, "body") or ""
                if "checkpoint" in self._task or "checkpoint_file" in self._task:
                    await self._load_checkpoint()
                self._began = time.monotonic()
                return
            except MeshError as error:
                if error.code not in ("unavailable", "unreachable") or self._is_lost():
                    raise
            await asyncio.sleep(RETRY)

    async def _load_checkpoint(self) -> None:
        if (saved := await _payloads.load(self._client, self._task, "checkpoint")) is not None:
            self.checkpoint = _values.decode(saved, self._task.get("checkpoint_type"))

    def _context(self) -> AbstractContextManager[object]:
        return Running(self, self.traceparent)

    def _accept_ending(self, raised: BaseException) -> bool:
        if ending := _faults.ending_in(raised):
            self._note_ending(ending)
        return ending is not None

    def _note_ending(self, ending: Ending) -> None:
        self._ending_raised = ending
        if isinstance(ending, GiveUp):
            self._log_traceback(ending)

    async def _completion(self, client: Client) -> dict[str, object]:
        """The fields of the request that ends the attempt."""
        if self._awaited and not self._ending_raised:
            logger.warning(CAUGHT, self.id, self._queue)
        self._ending_raised = (
            self._awaited or self._ending_raised or self._ending_instead_of_result()
        )
        if ending := self._ending_raised:
            if ending.checkpoint is not None:
                await self._save(client, _values.encode_checkpoint(ending.checkpoint))
            if isinstance(ending, Misfit):
                return ending.fields() | {"action": "decline"}
            return ending.fields()
        fields: dict[str, object] = {"action": "finish"}
        result = self.result
        if not isinstance(result, _values.Encoded):
            result = _values.encode_result(result, self.media_type, self._is_loop)
        if result.media_type:
            fields["result_type"] = result.media_type
        return fields | await _payloads.store(client, self._queue, "result", result.raw)

    async def _act(self, client: Client, action: str) -> None:
        asked = (time.monotonic(), time.time())
        body: dict[str, object] = {"action": action, "fence": self.fence, "ttl_ms": ms(self._ttl)}
        try:
            if action == "done":
                if self._result is None:
                    self._result = await self._completion(client)
                    if client is self._client and await self._finish_in_list(self._result):
                        _exchange.note_commit(client, asked[0])
                        return
                body |= self._result
            elif action == "release" and self._error is not None:
                body |= {"action": "fail", "error": tail(self._error)}
            if self._output and action != "renew":
                await self._send_last_output(client, self._output)
            await client.ask("POST", self._path, to_json(body), patient=False)
        except MeshError as error:
            if error.code == "not_found":
                raise Lost("lost", error.message, "take the next task") from None
            # An older node, or one without storage, is not the fault of the task.
            is_fault = error.code in FINAL - {"quota_exceeded", "disk_full", "no_store", OLDER_NODE}
            if action == "done" and is_fault and not client.is_closed:
                what = type(self._ending_raised).__name__ if self._ending_raised else "the result"
                self._error = f"{what} cannot be stored: {error.message}"
            raise
        self._renewed = asked
        if action == "done":
            _exchange.note_commit(client, asked[0])

    async def _send_last_output(self, client: Client, output: Output) -> None:
        try:
            await output.send(client, is_last=True)
        except MeshError as error:
            # A log that the node refuses must not cost the result.
            if error.code == "unreachable":
                raise

    async def _release(self, client: Client) -> None:
        if self._is_granted:
            await super()._release(client)
        else:
            for name in self._queues:
                path = f"attempts/{escape(name)}"
                await client.ask("DELETE", path, patient=False, nonce=self._nonce)

    def _note_failure(self, error: MeshError) -> None:
        if self._left() > 0:
            return
        if error.code not in PASSING | STOPPING:
            # The node answers, and has refused the request for a whole lease.
            self._lost = True
            logger.warning("the task %s is given up: %s", self.id, error)
        elif not self._has_warned:
            self._has_warned = True
            logger.warning("the task %s continues without its lease: %s", self.id, error)

    def _fail(self, error: BaseException, text: str | None = None) -> None:
        self._error = self._error or text or _faults.describe(error)
        self._log_traceback(error)

    def _log_traceback(self, error: BaseException) -> None:
        if self._output is None:
            self._output = Output(self._queue, self.id, self.fence, self._session.keeper.loop)
        self.stderr.write(_faults.format_trace(error, self._is_loop))

    async def _note_error(self, error: BaseException) -> None:
        if self._client.is_stopping or _faults.is_stop(error) or self._report_limit():
            return
        if self._lost:
            # `fail` lets the node store the log at once.
            self._fail(error, "the attempt was lost")
        elif isinstance(error, GeneratorExit):
            self._is_abandoned = True
        elif isinstance(error, SystemExit):
            setattr(error, _faults.BLAMED, True)
            self._fail(error)
        elif not isinstance(error, asyncio.CancelledError):
            # Ctrl-C during a blocking call also ends a subprocess, and only then cancels the block.
            await asyncio.sleep(0)
            self._fail(error)
        elif self._ending is None and self._began < math.inf:
            if not _faults.is_cancelling():
                self._fail(error, "CancelledError: something that the task awaited was cancelled")
            elif exit := await _faults.failed_subtask():
                self._fail(exit)
            elif self._is_cancelled_again():
                self._fail(error, "CancelledError: the worker has cancelled the task repeatedly")
            elif await _faults.is_timeout():
                self._fail(error, "TimeoutError: the task ran into a timeout of its worker")

    def _is_cancelled_again(self) -> bool:
        if time.monotonic() - self._began < MIN_RUN:
            return False
        # Another mesh, or a queue that was cleared, can have a task with this id and number.
        number, added_ms = self._task["number"], self._task.get("added_ms")
        key = (self._session.process.worker, f"{self._queue}/{self.id}", number, added_ms)
        if len(_cancellations) >= MAX_REMEMBERED:
            _cancellations.clear()
        count = _cancellations[key] = _cancellations.get(key, 0) + 1
        return count > FREE_CANCELLATIONS

    def _releases_at_once(self) -> bool:
        if self._is_abandoned or self._thread_after_loss():
            return False
        return super()._releases_at_once()

    def _thread_after_loss(self) -> asyncio.Future[Any] | None:
        """The end of a plain function that goes on although its task is cancelled."""
        ended = self._call.ended if self._call else None
        if ended and not ended.done() and self._lost and self._until_stack_is_due() > 0:
            return ended
        return None

    def _end_later(self) -> None:
        end = super()._end_later
        if ended := self._thread_after_loss():
            # The end of the attempt frees the key, and lets the next task run beside the thread.
            ended.add_done_callback(lambda _: end())
        else:
            end()

    def _note_stop(self, cause: BaseException | None, is_exit: bool) -> None:
        """A generator that yields tasks does not see the exceptions of the loop that reads it."""
        is_only = is_exit and sum(isinstance(one, Attempt) for one in self._session.leases) == 1
        is_suspect = self._is_abandoned or (is_only and self._is_granted and not self._has_left)
        is_fault = isinstance(cause, Exception | SystemExit | GeneratorExit)
        if cause and is_suspect and is_fault and not _faults.is_stop(cause):
            self._fail(cause)

    async def _settle(self) -> None:
        if self._is_abandoned:
            end = time.monotonic() + GENERATOR_GRACE
            while time.monotonic() < end and not self._client.is_stopping:
                await asyncio.sleep(GENERATOR_GRACE / 10)
            if not self._client.is_stopping and self._is_cancelled_again():
                self._error = "GeneratorExit: the worker has abandoned the task repeatedly"
        await super()._settle()
