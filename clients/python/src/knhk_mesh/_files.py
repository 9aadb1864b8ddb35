"""Moves the bytes of files. Each transfer has a connection of its own, so it holds up nothing."""

import asyncio
import errno
import io
import os
import secrets
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, TypeAlias

from ._client import STOPPING, Client, escape
from ._errors import MeshError, parse_error
from .models import File

PIECE = 512 << 10

Place: TypeAlias = str | os.PathLike[str] | BinaryIO
"""The path of a file on this machine, or a file that is open in binary mode."""


async def find(client: Client, name: str) -> File | None:
    # A name comes before all that begin with it.
    first = await client.ask("GET", "files", prefix=name, limit=1)
    return File.model_validate(first[0]) if first and first[0]["name"] == name else None


def _lost(why: object) -> MeshError:
    help = "check it with `knhk-mesh status`, and try again"
    return MeshError("unreachable", f"the node is not reachable: {why}", help)


@asynccontextmanager
async def _request(
    client: Client, head: str, headers: str = ""
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    address, (method, target) = client.address, head.split(" ")
    reader = asyncio.StreamReader(PIECE)
    protocol = asyncio.StreamReaderProtocol(reader)
    try:
        transport = await address.dial(protocol)
    except OSError as error:
        raise _lost(error) from None
    try:
        writer = asyncio.StreamWriter(transport, protocol, reader, asyncio.get_running_loop())
        line = f"{method} {address.path(target)} HTTP/1.1\r\n"
        writer.write(f"{line}{address.headers()}{headers}\r\n".encode())
        yield reader, writer
    finally:
        transport.abort()


async def _read(reader: asyncio.StreamReader, length: int) -> bytes:
    try:
        return await reader.readexactly(length)
    except (OSError, EOFError):
        raise _lost("the connection has ended") from None


async def _answer(reader: asyncio.StreamReader) -> int:
    """Returns the length of the body of a successful answer."""
    try:
        status, *lines = (await reader.readuntil(b"\r\n\r\n")).lower().split(b"\r\n")
    except (OSError, EOFError):
        raise _lost("the connection has ended") from None
    lengths = (line.split(b":")[1] for line in lines if line.startswith(b"content-length:"))
    length = int(next(lengths, b"0"))
    if status.split()[1] != b"200":
        raise parse_error(await _read(reader, length))
    return length


async def put(client: Client, name: str, source: Place | bytes, ttl_ms: int | None) -> File:
    if isinstance(source, str | os.PathLike):
        with open(source, "rb") as file:
            return await put(client, name, file, ttl_ms)
    if isinstance(source, bytes | bytearray | memoryview):
        return await put(client, name, io.BytesIO(source), ttl_ms)
    await find(client, name)
    head = client.head("PUT", f"files/{escape(name)}", {"ttl_ms": ttl_ms})
    async with _request(client, head, "Transfer-Encoding: chunked\r\n") as (reader, writer):
        # The node may refuse the file before its end.
        answer = asyncio.ensure_future(_answer(reader))
        try:
            while not answer.done():
                piece = await asyncio.to_thread(source.read, PIECE)
                if not isinstance(piece, bytes):
                    raise TypeError("the file has to be open in binary mode, and blocking")
                try:
                    writer.write(b"%x\r\n%b\r\n" % (len(piece), piece))
                    await writer.drain()
                except OSError:
                    break
                if not piece:
                    break
            return File.model_validate_json(await _read(reader, await answer))
        finally:
            answer.cancel()


@contextmanager
def _replacing(path: Path) -> Iterator[BinaryIO]:
    """Yields a new file that takes the place of `path` at the end, unless the block fails."""
    if path.exists() and not path.is_file():
        # A device or a pipe must not be replaced.
        with open(path, "wb") as device:
            yield device
        return
    path = path.resolve()
    part = path.with_name(f".knhk-mesh-{secrets.token_hex(8)}.part")
    try:
        with open(part, "xb") as file:
            with suppress(FileNotFoundError):
                part.chmod(path.stat().st_mode & 0o777)
            yield file
        part.replace(path)
    finally:
        part.unlink(missing_ok=True)


async def get(client: Client, name: str, target: Place) -> File:
    file = await find(client, name)
    if file is None:
        help = "if another node put it just now, try again"
        raise MeshError("not_found", f"this node knows no file {name!r}", help)
    if not isinstance(target, str | os.PathLike):
        await _fetch(client, file, target)
        return file
    # `Path` drops a final slash, and the unfinished file has a name that the caller never gave.
    if not os.path.isdir(os.path.dirname(target) or "."):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), os.fspath(target))
    try:
        with _replacing(Path(target)) as part:
            await _fetch(client, file, part)
            part.flush()
            if os.path.isfile(part.name):
                await asyncio.to_thread(os.fsync, part.fileno())
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        help = "make room on that disk, or choose another one"
        raise MeshError("disk_full", f"cannot write {target}: {error.strerror}", help) from None
    return file


def _write_all(target: BinaryIO, piece: bytes) -> None:
    # A file without a buffer may take only a part.
    while piece:
        piece = piece[target.write(piece) :]


async def _fetch(client: Client, file: File, target: BinaryIO) -> None:
    """Asks for the rest whenever an answer breaks off, also across a restart of the node."""
    offset, failed_at = 0, None
    while offset < file.size:
        query = {"offset": offset, "hash": file.hash}
        head = client.head("GET", f"files/{escape(file.name)}", query)
        has_begun = False
        try:
            async with _request(client, head) as (reader, _):
                await _answer(reader)
                has_begun = True
                while offset < file.size:
                    piece = await _some(reader)
                    await asyncio.to_thread(_write_all, target, piece)
                    offset, failed_at = offset + len(piece), None
        except MeshError as error:
            is_first, failed_at = failed_at is None, failed_at or time.monotonic()
            may_return = error.code in STOPPING and time.monotonic() - failed_at < client.reconnect
            if not (may_return or (has_begun and is_first)):
                raise
            await asyncio.sleep(0.1)


async def _some(reader: asyncio.StreamReader) -> bytes:
    with suppress(OSError):
        if piece := await reader.read(PIECE):
            return piece
    raise _lost("the connection has ended")
