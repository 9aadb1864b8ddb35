"""However a `map` ends, it leaves no unfinished task. A proxy holds back the add at that moment."""

import re
import signal
import subprocess
import sys
import threading
import time

import pytest
from conftest import PATIENCE, ROOT
from holding_proxy import ADD, UPLOAD, WITHDRAW, Proxy
from knhk_mesh import _process, current_task, sync, trace
from test_python import fails
from test_python_functions import TRACE, worker

# Each read waits for the test. So the second item is added by a request of its own.
SYNC = """
import sys, time
from knhk_mesh import sync
def items():
    yield "first"
    print("between", flush=True)
    input()
    yield {second}
mesh = sync.connect()
results = mesh.map("q", items())
for result in results:
    sys.stdin.readline()
    print("ready", flush=True)
    {end}
"""
ASYNC = """
import asyncio, sys, time
from knhk_mesh import connect
async def main():
    mesh = await connect()
    results = mesh.map("q", ["a", "b"])
    reading = asyncio.ensure_future(anext(results))
    await asyncio.to_thread(input)
    print("ready", flush=True)
    {end}
async def cancel_repeatedly(task):
    while task.cancel():
        await asyncio.sleep(0)
asyncio.run(main())
"""
# This skips the cleanup at the exit, so the map has to be complete before.
VANISH = "import os; os._exit(0)"


@pytest.fixture
def mesh(ada):
    with sync.connect(data_dir=ada.data_dir) as mesh:
        yield mesh


@pytest.fixture
def proxy(ada):
    with Proxy(ada.home / "proxy.sock", ada.data_dir / "control.sock") as proxy:
        threading.Thread(target=proxy.serve_forever, args=[0.05], daemon=True).start()
        yield proxy
        proxy.shutdown()


@pytest.fixture
def start(ada, proxy, request):
    """A function that starts a program, which reaches the node through the proxy."""

    def start(code):
        env = ada.env | {
            "PYTHONPATH": str(ROOT / "clients/python/src"),
            "KNHK_MESH_CONTROL_SOCKET": proxy.server_address,
        }
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        process = subprocess.Popen([sys.executable, "-B", "-c", code], env=env, text=True, **pipes)
        request.addfinalizer(process.kill)
        return process

    return start


def go_on(process):
    print(file=process.stdin, flush=True)


def finish(process, status):
    """Lets a program end, with a signal if `status` is negative. Returns its standard error."""
    go_on(process)
    assert process.stdout.readline() == "ready\n", process.stderr.read()
    if status < 0:
        process.send_signal(-status)
    _, errors = process.communicate(timeout=PATIENCE)
    assert process.returncode == status, errors
    return errors


def states(mesh):
    return [it.state for it in mesh.tasks("q")]


@pytest.fixture
def adding(start, proxy, mesh):
    """A function that starts `SYNC`, and returns when its second add is held."""

    def adding(end, second="'second'", wanted=b'-2","body'):
        proxy.wanted = wanted
        process = start(SYNC.format(end=end, second=second))
        assert process.stdout.readline() == "between\n"
        with mesh.take("q"):
            pass
        go_on(process)
        proxy.wait()
        return process

    return adding


SIGNALS = {
    it.name: ("time.sleep(3600)", -it) for it in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
}
SYNC_ENDS = {
    "break": ("break", 0),
    "close": (f"results.close(); {VANISH}", 0),
    "disconnect": (f"mesh.close(); {VANISH}", 0),
    "exception": ("raise KeyError", 1),
    "exit": ("sys.exit(3)", 3),
    **SIGNALS,
}
ASYNC_ENDS = {
    "return": ("return", 0),
    "cancel": (f"reading.cancel(); await asyncio.wait([reading]); {VANISH}", 0),
    "cancel_repeatedly": ("await cancel_repeatedly(reading)", 0),
    "timeout": ("await asyncio.wait_for(reading, 0)", 1),
    "disconnect": (f"await mesh.close(); {VANISH}", 0),
    "exit": ("sys.exit(3)", 3),
    **SIGNALS,
    "SIGINT": ("await reading", -signal.SIGINT),
}


@pytest.mark.parametrize("name", SYNC_ENDS)
def test_an_add_that_arrives_after_the_end_of_a_map_adds_nothing(adding, proxy, mesh, name):
    end, status = SYNC_ENDS[name]
    errors = finish(adding(end), status)
    proxy.deliver()
    assert states(mesh) == ["cancelled"]
    assert "task cancel" not in errors


@pytest.mark.parametrize("name", ASYNC_ENDS)
def test_an_add_that_arrives_after_the_end_of_an_async_map_adds_nothing(start, proxy, mesh, name):
    end, status = ASYNC_ENDS[name]
    process = start(ASYNC.format(end=end))
    proxy.wait()
    errors = finish(process, status)
    proxy.deliver()
    assert set(states(mesh)) == {"cancelled"}
    assert "task cancel" not in errors


def test_an_add_that_is_answered_during_the_end_leaves_no_task_at_all(adding, proxy, mesh):
    process = adding("break")

    def deliver_before_the_repetition(request):
        if ADD in request:
            proxy.deliver()

    proxy.before = deliver_before_the_repetition
    assert finish(process, 0) == ""
    assert states(mesh) == []


def test_a_refused_add_raises_its_error_without_a_warning(mesh, caplog):
    for queue, attempts in (("q", 0), ("no name!", 1)):
        with fails("usage"):
            list(mesh.map(queue, [1], attempts=attempts))
    assert caplog.text == ""


def test_the_tasks_of_a_map_continue_its_trace(ada, mesh):
    with worker(ada, "q", lambda _: current_task().traceparent), trace(TRACE):
        (parent,) = mesh.map("q", [1])
    assert TRACE.split("-")[1] in parent


def test_an_add_that_was_retried_does_not_bring_back_a_finished_task(adding, proxy, mesh):
    process = adding("pass")
    proxy.disconnect()
    with mesh.take("q"):
        pass
    finish(process, 0)
    proxy.deliver()
    assert states(mesh) == ["done"]


def test_a_late_add_of_a_long_body_adds_nothing(adding, proxy, mesh):
    finish(adding("break", second="'x' * 99_999"), 0)
    proxy.deliver()
    assert states(mesh) == ["cancelled"]


def test_a_map_that_ends_during_an_upload_leaves_no_task(adding, mesh):
    assert finish(adding("break", second="'x' * 99_999", wanted=UPLOAD), 0) == ""
    assert states(mesh) == []


def test_the_exit_waits_for_a_node_that_answers_slowly(adding, proxy, mesh):
    process = adding("break")

    def delay(request):
        # The end takes at least three requests, which together exceed the limit for other leases.
        if ADD in request or WITHDRAW in request:
            time.sleep(_process.STOP_TIMEOUT / 2)

    proxy.before = delay
    finish(process, 0)
    proxy.deliver()
    assert states(mesh) == ["cancelled"]


def test_without_an_answer_a_program_ends_and_says_how_to_cancel(adding, proxy, ada, mesh):
    process, has_ended = adding("break"), threading.Event()

    def drop_withdrawals(request):
        if WITHDRAW in request:
            has_ended.wait(PATIENCE)
            raise ConnectionAbortedError

    proxy.before = drop_withdrawals
    errors = finish(process, 0)
    has_ended.set()
    proxy.deliver()
    assert states(mesh)[-1] == "waiting"
    command = re.search("did not answer in time; `knhk-mesh (.*)` stops them", errors)
    ada.run(*command[1].split())
    assert states(mesh)[-1] == "cancelled"
