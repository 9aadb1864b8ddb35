"""Uploads and downloads files. Each transfer has its own connection, so it delays no other call."""

import asyncio
import errno
import fcntl
import hashlib
import io
import itertools
import os
import secrets
import shutil
import stat
import time
import unicodedata
import warnings
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, closing, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, TypeAlias

from . import _transfers
from ._client import STOPPING, Client, escape
from ._errors import MeshError, lost
from .models import File

PIECE = 512 << 10
# The files of /proc and /sys state a size up to this one, which is not theirs.
PAGE = 4096
# The coarsest timestamps of a file system, in seconds.
TIME_STEP = 2
MAX_LINKS = 40

Place: TypeAlias = str | os.PathLike[str] | BinaryIO
"""The path of a file on this machine, or a file that is open in binary mode."""


async def find(client: Client, name: str) -> File | None:
    # A name comes before all that begin with it.
    first = await client.ask("GET", "files", prefix=name, limit=1)
    return File.model_validate(first[0]) if first and first[0]["name"] == name else None


async def _find_as_typed(client: Client, name: str) -> File | None:
    """Returns the file `name`, or else the newest whose name differs only in its Unicode form."""
    if (file := await find(client, name)) or name.isascii():
        return file
    wanted = unicodedata.normalize("NFC", name)
    common = "".join(itertools.takewhile(str.isascii, wanted))
    files = map(File.model_validate, await client.ask("GET", "files", prefix=common))
    similar = (it for it in files if unicodedata.normalize("NFC", it.name) == wanted)
    return max(similar, key=lambda it: it.at_ms, default=None)


class _Source:
    """Reads a file on a disk, and fails unless the bytes are one whole version of it.

    Of a file that grows, it gives the bytes that were there at the start.
    """

    def __init__(self, file: BinaryIO, opened: os.stat_result) -> None:
        self._file, self._opened, self._start = file, opened, file.tell()
        self._was_just_written = time.time() - opened.st_mtime < TIME_STEP
        self._hash = hashlib.sha256()
        self.has_grown = False

    def read(self, size: int) -> bytes:
        piece = self._file.read(max(0, min(size, self._opened.st_size - self._file.tell())))
        self._hash.update(piece)
        if not piece and not self._is_unchanged():
            help = "nothing was stored: try again when nothing writes to the file"
            raise MeshError("conflict", f"{self._file.name} changed while it was read", help)
        return piece

    def _is_unchanged(self) -> bool:
        then, now = self._opened, os.fstat(self._file.fileno())
        self.has_grown = now.st_size > then.st_size
        stamps = {(it.st_size, it.st_mtime_ns, it.st_ctime_ns) for it in (then, now)}
        if len(stamps) == 1 and not self._was_just_written:
            return True
        # Appending or renaming does no harm, so the bytes decide.
        again = hashlib.sha256()
        for at in range(self._start, then.st_size, PIECE):
            again.update(os.pread(self._file.fileno(), min(PIECE, then.st_size - at), at))
        return self._file.tell() >= then.st_size and again.digest() == self._hash.digest()


def _on_disk(source: BinaryIO) -> os.stat_result | None:
    """The status of a plain file. A wrapper such as `GzipFile` has other bytes than its file."""
    raw: object = getattr(source, "raw", source)
    status = os.fstat(raw.fileno()) if isinstance(raw, io.FileIO) else None
    return status if status and stat.S_ISREG(status.st_mode) else None


async def put(client: Client, name: str, source: Place | bytes, ttl_ms: int | None) -> File:
    if isinstance(source, str | os.PathLike):
        with open(source, "rb") as file:
            return await put(client, name, file, ttl_ms)
    if isinstance(source, bytes | bytearray | memoryview):
        return await put(client, name, io.BytesIO(source), ttl_ms)
    await find(client, name)
    query: dict[str, object] = {"ttl_ms": ttl_ms}
    status = _on_disk(source)
    if status and status.st_mode & stat.S_IXUSR:
        query["executable"] = True
    checked = _Source(source, status) if status and status.st_size > PAGE else None
    head = client.head("PUT", f"files/{escape(name)}", query)
    stored = await _upload(client, head, checked or source)
    if checked and checked.has_grown:
        grew = f"{source.name} grew while it was read; its first {stored.size} bytes are stored"
        warnings.warn(grew, stacklevel=2)
    return stored


async def _upload(client: Client, head: str, source: BinaryIO | _Source) -> File:
    with closing(await _transfers.connect(client.address)) as connection:
        connection.begin(head, length=None)
        while not connection.is_answered:
            piece = await asyncio.to_thread(source.read, PIECE)
            if not isinstance(piece, bytes):
                raise TypeError("the file has to be open in binary mode, and blocking")
            if not piece:
                break
            await connection.write(piece)

        connection.finish()
        await connection.read_head()
        return File.model_validate_json(await connection.read_body())


def _descriptor(path: Path) -> int | None:
    """The open descriptor for which a path such as /dev/stdout stands."""
    for _ in range(MAX_LINKS):
        if path.name.isdigit() and os.path.realpath(path.parent) == os.path.realpath("/dev/fd"):
            return int(path.name)
        if not path.is_symlink():
            break
        path = path.parent / os.readlink(path)
    return None


def _copy_owner(path: Path, old: os.stat_result, part: BinaryIO) -> bool:
    """Gives `part` the owner and the extended attributes of `path`, if this user can."""
    try:
        with suppress(AttributeError):  # Only Linux has these functions.
            for name in set(_attributes(path)) - {"security.capability"}:
                os.setxattr(part.fileno(), name, os.getxattr(path, name))
        new = os.fstat(part.fileno())
        if (new.st_uid, new.st_gid) != (old.st_uid, old.st_gid):
            os.fchown(part.fileno(), old.st_uid, old.st_gid)
    except OSError:
        return False
    return True


def _attributes(path: Path) -> list[str]:
    try:
        return os.listxattr(path)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return []


def _sync(descriptor: int) -> None:
    os.fsync(descriptor)
    # On macOS, the bytes may still be in the cache of the drive. Some file systems lack this call.
    with suppress(OSError):
        if hasattr(fcntl, "F_FULLFSYNC"):
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)


def _overwrite(path: Path, part: BinaryIO, mode: int) -> None:
    size = part.seek(0, os.SEEK_END)
    with open(os.open(path, os.O_WRONLY), "wb") as target:
        # A full disk has to show before the old bytes are gone.
        before = os.fstat(target.fileno()).st_size
        if size > before and hasattr(os, "posix_fallocate"):
            try:
                os.posix_fallocate(target.fileno(), before, size - before)
            except OSError as error:
                target.truncate(before)
                if error.errno in (errno.ENOSPC, errno.EDQUOT):
                    raise
        part.seek(0)
        shutil.copyfileobj(part, target, PIECE)
        target.truncate()
        with suppress(PermissionError):
            os.fchmod(target.fileno(), mode)
        _sync(target.fileno())


def _replace(path: Path, part: BinaryIO, executable: bool) -> None:
    """Renames `part` if that keeps the owner and the links of `path`, and otherwise copies it."""
    old = path.stat() if path.exists() else None
    mode = (old or os.fstat(part.fileno())).st_mode & 0o777
    if executable:
        mode |= (mode & 0o444) >> 2
    if old and (old.st_nlink > 1 or not _copy_owner(path, old, part)):
        _overwrite(path, part, mode)
        return
    with suppress(PermissionError):
        os.fchmod(part.fileno(), mode)
    try:
        os.replace(part.name, path)
    except OSError as error:
        # A single file in a container is a mount point.
        if error.errno not in (errno.EBUSY, errno.EXDEV):
            raise
        _overwrite(path, part, mode)


@contextmanager
def _replacing(path: Path, executable: bool) -> Iterator[BinaryIO]:
    """Yields a new file that takes the place of `path` at the end, unless the block fails."""
    descriptor = _descriptor(path)
    if descriptor is not None or (path.exists() and not path.is_file()):
        # An open descriptor, a device or a pipe must not be replaced.
        with open(path if descriptor is None else os.dup(descriptor), "wb") as stream:
            yield stream
        return
    if path.exists() and not os.access(path, os.W_OK):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), os.fspath(path))
    path = path.resolve()
    part = path.with_name(f".knhk-mesh-{secrets.token_hex(8)}.part")
    try:
        with open(part, "x+b") as file:
            with suppress(FileNotFoundError):
                part.chmod(path.stat().st_mode & 0o666 | 0o600)
            yield file
            _replace(path, file, executable)
    finally:
        part.unlink(missing_ok=True)


async def get(client: Client, name: str, target: Place) -> File:
    file = await _find_as_typed(client, name)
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
        with _replacing(Path(target), file.executable) as part:
            await _fetch(client, file, part)
            part.flush()
            if _on_disk(part):
                await asyncio.to_thread(_sync, part.fileno())
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        help = "free space on that disk, or choose another one"
        raise MeshError("disk_full", f"cannot write {target}: {error.strerror}", help) from None
    return file


def _write_all(target: BinaryIO, piece: bytes) -> None:
    # A file without a buffer may take only a part.
    while piece:
        piece = piece[target.write(piece) :]


async def _fetch(client: Client, file: File, target: BinaryIO) -> None:
    async with aclosing(_pieces(client, file.name, file.hash, file.size)) as pieces:
        async for piece in pieces:
            await asyncio.to_thread(_write_all, target, piece)


async def read(client: Client, name: str, hash: str, size: int) -> bytes:
    """Returns all bytes of a file whose hash and size are known."""
    return b"".join([piece async for piece in _pieces(client, name, hash, size)])


async def _pieces(client: Client, name: str, hash: str, size: int) -> AsyncGenerator[bytes, None]:
    """Asks for the rest whenever an answer breaks off, also across a restart of the node."""
    offset, failed_at = 0, None
    while offset < size:
        head = client.head("GET", f"files/{escape(name)}", {"offset": offset, "hash": hash})
        has_begun = False
        try:
            with closing(await _transfers.connect(client.address)) as connection:
                connection.begin(head)
                connection.finish()
                await connection.read_head()
                has_begun = True
                while offset < size:
                    if not (piece := await connection.read_piece()):
                        raise lost(f"it has sent {offset} of the {size} bytes of {name}")
                    yield piece
                    offset, failed_at = offset + len(piece), None
        except MeshError as error:
            is_first, failed_at = failed_at is None, failed_at or time.monotonic()
            may_return = error.code in STOPPING and time.monotonic() - failed_at < client.reconnect
            if not (may_return or (has_begun and is_first)):
                raise
            await asyncio.sleep(0.1)
