"""Plain HTTP for a node of release 0.1.0, which may still run after the package was upgraded."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from ._connection import WINDOW, Address, Call, Connection, OnEvent


class PlainHttp(Connection):
    """Makes each call on a connection of its own."""

    is_current = False

    def __init__(self, on_close: Callable[[], None], address: Address) -> None:
        super().__init__(on_close)
        self._address = address
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._allowed: dict[int, asyncio.Queue[int]] = {}

    def begin(self, head: str, body: bytes, on_event: OnEvent | None, is_alone: bool) -> Call:
        call = self._add(on_event)
        self._allowed[call.id] = asyncio.Queue()
        self._tasks[call.id] = asyncio.create_task(self._run(call, head, body))
        return call

    def cancel(self, call: Call) -> None:
        self._allowed.pop(call.id, None)
        if self._calls.pop(call.id, None):
            self._tasks.pop(call.id).cancel()

    def allow(self, call: Call, size: int) -> None:
        if allowed := self._allowed.get(call.id):
            allowed.put_nowait(size)

    def shut_down(self) -> None:
        """Does nothing, because such a node lends no letters and has no queues."""

    def close(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        self._end()

    async def _run(self, call: Call, head: str, body: bytes) -> None:
        line, *headers = head.split("\n")
        method, target = line.split(" ")
        # With HTTP/1.0, the body of the answer is all that follows its head.
        lines = [f"{method} {self._address.path(target)} HTTP/1.0", *headers]
        lines += ["Accept: text/event-stream", f"Content-Length: {len(body)}"]
        request = "\r\n".join([*lines, self._address.headers(), ""]).encode() + body
        reader = asyncio.StreamReader()
        with suppress(OSError, EOFError):
            transport = await self._address.dial(asyncio.StreamReaderProtocol(reader))
            try:
                transport.write(request)
                await self._read(call, reader)
            finally:
                transport.abort()
        if call.on_event is None and call.answered.done():
            self.cancel(call)
        else:
            # The node has stopped, and may come back as a later release.
            self.close()

    async def _read(self, call: Call, reader: asyncio.StreamReader) -> None:
        status = (await reader.readuntil(b"\r\n\r\n")).split()[1]
        if status != b"200" or call.on_event is None:
            call.on_event = None
            return call.answer(status, await reader.read())
        call.answer(b"OPEN")
        credit, rest = WINDOW, b""
        while chunk := await reader.read(WINDOW):
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                if line.startswith(b"data:"):
                    call.on_event(call, b"", line.removeprefix(b"data:"), len(line))
                    credit -= len(line)
            while credit <= 0:
                credit += await self._allowed[call.id].get()
