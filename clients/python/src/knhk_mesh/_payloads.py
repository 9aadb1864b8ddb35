"""Bodies and results of tasks. Long ones have the name of a file, which goes with their task."""

import asyncio
import hashlib
import io
import re
import time
from base64 import b64decode, b64encode

from pydantic_core import from_json, to_json

from . import _files
from ._client import RETRY, STOPPING, TIMEOUT, Client, Json, as_text, escape
from ._errors import MeshError, lost
from .models import Data

# A longer body or result is uploaded before its request.
MAX_INLINE = 32 << 10
# The names that have the BLAKE3 or SHA-256 hash of their bytes, or its first half.
HASH_IN_NAME = re.compile("tasks/[^/]*/(?:body|result)-([0-9a-f]{32}|[0-9a-f]{64})(-.*)?")
# The name of a payload that the node has stored, with its hash and its size.
STORED = re.compile("tasks/[^/]*/(?:body|result)-([0-9a-f]{64})-([0-9]+)-[0-9a-f]{64}")
# For so many seconds, a file with another hash than the signed one may still be an earlier one.
HASH_TIMEOUT = 3


def to_bytes(value: object) -> bytes:
    return value if isinstance(value, bytes) else as_text(value).encode()


def to_data(raw: bytes) -> Data:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return raw


def encode(raw: bytes) -> object:
    data = to_data(raw)
    return data if isinstance(data, str) else {"base64": b64encode(raw).decode()}


def json_size(raw: bytes) -> int:
    """The length of `encode(raw)` in a request. Escapes can make it six times as long."""
    return len(to_json(encode(raw)))


def decode(data: Json) -> Data | None:
    return b64decode(data["base64"]) if isinstance(data, dict) else data


async def store(client: Client, queue: str, field: str, raw: bytes) -> dict[str, object]:
    """Returns the field of a request for a body or a result."""
    if len(raw) <= MAX_INLINE:
        return {field: encode(raw)}
    return {f"{field}_file": await _upload(client, queue, field, raw)}


async def _upload(client: Client, queue: str, field: str, raw: bytes) -> str:
    # The transfer has a connection of its own, which does not wait for a restart.
    await client.wait_for_node()
    head = client.head(
        "PUT", f"payloads/{escape(queue)}", {"purpose": "body" if field == "body" else "result"}
    )
    answer = await client.idle_transfers.request(client.address, head, raw)
    return str(from_json(answer)["file"])


async def _download(client: Client, name: str, hash: str, size: int) -> Data:
    head = client.head("GET", f"files/{escape(name)}", {"hash": hash})
    try:
        answer = await client.idle_transfers.request(client.address, head)
        if len(answer) != size:
            raise lost(f"it has sent {len(answer)} of the {size} bytes of {name}")
    except MeshError as error:
        if error.code not in STOPPING:
            raise
        # This one resumes after a restart of the node, and learns why an answer broke off.
        return to_data(await _files.read(client, name, hash, size))

    return to_data(answer)


def is_file(task: Json, field: str) -> bool:
    """Whether `load` has to download it."""
    return task.get(field) is None and task.get(f"{field}_file") is not None


async def load(client: Client, task: Json, field: str, timeout: float = TIMEOUT) -> Data | None:
    data, name = task.get(field), task.get(f"{field}_file")
    if name is None or data is not None:
        return decode(data)
    if stored := STORED.fullmatch(name):
        return await _download(client, name, stored[1], int(stored[2]))
    # The file's record travels by gossip and the task through the leaders, so it may come later.
    began, signed = time.monotonic(), task.get(f"{field}_hash")
    while (file := await _files.find(client, name)) is None or signed not in (None, file.hash):
        if time.monotonic() - began >= (min(timeout, HASH_TIMEOUT) if file else timeout):
            break
        await asyncio.sleep(RETRY)
    target = io.BytesIO()
    actual = (await _files.get(client, name, target)).hash
    if signed not in (None, actual) or not _fits_name(name, actual, target.getvalue()):
        message = f"the file {name!r} has been replaced since its task got it"
        raise MeshError("conflict", message, "add the task again with a new id")
    return to_data(target.getvalue())


def _fits_name(name: str, blake3: str, raw: bytes) -> bool:
    """A stored task may have an ordinary file, for which only its name tells the hash."""
    found = HASH_IN_NAME.fullmatch(name)
    if found is None or blake3.startswith(found[1]):
        return True
    return hashlib.sha256(raw).hexdigest().startswith(found[1])
