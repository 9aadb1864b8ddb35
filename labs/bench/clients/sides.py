"""The same work, as each of the two products does it with its own client."""

import asyncio
import itertools
import secrets
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from urllib.parse import urlsplit

import knhk_mesh
import nats
import nats.errors
from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.js.api import RetentionPolicy

from labs.harness.waiting import require

from .clusters import MeshNode, NatsServer, enter_namespace

PAYLOAD = b"p" * 256
KEYS, WORKERS = 1_000, 64
TIMEOUT = 30

Step = Callable[[int], Awaitable[object]]
"""Does one piece of work, which has this number."""


@dataclass
class Side:
    """A sender at one server, and a receiver at another."""

    publish: Step
    # Publishes without waiting for the server.
    flood: Step
    receive: Step
    set: Step
    get: Step
    # Sends a stored message, and waits until one is read.
    store: Step
    ask: Step
    claim: Step
    # Adds a task, and takes and finishes one.
    task: Step


@asynccontextmanager
async def of_mesh(nodes: list[MeshNode]) -> AsyncIterator[Side]:
    run, names, arrived = secrets.token_hex(4), itertools.count(), asyncio.Semaphore(0)
    async with (
        knhk_mesh.connect(f"sender-{run}", data_dir=nodes[1].data_dir) as sender,
        knhk_mesh.connect(f"receiver-{run}", data_dir=nodes[2].data_dir) as receiver,
        receiver.subscribe(run) as messages,
        receiver.inbox() as letters,
    ):

        async def read_all() -> None:
            async for letter in letters:
                if letter.is_question:
                    await receiver.reply(letter, PAYLOAD, wait=False)
                else:
                    arrived.release()

        async def store(_: int) -> None:
            await sender.send(receiver.address, PAYLOAD)
            await arrived.acquire()

        async def claim(_: int) -> None:
            async with sender.claim(f"{run}/{next(names)}"):
                pass

        async def task(_: int) -> None:
            await sender.add_task(run, PAYLOAD)
            async with receiver.take(run) as taken:
                taken.result = "ok"

        while receiver.address not in [one.address for one in (await sender.find()).agents]:
            await asyncio.sleep(0.05)
        reading = asyncio.create_task(read_all())
        try:
            yield Side(
                publish=lambda _: sender.publish(run, PAYLOAD),
                flood=lambda _: sender.publish(run, PAYLOAD, wait=False),
                receive=lambda _: anext(messages),
                set=lambda number: sender.set(f"key{number % KEYS}", PAYLOAD),
                get=lambda number: sender.get(f"key{number % KEYS}"),
                store=store,
                ask=lambda _: sender.ask(receiver.address, PAYLOAD),
                claim=claim,
                task=task,
            )
        finally:
            reading.cancel()
            await asyncio.wait([reading])


def _listens(server: NatsServer) -> bool:
    url = urlsplit(server.url)
    with socket.socket() as probe:
        return probe.connect_ex((url.hostname, url.port)) == 0


async def _connect(server: NatsServer) -> Client:
    enter_namespace(server)
    require("NATS listens", lambda: _listens(server), TIMEOUT, 0.05)
    return await nats.connect(server.url)


async def _await_jetstream(client: Client) -> None:
    """A new cluster refuses three replicas until it has a leader that knows all servers."""
    # A cluster that takes longer may never form, so the comparison starts a new one.
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            await client.jetstream(timeout=1).add_stream(name="ready", num_replicas=3)
            return
        except nats.errors.Error:
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(0.1)


@asynccontextmanager
async def of_nats(servers: list[NatsServer]) -> AsyncIterator[Side]:
    run, names, arrived = secrets.token_hex(4), itertools.count(), asyncio.Semaphore(0)
    async with await _connect(servers[1]) as sender, await _connect(servers[2]) as receiver:
        await _await_jetstream(sender)
        sending, receiving = sender.jetstream(timeout=TIMEOUT), receiver.jetstream(timeout=TIMEOUT)
        values = await sending.create_key_value(bucket=run, replicas=3)
        for stream in ("mail", "work"):
            await sending.add_stream(
                name=f"{stream}-{run}",
                subjects=[f"{stream}.{run}"],
                num_replicas=3,
                retention=RetentionPolicy.WORK_QUEUE,
            )
        workers = [await receiving.pull_subscribe(f"work.{run}", "all") for _ in range(WORKERS)]

        async def answer(question: Msg) -> None:
            await question.respond(PAYLOAD)

        async def read(_: Msg) -> None:
            arrived.release()

        async def store(_: int) -> None:
            await sending.publish(f"mail.{run}", PAYLOAD)
            await arrived.acquire()

        async def claim(_: int) -> None:
            name = f"claim{next(names)}"
            await values.update(name, b"done", await values.create(name, b"held"))

        async def task(_: int) -> None:
            await sending.publish(f"work.{run}", PAYLOAD)
            worker = workers.pop()
            [message] = await worker.fetch(1, timeout=TIMEOUT)
            await message.ack_sync(timeout=TIMEOUT)
            workers.append(worker)

        messages = await receiver.subscribe(run)
        await receiver.subscribe(f"ask.{run}", cb=answer)
        await receiving.subscribe(f"mail.{run}", cb=read, durable="reader")
        # The other servers have to learn of the subscriptions.
        await receiver.flush()
        await asyncio.sleep(1)
        yield Side(
            publish=lambda _: sender.publish(run, PAYLOAD),
            flood=lambda _: sender.publish(run, PAYLOAD),
            receive=lambda _: messages.next_msg(timeout=TIMEOUT),
            set=lambda number: values.put(f"key{number % KEYS}", PAYLOAD),
            get=lambda number: values.get(f"key{number % KEYS}"),
            store=store,
            ask=lambda _: sender.request(f"ask.{run}", PAYLOAD, timeout=TIMEOUT),
            claim=claim,
            task=task,
        )
