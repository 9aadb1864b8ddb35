"""The HTTP connections of long payloads. Each is kept for the next transfer."""

import time
from typing import TYPE_CHECKING

from ._connection import Address
from ._errors import MeshError

if TYPE_CHECKING:
    from ._http import HttpConnection

# The node closes a connection after 30 s without a request.
MAX_IDLE = 20.0
# Further connections are closed after their transfers.
MAX_KEPT = 8


async def connect(address: Address) -> "HttpConnection":
    # Most programs make no transfer, and need not wait for the import of h11.
    from ._http import HttpConnection

    connection = HttpConnection(address)
    await connection.open()
    return connection


class IdleConnections:
    """Those of one client."""

    def __init__(self) -> None:
        # Each has the time of its last answer.
        self._idle: list[tuple[HttpConnection, float]] = []
        self._is_closed = False

    async def request(self, address: Address, head: str, body: bytes = b"") -> bytes:
        """Sends an idempotent request, whose `head` is its method and its target."""
        if kept := self._take():
            try:
                return await self._exchange(kept, head, body)
            except MeshError as error:
                # The node may have closed the connection a moment ago.
                if error.code != "unreachable":
                    raise

        return await self._exchange(await connect(address), head, body)

    def _take(self) -> "HttpConnection | None":
        while self._idle:
            kept, since = self._idle.pop()
            if kept.is_reusable and time.monotonic() - since < MAX_IDLE:
                return kept
            kept.close()
        return None

    async def _exchange(self, connection: "HttpConnection", head: str, body: bytes) -> bytes:
        try:
            connection.begin(head, len(body))
            await connection.write(body)
            connection.finish()
            await connection.read_head()
            answer = await connection.read_body()
        except BaseException:
            connection.close()
            raise

        if connection.is_reusable and len(self._idle) < MAX_KEPT and not self._is_closed:
            self._idle.append((connection, time.monotonic()))
        else:
            connection.close()
        return answer

    def close(self) -> None:
        self._is_closed = True
        while self._idle:
            self._idle.pop()[0].close()
