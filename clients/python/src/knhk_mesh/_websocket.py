"""The client's half of a WebSocket (RFC 6455), as far as a node uses it. ADR 0064 says why."""

import asyncio
import os
import socket
import struct
from base64 import b64encode
from collections.abc import Callable
from typing import cast

TEXT, BINARY, CLOSE, PING, PONG = 1, 2, 8, 9, 10
FINAL = 0x80
# The most bytes in an answer that refuses the handshake.
MAX_REFUSAL = 64 << 10
# A write has at most so many messages, so that the node works on them while the program makes more.
MAX_BATCH = 32


def handshake(path: str, headers: str) -> bytes:
    key = b64encode(os.urandom(16)).decode()
    upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    return f"GET {path} HTTP/1.1\r\n{headers}{upgrade}Sec-WebSocket-Key: {key}\r\n\r\n".encode()


def frame(payload: bytes, kind: int = BINARY, *, is_local: bool = False) -> bytes:
    size = len(payload)
    if size < 126:
        head = struct.pack("!BB", FINAL | kind, 0x80 | size)
    elif size < 1 << 16:
        head = struct.pack("!BBH", FINAL | kind, 0xFE, size)
    else:
        head = struct.pack("!BBQ", FINAL | kind, 0xFF, size)
    if is_local:
        # A mask protects proxies, and a Unix socket has none.
        return head + b"\0\0\0\0" + payload
    mask = os.urandom(4)
    # Without a compiled module, one operation on two large integers is the fastest way.
    masks = int.from_bytes((mask * (size // 4 + 1))[:size], "little")
    return head + mask + (int.from_bytes(payload, "little") ^ masks).to_bytes(size, "little")


class WebSocket(asyncio.BufferedProtocol):
    """Passes each message to `on_message`, and calls `on_close` once at the end."""

    opened: asyncio.Future[tuple[int, bytes]]
    """The status of the handshake, and the body of a refusal. The status is 0 without an answer."""

    def __init__(self, on_message: Callable[[bytes], None], on_close: Callable[[], None]) -> None:
        self._on_message = on_message
        self._on_close = on_close
        self._loop = asyncio.get_running_loop()
        self.opened = self._loop.create_future()
        self.headers: dict[bytes, bytes] = {}
        """Those of the answer to the handshake, in lower case."""
        self._is_open = False
        self._buffer = memoryview(bytearray(64 << 10))
        self._received = bytearray()
        self._fragments = bytearray()
        self._unsent: list[bytes] = []
        self._is_local = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        opened = transport.get_extra_info("socket")
        self._is_local = bool(opened) and opened.family not in (socket.AF_INET, socket.AF_INET6)

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.opened.done():
            self.opened.set_result((0, b""))
        self._on_close()

    def send(self, payload: bytes, *, at_once: bool) -> None:
        """Sends a message now, or together with the others of this turn of the event loop."""
        self._unsent.append(frame(payload, is_local=self._is_local))
        if at_once or len(self._unsent) >= MAX_BATCH:
            self._flush()
        elif len(self._unsent) == 1:
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        if self._unsent and not self.transport.is_closing():
            self.transport.write(b"".join(self._unsent))
        self._unsent.clear()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._received += self._buffer[:nbytes]
        if not self._is_open:
            self._read_handshake()
        if self._is_open:
            self._read_frames()

    def _read_handshake(self) -> None:
        head, found, rest = bytes(self._received).partition(b"\r\n\r\n")
        if len(self._received) > MAX_REFUSAL or self.opened.done():
            self.transport.abort()
        elif found:
            words = head.lower().split()
            status = int(words[1]) if words[1:] and words[1].isdigit() else 0
            for line in head.lower().split(b"\r\n")[1:]:
                name, _, value = line.partition(b":")
                self.headers[name] = value.strip()

            length = self.headers.get(b"content-length", b"")
            expected = int(length) if length.isdigit() else 0
            if len(rest) >= expected:
                self._is_open = status == 101
                self._received[:] = rest
                self.opened.set_result((status, rest))

    def _read_frames(self) -> None:
        received, at = self._received, 0
        end = len(received)
        with memoryview(received) as data:
            while end >= at + 2:
                first, size, start = data[at], data[at + 1], at + 2
                if size == 126 and end >= at + 4:
                    size, start = data[at + 2] << 8 | data[at + 3], at + 4
                elif size >= 126:
                    start += 2 if size == 126 else 8
                    size = int.from_bytes(data[at + 2 : start], "big")
                if end < start + size:
                    break
                at = start + size
                if first == FINAL | TEXT:
                    self._on_message(data[start:at].tobytes())
                else:
                    self._read_rare_frame(first, data[start:at].tobytes())
        del received[:at]

    def _read_rare_frame(self, first: int, payload: bytes) -> None:
        """A node sends only a last `CLOSE`, but a proxy may send the others."""
        kind = first & 0x0F
        if kind == CLOSE:
            self.transport.abort()
        elif kind == PING:
            self.transport.write(frame(payload, PONG))
        elif kind != PONG:
            self._fragments += payload
            if first & FINAL:
                self._on_message(bytes(self._fragments))
                self._fragments.clear()
