"""The same work, as each of the two products does it with its own client and defaults."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import knhk_mesh
import nats
from nats.aio.msg import Msg

PAYLOAD = b"p" * 256

Step = Callable[[int], Awaitable[object]]
"""Does one piece of work, which has this number."""


@dataclass
class Side:
    """A sender at one server, and a receiver at another."""

    publish: Step
    receive: Step
    set: Step
    get: Step
    store: Step
    ask: Step
    claim: Step


@asynccontextmanager
async def of_mesh(folder: Path) -> AsyncIterator[Side]:
    run = secrets.token_hex(4)
    async with (
        knhk_mesh.connect(f"sender-{run}", data_dir=folder / "n1") as sender,
        knhk_mesh.connect(f"receiver-{run}", data_dir=folder / "n2") as receiver,
        receiver.subscribe(run) as messages,
    ):

        async def answer_all() -> None:
            async with receiver.inbox() as questions:
                async for question in questions:
                    await receiver.reply(question, PAYLOAD)

        async def claim(number: int) -> None:
            async with sender.claim(f"{run}/{number}"):
                pass

        # Nobody reads the stored messages, but an agent that is there causes no warnings.
        async with knhk_mesh.connect(f"store-{run}", data_dir=folder / "n2") as store:
            while store.address not in [one.address for one in (await sender.find()).agents]:
                await asyncio.sleep(0.05)
            answering = asyncio.create_task(answer_all())
            yield Side(
                publish=lambda _: sender.publish(run, PAYLOAD),
                receive=lambda _: anext(messages),
                set=lambda number: sender.set(f"key{number}", PAYLOAD),
                get=lambda number: sender.get(f"key{number}"),
                store=lambda _: sender.send(store.address, PAYLOAD),
                ask=lambda _: sender.ask(receiver.address, PAYLOAD),
                claim=claim,
            )
            answering.cancel()
            await asyncio.wait([answering])


@asynccontextmanager
async def of_nats(urls: list[str]) -> AsyncIterator[Side]:
    run = secrets.token_hex(4)
    async with await nats.connect(urls[1]) as sender, await nats.connect(urls[2]) as receiver:
        jetstream = sender.jetstream()
        values = await jetstream.create_key_value(bucket=run, replicas=3)
        await jetstream.add_stream(name=f"mail-{run}", subjects=[f"mail.{run}"], num_replicas=3)

        async def answer(question: Msg) -> None:
            await question.respond(PAYLOAD)

        async def claim(number: int) -> None:
            revision = await values.create(f"claim{number}", b"held")
            await values.update(f"claim{number}", b"done", revision)

        messages = await receiver.subscribe(run)
        await receiver.subscribe(f"ask.{run}", cb=answer)
        # The other servers have to learn of the subscriptions.
        await receiver.flush()
        await asyncio.sleep(1)
        yield Side(
            publish=lambda _: sender.publish(run, PAYLOAD),
            receive=lambda _: messages.next_msg(timeout=10),
            set=lambda number: values.put(f"key{number}", PAYLOAD),
            get=lambda number: values.get(f"key{number}"),
            store=lambda _: jetstream.publish(f"mail.{run}", PAYLOAD),
            ask=lambda _: sender.request(f"ask.{run}", PAYLOAD, timeout=5),
            claim=claim,
        )
