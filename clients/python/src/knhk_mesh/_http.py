"""Requests and server-sent events."""

import asyncio
import json
import math
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, asynccontextmanager, contextmanager
from typing import Any, TypeVar
from urllib.parse import quote

import httpx
from pydantic import BaseModel

from ._errors import MeshError, Missed, parse_error
from ._tasks import in_background
from ._time import Duration, seconds

M = TypeVar("M", bound=BaseModel)

TIMEOUT = 10.0
# A node has to be told for how long to wait.
YEAR = 365 * 24 * 3600


def ms(duration: Duration | None) -> int | None:
    return None if duration is None else round(seconds(duration) * 1000)


def escape(name: str | bytes) -> str:
    # httpx would remove the names `.` and `..` from a path.
    return quote(name, safe="").replace(".", "%2E")


@contextmanager
def _as_mesh_errors() -> Iterator[None]:
    help = "check it with `knhk-mesh status`; a write may still have happened"
    try:
        yield
    except httpx.TimeoutException:
        raise MeshError("timeout", "the node did not answer in time", help) from None
    except httpx.LocalProtocolError:
        # The text of this error would show the token.
        raise MeshError("usage", "the token is not valid", "see `knhk-mesh page`") from None
    except httpx.TransportError as error:
        raise MeshError("unreachable", f"the node is not reachable: {error!r}", help) from None


class Http:
    def __init__(self, client: httpx.AsyncClient, **query: Any) -> None:
        self._client = client
        self._query = query

    async def ask(
        self, method: str, path: str, body: object = None, waiting: float = 0, **query: Any
    ) -> Any:
        """Returns the JSON of the answer. A `body` that is no text or bytes is sent as JSON."""
        with _as_mesh_errors():
            answer = await self._client.send(self._request(method, path, body, waiting, query))
        if not answer.is_success:
            raise parse_error(answer.content)
        return answer.json()

    @asynccontextmanager
    async def events(
        self, model: type[M], path: str, **query: Any
    ) -> AsyncIterator[AsyncIterator[M]]:
        request = self._request("GET", path, None, YEAR, query)
        with _as_mesh_errors():
            answer = await self._client.send(request, stream=True)
            if not answer.is_success:
                raise parse_error(await answer.aread())
        events = Events(model)
        async with aclosing(answer), in_background(events.receive(answer)):
            yield events

    def _request(
        self, method: str, path: str, body: object, waiting: float, query: dict[str, Any]
    ) -> httpx.Request:
        waiting = math.ceil(min(waiting, YEAR))
        raw = body if isinstance(body, (str, bytes)) else None
        return self._client.build_request(
            method,
            f"/v1/{path}",
            params={key: it for key, it in (self._query | query).items() if it is not None},
            content=raw,
            json=body if raw is None else None,
            headers={"Prefer": f"wait={waiting}"} if waiting else None,
            timeout=httpx.Timeout(TIMEOUT, read=TIMEOUT + waiting),
        )


class Events(AsyncIterator[M]):
    """Unlike a generator, this goes on after `Missed`, and after a read was cancelled."""

    def __init__(self, model: type[M]) -> None:
        self._model = model
        self._lines: asyncio.Queue[bytes] = asyncio.Queue(1)
        self._ended = False

    async def receive(self, answer: httpx.Response) -> None:
        rest = b""
        try:
            # The lines of httpx also end at U+2028, which a message may contain.
            async for chunk in answer.aiter_bytes():
                *lines, rest = (rest + chunk).split(b"\n")
                for line in lines:
                    if line.startswith(b"data:"):
                        await self._lines.put(line)
        except httpx.TransportError:
            pass
        finally:
            self._ended = True
            if self._lines.empty():
                self._lines.put_nowait(b"")

    async def __anext__(self) -> M:
        line = b"" if self._ended and self._lines.empty() else await self._lines.get()
        if not line:
            message = "the stream has ended, because the node stopped or its block was left"
            raise MeshError("unreachable", message, "open it again")
        event = json.loads(line.removeprefix(b"data:"))
        if (count := event.get("missed", event.get("lagged"))) is not None:
            help = "read on, and after a watch list the keys again"
            raise Missed("missed", f"the stream has skipped {count} items", help, count=count)
        return self._model.model_validate(event)
