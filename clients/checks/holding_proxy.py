"""A proxy on a Unix socket that holds back one request, so that a test can act at that moment."""

import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingUnixStreamServer
from typing import BinaryIO

from conftest import PATIENCE
from knhk_mesh._websocket import handshake

ADD, WITHDRAW, UPLOAD = b"POST /v1/queues/", b"POST /v1/withdrawals/", b"PUT /v1/payloads/"


def messages(source: BinaryIO) -> Iterator[tuple[bytes, bytes]]:
    """Yields the head of HTTP, and then each WebSocket message, as its framing and its content."""
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        if not (line := source.readline()):
            return
        head += line
    yield b"", head

    if b"upgrade: websocket" not in head.lower():
        while piece := source.read1():
            yield piece, b""
        return

    while len(start := source.read(2)) == 2:
        size = start[1] & 0x7F
        long_size = source.read({126: 2, 127: 8}.get(size, 0))
        # On a Unix socket, the mask of a client is zero.
        mask = source.read(4 if start[1] & 0x80 else 0)
        yield start + long_size + mask, source.read(int.from_bytes(long_size, "big") or size)


class Connection(StreamRequestHandler):
    def handle(self) -> None:
        node = self.server.dial()
        threading.Thread(target=self.pass_answers, args=[node], daemon=True).start()
        with suppress(OSError):
            for framing, content in messages(self.rfile):
                if not self.server.holds(content):
                    node.sendall(framing + content)
                    continue
                self.server.held, self.server.client = framing + content, self.request
                self.server.is_holding.set()
                if UPLOAD in content:
                    self.rfile.read()
        with suppress(OSError):
            node.shutdown(socket.SHUT_RDWR)

    def pass_answers(self, node: socket.socket) -> None:
        with suppress(OSError), node, node.makefile("rb") as source:
            for framing, content in messages(source):
                self.request.sendall(framing + content)


class Proxy(ThreadingUnixStreamServer):
    """Holds the first request that contains `wanted`. `before` sees each request, and may block."""

    daemon_threads = True

    def __init__(self, path: Path, node: Path) -> None:
        super().__init__(str(path), Connection)
        self.node = node
        self.wanted = ADD
        self.before = lambda request: None
        self.is_holding = threading.Event()
        self.held = b""
        self.client: socket.socket | None = None
        self._first = threading.Lock()

    def dial(self) -> socket.socket:
        node = socket.socket(socket.AF_UNIX)
        node.connect(str(self.node))
        return node

    def holds(self, request: bytes) -> bool:
        self.before(request)
        return self.wanted in request and self._first.acquire(blocking=False)

    def wait(self) -> None:
        assert self.is_holding.wait(PATIENCE), "the request did not come"

    def disconnect(self) -> None:
        """Ends the connection of the held request, which can still be delivered."""
        self.client.shutdown(socket.SHUT_RDWR)

    def deliver(self) -> None:
        """Passes the held request on, and waits for the answer of the node."""
        # On the first connection, the node would refuse an id that later ones have passed.
        with self.dial() as node, node.makefile("rb") as source:
            answers = messages(source)
            node.sendall(handshake("/v1/connection", "Host: node\r\n"))
            next(answers)
            node.sendall(self.held)
            framing, answer = next(answers)
        assert answer.split()[1] == b"200", answer
        # The client may have ended.
        with suppress(OSError):
            self.client.sendall(framing + answer)
