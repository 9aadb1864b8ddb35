"""Functions as tasks: `work`, `map` and `submit`, and how a worker says why it stopped."""

import asyncio
import itertools
import logging
import re
import signal
import subprocess
import sys
import threading
import time
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass

import knhk_mesh
import pytest
from conftest import PATIENCE, ROOT
from knhk_mesh import GiveUp, NeedsInput, RetryLater, TaskFailed, WaitTimeout, current_task, sync
from pydantic import BaseModel
from test_python import eventually, fails

TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


@dataclass
class Point:
    x: int
    y: int


class Length(BaseModel):
    squared: int


@pytest.fixture
def mesh(ada):
    with sync.connect(data_dir=ada.data_dir) as mesh:
        yield mesh


@contextmanager
def worker(machine, *arguments, **options):
    """Runs `work` on a thread for as long as the block lasts."""

    async def main():
        async with knhk_mesh.connect("worker", data_dir=machine.data_dir) as mesh:
            await mesh.work(*arguments, **options)

    def run():
        with suppress(asyncio.CancelledError):
            loop.run_until_complete(task)

    loop = asyncio.new_event_loop()
    task, thread = loop.create_task(main()), threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        loop.call_soon_threadsafe(task.cancel)
        thread.join()
        loop.close()


def program(machine, code):
    env = machine.env | {"PYTHONPATH": str(ROOT / "clients/python/src")}
    line = [sys.executable, "-B", "-c", f"from knhk_mesh import sync\n{code}"]
    return subprocess.Popen(line, env=env, stdout=subprocess.PIPE)


def test_values_keep_their_types(ada, mesh):
    values = ["1", 1, b"1", b"\xff", None, "", {"a": [1.5, True]}, "x" * 99_999, [0] * 50_000]
    with worker(ada, "q", lambda it: [it] if it is None else it):
        assert list(mesh.map("q", values)) == [[None] if it is None else it for it in values]
    assert mesh.tasks("q") == []
    with pytest.raises(TypeError, match="no text, bytes, JSON"):
        mesh.submit("q", object())
    for call in (mesh.add_tasks, mesh.map):
        with pytest.raises(TypeError, match="mapping"):
            call("q", {"a": 1})


def test_annotations_decode_the_argument_and_a_misfit_is_not_retried(ada, mesh):
    async def length(point: Point) -> Length:
        return Length(squared=point.x**2 + point.y**2)

    with worker(ada, "q", length):
        assert mesh.submit("q", Point(3, 4), returns=Length).result(PATIENCE) == Length(squared=25)
        misfit = mesh.submit("q", {"x": 1})
        with pytest.raises(TaskFailed, match="does not fit"):
            misfit.result(PATIENCE)
        assert mesh.task("q", misfit.id).attempts == 1
        ada.run("task", "add", "q", '{"x": 1, "y": 2}', "--id", "shell")
        mesh.wait_for_tasks("q")
        assert mesh.task("q", "shell").result == '{"squared":5}'


def test_a_failure_has_its_remote_traceback_and_ends_no_worker(ada, mesh):
    def invert(number):
        return sys.exit(3) if number is None else 1 / number

    with worker(ada, "q", invert, concurrency=2):
        results = list(mesh.map("q", [1, 0, None, 2], attempts=1, return_exceptions=True))
        assert results[::3] == [1, 0.5]
        assert "in invert" in results[1].traceback and "SystemExit" in str(results[2])
        with pytest.raises(TaskFailed, match="ZeroDivisionError") as raised:
            list(mesh.map("q", [1, 0, 2], attempts=1))
    assert mesh.task("q", raised.value.id).state == "failed"


@pytest.mark.parametrize("failure", ["task", "result", "item"])
def test_a_failed_item_leaves_the_other_results_for_a_second_run(ada, mesh, failure):
    calls = []

    def size(item):
        calls.append(item)
        return "many" if item == "result" else len(item) // (item != "task")

    items = [set("abcdef"), *map(str, range(8))]
    with worker(ada, "q", size):
        with pytest.raises((TaskFailed, ValueError, TypeError)) as raised:
            last = object() if failure == "item" else failure
            list(mesh.map("q", [*items, last], attempts=1, returns=int))

        told = str(raised.value) + "".join(getattr(raised.value, "__notes__", []))
        batch = re.search("batch='(.*?)'", told)[1]
        calls.clear()
        assert list(mesh.map("q", items, batch=batch)) == [6] + [1] * 8
    assert calls == []


def test_a_long_map_keeps_only_a_window_of_finished_tasks(ada, mesh):
    with worker(ada, "q", str), closing(mesh.map("q", range(40), window=4)) as results:
        assert list(itertools.islice(results, 39))[-1] == "38"
        eventually(lambda: len(mesh.tasks("q")) == 4 + 1)


def test_a_checkpoint_is_the_same_in_the_attempt_that_saves_it(mesh):
    mesh.add_task("q", "x")
    with mesh.take("q") as task:
        task.save_checkpoint({"seen": (1, 2), "at": Point(1, 2)})
        with pytest.raises(TypeError, match=r"`pages` has a key.*str\(key\)"):
            task.save_checkpoint({"pages": {1: "done"}})
        assert task.checkpoint == {"seen": [1, 2], "at": {"x": 1, "y": 2}}


def test_the_error_of_a_task_has_no_terminal_escapes(ada, mesh):
    def shout(_):
        raise GiveUp("\x1b[2J")

    with worker(ada, "q", shout), pytest.raises(TaskFailed) as raised:
        mesh.submit("q", 1).result(PATIENCE)
    assert "\\x1b[2J" in str(raised.value) and "\x1b" not in str(raised.value)


def test_maps_form_a_lazy_pipeline_and_leave_nothing_when_abandoned(ada, mesh):
    source = itertools.count()
    with worker(ada, {"a": lambda n: n + 1, "b": lambda n: 2 * n}):
        first = mesh.map("a", source, window=8)
        second = mesh.map("b", first, window=8)
        assert list(itertools.islice(second, 50)) == [2 * (n + 1) for n in range(50)]
        second.close()
        first.close()
    assert next(source) <= 50 + 2 * 8 + 2
    assert mesh.tasks("a") == mesh.tasks("b") == []


def test_an_async_map_reads_an_async_source_and_raises_its_error_last(ada):
    async def source():
        for number in range(600):
            yield number
        raise KeyError("source")

    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh:
            working = asyncio.create_task(mesh.work("q", str, concurrency=4))
            got = []
            with pytest.raises(KeyError):
                async for result in mesh.map("q", source()):
                    got.append(result)
            working.cancel()
            assert got == list(map(str, range(600)))

    asyncio.run(main())


def test_a_second_run_of_a_batch_does_only_what_is_missing(ada, mesh):
    calls = []

    def flaky(number):
        calls.append(number)
        if calls.count(2) == 1 and number == 2:
            raise GiveUp("not now")
        return -number

    with worker(ada, "q", flaky):
        first = list(mesh.map("q", range(4), batch="b", return_exceptions=True))
        assert "GiveUp: not now" in str(first[2])
        assert list(mesh.map("q", range(5), batch="b")) == [0, -1, -2, -3, -4]
        with fails("conflict"):
            list(mesh.map("q", ["other"], batch="b"))
    assert sorted(calls) == [0, 1, 2, 2, 3, 4]
    assert [it.state for it in mesh.tasks("q")] == ["done"] * 5


def test_a_corrected_item_replaces_only_a_task_without_a_result(ada, mesh):
    calls = []

    def shout(text):
        calls.append(text)
        if text == "bad":
            raise GiveUp("too long")
        return text.upper()

    with worker(ada, "q", shout):
        list(mesh.map("q", ["7", "bad", "c"], batch="b", return_exceptions=True))
        with pytest.raises(knhk_mesh.MeshError, match="b-3 with another item"):
            list(mesh.map("q", ["7", "c", "d"], batch="b"))
        assert [it.state for it in mesh.tasks("q")] == ["done", "failed", "done"]
        assert list(mesh.map("q", ["7", "good", "c"], batch="b")) == ["7", "GOOD", "C"]
        with fails("conflict"):
            list(mesh.map("q", [7], batch="b"))
    assert sorted(calls) == ["7", "bad", "c", "good"]
    assert ada.run("task", "results", "q").stdout.split() == ["7", "C", "GOOD"]


def test_common_mistakes_are_named(mesh):
    for call in (lambda: mesh.map(len, ["a"]), lambda: mesh.submit(len, "a")):
        with pytest.raises(TypeError, match="the name of a queue"):
            call()
    with pytest.raises(TypeError, match="pass queues and a function"):
        mesh.work(len, "q")
    with pytest.raises(TypeError, match="base64"):
        mesh.submit("q", {"image": b"\xff"})

    def lengths(texts: list[str]):
        return list(map(len, texts))

    future = mesh.submit("q", "a", weight=1.25)
    assert mesh.task("q", future.id).weight == 2
    mesh.work("q", lengths, until_empty=True)
    with pytest.raises(TaskFailed, match="without chunk_size"):
        future.result(PATIENCE)


def test_one_bad_input_fails_no_other_of_its_chunk(mesh):
    sizes = []

    def lengths(texts: list[str]):
        sizes.append(len(texts))
        return [1 // len(it) for it in texts]

    futures = [mesh.submit("q", "" if n == 5 else "x", attempts=1) for n in range(16)]
    assert mesh.work("q", lengths, chunk_size=8, until_empty=True) == 15
    assert max(sizes) <= 8
    assert [it.id for it in mesh.tasks("q", state="failed")] == [futures[5].id]


def test_a_chunk_is_repeated_with_unchanged_inputs_and_has_to_give_a_list(mesh):
    def count(items):
        for item in items:
            item["n"] += 1
        return [item["n"] // item["d"] for item in items]

    futures = [mesh.submit("q", {"n": 0, "d": d}, attempts=1) for d in (1, 1, 0, 1)]
    mesh.work("q", count, chunk_size=4, until_empty=True)
    assert [futures[at].result() for at in (0, 1, 3)] == [1, 1, 1]
    mesh.submit("sets", "a", attempts=1)
    assert mesh.work("sets", set, chunk_size=4, until_empty=True) == 0


def test_a_batch_goes_on_when_its_map_ends(mesh, caplog):
    with pytest.raises(WaitTimeout):
        list(mesh.map("q", [1], batch="b", timeout=0.5))
    assert "task cancel q --batch b" in caplog.text
    assert mesh.work("q", str, until_empty=True) == len(mesh.tasks("q"))


def test_a_timeout_names_its_cause(mesh):
    future = mesh.submit("q", 1)
    waits = [future.result, lambda timeout: mesh.wait_for_tasks("q", timeout=timeout)]
    for wait in [*waits, lambda timeout: list(mesh.map("q", [1], timeout=timeout))]:
        with pytest.raises(WaitTimeout, match="no worker serves the queue q"):
            wait(timeout=1)
    assert mesh.throttle("q", concurrency=0).throttle.concurrency == 0
    with pytest.raises(TimeoutError, match="is paused"):
        future.result(0)
    future.cancel()
    with pytest.raises(TaskFailed, match="cancelled"):
        future.result()


def test_a_timeout_names_the_voter_that_is_offline(machines):
    ada, bob, options = machines(), machines(), ["--detach", "--bind", "127.0.0.1:0"]
    ada.run("up", "--always-on", "--name", "ada", *options)
    bob.run("join", ada.json("invite")["invitation"], *options)
    with sync.connect(data_dir=bob.data_dir) as mesh:
        future = mesh.submit("q", 1)
        ada.run("down")
        deadline = time.monotonic() + PATIENCE
        while "no_majority" not in str(mesh.status()):
            assert time.monotonic() < deadline
            time.sleep(0.1)
        with pytest.raises(WaitTimeout, match="tasks and claims are stopped"):
            future.result(0)


def test_retry_later_costs_no_attempt_and_can_hold_the_queue(mesh):
    def count(_):
        if (seen := current_task().checkpoint or 0) < 3:
            raise RetryLater(0, checkpoint=seen + 1)
        return seen

    future = mesh.submit("q", "x", attempts=1)
    assert mesh.work("q", count, until_empty=True) == 1
    assert future.result(PATIENCE) == 3
    mesh.add_tasks("held", ["a", "b"])
    with mesh.take("held"):
        raise RetryLater("5m", hold_queue=True) from OSError("rate limit")
    assert mesh.task("held", mesh.tasks("held")[0].id).history[0].error.endswith("rate limit")
    with pytest.raises(WaitTimeout, match="has told the queue held to retry later"):
        mesh.wait_for_tasks("held", timeout=0)
    with pytest.raises(knhk_mesh.Empty), mesh.take("held", wait=0):
        pass
    assert mesh.throttle("held", lift_hold=True).hold is None
    with mesh.take("held") as task:
        assert task.body == "b"


def test_a_question_and_a_checkpoint_outlast_a_restart_of_all_nodes(ada, bob, caplog):
    plan = {"steps": ["build"] * 9_000}

    def deploy(target):
        task = current_task()
        if not task.replies:
            raise NeedsInput(f"Deploy {target}?", checkpoint=plan)
        return [task.checkpoint == plan, task.replies[-1].text, task.number]

    with sync.connect(data_dir=bob.data_dir) as mesh, caplog.at_level(logging.WARNING):
        future = mesh.submit("q", "v2", id="a", attempts=1)
        mesh.add_task("q", "v3", id="b", after=["a"])
        assert mesh.work("q", deploy, until_empty=True) == 0
        assert "a asks 'Deploy v2?'" in caplog.text
        for command in (["down"], ["up", "--detach"]):
            for machine in (ada, bob):
                machine.run(*command)
        task = mesh.task("q", "a")
        assert (task.state, task.question, task.waits_for) == ("waiting", "Deploy v2?", "input")
        mesh.reply_to_task("q", "a", "yes")
        with fails("conflict"):
            mesh.reply_to_task("q", "b", "no question")
        assert mesh.work("q", deploy, until_empty=True) == 1
        assert future.result(PATIENCE) == [True, "yes", 1]


def test_a_worker_prefers_its_first_queue_and_continues_the_trace(mesh):
    mesh.add_tasks("cpu", ["c1", "c2"])
    with knhk_mesh.trace(TRACE):
        mesh.add_task("gpu", "g")
    order = []

    def note(body):
        order.append(body)
        mesh.add_task("children", body, id=body)

    assert mesh.work(["gpu", "cpu"], note, until_empty=True) == 3
    assert order == ["g", "c1", "c2"]
    assert TRACE.split("-")[1] in mesh.task("children", "g").traceparent
    assert mesh.task("children", "c1").traceparent is None


def test_the_task_of_a_killed_worker_is_free_long_before_its_lease_ends(ada, mesh):
    code = """
import time
def stall(_):
    print("working", flush=True)
    time.sleep(3600)
sync.connect().work("q", stall, ttl="20m")
"""
    future = mesh.submit("q", 7)
    with program(ada, code) as process:
        assert process.stdout.readline() == b"working\n"
        process.send_signal(signal.SIGKILL)
    with worker(ada, "q", lambda n: n + 1):
        assert future.result(PATIENCE) == 8
    assert [it.end for it in mesh.task("q", future.id).history] == ["lost", "done"]


def test_a_program_that_ends_in_a_map_cancels_its_tasks(ada, mesh):
    code = """
results = sync.connect().map("q", range(1000))
print(next(results))
"""
    with program(ada, code) as process:
        with mesh.take("q") as task:
            task.result = {"got": task.value}
        assert process.stdout.read() == b"{'got': 0}\n"
    assert mesh.tasks("q") == []


def test_a_repeated_signal_does_not_keep_a_map_from_cancelling(ada, mesh):
    with program(ada, 'list(sync.connect().map("q", range(100)))') as process:
        with mesh.take("q"):
            pass
        while process.poll() is None:
            process.send_signal(signal.SIGHUP)
            time.sleep(0.001)
    assert (process.returncode, mesh.tasks("q")) == (-signal.SIGHUP, [])
