"""Answers that do not wait for the node, and lists whose first tasks do not wait for the last."""

import asyncio
import os
import signal

import knhk_mesh
import pytest
from conftest import PATIENCE
from knhk_mesh import MeshError, NewTask, _answers, _client, _payloads, _queues
from test_python import signal_node
from test_python_waiting import pause


def run(main):
    asyncio.run(asyncio.wait_for(main, PATIENCE))


def test_each_asker_gets_its_answer_although_the_block_ends_at_once(ada):
    async def answer(count, is_reading):
        async with knhk_mesh.connect("echo", data_dir=ada.data_dir) as mesh:
            async with mesh.inbox() as letters:
                await mesh.send(mesh.address, "the inbox is open")
                await anext(letters)
                is_reading.set()
                for _ in range(count):
                    letter = await anext(letters)
                    assert await mesh.reply(letter, f"re: {letter.message}", wait=False)

    async def main():
        is_reading = asyncio.Event()
        answering = asyncio.create_task(answer(50, is_reading))
        await is_reading.wait()
        async with knhk_mesh.connect("asker", data_dir=ada.data_dir) as mesh:
            answers = await asyncio.gather(*(mesh.ask("echo", str(it)) for it in range(50)))
        await answering
        assert [it.message for it in answers] == [f"re: {it}" for it in range(50)]

    run(main())


async def a_question(mesh, letters):
    """Returns a question to `mesh` itself, and the task that waits for its answer."""
    await mesh.send(mesh.address, "the inbox is open")
    await anext(letters)
    asking = asyncio.create_task(mesh.ask(mesh.address, "?"))
    return await anext(letters), asking


def test_a_failed_answer_is_logged_and_not_raised(ada, caplog):
    async def main():
        async with knhk_mesh.connect("a", data_dir=ada.data_dir) as mesh, mesh.inbox() as letters:
            question, asking = await a_question(mesh, letters)
            for message in ["x" * (1 << 20), "first", "too late"]:
                assert await mesh.reply(question, message, wait=False)
                await mesh.flush()
            assert (await asking).message == "first"

    run(main())
    assert caplog.text.count("an answer was not sent") == 2


def test_a_node_that_confirms_nothing_holds_up_the_caller(ada, caplog):
    async def main():
        async with knhk_mesh.connect("a", data_dir=ada.data_dir, reconnect=0) as mesh:
            async with mesh.inbox() as letters:
                question, asking = await a_question(mesh, letters)
                await mesh.reply(question, "first")
                await asking

            pause(ada)
            sent = 0

            async def flood():
                nonlocal sent
                while True:
                    await mesh.reply(question, "again", wait=False)
                    sent += 1

            flooding = asyncio.create_task(flood())
            await asyncio.sleep(0)
            flooding.cancel()
            assert sent == _answers.MAX_ANSWERS
            signal_node(ada, signal.SIGKILL)
            await mesh.flush()

    run(main())
    assert caplog.text.count("an answer was not sent") == _answers.MAX_ANSWERS


def test_each_answer_that_times_out_is_logged(ada, caplog, monkeypatch):
    async def main():
        async with knhk_mesh.connect("a", data_dir=ada.data_dir) as mesh:
            async with mesh.inbox() as letters:
                question, asking = await a_question(mesh, letters)
                await mesh.reply(question, "first")
                await asking

            pause(ada)
            with monkeypatch.context() as patch:
                patch.setattr(_client, "TIMEOUT", 0)
                for _ in range(3):
                    await mesh.reply(question, "again", wait=False)
            await mesh.flush()

            signal_node(ada, signal.SIGCONT)
            await mesh.set("key", "value")
            assert await mesh.get("key") == "value"

    run(main())
    assert caplog.text.count("an answer was not sent: the node did not answer in time") == 3


@pytest.fixture
def bodies(monkeypatch):
    """Long bodies that make two chunks."""
    monkeypatch.setattr(_queues, "MAX_GROUP_BYTES", 100_000)
    return [os.urandom(40_000) for _ in range(_queues.PARALLEL_TRANSFERS + 1)]


def test_the_first_tasks_are_added_before_the_last_body_is_uploaded(ada, bodies, monkeypatch):
    store = _payloads.store

    async def fail_last(client, queue, field, raw):
        if raw == bodies[-1]:
            raise MeshError("disk_full", "injected", "")
        return await store(client, queue, field, raw)

    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh:
            with pytest.raises(MeshError) as caught:
                await mesh.add_tasks("plain", bodies)
            added = caught.value.details["added"]
            assert [(await mesh.task("plain", id)).body for id in added] == bodies[:-1]

            with pytest.raises(MeshError) as caught:
                await mesh.add_tasks("named", bodies, batch="b")
            assert caught.value.details["added"] == []

    monkeypatch.setattr(_payloads, "store", fail_last)
    run(main())


@pytest.mark.parametrize("wrong", [NewTask("x", after="one"), object()])
def test_a_wrong_last_task_adds_none(ada, bodies, wrong):
    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh:
            with pytest.raises(TypeError):
                await mesh.add_tasks("q", [*bodies, wrong])
            assert await mesh.queues() == []

    run(main())
