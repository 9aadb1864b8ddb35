"""`work` outlasts its function, its node and a deploy."""

import asyncio
import functools
import signal
import threading
import time
import weakref
from collections.abc import Sequence
from contextlib import contextmanager
from typing import Any

import pytest
from conftest import PATIENCE
from knhk_mesh import GiveUp, RetryLater, TaskFailed, _runner, sync
from test_python import fails
from test_python_functions import mesh as mesh
from test_python_functions import program, worker


def until(is_so):
    deadline = time.monotonic() + PATIENCE
    while not is_so():
        assert time.monotonic() < deadline
        time.sleep(0.05)


@contextmanager
def running(machine, code):
    with program(machine, code) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture
def never(monkeypatch):
    """An event that is set only after the test. Calls count as hung right at their limit."""
    monkeypatch.setattr(_runner, "HUNG_AFTER", 0)
    event = threading.Event()
    yield event
    event.set()


def test_a_hung_call_on_the_main_thread_shows_its_stack_and_is_interrupted(mesh, never, caplog):
    cleaned_up = []

    def fetch(url):
        try:
            return never.wait() if url == "silent" else url
        finally:
            cleaned_up.append(url)

    hung, good = mesh.submit("q", "silent", limit=4, attempts=1), mesh.submit("q", "good")
    assert mesh.work("q", fetch, until_empty=True) == 1
    assert (good.result(), cleaned_up) == ("good", ["silent", "good"])
    with pytest.raises(TaskFailed, match=r"(?s)limit=.*never.wait\(\)"):
        hung.result()
    assert "never.wait()" in caplog.text


def test_hung_threads_are_replaced_up_to_a_bound(mesh, never, monkeypatch):
    monkeypatch.setattr(_runner, "SPARE_THREADS", 1)
    monkeypatch.setattr(_runner, "INTERRUPT_TIMEOUT", 0)
    mesh.submit("q", 0, limit=1, attempts=1)
    good = mesh.submit("q", 1)
    mesh.submit("q", 0, limit=1, attempts=1)
    with pytest.raises(RuntimeError, match="2 threads hang"):
        mesh._loop.call(lambda: mesh._mesh.work("q", lambda it: it or never.wait()))
    assert good.result() == 1


def test_a_hung_input_fails_no_other_of_its_chunk(mesh):
    async def fetch(urls):
        if "silent" in urls:
            await asyncio.Event().wait()
        return urls

    hung, *good = (mesh.submit("q", it, limit=4, attempts=2) for it in ("silent", "a", "b"))
    assert mesh.work("q", fetch, chunk_size=3, until_empty=True) == 2
    assert [it.result() for it in good] == ["a", "b"]
    with pytest.raises(TaskFailed, match="in fetch"):
        hung.result()


def test_a_failed_call_frees_its_locals_before_the_next_one(mesh):
    class Tensor:
        pass

    alive, held = weakref.WeakSet(), []
    errors = [ValueError, GiveUp, lambda: RetryLater(0), SystemExit]

    def allocate():
        tensor = Tensor()
        alive.add(tensor)
        raise KeyError

    def embed(value):
        held.append(len(alive))
        try:
            allocate()
        except KeyError as error:
            if len(held) <= len(errors):
                raise errors[len(held) - 1]() from error
        return value

    for chunk_size in (None, 8):
        held.clear()
        mesh.add_tasks("q", ["text"] * 8, attempts=1)
        mesh.work("q", embed, chunk_size=chunk_size, until_empty=True)
        assert len(held) > len(errors) and not any(held)


def test_chunks_are_full_while_tasks_wait(mesh, monkeypatch):
    # The first two would end each chunk at once, and the others depend on the machine's load.
    for name, time_ in {"LINGER": 0, "MAX_LINGER": 0, "FILL": 60, "MAX_FILL": 60}.items():
        monkeypatch.setattr(f"knhk_mesh._chunks.{name}", time_)
    sizes = []
    mesh.add_tasks("q", ["text"] * 96)
    mesh.work("q", lambda texts: sizes.append(len(texts)) or texts, chunk_size=16, until_empty=True)
    assert sizes[:5] == [16] * 5


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_a_wrapper_of_a_coroutine_function_may_return_or_run_it(mesh):
    async def double(number):
        return 2 * number

    functions = {
        "returns": lambda it: double(it),
        "runs": functools.wraps(double)(lambda it: asyncio.run(double(it))),
        "schedules": functools.wraps(double)(lambda it: asyncio.create_task(double(it))),
    }
    futures = [mesh.submit(queue, 2, attempts=1) for queue in functions]
    mesh.work(functions, until_empty=True)
    assert [it.result() for it in futures] == [4] * 3


def test_a_misfit_waits_for_a_worker_that_has_not_tried_it(ada, mesh):
    def old(number: int):
        return number

    mesh.add_task("q", "keeps the new worker busy")
    with mesh.take("q"), worker(ada, "q", old):
        future = mesh.submit("q", "text", attempts=1)
        until(lambda: mesh.task("q", future.id).error)
        with mesh.take("q", wait=PATIENCE) as task:
            task.result = "new"
    assert future.result() == "new"


def test_a_call_that_holds_the_gil_keeps_its_lease_until_its_process_is_stopped(ada, mesh):
    code = """
import ctypes
sync.connect().work("q", lambda _: ctypes.PyDLL(None).sleep(3600), ttl=6)
"""
    id = mesh.submit("q", 1).id
    with running(ada, code) as process:
        until(lambda: mesh.task("q", id).state == "held")
        with fails("empty"), mesh.take("q", wait=9):
            pass
        assert [it.end for it in mesh.task("q", id).history] == [None]

        process.send_signal(signal.SIGSTOP)
        until(lambda: mesh.task("q", id).history[0].end == "lost")


def test_a_worker_waits_for_its_node_unless_it_has_a_time_to_reconnect(ada, mesh, caplog):
    # This only shortens the default.
    mesh._mesh._client._reconnect = 0
    future = mesh.submit("q", 1)
    with sync.connect(data_dir=ada.data_dir, reconnect=0) as hasty:
        ada.run("down")
        with fails("unreachable"):
            hasty.work("q", str)

    working = mesh._loop.start(lambda: mesh._mesh.work("q", str, until_empty=True))
    until(lambda: "waits for its node" in caplog.text)
    ada.start("up")
    assert (working.result(PATIENCE), future.result()) == (1, "1")


DRAINING = """
import asyncio, knhk_mesh, os, signal, time
def retire(seconds):
    os.kill(os.getpid(), signal.SIGTERM)
    while not knhk_mesh._process.current._drain:
        time.sleep(0.01)
    time.sleep(seconds)
async def main():
    async with knhk_mesh.connect() as mesh:
        return await mesh.work("q", retire, drain=600, concurrency=3)
"""


def test_a_worker_drains_at_sigterm_for_a_limited_time(ada, mesh):
    mesh.submit("q", 0)
    with running(ada, DRAINING + "print(asyncio.run(main()))") as process:
        assert (process.stdout.read(), process.wait()) == (b"1\n", 0)

    mesh.submit("q", 0)
    slow = mesh.submit("q", 3600)
    own = "signal.signal(signal.SIGTERM, lambda *_: print('own'))\n"
    with running(ada, DRAINING + own + "sync.connect().work('q', retire, drain=600)") as process:
        assert (process.stdout.read(), process.wait()) == (b"own\n", 0)

    with running(ada, DRAINING + "sync.connect().work('q', retire, drain=0.2)") as process:
        assert process.wait() == -signal.SIGTERM
    assert [it.state for it in mesh.tasks("q")] == ["done", "done", "waiting"]
    assert [it.end for it in mesh.task("q", slow.id).history] == ["released"]


def test_a_program_that_calls_work_again_after_a_drain_ends(ada, mesh):
    mesh.submit("q", 0)
    with running(ada, DRAINING + "while True: asyncio.run(main())") as process:
        assert process.wait(PATIENCE) == -signal.SIGTERM
    assert [it.state for it in mesh.tasks("q")] == ["done"]


def taking(kind):
    def function(value: kind):
        return value

    return function


def test_a_chunk_size_for_a_function_of_one_body_is_refused(mesh):
    for kind in (list, list[str], Sequence, Any, None):
        assert mesh.work("q", taking(kind), chunk_size=2, until_empty=True) == 0
    with pytest.raises(TypeError, match="gets a list, but"):
        mesh.work("q", taking(str), chunk_size=2, until_empty=True)


def test_a_missing_chunk_size_is_named_for_texts_and_json(mesh):
    for kind, body, is_named in [
        (list[str], "a", True),
        (list[dict], {"a": 1}, True),
        (dict[str, list], {"a": 1}, False),
    ]:
        id = mesh.submit("q", body).id
        mesh.work("q", taking(kind), until_empty=True)
        assert ("without chunk_size" in mesh.task("q", id).error) == is_named
