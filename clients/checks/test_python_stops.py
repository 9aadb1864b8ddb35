"""What a chat needs of a worker: a reply to the right question, a quick stop, and no stall."""

import asyncio
import sys
import threading

import knhk_mesh
import pytest
from conftest import PATIENCE
from knhk_mesh import GiveUp, NeedsInput, RetryLater, TaskFailed, _cancellations, current_task, sync
from test_python import fails
from test_python_functions import mesh as mesh
from test_python_functions import worker
from test_python_isolation import MODULE
from test_python_processes import output
from test_python_processes import start as start
from test_python_workers import until

needs_task_groups = pytest.mark.skipif(sys.version_info < (3, 11), reason="needs Python 3.11")
# No renewal is due within the patience of a test.
LONG_LEASE = 9 * PATIENCE
CHAT = """
import asyncio, os
from knhk_mesh import GiveUp
print("imported")

async def run(item):
    if item == "refused":
        raise GiveUp("the provider has refused this prompt")
    if item == "raises":
        raise ValueError(item)
    if item.startswith("long"):
        open(item, "w").close()
        await asyncio.Event().wait()
    return os.getpid()
"""


def test_a_late_reply_answers_no_later_question(mesh):
    mesh.add_task("q", "", id="t")
    with mesh.take("q"):
        raise NeedsInput("Refund?")
    shown = mesh.task("q", "t")
    mesh.reply_to_task("q", "t", "yes")
    with mesh.take("q"):
        raise NeedsInput("Close the account?")

    for fence in (shown.fence, None):
        with fails("conflict"):
            mesh.reply_to_task("q", "t", "of course", fence=fence)
    mesh.reply_to_task("q", "t", "no", fence=mesh.task("q", "t").fence)
    assert [it.text for it in mesh.task("q", "t").replies] == ["yes", "no"]


def test_cancelled_functions_stop_without_a_renewal(ada, mesh, monkeypatch):
    monkeypatch.setattr(_cancellations, "MAX_POLLS_PER_CONNECTION", 2)
    began, stopped = [], []

    async def turn(number):
        began.append(number)
        try:
            await asyncio.Event().wait()
        finally:
            stopped.append(number)

    futures = [mesh.submit("q", number) for number in range(5)]
    with worker(ada, "q", turn, concurrency=5, ttl=LONG_LEASE):
        until(lambda: len(began) == 5)
        for number, future in enumerate(futures):
            assert len(stopped) == number
            future.cancel()
            until(lambda number=number: number in stopped)


def test_a_plain_function_that_has_heard_of_its_cancellation_keeps_its_key(ada, mesh):
    first, second = (mesh.submit("q", it, key="k") for it in ["first", "second"])
    has_heard, may_end = threading.Event(), threading.Event()

    def turn(name):
        if name == "first":
            first.cancel()
            until(lambda: current_task().lost)
            has_heard.set()
            may_end.wait(PATIENCE)
        return may_end.is_set()

    with worker(ada, "q", turn, concurrency=2, ttl=LONG_LEASE):
        assert has_heard.wait(PATIENCE)
        with pytest.raises(TimeoutError, match="has its key"):
            second.result(timeout=1)
        may_end.set()
        assert second.result(PATIENCE) is True


def test_refused_prompts_replace_no_process(ada, mesh, start):
    mesh.add_tasks("q", ["refused"] * 10 + ["good"])
    assert output(start(ada, "--until-empty", module=CHAT)).count("imported") == 1


def test_long_async_calls_delay_no_replacement(ada, mesh, start):
    start(ada, "--concurrency=4", "--drain=1h", module=CHAT)
    processes = {mesh.submit("q", "good").result(PATIENCE)}
    for round in range(2):
        mesh.submit("q", f"long{round}")
        until((ada.home / f"long{round}").exists)
        for _ in range(3):
            with pytest.raises(TaskFailed):
                mesh.submit("q", "raises", attempts=1).result(PATIENCE)

        def is_replaced():
            return mesh.submit("q", "good").result(PATIENCE) not in processes

        until(is_replaced)
        processes.add(mesh.submit("q", "good").result(PATIENCE))


def test_a_long_plain_call_delays_no_replacement(ada, mesh, start):
    mesh.submit("q", "waits")
    start(ada, "--concurrency=2", "--drain=1h", module=MODULE)
    until((ada.home / "waiting").exists)
    mesh.add_tasks("q", ["raises"] * 3, attempts=1)
    assert mesh.submit("q", "good").result(PATIENCE)


async def raise_in_groups(*errors):
    async def fail(error):
        raise error

    async def inner():
        async with asyncio.TaskGroup() as group:
            for error in errors:
                group.create_task(fail(error))

    async with asyncio.TaskGroup() as group:
        group.create_task(inner())
        group.create_task(asyncio.sleep(PATIENCE))


@needs_task_groups
def test_endings_count_inside_exception_groups(ada, mesh):
    errors = {
        "asks": [RetryLater(0), NeedsInput("May I?")],
        "gives-up": [NeedsInput("May I?"), GiveUp("no")],
        "later": [RetryLater(0), RetryLater("1h")],
        "mixed": [NeedsInput("May I?"), ValueError("bad")],
    }

    async def turn(name):
        await raise_in_groups(*errors[name])

    for name in errors:
        mesh.add_task("q", name, id=name, attempts=1)
    with worker(ada, "q", turn):
        until(lambda: mesh.task("q", "mixed").state == "failed")

    tasks = {it.id: it for it in mesh.tasks("q")}
    assert tasks["asks"].question == "May I?"
    assert (tasks["gives-up"].state, tasks["gives-up"].error) == ("failed", "GiveUp: no")
    assert (tasks["later"].state, len(mesh.task("q", "later").history)) == ("waiting", 1)
    assert "ValueError: bad" in tasks["mixed"].error


@needs_task_groups
def test_a_group_of_endings_ends_a_block(ada, mesh):
    async def take():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as client, client.take("q"):
            await raise_in_groups(NeedsInput("May I?"))

    id = mesh.add_task("q", "")
    asyncio.run(take())
    assert mesh.task("q", id).question == "May I?"


def test_any_program_has_the_future_of_a_task(ada, mesh):
    done, open = (mesh.submit("q", it).id for it in ("done", "open"))
    with mesh.take("q") as task:
        task.result = [1, 2]

    with sync.connect("other", data_dir=ada.data_dir) as other:
        other.future("q", done).cancel()
        assert other.future("q", done, returns=tuple[int, int]).result(PATIENCE) == (1, 2)
        future = other.future("q", open)
        assert not future.done()
        future.cancel()
        with pytest.raises(TaskFailed, match="cancelled"):
            future.result(PATIENCE)
        with fails("not_found"):
            other.future("q", "unknown").result(PATIENCE)
