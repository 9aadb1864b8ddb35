"""One connection of HTTP/1.1 to a node, for files and long payloads. h11 has the protocol."""

import asyncio
from contextlib import suppress
from socket import SO_SNDBUF, SOL_SOCKET
from typing import cast

import h11

from ._connection import Address
from ._errors import lost, parse_error

# Unlike TCP, a Unix socket does not grow its send buffer. The system may allow less than this.
SEND_BUFFER = 1 << 20
# The transport copies what the socket does not take at once, so a body goes in such pieces.
PIECE = 256 << 10
# It stops reading while the caller has not asked for so many bytes.
MAX_UNREAD = 1 << 20


class HttpConnection(asyncio.Protocol):
    """It has one request at a time: `begin`, any `write`, `finish`, and then its answer."""

    _transport: asyncio.Transport

    def __init__(self, address: Address) -> None:
        self._address = address
        self._http = h11.Connection(h11.CLIENT)
        self._changed = asyncio.Event()
        self._unread = 0
        self._is_writable = True
        self._is_kept_alive = False
        self.is_answered = False
        """Whether the answer has begun, or none can come. A node may refuse an upload early."""

    async def open(self) -> None:
        try:
            self._transport = await self._address.dial(self)
        except OSError as error:
            raise lost(error) from None

        self._transport.set_write_buffer_limits(0)
        if self._address.socket:
            with suppress(OSError):
                opened = self._transport.get_extra_info("socket")
                opened.setsockopt(SOL_SOCKET, SO_SNDBUF, SEND_BUFFER)

    def close(self) -> None:
        self._transport.abort()

    @property
    def is_reusable(self) -> bool:
        is_done = self._http.our_state is self._http.their_state is h11.DONE
        return is_done and self._is_kept_alive and not self._transport.is_closing()

    def begin(self, head: str, length: int | None = 0) -> None:
        """`head` has the method and the target. Without a `length`, the body goes in chunks."""
        if self.is_reusable:
            self._http.start_next_cycle()
            self.is_answered = False

        method, target = head.split(" ")
        headers = list(self._address.headers().items())
        if length is None:
            headers.append(("Transfer-Encoding", "chunked"))
        elif method != "GET":
            headers.append(("Content-Length", str(length)))
        self._send(h11.Request(method=method, target=self._address.path(target), headers=headers))

    async def write(self, data: bytes) -> None:
        for at in range(0, len(data), PIECE):
            while not (self._is_writable or self.is_answered):
                await self._wait()
            if self.is_answered:
                return
            self._send(h11.Data(cast(bytes, memoryview(data)[at : at + PIECE])))

    def finish(self) -> None:
        if not self.is_answered:
            self._send(h11.EndOfMessage())

    def _send(self, event: h11.Request | h11.Data | h11.EndOfMessage) -> None:
        # `send` would copy the body.
        for piece in self._http.send_with_data_passthrough(event) or ():
            if not self._transport.is_closing():
                self._transport.write(piece)

    async def read_head(self) -> None:
        """Raises the node's error, unless the request has succeeded."""
        while not isinstance(response := await self._next_event(), h11.Response):
            pass

        # The node says with each answer whether it has capacity for an idle connection.
        self._is_kept_alive = b"keep-alive" in dict(response.headers)
        if response.status_code != 200:
            raise parse_error(await self.read_body())

    async def read_piece(self) -> bytes:
        """Returns nothing at the end of the body."""
        event = await self._next_event()
        return event.data if isinstance(event, h11.Data) else b""

    async def read_body(self) -> bytes:
        pieces = []
        while piece := await self.read_piece():
            pieces.append(piece)
        return b"".join(pieces)

    async def _next_event(self) -> object:
        while True:
            try:
                event = self._http.next_event()
            except h11.RemoteProtocolError:
                raise lost("the connection has ended") from None
            if isinstance(event, h11.ConnectionClosed):
                raise lost("the connection has ended")
            if event is not h11.NEED_DATA:
                return event

            self._unread = 0
            self._transport.resume_reading()
            await self._wait()

    async def _wait(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    def data_received(self, data: bytes) -> None:
        self._unread += len(data)
        if self._unread > MAX_UNREAD:
            self._transport.pause_reading()

        self._http.receive_data(data)
        self.is_answered = True
        self._changed.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self.data_received(b"")

    def pause_writing(self) -> None:
        self._is_writable = False

    def resume_writing(self) -> None:
        self._is_writable = True
        self._changed.set()
