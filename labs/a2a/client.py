"""A client on the A2A SDK for Python. `client.py URL` prints the same JSON as `client.mjs URL`."""
# The SDK is installed only for this lab.
# mypy: disable-error-code="import-not-found, import-untyped"

from __future__ import annotations

import asyncio
import json
import os
import sys
import uuid
from typing import Any

import httpx
from a2a.client import A2ACardResolver, Client, ClientConfig, create_client
from a2a.types import (
    CancelTaskRequest,
    GetExtendedAgentCardRequest,
    GetTaskRequest,
    Message,
    Part,
    Role,
    SendMessageRequest,
    StreamResponse,
    TaskState,
)
from google.protobuf.json_format import MessageToDict


def request(part: Part, task: str | None = None) -> SendMessageRequest:
    message = Message(message_id=str(uuid.uuid4()), role=Role.ROLE_USER, parts=[part], task_id=task)
    return SendMessageRequest(message=message)


def summary(event: StreamResponse) -> str:
    """The text of an artifact, or else the state."""
    if event.HasField("artifact_update"):
        return str(event.artifact_update.artifact.parts[0].text)
    status = (event.task if event.HasField("task") else event.status_update).status
    return str(TaskState.Name(status.state))


async def converse(client: Client) -> dict[str, Any]:
    counted = [event async for event in client.send_message(request(Part(text="count")))]
    asked = [event async for event in client.send_message(request(Part(text="ask")))]
    answer = request(Part(text="this one"), asked[0].task.id)
    asked += [event async for event in client.send_message(answer)]
    # This stream ends only by the cancellation, so its first events have to arrive before its end.
    waited = []
    async for event in client.send_message(request(Part(text="wait"))):
        waited.append(event)
        if summary(event) == "TASK_STATE_WORKING":
            await client.cancel_task(CancelTaskRequest(id=waited[0].task.id))
    task = await client.get_task(GetTaskRequest(id=waited[0].task.id))
    return {
        "streaming": [summary(event) for event in counted],
        "input": [summary(event) for event in asked],
        "cancel": [*map(summary, waited), TaskState.Name(task.status.state)],
    }


async def run(url: str, binding: str) -> dict[str, Any]:
    async with httpx.AsyncClient(timeout=120) as http:
        card = await A2ACardResolver(http, url).get_agent_card()
        options = {"httpx_client": http, "supported_protocol_bindings": [binding]}
        found = await converse(await create_client(url, ClientConfig(**options)))
        client = await create_client(url, ClientConfig(streaming=False, **options))
        sent = os.urandom(10_000_000)
        [event] = [event async for event in client.send_message(request(Part(raw=sent)))]
        extended = await client.get_extended_agent_card(GetExtendedAgentCardRequest())
        cards = [MessageToDict(card), MessageToDict(extended)]
        return found | {"card": cards, "10MB": event.task.artifacts[0].parts[0].raw == sent}


if __name__ == "__main__":
    print(json.dumps({it: asyncio.run(run(sys.argv[1], it)) for it in ("JSONRPC", "HTTP+JSON")}))
