"""Publishing without waiting, and inbox readers that wait for no commit."""

import asyncio
import signal
import subprocess
import sys

import knhk_mesh
import pytest
from conftest import PATIENCE, ROOT
from knhk_mesh import MeshError, _inbox, _publisher
from knhk_mesh.sync import connect
from test_python import fails, signal_node
from test_python_waiting import pause


def run(main):
    asyncio.run(asyncio.wait_for(main, PATIENCE))


def program(machine, code):
    prelude = "import asyncio, os, knhk_mesh\nfrom knhk_mesh.sync import connect\n"
    env = {**machine.env, "PYTHONPATH": str(ROOT / "clients/python/src")}
    return subprocess.run([sys.executable, "-c", prelude + code], env=env, timeout=PATIENCE)


@pytest.fixture
def prefetches(monkeypatch):
    """A reader counts as fast from its second letter on, however slow the machine is."""
    for name, value in {"FAST_LETTERS": 1, "FAST": PATIENCE, "SLOW": PATIENCE}.items():
        monkeypatch.setattr(_inbox, name, value)


async def fill(mesh, count):
    for number in range(count):
        await mesh.send(mesh.address, str(number))


async def read(letters, count):
    return [int((await anext(letters)).message) for _ in range(count)]


def test_messages_that_do_not_wait_keep_their_order(ada):
    sent = [b"\xff%d" % number for number in range(3_000)] + [b"\xff" * 60_000] * 20

    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh, mesh.subscribe("t") as heard:
            for message in sent:
                await mesh.publish("t", message, wait=False)
            await mesh.publish("t", b"\xfflast")
            assert [(await anext(heard)).message for _ in sent] == sent
            assert (await anext(heard)).message == b"\xfflast"

    run(main())


def test_flush_raises_after_an_unexpected_exception(ada, monkeypatch):
    async def broken(*_):
        raise OSError("too many open files")

    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh:
            await mesh.publish("t", "a", wait=False)
            with pytest.raises(MeshError, match="too many open files") as caught:
                await mesh.flush()
            assert caught.value.details["failed"] == 1

    monkeypatch.setattr(_publisher.Publisher, "_send_batch", broken)
    run(main())


def test_flush_raises_what_failed_and_the_other_messages_arrive(ada):
    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh, mesh.subscribe("t") as heard:
            for topic, message in [("t", "a"), ("t*", "b"), ("t", "x" * 70_000), ("t", "c")]:
                await mesh.publish(topic, message, wait=False)
            with pytest.raises(MeshError) as caught:
                await mesh.flush()
            assert (caught.value.code, caught.value.details["failed"]) == ("topic_name", 2)
            await mesh.flush()
            assert [(await anext(heard)).message for _ in "ac"] == ["a", "c"]

    run(main())
    with fails("topic_name"), connect(data_dir=ada.data_dir) as mesh:
        mesh.publish("t*", "reported at the end", wait=False)


def test_a_full_buffer_blocks_and_a_crash_fails_all_of_it(ada):
    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir, reconnect=0) as mesh:
            pause(ada)
            added = 0

            async def flood():
                nonlocal added
                while True:
                    await mesh.publish("t", "x", wait=False)
                    added += 1

            flooding = asyncio.create_task(flood())
            for _ in range(100):
                await asyncio.sleep(0)
            flooding.cancel()
            assert 0 <= added - _publisher.MAX_MESSAGES <= _publisher.MAX_BATCH
            signal_node(ada, signal.SIGKILL)
            with pytest.raises(MeshError) as caught:
                await mesh.flush()
            assert (caught.value.code, caught.value.details["failed"]) == ("unreachable", added)

    run(main())


@pytest.mark.parametrize(
    "code",
    [
        "mesh = connect()\nfor n in range(600): mesh.publish('t', str(n), wait=False)",
        "async def main():\n mesh = await knhk_mesh.connect()\n"
        " for n in range(600): await mesh.publish('t', str(n), wait=False)\nasyncio.run(main())",
    ],
)
def test_a_program_that_ends_sends_its_buffer(ada, code):
    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh, mesh.subscribe("t") as heard:
            patient = (
                f"knhk_mesh._session.STOP_TIMEOUT = knhk_mesh._process.STOP_TIMEOUT = 60\n{code}"
            )
            assert program(ada, patient).returncode == 0
            assert await read(heard, 600) == list(range(600))

    run(main())


def test_a_reader_that_outlives_its_node_gets_no_finished_letter_twice(ada, prefetches):
    async def main():
        async with knhk_mesh.connect("r", data_dir=ada.data_dir, reconnect=PATIENCE) as mesh:
            await fill(mesh, 30)
            async with mesh.inbox() as letters:
                got = await read(letters, 2)
                while letters._queue.qsize() < 28:
                    await mesh.status()
                # The node learns of none of these removals.
                pause(ada)
                got += await read(letters, 10)
                signal_node(ada, signal.SIGKILL)
                while ada.run("up", "--detach", check=False).returncode:
                    await asyncio.sleep(0.1)
                await mesh.status()
                assert got + await read(letters, 18) == list(range(30))
            async with mesh.inbox(wait=0) as rest:
                assert [letter async for letter in rest] == []

    run(main())


def test_a_reader_that_is_killed_leaves_exactly_the_unfinished_letters(ada):
    with connect("r", data_dir=ada.data_dir) as mesh:
        for number in range(60):
            mesh.send("r@ada", str(number))
        program(
            ada,
            "knhk_mesh._inbox.FAST = knhk_mesh._inbox.SLOW = 60\n"
            "async def main():\n"
            " async with knhk_mesh.connect('r') as mesh, mesh.inbox() as letters:\n"
            "  while (await anext(letters)).message != '40': pass\n"
            "  os.kill(os.getpid(), 9)\n"
            "asyncio.run(main())",
        )
        with mesh.inbox(wait=PATIENCE) as rest:
            assert [int(next(rest).message) for _ in range(20)] == list(range(40, 60))


def test_a_reader_that_becomes_slow_keeps_only_its_letter(ada, prefetches, monkeypatch):
    async def main():
        async with knhk_mesh.connect("r", data_dir=ada.data_dir) as mesh:
            await fill(mesh, 10)
            async with mesh.inbox() as slow:
                assert await read(slow, 2) == [0, 1]
                while slow._queue.qsize() < 8:
                    await mesh.status()
                monkeypatch.setattr(_inbox, "SLOW", 0)
                slow._check_pause()
                async with mesh.inbox() as other:
                    assert await read(other, 7) == list(range(2, 9))
                assert await read(slow, 1) == [9]

    run(main())


def test_a_fast_reader_prefetches_nothing_beside_another_one(ada, prefetches):
    async def main():
        async with knhk_mesh.connect("r", data_dir=ada.data_dir) as mesh:
            await fill(mesh, 8)
            async with mesh.inbox() as one, mesh.inbox() as other:
                assert [(await read(it, 1))[0] for it in [one, other] * 4] == list(range(8))

    run(main())


def test_a_fast_reader_answers_each_question_once(ada, prefetches):
    async def main():
        async with knhk_mesh.connect("r", data_dir=ada.data_dir) as mesh, mesh.inbox() as letters:
            asked = asyncio.gather(*(mesh.ask("r@ada", str(n), PATIENCE) for n in range(300)))
            questions = [await anext(letters) for _ in range(300)]
            for question in questions:
                assert await mesh.reply(question, question.message)
            assert [int(answer.message) for answer in await asked] == list(range(300))

    run(main())
