"""A user of the service, who reads each stream in two parts, at two front ends."""

import asyncio
import itertools
import json
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import httpx

from labs.harness.waiting import Failed

QUESTION = re.compile(r"\[(\S+): pay .*?\]\n")
# The events after which a reader hangs up once.
FIRST_PART = 3


@dataclass
class Start:
    """What a reader has got of one start of a turn."""

    text: str = ""
    has_gap: bool = False


@dataclass
class Turn:
    name: str
    chat: str
    id: str
    starts: list[Start] = field(default_factory=lambda: [Start()])
    cursor: str = ""
    state: str | None = None
    approved: set[str] = field(default_factory=set)


async def events(response: httpx.Response) -> AsyncIterator[dict[str, str]]:
    fields: dict[str, str] = {}
    async for line in response.aiter_lines():
        if line:
            name, _, value = line.partition(": ")
            fields[name] = value
        else:
            if "event" in fields:
                yield fields
            fields = {}


class Browser:
    def __init__(self, http: httpx.AsyncClient, front_ends: list[str]) -> None:
        self.http, self.front_ends = http, itertools.cycle(front_ends)
        self.turns: list[Turn] = []
        self.reconnects = 0

    async def ask(self, method: str, path: str, body: object = None) -> httpx.Response:
        return await self.http.request(method, f"{next(self.front_ends)}/{path}", json=body)

    async def say(self, chat: str, tool: str, name: str) -> Turn:
        response = await self.ask("POST", chat, f"{tool} {name}")
        turn = Turn(name, chat, response.raise_for_status().json())
        self.turns.append(turn)
        return turn

    async def read(self, turn: Turn) -> None:
        await self.read_part(turn, FIRST_PART)
        while turn.state is None:
            self.reconnects += 1
            await self.read_part(turn, None)

    async def read_part(self, turn: Turn, most: int | None) -> None:
        url = f"{next(self.front_ends)}/{turn.chat}/{turn.id}"
        try:
            async with self.http.stream("GET", url, headers={"Last-Event-ID": turn.cursor}) as it:
                if it.status_code == httpx.codes.SERVICE_UNAVAILABLE:
                    await asyncio.sleep(1)
                    return

                count = 0
                async for event in events(it.raise_for_status()):
                    await self.note(turn, event)
                    count += 1
                    if count == most:
                        return
        except httpx.TransportError:
            # As a browser does, it comes back with its last id.
            await asyncio.sleep(1)

    async def note(self, turn: Turn, event: dict[str, str]) -> None:
        turn.cursor = event.get("id", turn.cursor)
        match event["event"]:
            case "output":
                turn.starts[-1].text += json.loads(event["data"])
            case "gap":
                turn.starts[-1].has_gap = True
            case "attempt":
                turn.starts.append(Start())
            case "end":
                turn.state = json.loads(event["data"])
            case other:
                raise Failed(f"the stream has the event {other}")

        if question := QUESTION.search(turn.starts[-1].text):
            await self.approve(turn, question[1])

    async def approve(self, turn: Turn, name: str) -> None:
        if name not in turn.approved:
            (await self.ask("PUT", f"{turn.chat}/{turn.id}/{name}", True)).raise_for_status()
            turn.approved.add(name)
