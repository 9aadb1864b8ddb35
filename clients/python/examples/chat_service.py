"""A web service around the agent of chat.py. Put your own login in front of it.

    uvicorn chat_service:app

Any number of copies may run, at any nodes. `make chat` tries it under faults.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import Body, Depends, FastAPI, Header, Response
from fastapi.sse import EventSourceResponse, ServerSentEvent
from knhk_mesh import MeshError, connect


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    global mesh
    async with connect() as mesh:
        yield


app = FastAPI(lifespan=lifespan)
STATUS = {"usage": 400, "not_found": 404, "conflict": 409, "too_late": 409}
app.add_exception_handler(MeshError, lambda _, it: Response(it.code, STATUS.get(it.code, 503)))


async def own_turn(tenant: str, chat: str, id: str) -> str:
    if (await mesh.task("turns", id)).key != f"{tenant}/{chat}":
        raise MeshError("not_found", "the turn belongs to another chat", "check its id")
    return id


@app.post("/{tenant}/{chat}")
async def say(tenant: str, chat: str, text: str = Body()) -> str:
    return (await mesh.submit("turns", text, key=f"{tenant}/{chat}")).id


@app.get("/{tenant}/{chat}/{id}", response_class=EventSourceResponse)
async def stream(id: str = Depends(own_turn), last_event_id: str = Header("")) -> AsyncIterator:
    """After the event `attempt`, the text begins anew. After `gap`, a part of it is missing."""
    async with mesh.follow_logs("turns", id, after=last_event_id) as chunks:
        async for chunk in chunks:
            if chunk.stream == "stdout":
                yield ServerSentEvent(id=chunk.cursor, event=chunk.kind, data=chunk.text)
    yield ServerSentEvent(event="end", data=(await mesh.task("turns", id)).state)


@app.put("/{tenant}/{chat}/{id}/{name}")
async def approve(name: str, id: str = Depends(own_turn), is_approved: bool = Body()) -> None:
    await mesh.signal("turns", id, name, is_approved)


@app.post("/{tenant}/{chat}/stop")
async def stop(tenant: str, chat: str) -> int:
    return await mesh.cancel_tasks("turns", key=f"{tenant}/{chat}")


@app.delete("/{tenant}")
async def delete_tenant(tenant: str) -> int:
    return await mesh.forget("turns", key_prefix=f"{tenant}/")
