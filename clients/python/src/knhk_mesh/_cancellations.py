"""Lets a running attempt hear at once that its task is cancelled, and not at its next renewal."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from ._client import LONG_POLL, Client
from ._errors import MeshError

# A node takes 1,024 requests of one connection at a time, and counts a cancelled one until it has
# read that.
MAX_POLLS_PER_CONNECTION = 768
# The seconds after a failed request. Renewals notice a cancellation meanwhile.
PAUSE = 1.0


class Cancellations:
    """Runs on the keeper. Its long polls have connections of their own, and delay no renewal."""

    def __init__(self, spare: Client) -> None:
        self._spare = spare
        self._polls: Counter[Client] = Counter()

    async def until_ended(self, path: str, fence: int) -> None:
        """Returns when the attempt with `fence` at the task `path` seems to have ended."""
        with self._free_client() as client:
            while True:
                try:
                    # Without a fence, the node has one poll at the leader for the whole queue.
                    task = await client.ask(
                        "GET", f"waits/{path}", waiting=LONG_POLL, patient=False
                    )
                except MeshError as error:
                    if error.code in ("not_found", "denied"):
                        return
                    await asyncio.sleep(PAUSE)
                    continue
                if task["state"] not in ("waiting", "held") or task["fence"] != fence:
                    return

    @contextmanager
    def _free_client(self) -> Iterator[Client]:
        free = (it for it, count in self._polls.items() if count < MAX_POLLS_PER_CONNECTION)
        client = next(free, None) or self._spare.clone(self._spare.loop)
        self._polls[client] += 1
        try:
            yield client
        finally:
            self._polls[client] -= 1

    def close(self) -> None:
        for client in self._polls:
            client.close()
