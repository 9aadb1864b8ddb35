"""One connection to a node, which carries many calls at once (docs/reference/http.md)."""

import asyncio
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from urllib.parse import urlsplit

from pydantic_core import from_json

from . import _release
from ._errors import MeshError, parse_error
from ._websocket import WebSocket, handshake

# The flow-control window: the bytes of events that a node sends before it needs more credit.
WINDOW = 256 << 10
# Pseudo-statuses of a call without an answer: the connection has ended, or the call timed out.
LOST, LATE = b"LOST", b"LATE"

OnEvent = Callable[["Call", bytes, bytes | None, int], None]
"""Gets a call, the id of an event, its JSON or None at the end of the stream, and its size."""

# The inode of each socket that was opened, by its descriptor, which may have been reused since.
_sockets: dict[int, tuple[int, int]] = {}


def _inode(descriptor: int) -> tuple[int, int] | None:
    try:
        status = os.fstat(descriptor)
    except OSError:
        return None
    return status.st_dev, status.st_ino


def _descriptor(transport: asyncio.BaseTransport) -> int:
    """Is -1 after the end of the connection."""
    opened = None if transport.is_closing() else transport.get_extra_info("socket")
    return opened.fileno() if opened else -1


def drop_inherited_sockets() -> None:
    """Runs in a forked child, whose copies would keep the connections open after the parent."""
    for descriptor, inode in _sockets.items():
        if _inode(descriptor) == inode:
            # The descriptor stays in use, because its socket object will close it.
            null = os.open(os.devnull, os.O_RDWR)
            os.dup2(null, descriptor, inheritable=False)
            os.close(null)
    _sockets.clear()


@dataclass(frozen=True, repr=False)
class Address:
    """Where a node listens: the path of its socket, or else a URL."""

    socket: str | None
    url: str
    token: str | None
    data_dir: str | None = None
    """The folder of the node, if a command has to name it."""

    def path(self, rest: str) -> str:
        return urlsplit(self.url).path.rstrip("/") + rest

    def headers(self) -> dict[str, str]:
        token = (self.token or "").strip()
        if not (token.isascii() and token.isprintable()):
            raise MeshError("usage", "the token is not valid", "see `knhk-mesh page`")
        host = {"Host": urlsplit(self.url).netloc}
        return host | {"Authorization": f"Bearer {token}"} if token else host

    async def dial(self, protocol: asyncio.BaseProtocol) -> asyncio.Transport:
        """Returns the transport. It uses no proxy, which would see the token."""
        transport = await self._dial(protocol)
        if inode := _inode(descriptor := _descriptor(transport)):
            _sockets[descriptor] = inode
        return transport

    async def _dial(self, protocol: asyncio.BaseProtocol) -> asyncio.Transport:
        loop = asyncio.get_running_loop()
        if self.socket:
            return (await loop.create_unix_connection(lambda: protocol, self.socket))[0]
        url = urlsplit(self.url)
        if url.scheme not in ("http", "https") or not url.hostname:
            raise OSError("the URL does not begin with http://")
        is_secure = url.scheme == "https"
        port = url.port or (443 if is_secure else 80)
        opened = await loop.create_connection(lambda: protocol, url.hostname, port, ssl=is_secure)
        return opened[0]


class Call:
    """A request whose answer or stream has not ended."""

    __slots__ = ("answered", "connection", "headers", "id", "on_answer", "on_event", "unreported")

    def __init__(self, connection: "Connection", id: int, on_event: OnEvent | None) -> None:
        self.connection = connection
        self.id = id
        self.on_event = on_event
        self.answered: asyncio.Future[tuple[bytes, bytes]] = asyncio.Future(loop=connection.loop)
        self.on_answer: Callable[[Call, bytes, bytes], None] | None = None
        """Gets the status and body at once. A callback of `answered` costs a turn of the loop."""
        self.unreported = 0
        self.headers = b""

    def answer(self, status: bytes, body: bytes = b"") -> None:
        if not self.answered.done():
            self.answered.set_result((status, body))
            if self.on_answer:
                self.on_answer(self, status, body)

    def end(self) -> None:
        if not self.answered.done():
            self.answer(LOST)
        elif self.on_event:
            self.on_event(self, b"", None, 0)

    def has_read(self, size: int) -> None:
        """Returns flow-control credit to the node for what the program has read."""
        self.unreported += size
        if self.unreported >= WINDOW // 2:
            self.connection.allow(self, self.unreported)
            self.unreported = 0


class Connection:
    """The long connection: one WebSocket that multiplexes calls and streams."""

    def __init__(self, on_close: Callable[[], None]) -> None:
        self.loop = asyncio.get_running_loop()
        self.is_open = True
        self._on_close = on_close
        self._calls: dict[int, Call] = {}
        self._last_id = 0

    async def open(self, address: Address) -> None:
        """Fails unless the node runs the release of this client, or a later one."""
        headers = "".join(f"{name}: {value}\r\n" for name, value in address.headers().items())
        request = handshake(address.path("/v1/connection"), headers)
        self._socket = WebSocket(self._receive, self._end)
        transport = await address.dial(self._socket)
        try:
            transport.write(request)
            _release.require_current(await self._read_release(), address.data_dir)
        except BaseException:
            transport.abort()
            raise

    async def _read_release(self) -> str | None:
        """Waits for the handshake. Returns None if the node is too old to tell its release."""
        status, body = await self._socket.opened
        if status == 0:
            raise ConnectionResetError("the connection was closed")

        release = self._socket.headers.get(_release.HEADER)
        if status != 101:
            error = parse_error(body)
            # Such a node has no long connection.
            if release is None and error.code == "no_such_path":
                return None
            raise error
        if release is not None:
            return release.decode(errors="replace")

        # The node is older than that header, or a proxy has removed it.
        return await self._ask_release()

    async def _ask_release(self) -> str | None:
        status, body = LOST, b""
        if self.is_open:
            status, body = await self.begin("GET /v1/status", b"", None, is_alone=True).answered
        if status == LOST:
            raise ConnectionResetError("the connection was closed")

        release: str | None = from_json(body).get("release")
        return release

    def begin(self, head: str, body: bytes, on_event: OnEvent | None, is_alone: bool) -> Call:
        """Sends a request. Its `head` has the method, the target and lines with headers."""
        self._last_id += 1
        call = self._calls[self._last_id] = Call(self, self._last_id, on_event)
        self._socket.send(f"{call.id} {head}\n\n".encode() + body, at_once=is_alone)
        return call

    def cancel(self, call: Call) -> None:
        if self._calls.pop(call.id, None):
            self._socket.send(b"%d CANCEL" % call.id, at_once=True)

    def allow(self, call: Call, size: int) -> None:
        if self.is_open:
            self._socket.send(b"%d MORE %d" % (call.id, size), at_once=True)

    def close(self) -> None:
        self._socket.transport.abort()

    def shut_down(self) -> None:
        """Ends the connection from any thread, without the help of its event loop."""
        with suppress(OSError):
            # The socket objects of uvloop have no `shutdown`.
            with socket.socket(fileno=os.dup(_descriptor(self._socket.transport))) as copy:
                copy.shutdown(socket.SHUT_RDWR)

    def disown(self) -> None:
        """Runs in a forked child, which must send nothing."""
        self.is_open, self._calls = False, {}

    def _receive(self, message: bytes) -> None:
        head, _, body = message.partition(b"\n\n")
        id, _, rest = head.partition(b" ")
        if rest == b"200":
            if answered := self._calls.pop(int(id), None):
                answered.answer(rest, body)
            return
        line, _, headers = rest.partition(b"\n")
        verb, _, event_id = line.partition(b" ")
        call = self._calls.get(int(id))
        if call is None:
            return
        if verb == b"EVENT" and call.on_event:
            call.on_event(call, event_id, body, len(message))
        elif verb == b"OPEN":
            call.answer(verb)
        elif verb == b"END":
            self._calls.pop(call.id).end()
        else:
            call.headers = headers
            self._calls.pop(call.id).answer(verb, body)

    def _end(self) -> None:
        self.is_open = False
        calls, self._calls = self._calls, {}
        for call in calls.values():
            call.end()
        self._on_close()
