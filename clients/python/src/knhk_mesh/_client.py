"""Sends requests to a node, reconnects after its restart, and retries where that is safe."""

import asyncio
import json
import logging
import math
import re
import secrets
import time
from collections.abc import Awaitable, Callable, Coroutine
from functools import lru_cache, partial
from typing import Any, Literal, NoReturn, TypeAlias, TypeVar
from urllib.parse import quote

from pydantic_core import from_json, to_json

from . import _trace
from ._connection import LATE, LOST, Address, Call, Connection, OnEvent
from ._errors import MeshError, parse_error
from ._key_order import KeyOrder
from ._merger import Merger
from ._time import Duration, seconds
from ._transfers import IdleConnections
from ._waiting import Permits, Waiting

# The timeout of a request, and the delay before a retry or the next poll, in seconds.
TIMEOUT = 10.0
RETRY = 0.2
# How many seconds the node holds a long poll for tasks, which is its default.
LONG_POLL = 30
# Transient errors: they end when the leaders have held an election, or the node is less busy.
PASSING = {"no_majority", "no_leaders", "partitioned", "busy", "timeout"}
# The time that stands for no limit, where a node has to be told one.
YEAR = 365 * 24 * 3600
# The limits of a message on the long connection, with space for its id.
MAX_HEAD, MAX_BODY = 8_000, 512 << 10
# A node takes 1,024 requests of one connection at a time. Short requests and long polls each get
# a share, and queue here beyond it. The rest is for streams and renewals, which must not wait.
MAX_SHORT_REQUESTS, MAX_LONG_POLLS = 384, 384
# Waits for tasks must not hold up takes, so they have a share too. Beyond it, they poll.
MAX_WAITS = 128
# Further calls of `update` wait in the client, because a node limits its streams.
MAX_UPDATES = 256
# The errors of a node that is stopping.
STOPPING = {"unreachable", "left"}
# The errors of a node that has just started. The request has had no effect.
STARTING = {"partitioned", "no_leaders"}
# The errors after which a request that was sent may still take effect.
UNCERTAIN = {"timeout", "no_majority", *STOPPING}
# With `Prefer: inline`, the tasks of these routes come with their payloads of up to 32 KiB.
TASK_PATHS = (
    "attempts/",
    "lists/",
    "previous/",
    "results/",
    "signal-waits/",
    "steps/",
    "subtasks/",
    "tasks",
)
PLAIN_NAME = re.compile("[A-Za-z0-9_/-]*")
ETAG = re.compile(b'^etag: "(.*)"$', re.MULTILINE)
ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))
FORKED = "the mesh is used after a fork: call `connect` in the child"
UNPICKLABLE = "a mesh cannot be sent to another process: call `connect` in the child"

logger = logging.getLogger("knhk_mesh")

T = TypeVar("T")

Json: TypeAlias = Any
"""What a node answered. Its shape depends on the request."""

OnEnd = Callable[[MeshError | None], None]
"""Gets the error of a request, or None after a success."""

Repeat = Literal["always", "keyed", "never"]
"""Whether a request is repeated if the connection ends before its answer. With `keyed`, it has an
`Idempotency-Key`, so that it counts once."""


@lru_cache(maxsize=64)
def ms(duration: Duration | None) -> int | None:
    return None if duration is None else round(min(seconds(duration), 100 * YEAR) * 1000)


@lru_cache(maxsize=256)
def escape(name: str | bytes) -> str:
    if isinstance(name, str) and PLAIN_NAME.fullmatch(name):
        # `quote` takes five times as long, and each claim may have a new name.
        return name.replace("/", "%2F")
    # A proxy would remove the names `.` and `..` from a path.
    return quote(name, safe="").replace(".", "%2E")


def as_text(value: object) -> str:
    return value if isinstance(value, str) else "" if value is None else ENCODER.encode(value)


def _parameters(query: dict[str, object]) -> str:
    text = ""
    for name, value in query.items():
        if value is not None:
            if isinstance(value, bool):
                encoded = "true" if value else "false"
            else:
                encoded = str(value) if isinstance(value, int) else escape(str(value))
            text += f"&{name}={encoded}"
    return text


def _unreachable(why: object, help: str = "check it with `knhk-mesh status`") -> MeshError:
    return MeshError("unreachable", f"the node is not reachable: {why}", help)


class Client:
    """The client of one node, for one agent and scope."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, address: Address, reconnect: float, **query: object
    ) -> None:
        self.loop = loop
        self._address = address
        self._reconnect = reconnect
        self._query = _parameters(query)[1:]
        self._connection: Connection | None = None
        self._connecting = asyncio.Lock()
        self._permits = Permits(MAX_SHORT_REQUESTS)
        self._long_poll_permits = Permits(MAX_LONG_POLLS)
        self._open_waits = 0
        self._waiting = Waiting()
        self.merger = Merger(loop)
        self.idle_transfers = IdleConnections()
        self.key_order = KeyOrder()
        self.update_permits = asyncio.Semaphore(MAX_UPDATES)
        self.shares_until = -math.inf
        self.fastest_commit: float | None = None
        self._connected_at = -math.inf
        self.connections = 0
        """How many connections it has opened. The node may have restarted before each."""
        self.is_closed = False
        self.is_stopping = False
        self.is_inherited = False
        self._session = secrets.token_hex(12)
        self._writes = 0
        self.uncertain_requests = 0
        """How many requests have failed and may still take effect, also if a retry succeeded."""
        self._trace = _trace.of_process()
        self.stalls: dict[str, tuple[float, str | None, object]] = {}
        """For each queue: when a wait has last looked for a cause, that cause, and its task."""
        self.lost = asyncio.Event()
        """Is set when a connection ends."""

    def clone(self, loop: asyncio.AbstractEventLoop) -> "Client":
        """Returns a client of the same agent for another event loop."""
        other = Client(loop, self._address, self._reconnect)
        other._query = self._query
        return other

    def check_caller(self) -> None:
        """Raises an error where a call would wait for ever, or disturb another process."""
        if self.is_inherited:
            raise RuntimeError(FORKED)
        if asyncio.get_running_loop() is not self.loop and not self.is_closed:
            raise RuntimeError("the mesh belongs to another event loop: call `connect` in this one")

    @property
    def is_busy(self) -> bool:
        """Whether other calls are likely in this turn of the loop."""
        return self.merger.is_busy or len(self._waiting.deadlines) >= 2

    def check_open(self) -> None:
        if self.is_closed:
            raise _closed()

    async def refuse_while_stopping(self) -> NoReturn:
        if not self.is_closed:
            # The process is about to end, and its other threads should not print errors meanwhile.
            await asyncio.sleep(TIMEOUT / 2)
        raise (
            _closed()
            if self.is_closed
            else MeshError("usage", "the program ends", "start it again")
        )

    async def connect(self) -> Connection:
        """Returns the connection, and tries once to open it if there is none."""
        async with self._connecting:
            if self.is_closed:
                raise _closed()
            if not (self._connection and self._connection.is_open):
                is_reconnect = self._connection is not None
                self._connection = await self._open()
                self.connections += 1
                self._connected_at = time.monotonic() if is_reconnect else -math.inf
            return self._connection

    async def _open(self) -> Connection:
        connection = Connection(lambda: self.lost.set() if connection is self._connection else None)
        opening = asyncio.create_task(connection.open(self._address))
        try:
            # Before Python 3.12, `wait_for` can swallow a cancellation.
            if not (await asyncio.wait([opening], timeout=TIMEOUT))[0]:
                raise timed_out()
            opening.result()
        except asyncio.CancelledError:
            if opening.done() and not opening.cancelled() and not opening.exception():
                connection.close()
            raise
        except OSError as error:
            place = self._address.socket or self._address.url
            raise _unreachable(f"{error.strerror or error} at {place}") from None
        finally:
            opening.cancel()
        return connection

    async def wait_for_node(self) -> None:
        """Waits for a node that is down as long as a request would."""
        if not (self._connection and self._connection.is_open):
            await self.ask("GET", "rights")

    def close(self) -> None:
        self.is_closed = self.is_stopping = True
        self._waiting.close()
        if self.loop.is_closed():
            return
        self.idle_transfers.close()
        if self._connection:
            self._connection.close()

    def interrupt(self) -> None:
        """Ends streams and waiting requests for good, from any thread. Other calls reconnect."""
        self.is_stopping = True
        if self._connection:
            self._connection.shut_down()

    def disown(self) -> None:
        self.is_inherited = True
        if self._connection:
            self._connection.disown()

    @property
    def address(self) -> Address:
        return self._address

    @property
    def reconnect(self) -> float:
        """For how many seconds the client tries to reconnect to a node that is down."""
        return self._reconnect

    def head(self, method: str, path: str, query: dict[str, object]) -> str:
        return f"{method} /v1/{path}?{self._query}{_parameters(query) if query else ''}"

    def ask(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        repeat: Repeat = "always",
        waiting: float = 0,
        patient: bool = True,
        parse: Callable[[bytes], Json] = from_json,
        header: str = "",
        **query: object,
    ) -> Coroutine[None, None, Json]:
        """Returns the JSON of the answer. A `body` that is no text or bytes is sent as JSON.

        The node may take `waiting` seconds besides the usual time. A request that is not `patient`
        is not retried, and does not queue behind others.
        """
        head = self.head(method, path, query)
        if repeat == "keyed":
            self._writes += 1
            head += f"\nidempotency-key: {self._session}-{self._writes}"
        if header:
            head += f"\n{header}"
        if path.startswith(TASK_PATHS):
            head += "\nprefer: inline"
        if parent := _trace.current() or self._trace:
            head += f"\ntraceparent: {parent}"
        if not isinstance(body, bytes):
            body = as_text(body).encode()
        if waiting:
            waiting = YEAR if waiting > YEAR else waiting
            head += f"\nprefer: wait={math.ceil(waiting)}"
        permits = (self._long_poll_permits if waiting else self._permits) if patient else None
        return self._call(head, body, parse, None, repeat, waiting, patient, permits)

    def try_post(self, path: str, body: bytes, on_end: OnEnd) -> bool:
        """Sends a request once, and calls `on_end` with its error. This needs no asyncio task.

        Returns False, and sends nothing, if that would have to wait for a connection or a permit.
        """
        head = self.head("POST", path, {})
        if parent := _trace.current() or self._trace:
            head += f"\ntraceparent: {parent}"
        _check_size(head, body)
        connection, deadlines = self._connection, self._waiting.deadlines
        if not (connection and connection.is_open and self._permits.try_acquire()):
            return False

        call = connection.begin(head, body, None, len(deadlines) < 2)
        call.on_answer = partial(self._end_post, on_end)
        self._waiting.add(call, TIMEOUT)
        return True

    def _end_post(self, on_end: OnEnd, call: Call, status: bytes, answer: bytes) -> None:
        del self._waiting.deadlines[call]
        self._permits.release()
        if status == LATE:
            call.connection.cancel(call)
        on_end(None if status == b"200" else _error_of(status, answer))

    async def wait(
        self, path: str, body: dict[str, object] | None = None, /, **query: Json
    ) -> Json:
        """Sends a long poll for tasks, which is repeated for the whole time to reconnect."""
        if self._open_waits >= MAX_WAITS:
            await asyncio.sleep(RETRY)
            if body:
                return await self.ask("POST", path, {**body, "wait_ms": 0})
            return await self.ask("GET", path, wait_ms=0, **query)
        head = self.head("POST" if body else "GET", path, query)
        head += f"\nprefer: wait={LONG_POLL}, inline"
        self._open_waits += 1
        try:
            return await self._call(
                head,
                to_json(body) if body else b"",
                from_json,
                None,
                "always",
                LONG_POLL,
                True,
                None,
            )
        finally:
            self._open_waits -= 1

    async def open_stream(
        self, head: str, on_event: OnEvent, *, patient: bool = True, waiting: float = 0
    ) -> Call:
        call: Call = await self._call(head, b"", None, on_event, "always", waiting, patient, None)
        return call

    async def get_with_version(self, path: str) -> tuple[Json, str | None]:
        """Returns the JSON of the answer, and its ETag without the quotes."""
        head = self.head("GET", path, {})
        call: Call = await self._call(head, b"", None, None, "always", 0, True, self._permits)
        etag = ETAG.search(call.headers)
        return from_json(call.answered.result()[1]), etag[1].decode() if etag else None

    async def _call(
        self,
        head: str,
        body: bytes,
        parse: Callable[[bytes], Json] | None,
        on_event: OnEvent | None,
        repeat: Repeat,
        waiting: float,
        patient: bool,
        permits: Permits | None,
    ) -> Json:
        """Sends a request until it succeeds or must not be repeated.

        Returns the parsed answer, or without `parse` the call.
        """
        _check_size(head, body)
        self.check_caller()
        if permits and not permits.try_acquire():
            await permits.wait()
        failed_at, pause, deadlines = None, 0.005, self._waiting.deadlines
        try:
            while True:
                if self.is_stopping and (waiting or on_event):
                    await self.refuse_while_stopping()
                try:
                    connection = self._connection
                    if not (connection and connection.is_open):
                        connection = await self.connect()
                    call = connection.begin(head, body, on_event, len(deadlines) < 2)
                    self._waiting.add(call, TIMEOUT + waiting)
                    status = LATE
                    try:
                        status, answer = await call.answered
                    finally:
                        del deadlines[call]
                        if status == LATE:
                            connection.cancel(call)
                    if status == b"200" or status == b"OPEN":
                        return parse(answer) if parse else call
                    error = _error_of(status, answer)
                    if error.code in UNCERTAIN:
                        self.uncertain_requests += 1
                    is_safe = repeat != "never"
                    # A node that stops may have delivered a question. But it answers so to a
                    # publish only if the message has not left.
                    may_have_run = status == LOST or (waiting > 0 and error.code in STOPPING)
                except MeshError as not_connected:
                    error, is_safe, may_have_run = not_connected, True, False
                failed_at = failed_at or time.monotonic()
                may_retry = patient and (is_safe or not may_have_run)
                retry_time = self._retry_time(error) if may_retry else 0
                # A wait for tasks has no permits, and is repeated beyond the time of its poll.
                if permits and waiting:
                    retry_time = min(retry_time, waiting)
                if time.monotonic() - failed_at >= retry_time:
                    raise error
                await asyncio.sleep(pause)
                pause = min(2 * pause, 0.1)
        finally:
            if permits:
                permits.release()

    def _retry_time(self, error: MeshError) -> float:
        """Returns for how long a request is tried again after this error."""
        if error.details.get("written"):
            return 0
        if error.code in STOPPING:
            return self._reconnect
        if error.code in STARTING and time.monotonic() - self._connected_at < TIMEOUT:
            return math.inf
        # `retry_after_ms` means that capacity returns by itself, which that for streams does not.
        return TIMEOUT if error.code == "busy" and "retry_after_ms" in error.details else 0


async def insist(
    client: Client, method: str, path: str, body: object = None, **query: Json
) -> Json:
    """Sends an idempotent request, and retries it after transient errors such as an election."""
    began = time.monotonic()
    while True:
        try:
            return await client.ask(method, path, body, **query)
        except MeshError as error:
            if error.code not in PASSING or time.monotonic() - began > TIMEOUT:
                raise
        await asyncio.sleep(RETRY)


async def outlast(request: Callable[[], Awaitable[T]]) -> T:
    """Repeats a read for a caller that waits for tasks, for as long as the leaders are absent."""
    has_warned = False
    while True:
        try:
            return await request()
        except MeshError as error:
            # A mesh that never had leaders has no tasks to wait for.
            if error.code not in PASSING - {"no_leaders"}:
                raise
            if not has_warned:
                has_warned = True
                logger.warning("waiting: %s", error.message)
        await asyncio.sleep(RETRY)


async def long_poll(client: Client, path: str, **query: Json) -> Json:
    """Waits for a change at `path`, also while the leaders are absent."""
    return await outlast(lambda: client.wait(f"waits/{path}", **query))


def _check_size(head: str, body: bytes) -> None:
    """Refuses an oversized request, for which the node would close the shared connection."""
    if len(body) > MAX_BODY:
        help = "store the value as a file, and share the name of the file"
        raise MeshError("too_large", f"the request has more than {MAX_BODY} bytes", help)
    if len(head) > MAX_HEAD:
        raise MeshError("key_length", "the name is too long", "choose one of 1 to 255 bytes")


def _closed() -> MeshError:
    return MeshError("usage", "the mesh is used after its `with` block has ended", "connect again")


def timed_out() -> MeshError:
    help = "check it with `knhk-mesh status`; a write may still have happened"
    return MeshError("timeout", "the node did not answer in time", help)


def _error_of(status: bytes, answer: bytes) -> MeshError:
    if status == LATE:
        return timed_out()
    if status == LOST:
        help = "check it with `knhk-mesh status`; the request may still have had its effect"
        return _unreachable("the connection has ended", help)
    return parse_error(answer)
