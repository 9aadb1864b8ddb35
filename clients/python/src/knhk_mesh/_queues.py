"""Adds tasks to queues, and holds one while it is done. Its lease is kept as that of a claim."""

import asyncio
import hashlib
import io
import math
import secrets
import time
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from pydantic_core import to_json

from . import _files
from ._claim import FINAL, PASSING, RETRY, Claim
from ._client import TIMEOUT, Client, Json, as_text, escape, ms
from ._errors import Empty, Lost, MeshError
from ._time import Duration
from .models import Data, Task

# So many tasks and bytes are added together or not at all.
TASKS_AT_ONCE, BYTES_AT_ONCE = 256, 40_000
PAGE = 500
# A longer body or result is a file, which is kept for so many days.
MAX_INLINE, DAYS = 4096, {"body": 30, "result": 8}
# How long one request waits for a task.
WAIT = 60


@dataclass
class NewTask:
    """A task for `Mesh.add_tasks`. The fields are the arguments of `Mesh.add_task`."""

    body: Data
    id: str | None = None
    after: Sequence[str] = ()
    attempts: int = 3
    limit: Duration = 1800


async def insist(
    client: Client, method: str, path: str, body: object = None, **query: Json
) -> Json:
    """Sends a request that can be repeated, also through an election."""
    began = time.monotonic()
    while True:
        try:
            return await client.ask(method, path, body, **query)
        except MeshError as error:
            if error.code not in PASSING or time.monotonic() - began > TIMEOUT:
                raise
        await asyncio.sleep(RETRY)


async def _stored(client: Client, queue: str, field: str, data: Data) -> dict[str, object]:
    """The field of a request for a body or a result."""
    raw = data if isinstance(data, bytes) else as_text(data).encode()
    if len(raw) > MAX_INLINE:
        # With this name, a late attempt cannot replace the result of another.
        name = f"tasks/{queue}/{field}-{hashlib.sha256(raw).hexdigest()[:32]}"
        await _files.put(client, name, raw, DAYS[field] * 86_400_000)
        return {f"{field}_file": name}
    try:
        return {field: raw.decode()}
    except UnicodeDecodeError:
        return {field: {"base64": b64encode(raw).decode()}}


async def _loaded(client: Client, task: Json, field: str) -> Data | None:
    data, name = task[field], task[f"{field}_file"]
    if name is None:
        return b64decode(data["base64"]) if isinstance(data, dict) else data
    # The name of the file reaches this node on another way than its task, and may come later.
    end = time.monotonic() + TIMEOUT
    while await _files.find(client, name) is None and time.monotonic() < end:
        await asyncio.sleep(RETRY)
    target = io.BytesIO()
    await _files.get(client, name, target)
    try:
        return target.getvalue().decode()
    except UnicodeDecodeError:
        return target.getvalue()


async def add(client: Client, queue: str, tasks: Iterable[NewTask]) -> list[str]:
    ids: list[str] = []
    part: list[dict[str, object]] = []

    async def send() -> None:
        try:
            body = to_json({"tasks": part})
            added = await insist(client, "POST", f"queues/{escape(queue)}", body)
        except MeshError as error:
            error.details["added"] = ids
            raise
        ids.extend(one["id"] for one in added)
        part.clear()

    size = 0
    for task in tasks:
        if isinstance(task.after, str):
            raise TypeError(f"after is a list, such as [{task.after!r}]")
        fields = await _stored(client, queue, "body", task.body)
        size += len(str(fields)) + sum(map(len, task.after)) + 100
        # With an id, a repetition adds nothing twice.
        fields["id"] = secrets.token_hex(8) if task.id is None else task.id
        fields |= {"after": list(task.after), "attempts": task.attempts, "limit_ms": ms(task.limit)}
        part.append(fields)
        if len(part) == TASKS_AT_ONCE or size >= BYTES_AT_ONCE:
            await send()
            size = 0
    if part:
        await send()
    return ids


async def listed(client: Client, queue: str, state: str | None) -> list[Task]:
    tasks: list[Task] = []
    while True:
        after = tasks[-1].number if tasks else 0
        page = await insist(
            client, "GET", "tasks", queue=queue, state=state, limit=PAGE, after=after
        )
        for found in page:
            task = Task.model_validate(found)
            # One file that has expired does not hide the other tasks.
            if task.result_file and await _files.find(client, task.result_file):
                task.result = await _loaded(client, found, "result")
            tasks.append(task)
        if len(page) < PAGE:
            return tasks


async def whole(client: Client, queue: str, id: str) -> Task:
    found = await insist(client, "GET", f"tasks/{escape(queue)}/{escape(id)}")
    task = Task.model_validate(found)
    task.body = await _loaded(client, found, "body")
    task.result = await _loaded(client, found, "result")
    return task


class Attempt(Claim):
    """A task that this program holds. `fence`, `lost` and `check` are those of a claim."""

    id: str
    body: Data
    number: int
    """1 for the first attempt."""
    traceparent: str | None
    """If the task belongs to a trace: the parent for the work on it."""
    result: Data
    """Set this. It becomes the result of the task at the end of the block."""

    def __init__(self, client: Client, queue: str, ttl: float, until_empty: bool) -> None:
        super().__init__(client, queue, ttl)
        self.result = ""
        self._result: dict[str, object] = {}
        self._queue = queue
        self._until_empty = until_empty
        self._ends = math.inf
        self._error: str | None = None

    @property
    def lost(self) -> bool:
        """Whether the work has to stop: the lease is lost, or the attempt is over its limit."""
        if time.monotonic() >= self._ends:
            self._error, self._lost = "the attempt reached its time limit", True
        return super().lost

    def check(self) -> None:
        """Raises `Lost` if the work has to stop."""
        if self.lost:
            message = f"the task {self.id} was cancelled, took too long, or could not be kept"
            raise Lost("lost", message, "take the next task") from None

    async def _ask_for_task(self, wait: float) -> Json:
        end = time.monotonic() + wait
        path = f"attempts/{escape(self._queue)}"
        request = {"nonce": self._nonce, "ttl_ms": ms(self._ttl), "until_empty": self._until_empty}
        patience = max(end, time.monotonic() + TIMEOUT)
        while True:
            now = max(0, min(end - time.monotonic(), WAIT))
            try:
                body = to_json({**request, "wait_ms": ms(now)})
                taken = await self._client.ask("POST", path, body, waiting=max(now, 1))
            except MeshError as error:
                if error.code not in PASSING or time.monotonic() > patience:
                    raise
                await asyncio.sleep(RETRY)
                continue
            if taken["task"] or (taken["empty"] and self._until_empty) or time.monotonic() >= end:
                return taken

    async def _take(self, wait: float) -> None:
        try:
            taken = await self._ask_for_task(wait)
        except BaseException:
            # The request may have taken a task all the same. If this fails, the attempt expires.
            with suppress(MeshError):
                path = f"attempts/{escape(self._queue)}"
                await self._client.ask("DELETE", path, patient=False, nonce=self._nonce)
            raise
        if not (task := taken["task"]):
            why = "waits or is held" if taken["empty"] else "is ready"
            raise Empty("empty", f"no task of {self._queue} {why}", "add tasks, or wait longer")
        self._task = task
        self.traceparent = task.get("traceparent")
        self.id, self.fence, self.number = task["id"], task["fence"], task["attempts"]
        self._renewed = (time.monotonic(), time.time())
        self._ends = self._renewed[0] + task["limit_ms"] / 1000
        # Both consist of characters that a path may have, but a proxy would remove `..` from it.
        self._path = f"tasks/{self._queue}/{self.id.replace('.', '%2E')}"

    async def _act(self, action: str) -> None:
        asked = (time.monotonic(), time.time())
        body: dict[str, object] = {"action": action, "fence": self.fence, "ttl_ms": ms(self._ttl)}
        try:
            if action == "done":
                body |= self._result | {"action": "finish"}
            elif action == "release" and self._error is not None:
                body |= {"action": "fail", "error": self._error[-1000:]}
            await self._client.ask("POST", self._path, to_json(body), patient=False)
        except MeshError as error:
            if error.code == "not_found":
                raise Lost("lost", error.message, "take the next task") from None
            if error.code in FINAL:
                self._error = f"the result cannot be stored: {error.message}"
            raise
        self._renewed = asked

    async def _body(self) -> Data:
        """Waits for the holders of a long body, because a failure would use up an attempt."""
        while True:
            try:
                return await _loaded(self._client, self._task, "body") or ""
            except MeshError as error:
                if error.code != "unavailable" or time.monotonic() >= self._ends:
                    raise
            await asyncio.sleep(RETRY)

    @asynccontextmanager
    async def _run(self, wait: float) -> AsyncIterator["Attempt"]:
        async with self._hold(wait, lock=False):
            try:
                self.body = await self._body()
                yield self
                # The lease is renewed while a long result is stored.
                self._result = await _stored(self._client, self._queue, "result", self.result)
            except Exception as error:
                told = f"{type(error).__name__}: {error}"
                self._error = self._error or told.encode(errors="replace").decode()
                raise
