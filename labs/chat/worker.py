"""The example's agent, with two more tools, whose calls take time and are recorded by the mock."""

# mypy: disable-error-code="import-not-found, untyped-decorator"

import os

import httpx
from chat import agent, take_turn

__all__ = ["take_turn"]
http = httpx.AsyncClient(base_url=os.environ["OPENAI_BASE_URL"], timeout=None)


async def call_tool(turn: str) -> str:
    return (await http.post("tool", json={"turn": turn})).text


agent.tool_plain(name="search")(call_tool)
agent.tool_plain(name="pay", requires_approval=True)(call_tool)
