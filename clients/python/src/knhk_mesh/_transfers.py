"""The HTTP connections of long payloads. Each has one transfer at a time, and is kept for the next.

The bytes of an answer go from the socket straight into the buffer that the caller gets.
"""

import asyncio
import time
from contextlib import suppress
from socket import SO_SNDBUF, SOL_SOCKET

from ._connection import Address
from ._errors import MeshError, parse_error

# The node closes a connection after 30 s without a request.
MAX_IDLE = 20.0
# Further connections are closed after their transfers.
MAX_KEPT = 8
# The most bytes of the head of an answer, and of what is read with it.
MAX_HEAD = 16 << 10
# Unlike TCP, a Unix socket does not grow its send buffer. The system may allow less than this.
SEND_BUFFER = 1 << 20
# The transport copies what the socket does not take at once, so an upload goes in such pieces.
PIECE = 256 << 10
# How many copies of its payload a task is expected to make, and the most free memory that the
# allocator is asked to keep for them in each arena.
PAYLOAD_COPIES = 8
MAX_KEPT_MEMORY = 32 << 20


def lost(why: object) -> MeshError:
    help = "check it with `knhk-mesh status`, and try again"
    return MeshError("unreachable", f"the node is not reachable: {why}", help)


class Transfer(asyncio.BufferedProtocol):
    """One connection."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._head = bytearray(MAX_HEAD)
        self._body: bytearray | None = None
        self._received = 0
        self._is_success = self._is_kept_alive = False
        self._ended: asyncio.Future[None] | None = None
        self._writable: asyncio.Future[None] | None = None
        self.idle_since = 0.0

    async def open(self, address: Address) -> None:
        try:
            self._transport = await address.dial(self)
        except OSError as error:
            raise lost(error) from None
        self._transport.set_write_buffer_limits(0)
        if address.socket:
            with suppress(OSError):
                opened = self._transport.get_extra_info("socket")
                opened.setsockopt(SOL_SOCKET, SO_SNDBUF, SEND_BUFFER)

    @property
    def is_reusable(self) -> bool:
        is_open = self._transport is not None and not self._transport.is_closing()
        return is_open and self._is_kept_alive

    def close(self) -> None:
        if self._transport:
            self._transport.abort()

    async def exchange(self, head: bytes, body: bytes) -> bytearray:
        """Sends a request, and returns the body of its answer."""
        if self._transport is None or self._transport.is_closing():
            raise lost("the connection has ended")
        self._body, self._received, self._is_kept_alive = None, 0, False
        ended = self._ended = asyncio.get_running_loop().create_future()

        self._transport.write(head)
        view = memoryview(body)
        for at in range(0, len(body), PIECE):
            if self._writable:
                await self._writable
            # The node may refuse an upload before its end.
            if ended.done():
                break
            self._transport.write(view[at : at + PIECE])
        await ended

        answer, self._body = self._answer(), None
        if not self._is_success:
            self._is_kept_alive = False
            raise parse_error(bytes(answer))
        return answer

    def _answer(self) -> bytearray:
        if self._body is None or self._received < len(self._body):
            raise lost("the connection has ended")
        return self._body

    def get_buffer(self, sizehint: int) -> memoryview:
        if self._body is not None and self._received < len(self._body):
            return memoryview(self._body)[self._received :]
        if self._ended is None or self._ended.done():
            return memoryview(self._head)
        return memoryview(self._head)[self._received :]

    def buffer_updated(self, nbytes: int) -> None:
        if self._ended is None or self._ended.done():
            # Nothing was asked.
            return self.close()

        self._received += nbytes
        if self._body is None:
            self._parse_head()
        if self._body is not None and self._received >= len(self._body):
            self._end()

    def _parse_head(self) -> None:
        end = self._head.find(b"\r\n\r\n", 0, self._received)
        if end < 0:
            if self._received == MAX_HEAD:
                self.close()
            return

        status, *lines = bytes(self._head[:end]).lower().split(b"\r\n")
        headers = dict(line.partition(b":")[::2] for line in lines)
        self._is_success = status.split()[1] == b"200"
        self._is_kept_alive = b"keep-alive" in headers

        self._body = bytearray(int(headers.get(b"content-length", 0)))
        first = self._head[end + 4 : self._received][: len(self._body)]
        self._body[: len(first)] = first
        self._received = len(first)

    def _end(self) -> None:
        if self._ended and not self._ended.done():
            self._ended.set_result(None)
        self.resume_writing()

    def pause_writing(self) -> None:
        self._writable = asyncio.get_running_loop().create_future()

    def resume_writing(self) -> None:
        writable, self._writable = self._writable, None
        if writable and not writable.done():
            writable.set_result(None)

    def connection_lost(self, exc: Exception | None) -> None:
        self._end()


class IdleConnections:
    """Those of one client. The node says with each answer whether it has room for an idle one."""

    def __init__(self) -> None:
        self._idle: list[Transfer] = []
        self._is_closed = False
        self._kept_memory = 0

    async def request(self, address: Address, head: str, body: bytes = b"") -> bytearray:
        """Sends an idempotent request, whose `head` is its method and its target."""
        method, target = head.split(" ")
        line = f"{method} {address.path(target)} HTTP/1.1\r\n"
        length = f"Content-Length: {len(body)}\r\n" if method != "GET" else ""
        encoded = f"{line}{address.headers()}{length}\r\n".encode()

        if kept := self._take():
            try:
                return await self._exchange(kept, encoded, body)
            except MeshError as error:
                # The node may have closed the connection a moment ago.
                if error.code != "unreachable":
                    raise

        opened = Transfer()
        await opened.open(address)
        return await self._exchange(opened, encoded, body)

    def _take(self) -> Transfer | None:
        while self._idle:
            kept = self._idle.pop()
            if kept.is_reusable and time.monotonic() - kept.idle_since < MAX_IDLE:
                return kept
            kept.close()
        return None

    async def _exchange(self, transfer: Transfer, head: bytes, body: bytes) -> bytearray:
        try:
            answer = await transfer.exchange(head, body)
        except BaseException:
            transfer.close()
            raise
        self._keep_freed_memory(max(len(body), len(answer)))

        if transfer.is_reusable and len(self._idle) < MAX_KEPT and not self._is_closed:
            transfer.idle_since = time.monotonic()
            self._idle.append(transfer)
        else:
            transfer.close()
        return answer

    def _keep_freed_memory(self, payload_size: int) -> None:
        """Saves each task the page faults for the copies of its payload.

        glibc returns the free memory of an arena to the system when it exceeds twice the largest
        mapped block that the process has freed (`M_MMAP_THRESHOLD` in mallopt(3)). So this frees
        such a block without touching it, which raises that threshold for the whole process.
        """
        wanted = min(PAYLOAD_COPIES * payload_size, MAX_KEPT_MEMORY)
        if wanted > self._kept_memory:
            self._kept_memory = wanted
            bytes(wanted // 2)

    def close(self) -> None:
        self._is_closed = True
        while self._idle:
            self._idle.pop().close()
