"""A node on a Unix socket that has only a long connection, and answers what a test tells it to."""

import json
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingUnixStreamServer

from holding_proxy import messages
from knhk_mesh._release import RELEASE

STATUS = {
    **{"name": "mock", "node": "1", "mesh": "2", "region": "default", "state": "ready"},
    **{"members": 1, "converged": True, "partition": "healthy", "problems": []},
}


def error(code):
    return {"error": {"code": code, "message": "the mock refuses", "help": "ask otherwise"}}


class Connection(StreamRequestHandler):
    def handle(self):
        received = messages(self.rfile)
        # A client that looks for its node connects, and sends nothing.
        if next(received, None) is None:
            return

        with suppress(OSError):
            if self.shake_hands():
                for _, request in received:
                    self.answer(request)

    def shake_hands(self):
        node = self.server
        node.connections.append(self.request)
        header = f"Knhk-Mesh-Release: {node.release}\r\n" if node.has_header else ""
        if node.has_long_connection:
            self.wfile.write(f"HTTP/1.1 101 Switching Protocols\r\n{header}\r\n".encode())
            return True

        body = json.dumps(error("no_such_path"))
        head = f"HTTP/1.1 404 Not Found\r\n{header}Content-Length: {len(body)}\r\n\r\n"
        self.wfile.write((head + body).encode())
        return False

    def answer(self, request):
        id, method, *rest = request.decode().split("\n")[0].split(" ")
        if method in ("CANCEL", "MORE"):
            return

        route = f"{method} {rest[0].partition('?')[0]}"
        self.server.requests.append(route)
        answer = self.server.answer_to(route)
        if answer == "OPEN":
            self.send(f"{id} OPEN")
        elif answer is not None:
            status = 409 if list(answer) == ["error"] else 200
            self.send(f"{id} {status}\n\n{json.dumps(answer)}")

    def send(self, text):
        payload = text.encode()
        self.wfile.write(b"\x81\x7e" + len(payload).to_bytes(2, "big") + payload)


class MockNode(ThreadingUnixStreamServer):
    daemon_threads = True

    def __init__(self, data_dir: Path):
        super().__init__(str(data_dir / "control.sock"), Connection)
        self.data_dir = data_dir
        self.release = RELEASE
        self.has_header = self.has_long_connection = True
        self.answers = {}
        """By method and path: the JSON, "OPEN" for a stream, or an iterator of those. Other
        requests wait for ever."""
        self.requests = []
        self.connections = []

    def answer_to(self, route):
        if route == "GET /v1/status":
            return STATUS | {"release": self.release}
        answer = self.answers.get(route)
        return next(answer) if isinstance(answer, Iterator) else answer

    def restart_as(self, release):
        connections, self.release = list(self.connections), release
        for connection in connections:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


@contextmanager
def mock_node(data_dir):
    with MockNode(data_dir) as node:
        threading.Thread(target=node.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield node
        finally:
            node.shutdown()
