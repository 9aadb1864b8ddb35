"""Results compose: pipelines with failures, futures, and what a waiting `map` says."""

import asyncio
import concurrent.futures
import gc
import logging
import queue
from logging.handlers import QueueHandler

import knhk_mesh
import numpy
import pytest
from conftest import PATIENCE
from knhk_mesh import (
    GiveUp,
    TaskFailed,
    WaitTimeout,
    _client,
    _completions,
    _queues,
    _stragglers,
    sync,
)
from pydantic import ValidationError
from test_python import fails
from test_python_functions import mesh as mesh
from test_python_functions import worker


def only_odd(number):
    if number % 2 == 0:
        raise GiveUp(f"{number} is even")
    return number


def shown(outcomes):
    return [type(it) if isinstance(it, Exception) else it for it in outcomes]


@pytest.mark.parametrize("window", [1, 100])
def test_a_failure_keeps_its_position_in_a_pipeline(ada, mesh, window):
    items, options = [0, 1, 1.5, object(), 3, 4], {"return_exceptions": True, "window": window}
    expected = [TaskFailed, "1", ValidationError, TypeError, "3", TaskFailed]

    def pipeline(mesh):
        return mesh.map("b", mesh.map("a", items, returns=int, **options), **options)

    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh:
            return [it async for it in pipeline(mesh)]

    with worker(ada, {"a": only_odd, "b": str}):
        assert shown(pipeline(mesh)) == shown(asyncio.run(main())) == expected
        assert mesh.tasks("a") == mesh.tasks("b") == []
        strict = mesh.map("b", mesh.map("a", [1, 2], **options))
        assert next(strict) == "1"
        with pytest.raises(TaskFailed, match="2 is even"):
            next(strict)


def test_a_batch_leaves_the_id_of_a_failed_item_for_its_next_run(ada, mesh):
    with worker(ada, "q", str):
        first = mesh.map("q", [1, KeyError(), 3], batch="b", return_exceptions=True)
        assert shown(first) == ["1", KeyError, "3"]
        assert list(mesh.map("q", [1, 2, 3], batch="b")) == ["1", "2", "3"]
    assert [it.id for it in mesh.tasks("q")] == ["b-1", "b-3", "b-2"]


def test_futures_come_as_they_finish(mesh):
    slow, fast, gone = (mesh.submit(name, 1) for name in ("slow", "fast", "gone"))
    completed = sync.as_completed([slow, fast, gone, fast])
    mesh.work("fast", str, until_empty=True)
    assert (slow.done(), fast.done()) == (False, True)
    assert next(completed) is fast and fast.result() == "1"
    with pytest.raises(WaitTimeout, match=f"{slow.id} is unfinished"):
        list(sync.as_completed([slow], timeout=0))
    with pytest.raises(AttributeError, match="sync.as_completed"):
        list(concurrent.futures.as_completed([slow]))

    gone.cancel()
    assert next(completed) is gone and gone.done()
    mesh.clear_queue("gone")
    assert list(sync.as_completed([gone])) == [gone]
    with fails("not_found"):
        gone.result()
    mesh.work("slow", str, until_empty=True)
    assert list(completed) == [slow]


def test_a_future_can_be_awaited(ada):
    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh:
            slow, fast = await mesh.submit("slow", 1), await mesh.submit("fast", 2)
            with pytest.raises(TypeError, match="await future.done"):
                bool(slow.done())
            with pytest.raises(WaitTimeout):
                await anext(knhk_mesh.as_completed([slow], timeout=0))

            completed = knhk_mesh.as_completed([slow, fast])
            await mesh.work("fast", str, until_empty=True)
            assert await anext(completed) is fast
            assert (await slow.done(), await fast.done()) == (False, True)
            await mesh.work("slow", str, until_empty=True)
            assert [await it async for it in completed] == ["1"]
            assert await asyncio.gather(slow, fast) == ["1", "2"]

    asyncio.run(main())


def test_many_futures_share_one_wait_which_outlasts_a_restart(ada, monkeypatch):
    open_waits, wait = [], _client.Client.wait

    async def counted(client, *arguments, **query):
        open_waits.append(client._open_waits)
        return await wait(client, *arguments, **query)

    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir, reconnect=PATIENCE) as mesh:
            futures = await asyncio.gather(*(mesh.submit("q", n) for n in range(200)))
            await futures[198].cancel()
            waits = list(map(asyncio.ensure_future, futures))
            with fails("cancelled"):
                await waits[198]
            for command in (["down"], ["up", "--detach"]):
                await asyncio.to_thread(ada.run, *command)
            await futures[196].cancel()
            with fails("cancelled"):
                await waits[196]

            await mesh.work("q", only_odd, concurrency=8, until_empty=True)
            return await asyncio.gather(*waits, return_exceptions=True)

    monkeypatch.setattr(_client.Client, "wait", counted)
    assert shown(asyncio.run(main())) == [n if n % 2 else TaskFailed for n in range(200)]
    assert max(open_waits) < _client.MAX_WAITS


@pytest.mark.parametrize("has_other_task", [False, True])
def test_a_shared_wait_notices_that_its_task_has_vanished(ada, monkeypatch, has_other_task):
    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh:
            if has_other_task:
                await mesh.submit("q", 0)
            gone, probe = await mesh.submit("q", 1), await mesh.submit("q", 2)
            waiting = asyncio.ensure_future(gone)
            await probe.cancel()
            with fails("cancelled"):
                await probe
            await _queues.withdraw(mesh._client, "q", [gone.id], forget=True)
            with fails("not_found"):
                await asyncio.wait_for(waiting, PATIENCE)

    monkeypatch.setattr(_completions, "MAX_OWN_POLLS", 0)
    for module in (_client, _completions):
        monkeypatch.setattr(module, "LONG_POLL", 1)
    asyncio.run(main())


def test_a_map_names_its_straggler(ada, mesh, monkeypatch):
    records = queue.SimpleQueue()

    def hold_first(number):
        while number == 0:
            if "the map has waited" in (text := records.get(timeout=PATIENCE).getMessage()):
                return text

    monkeypatch.setattr(_stragglers, "FIRST_CHECK", 0.1)
    monkeypatch.setattr(logging.getLogger("knhk_mesh"), "handlers", [QueueHandler(records)])
    with worker(ada, "q", hold_first, concurrency=2):
        warning, *_ = mesh.map("q", range(5), batch="b")
    assert "the task b-1, which runs at worker@ada" in warning


def test_a_map_that_nobody_reads_warns(mesh, caplog):
    assert list(mesh.map("read", [])) == []
    mesh.map("unread", [1])
    gc.collect()
    assert "the map of unread has added no task" in caplog.text
    assert "the map of read" not in caplog.text


def test_a_pipeline_keeps_a_dtype_with_returns(ada, mesh):
    def dtype_of(array: numpy.ndarray):
        return array.dtype.name

    with worker(ada, {"embed": lambda size: numpy.ones(size, "float32"), "index": dtype_of}):
        for returns, dtype in [(numpy.ndarray, "float32"), (None, "float64")]:
            assert list(mesh.map("index", mesh.map("embed", [2], returns=returns))) == [dtype]


def test_a_future_shows_its_task(mesh):
    future = mesh.submit("q", 1, id="first")
    assert repr(future) == repr(future._future) == "<Future of the task first of q>"


def test_a_negative_option_is_named(mesh):
    for name in ("limit", "delay", "attempts"):
        with pytest.raises(knhk_mesh.MeshError, match=f"{name}=-1 is negative") as raised:
            mesh.submit("q", 1, **{name: -1})
        assert raised.value.code == "usage"


def test_a_refused_map_does_not_warn_that_nobody_read_it(mesh, caplog):
    with pytest.raises(TypeError, match="not iterable"):
        mesh.map("refused", 5)
    gc.collect()
    assert "the map of refused" not in caplog.text
