"""An HTTP proxy that knows only CONNECT. It prints a line for each request.

usage: python3 -m labs.networks.proxy PORT [ALLOWED_HOST:]ALLOWED_PORT [USER:PASSWORD]
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import sys


async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError), contextlib.closing(sink):
        while data := await source.read(1 << 16):
            sink.write(data)
            await sink.drain()


async def main(port: str, allowed: str, credentials: str = "") -> None:
    password = f"Proxy-Authorization: Basic {base64.b64encode(credentials.encode()).decode()}"

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request, *headers = (await reader.readuntil(b"\r\n\r\n")).decode().splitlines()
        target = request.split()[1]
        host, wanted_port = target.rsplit(":", 1)

        def answer(status: str) -> None:
            print(target, status)
            writer.write(f"HTTP/1.1 {status}\r\n\r\n".encode())

        with contextlib.closing(writer):
            if credentials and password not in headers:
                return answer("407 Proxy Authentication Required")
            if allowed not in (wanted_port, target):
                return answer("403 Forbidden")
            try:
                far_reader, far_writer = await asyncio.open_connection(
                    host.strip("[]"), wanted_port
                )
            except OSError:
                return answer("502 Bad Gateway")
            answer("200 OK")
            await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    server = await asyncio.start_server(serve, "0.0.0.0", int(port))
    print("listening")
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
