"""Calls that wait for their answers, and the one timer that ends late ones."""

import asyncio
import signal
import threading
import time
from pathlib import Path

import knhk_mesh
from conftest import PATIENCE
from knhk_mesh import _client, _waiting
from test_python import fails, signal_node


def pause(machine):
    """Stops the node, and waits until the signal has reached all of its threads."""
    signal_node(machine, signal.SIGSTOP)
    (link,) = machine.home.glob("knhk-mesh/node-*.sock")
    threads = Path("/proc", link.stem.removeprefix("node-"), "task")
    while any(") T " not in thread.read_text() for thread in threads.glob("*/stat")):
        time.sleep(0.01)


def test_calls_in_a_row_let_other_tasks_run_and_can_be_cancelled(ada):
    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh, mesh.subscribe("t") as heard:

            async def publish_for_ever():
                for number in range(10**9):
                    await mesh.publish("t", str(number))

            publishing = asyncio.create_task(publish_for_ever())
            got = [(await anext(heard)).message for _ in range(500)]
            publishing.cancel()
            await asyncio.wait([publishing])
            assert publishing.cancelled()
            assert got == [str(number) for number in range(500)]

    asyncio.run(main())


def test_a_call_that_waits_notices_a_crash(ada):
    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir, reconnect=0) as mesh:
            await mesh.set("key", "value")
            assert [await mesh.get("key") for _ in range(3)] == ["value"] * 3
            pause(ada)
            threading.Timer(0.1, signal_node, [ada, signal.SIGKILL]).start()
            with fails("unreachable"):
                await mesh.get("key")

    asyncio.run(main())


def test_each_call_ends_at_its_own_deadline(ada, monkeypatch):
    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh:
            pause(ada)
            calls = []
            for timeout in [10 * PATIENCE, 0.2, 0.1]:
                monkeypatch.setattr(_client, "TIMEOUT", timeout)
                calls.append(asyncio.create_task(mesh.get("key")))
                await asyncio.sleep(0)
            try:
                for call in calls[1:]:
                    with fails("timeout"):
                        await asyncio.wait_for(call, PATIENCE)
                assert not calls[0].done()
            finally:
                signal_node(ada, signal.SIGCONT)
            assert await calls[0] is None

    asyncio.run(main())


def test_permits_go_to_waiters_in_order_and_a_cancellation_loses_none():
    async def main():
        permits = _waiting.Permits(1)
        assert permits.try_acquire()
        early, late, third, fourth = [asyncio.create_task(permits.wait()) for _ in range(4)]
        await asyncio.sleep(0)
        early.cancel()
        permits.release()
        late.cancel()
        assert not permits.try_acquire()
        await third
        assert early.cancelled() and late.cancelled() and not fourth.done()
        permits.release()
        await fourth
        permits.release()
        assert [permits.try_acquire(), permits.try_acquire()] == [True, False]

    asyncio.run(asyncio.wait_for(main(), PATIENCE))
