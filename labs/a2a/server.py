"""An agent on the A2A SDK for Python. `server.py PORT` does the same as `server.mjs PORT`."""
# The SDK is installed only for this lab.
# mypy: disable-error-code="import-not-found, misc"

from __future__ import annotations

import asyncio
import sys

import uvicorn
from a2a.helpers import new_task_from_user_message
from a2a.server.agent_execution import AgentExecutor, RequestContext
from a2a.server.events import EventQueue
from a2a.server.request_handlers import DefaultRequestHandler
from a2a.server.routes import create_agent_card_routes, create_jsonrpc_routes, create_rest_routes
from a2a.server.tasks import InMemoryTaskStore, TaskUpdater
from a2a.types import AgentCapabilities, AgentCard, AgentInterface, AgentSkill, Part
from starlette.applications import Starlette


class Agent(AgentExecutor):
    """The first part of a message says what to do. By default, the agent returns the last part."""

    async def execute(self, context: RequestContext, queue: EventQueue) -> None:
        parts = context.message.parts
        if not context.current_task:
            await queue.enqueue_event(new_task_from_user_message(context.message))
        task = TaskUpdater(queue, context.task_id, context.context_id)
        await task.start_work()
        if parts[0].text == "ask":
            await task.requires_input(task.new_agent_message([Part(text="which one?")]))
            return
        if parts[0].text == "wait":
            await asyncio.Event().wait()
        for word in ["one", "two", "three"] if parts[0].text == "count" else []:
            await task.add_artifact([Part(text=word)], word)
        await task.add_artifact([parts[-1]], "echo")
        await task.complete()

    async def cancel(self, context: RequestContext, queue: EventQueue) -> None:
        await TaskUpdater(queue, context.task_id, context.context_id).cancel()


def main(port: int) -> None:
    paths = {"JSONRPC": "/", "HTTP+JSON": "/rest"}
    card = AgentCard(
        name="python",
        description="Echoes, counts, asks and waits.",
        version="1",
        supported_interfaces=[
            AgentInterface(
                url=f"http://localhost:{port}{path}", protocol_binding=name, protocol_version="1.0"
            )
            for name, path in paths.items()
        ],
        capabilities=AgentCapabilities(streaming=True, extended_agent_card=True),
        skills=[AgentSkill(id=name, name=name) for name in ("echo", "count")],
    )
    handler = DefaultRequestHandler(Agent(), InMemoryTaskStore(), card, extended_agent_card=card)
    routes = [*create_agent_card_routes(card), *create_jsonrpc_routes(handler, "/")]
    routes += create_rest_routes(handler, path_prefix="/rest")
    uvicorn.run(Starlette(routes=routes), host="127.0.0.1", port=port, access_log=False)


if __name__ == "__main__":
    main(int(sys.argv[1]))
