"""A task that hands work to subtasks holds no slot while it waits, and pays for each once."""

import asyncio
import itertools
import secrets
import sys
import threading
from collections import Counter

import pytest
from conftest import PATIENCE
from knhk_mesh import TaskFailed, current_task
from test_python_functions import mesh as mesh
from test_python_processes import start as start

PAID = []
KILLED = """
import os, time
from knhk_mesh import current_task

def run(item):
    if item == "root":
        return current_task().subtasks("q", range(6))
    with open("paid", "a") as paid:
        print(item, file=paid)
    if item == 3 and current_task().number == 1:
        os._exit(1)
    return item
"""


def test_a_tree_of_three_levels_finishes_on_one_slot(mesh):
    starts = Counter()

    def run(path):
        starts[path] += 1
        if len(path) == 3:
            return [path]
        parts = current_task().subtasks("q", [path + it for it in "abc"])
        return [leaf for part in parts for leaf in part]

    root = mesh.submit("q", "", attempts=1)
    mesh.work("q", run, until_empty=True)

    assert root.result() == ["".join(it) for it in itertools.product("abc", repeat=3)]
    assert {(len(path) == 3, count) for path, count in starts.items()} == {(True, 1), (False, 2)}
    assert mesh.task("q", root.id).attempts == 1


def test_equal_items_run_each_whatever_call_has_them(mesh):
    numbers = itertools.count()

    def parent(_):
        task = current_task()
        calls = [task.subtasks("sub", ["x", "x"]), task.subtasks("sub", ["x"])]
        calls.append(task.subtasks("sub", ["x"]))
        return [*calls, task.subtasks("sub", ["x"], batch="again"), task.subtasks("sub", [])]

    root = mesh.submit("q", "")
    mesh.work({"q": parent, "sub": lambda _: next(numbers)}, until_empty=True)
    assert root.result() == [[0, 1], [2], [3], [4], []]


def catches_exceptions(_):
    try:
        return current_task().subtasks("sub", ["a", "b"])
    except Exception:
        return "fallback"


def catches_all(_):
    try:
        return current_task().subtasks("sub", ["a", "b"])
    except BaseException:
        return "fallback"


async def gathers(_):
    calls = [current_task().subtasks("sub", [it]) for it in "ab"]
    return [it[0] for it in await asyncio.gather(*calls, return_exceptions=True)]


async def has_a_task_group(_):
    if sys.version_info < (3, 11):
        return await current_task().subtasks("sub", ["a", "b"])
    async with asyncio.TaskGroup() as group:
        calls = [group.create_task(current_task().subtasks("sub", [it])) for it in "ab"]
    return [it.result()[0] for it in calls]


def has_its_own_loop(body):
    return asyncio.run(gathers(body))


@pytest.mark.parametrize(
    "parent", [catches_exceptions, catches_all, gathers, has_a_task_group, has_its_own_loop]
)
def test_no_handler_of_exceptions_keeps_a_parent_from_waiting(mesh, parent):
    roots = [mesh.submit("q", "", attempts=2) for _ in range(20)]
    stop = threading.Event()

    def serve_subtasks():
        while not stop.is_set():
            mesh.work("sub", str.upper, until_empty=True)
            stop.wait(0.05)

    # With one queue, the worker of the parents takes lists.
    serving = threading.Thread(target=serve_subtasks)
    serving.start()
    try:
        mesh.work("q", parent, until_empty=True)
    finally:
        stop.set()
        serving.join()

    for root in roots:
        assert root.result() == ["A", "B"]
        assert [it.end for it in mesh.task("q", root.id).history] == ["released", "done"]


def saves_a_fallback(_):
    task = current_task()
    if task.checkpoint is None:
        task.save_checkpoint(catches_all(_))
    return task.checkpoint


async def pays_after_gather(_):
    calls = [current_task().subtasks("sub", [it]) for it in "ab"]
    results = await asyncio.gather(*calls, return_exceptions=True)
    PAID.append(results)
    return [it[0] for it in results]


async def has_many_calls(_):
    for step in range(3):
        calls = [current_task().subtasks("sub", [f"{step} {it}"]) for it in range(300)]
        await asyncio.gather(*calls)
    return ["A", "B"]


@pytest.mark.parametrize("parent", [saves_a_fallback, pays_after_gather, has_many_calls])
def test_a_function_goes_on_only_with_its_results(mesh, parent):
    PAID.clear()
    root = mesh.submit("q", "")
    mesh.work({"sub": str.upper, "q": parent}, until_empty=True)
    assert root.result() == ["A", "B"]
    assert PAID in ([], [[["A"], ["B"]]])


async def forgets_await(_):
    return f"combine {current_task().subtasks('sub', [1])}"


def repeats_after_a_checkpoint(_):
    task = current_task()
    for step in range(task.checkpoint or 0, 3):
        task.subtasks("sub", ["review"])
        task.save_checkpoint(step + 1)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize(
    ("parent", "cause"), [(forgets_await, "not awaited"), (repeats_after_a_checkpoint, "`batch`")]
)
def test_a_mistake_that_would_give_a_wrong_result_fails_the_task(mesh, parent, cause):
    root = mesh.submit("q", "")
    mesh.work({"sub": str.upper, "q": parent}, until_empty=True)
    with pytest.raises(TaskFailed, match=cause):
        root.result()


def test_a_wait_for_a_root_names_the_queue_that_lacks_a_worker(mesh):
    root = mesh.submit("q", "")
    with mesh.take("q") as task:
        task.subtasks("typo", [1])
    with pytest.raises(TimeoutError, match="no worker serves the queue typo"):
        root.result(timeout=0)


def test_a_block_of_take_is_left_too(mesh):
    root = mesh.submit("q", "")
    for _ in range(2):
        with mesh.take("q") as task:
            task.result = task.subtasks("sub", [1, 2], returns=float)
        mesh.work("sub", lambda it: it * 2, until_empty=True)
    assert root.result() == [2.0, 4.0]


def test_a_blocking_call_stays_one_under_the_event_loop_of_a_notebook(mesh):
    async def cell():
        with mesh.take("q") as task:
            task.subtasks("sub", ["a", "b"])
        mesh.work({"sub": str.upper, "q": catches_exceptions}, until_empty=True)

    root = mesh.submit("q", "")
    asyncio.run(cell())
    assert root.result() == ["A", "B"]


def test_retrying_a_parent_repeats_only_the_subtasks_that_failed(mesh):
    calls, broken = Counter(), {"b"}

    def sub(item):
        calls[item] += 1
        if item in broken:
            raise OSError("503")
        return item

    def parent(keeps_errors):
        task = current_task()
        results = task.subtasks("sub", ["a", "b"], attempts=1, return_exceptions=keeps_errors)
        return [isinstance(it, TaskFailed) for it in results]

    root = mesh.submit("q", False)
    mesh.work({"q": parent, "sub": sub}, until_empty=True)
    assert mesh.task("q", root.id).attempts == 1
    with pytest.raises(TaskFailed, match="503"):
        root.result()

    broken.clear()
    mesh.retry_task("q", root.id)
    mesh.work({"q": parent, "sub": sub}, until_empty=True)
    assert (root.result(), calls) == ([False, False], {"a": 1, "b": 2})

    broken.add("a")
    tolerant = mesh.submit("q", True)
    mesh.work({"q": parent, "sub": sub}, until_empty=True)
    assert tolerant.result() == [True, False]


def test_the_tree_is_shown_and_cancelling_its_root_cancels_all_of_it(ada, mesh):
    root = mesh.submit("q", "")
    with mesh.take("q") as task:
        task.subtasks("middle", ["m"])
    with mesh.take("middle") as task:
        task.subtasks("leaves", range(5_000))

    waiting = mesh.task("q", root.id)
    assert (waiting.waits_for, waiting.attempts) == ("subtasks", 0)
    assert mesh.task("middle", task.id).parent == f"q/{root.id}"
    shown = ada.run("task", "show", "q", root.id).stdout
    for text in ["waiting for subtasks", f"\n  middle {task.id}", "5000 unfinished", "4990 more"]:
        assert text in shown

    ada.run("task", "cancel", "q", root.id)
    assert {it.name: it.cancelled for it in mesh.queues()} == {"q": 1, "middle": 1, "leaves": 5_000}

    mesh.retry_task("q", root.id)
    assert ada.json("task", "cancel", "leaves", "--all") == {"cancelled": 5_000}


@pytest.mark.parametrize(
    ("item", "cause", "tasks"),
    [
        (lambda depth: depth + 1, "16 levels", 17),
        (lambda _: secrets.token_hex(), "other subtasks at each start", 4),
    ],
)
def test_a_function_that_would_never_end_fails_with_the_cause(mesh, item, cause, tasks):
    def run(body):
        if isinstance(body, int):
            current_task().subtasks("q", [item(body)], attempts=1, stop_if_changed=False)

    root = mesh.submit("q", 0, attempts=1)
    mesh.work("q", run, until_empty=True)

    with pytest.raises(TaskFailed, match=cause):
        root.result()
    assert len(mesh.tasks("q")) == tasks


def test_a_process_that_dies_repeats_only_its_own_call(ada, mesh, start):
    root = mesh.submit("q", "root")
    start(ada, "--no-lists", module=KILLED)
    assert root.result(PATIENCE) == list(range(6))
    assert sorted((ada.home / "paid").read_text().split()) == list("0123345")


def test_a_map_that_waits_for_its_own_slot_names_subtasks(mesh):
    def run(body):
        if body == "parent":
            with pytest.raises(TimeoutError, match=r"no free slot.*subtasks"):
                next(mesh.map("q", ["child"], timeout=1))
            return "warned"

    root = mesh.submit("q", "parent", attempts=1)
    mesh.work("q", run, until_empty=True)
    assert root.result() == "warned"
