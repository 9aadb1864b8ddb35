"""A server whose calls take 200 ms, and its callers.

usage: python3 -m labs.pools.mock serve PORT
       python3 -m labs.pools.mock call URL CALLERS SECONDS

The server prints each new peak of its open calls. The callers print when each ends, and how.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
import time
from urllib.parse import urlsplit

CALL_SECONDS = 0.2


async def serve(port: int) -> None:
    open_calls = peak = 0

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal open_calls, peak
        with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError):
            await reader.readuntil(b"\r\n\r\n")
            open_calls += 1
            if open_calls > peak:
                peak = open_calls
                print(peak, flush=True)
            await asyncio.sleep(CALL_SECONDS)
            open_calls -= 1
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")

    server = await asyncio.start_server(answer, "127.0.0.1", port)
    print(0, flush=True)
    await server.serve_forever()


async def call(url: str, callers: int, seconds: float) -> None:
    parts, end = urlsplit(url), time.time() + seconds
    request = f"POST {parts.path} HTTP/1.1\r\nhost: {parts.netloc}\r\ncontent-length: 0\r\n\r\n"
    ends: list[tuple[float, int]] = []

    async def caller() -> None:
        while time.time() < end:
            reader, writer = await asyncio.open_connection(parts.hostname, parts.port)
            writer.write(request.encode())
            status = int((await reader.readline()).split()[1])
            ends.append((time.time(), status))
            writer.close()

    await asyncio.gather(*(caller() for _ in range(callers)))
    print(json.dumps(ends))


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        asyncio.run(serve(int(sys.argv[2])))
    else:
        asyncio.run(call(sys.argv[2], int(sys.argv[3]), float(sys.argv[4])))
