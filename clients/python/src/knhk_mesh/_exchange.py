"""The request that finishes, gives back and takes several tasks in one commit (ADR 0143)."""

import time
from collections.abc import Mapping

from pydantic_core import to_json

from ._client import Client, Json, escape

# Shared takes and results get no prefetch, so they wait for one more commit. That pays from so
# many calls on, and only if a commit takes at most so many seconds for each of them.
MIN_SHARED, COMMIT_TIME_PER_CALL = 8, 0.002
# For so many seconds after such a group, smaller ones share too. They are part of the same load,
# and would otherwise cause most of its requests.
KEEP_SHARING = 0.1


def decide_to_share(client: Client, calls: int) -> bool:
    now = time.monotonic()
    if calls >= MIN_SHARED and calls * COMMIT_TIME_PER_CALL >= (client.fastest_commit or 0):
        client.shares_until = now + KEEP_SHARING
        return True
    return now < client.shares_until


def note_commit(client: Client, asked_at: float) -> None:
    took = time.monotonic() - asked_at
    client.fastest_commit = min(took, client.fastest_commit or took)


async def send(client: Client, queue: str, request: Mapping[str, object], **query: Json) -> Json:
    """Tries once."""
    path = f"lists/{escape(queue)}"
    return await client.ask("POST", path, to_json(request), patient=False, **query)
