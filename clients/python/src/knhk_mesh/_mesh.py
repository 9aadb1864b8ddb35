"""The client. `sync` derives its methods from these."""

import asyncio
import logging
import math
from base64 import b64encode
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Literal

import httpx

from . import _node
from ._claim import Claim
from ._errors import MeshError
from ._http import Http, escape, ms
from ._tasks import in_background
from ._time import Duration, seconds
from .models import ClaimInfo, Data, Found, Item, Letter, Message, State, Status, Summary, Value

# An agent counts as asleep if its program has been silent for this time.
AGENT_TTL = 15


@asynccontextmanager
async def connect(
    agent: str | None = None,
    *,
    skills: Sequence[str] = (),
    start: bool = False,
    data_dir: str | Path | None = None,
    url: str | None = None,
    token: str | None = None,
    scope: Literal["mesh", "region"] = "mesh",
) -> AsyncIterator["Mesh"]:
    """Connects to a node, and attaches `agent` until the end of the block.

    Without `agent`, the program acts in the name of the node. The node is found as the command
    line finds it, unless `url` and `token` name it. If none runs, `start` runs `knhk-mesh up`,
    which founds a mesh the first time. That node runs until `knhk-mesh down`. A node that is a
    service is not started, and the error says how to start it.
    """
    if isinstance(skills, str):
        raise TypeError(f"skills is a list, such as [{skills!r}]")
    path = None if url else await asyncio.to_thread(_node.find, data_dir, start)
    async with AsyncExitStack() as stack:
        socket = stack.enter_context(_node.short(path)) if path else None
        # Streams keep their connections, and a renewal must not wait for one.
        limits = httpx.Limits(max_connections=None, max_keepalive_connections=4)
        client = httpx.AsyncClient(
            base_url=httpx.URL(url or "http://localhost").copy_with(fragment=None),
            headers={"Authorization": f"Bearer {token.strip()}"} if token else None,
            # With a transport, httpx uses no proxy, which would see the token.
            transport=httpx.AsyncHTTPTransport(uds=socket, limits=limits),
        )
        await stack.enter_async_context(client)
        mesh = Mesh(Http(client, agent=agent, scope=scope), agent, skills)
        if agent is None:
            mesh.address = (await mesh.status()).name
        else:
            await mesh.set_state("idle")
            stack.push_async_callback(mesh._detach)
            await stack.enter_async_context(in_background(mesh._stay_attached()))
        yield mesh


class Mesh:
    """The mesh as one agent or node sees it, which `connect` returns.

    All methods raise `MeshError` if they fail.
    """

    address: str
    """Where others send messages for this agent or node."""

    def __init__(self, http: Http, agent: str | None, skills: Sequence[str]) -> None:
        self._http = http
        self._agent = escape(agent or "")
        self._description = {"skills": list(skills), "ttl_ms": ms(AGENT_TTL)}
        self._attaching = asyncio.Lock()

    async def get(self, key: Data) -> Value | None:
        """Returns the value of a key, or None if this node has none."""
        found = await self._if_present("GET", key)
        return Item.model_validate(found).value if found else None

    async def items(self, prefix: str = "") -> list[Item]:
        """Returns the keys that begin with `prefix`, with their values and authors."""
        return list(map(Item.model_validate, await self._http.ask("GET", "keys", prefix=prefix)))

    async def set(self, key: Data, value: Data, *, ttl: Duration | None = None) -> None:
        """Sets a value, for good or for `ttl` seconds. Of two writes, the later one wins."""
        await self._http.ask("PUT", f"keys/{escape(key)}", value, ttl_ms=ms(ttl))

    async def delete(self, key: Data) -> bool:
        """Deletes a value or a set, and returns whether there was one."""
        return bool(await self._if_present("DELETE", key))

    async def incr(self, key: Data, by: int = 1) -> None:
        """Adds to a counter."""
        await self._http.ask("POST", f"keys/{escape(key)}", {"increment": by})

    async def add(self, key: Data, member: Data) -> None:
        """Adds a member to a set."""
        await self._http.ask("POST", f"keys/{escape(key)}", {"add": _encode(member)})

    async def remove(self, key: Data, member: Data) -> bool:
        """Removes a member from a set, and returns whether it was there."""
        return bool(await self._if_present("POST", key, {"remove": _encode(member)}))

    def watch(
        self, prefix: str = "", *, existing: bool = False
    ) -> AbstractAsyncContextManager[AsyncIterator[Item]]:
        """Opens the changes of the keys under `prefix`; `existing` begins with those that exist."""
        return self._http.events(Item, "watch", prefix=prefix, existing=existing)

    async def publish(self, topic: str, message: Data) -> None:
        """Publishes a message on a topic."""
        await self._http.ask("POST", f"topics/{escape(topic)}", message)

    def subscribe(
        self, topic: str, *, since: Duration | None = None
    ) -> AbstractAsyncContextManager[AsyncIterator[Message]]:
        """Opens the messages on a topic, or with `build/*` on all that begin with `build/`.

        They begin with those of the last `since` seconds that the node still has.
        """
        return self._http.events(Message, f"topics/{escape(topic)}", since_ms=ms(since))

    async def send(self, address: str, message: Data) -> None:
        """Sends a message to `agent@node` or to a node, which gets it as soon as it is there.

        If the node has never seen that agent, the message waits for it, and the logger `knhk_mesh`
        gets a warning with the nearest name.
        """
        sent = await self._http.ask("POST", f"mail/{escape(address)}", message)
        if warning := sent.get("warning"):
            # A filter could turn `warnings.warn` into an exception, although the message was sent.
            logging.getLogger("knhk_mesh").warning("%s", warning)

    @asynccontextmanager
    async def inbox(self, *, wait: Duration = math.inf) -> AsyncIterator[AsyncIterator[Letter]]:
        """Opens the unread messages, which end when none has come for `wait` seconds.

        A message is removed when the next one is asked for, or when the block ends without an
        exception. So a program that fails gets it again.
        """
        letters = _Inbox(self._http, seconds(wait))
        yield letters
        await letters.remove_read()

    def claim(
        self, name: str, *, ttl: Duration = 30, wait: Duration = 0, lock: bool = False
    ) -> AbstractAsyncContextManager[Claim]:
        """Holds a claim during a block, and marks it as done at its end.

        After an exception, or with `lock`, the claim is freed instead. If the program dies, it is
        free after `ttl` seconds. Raises `Done` if it is done, and `Taken` if somebody else still
        holds it after `wait` seconds.

        If the claim cannot be renewed, the block raises `Lost`. An `async with` block is cancelled
        for that. A `with` block cannot be, so it should call `Claim.check` between its steps.
        """
        return Claim(self._http, name, seconds(ttl))._hold(seconds(wait), lock)

    async def claims(self, prefix: str = "") -> list[ClaimInfo]:
        """Returns the claims under `prefix` that are held or done."""
        claims = await self._http.ask("GET", "claims", prefix=prefix)
        return list(map(ClaimInfo.model_validate, claims))

    async def find(
        self,
        *,
        skill: str | None = None,
        state: State | None = None,
        region: str | None = None,
        limit: int | None = None,
    ) -> Found:
        """Finds agents in the whole mesh."""
        found = await self._http.ask(
            "GET", "agents", skill=skill, state=state, region=region, limit=limit
        )
        return Found.model_validate(found)

    async def set_state(self, state: State, note: str = "") -> None:
        """Tells others what this agent does."""
        if not self._agent:
            raise MeshError("usage", "the agent has no name", "pass one to `connect`")
        await self._attach(state=state, note=note)

    async def report(self, key: str, value: float, *, weight: float = 1) -> None:
        """Sets the number that this agent contributes to `aggregate`."""
        await self._http.ask("PUT", f"summaries/{escape(key)}", {"value": value, "weight": weight})

    async def aggregate(self, key: str) -> Summary:
        """Returns the totals of what all agents report. A report takes three seconds to arrive."""
        return Summary.model_validate(await self._http.ask("GET", f"summaries/{escape(key)}"))

    async def status(self) -> Status:
        """Returns the state of the node."""
        return Status.model_validate(await self._http.ask("GET", "status"))

    async def _if_present(self, method: str, key: Data, body: object = None) -> Any:
        try:
            return await self._http.ask(method, f"keys/{escape(key)}", body)
        except MeshError as error:
            if error.code != "not_found":
                raise
        return None

    async def _attach(self, **changes: str) -> None:
        async with self._attaching:
            # All fields are sent, because the node may have been restarted.
            description: dict[str, Any] = {**self._description, **changes}
            attached = await self._http.ask("PUT", f"agents/{self._agent}", description)
            self.address, self._description = attached["address"], description

    async def _stay_attached(self) -> None:
        while True:
            await asyncio.sleep(AGENT_TTL / 3)
            with suppress(MeshError):
                await self._attach()

    async def _detach(self) -> None:
        with suppress(MeshError):
            await self._http.ask("DELETE", f"agents/{self._agent}")


class _Inbox(AsyncIterator[Letter]):
    def __init__(self, http: Http, wait: float) -> None:
        self._http = http
        self._wait = wait
        self._unread: list[Any] = []
        self._read: Letter | None = None

    async def __anext__(self) -> Letter:
        await self.remove_read()
        if not self._unread:
            answer = await self._http.ask("GET", "inbox", waiting=self._wait, wait=self._wait > 0)
            self._unread = answer["messages"]
        if not self._unread:
            raise StopAsyncIteration
        self._read = Letter.model_validate(self._unread.pop(0))
        return self._read

    async def remove_read(self) -> None:
        if self._read:
            await self._http.ask("DELETE", f"inbox/{escape(self._read.id)}")
            self._read = None


def _encode(data: Data) -> object:
    return {"base64": b64encode(data).decode()} if isinstance(data, bytes) else data
