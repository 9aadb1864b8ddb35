"""`work` takes short tasks in lists, and simultaneous calls share a request."""

import asyncio
import contextvars
import ctypes
import signal
import threading
from collections import Counter

import knhk_mesh
import pytest
from conftest import PATIENCE
from knhk_mesh import (
    GiveUp,
    Lost,
    MeshError,
    RetryLater,
    _exchange,
    _lists,
    _merger,
    _task_list,
    _transfers,
)
from knhk_mesh import current_task as task
from knhk_mesh._client import Client
from test_python_functions import TRACE, worker
from test_python_functions import mesh as mesh
from test_python_processes import start as start
from test_python_workers import running, until

# Whatever the machine's load, the first task goes singly, and the next 64 are in one list.
UNTIMED = """
import os, signal
from knhk_mesh import _lists, _task_list
_lists.WORK_AHEAD = _lists.GROWTH = _task_list.BEGIN_WITHIN = 3600
"""
BEGIN_WITHIN = _task_list.BEGIN_WITHIN


@pytest.fixture(autouse=True)
def untimed(monkeypatch):
    monkeypatch.setattr(_lists, "WORK_AHEAD", 3600)
    monkeypatch.setattr(_lists, "GROWTH", 3600)
    monkeypatch.setattr(_task_list, "BEGIN_WITHIN", 3600)
    monkeypatch.setattr(_exchange, "COMMIT_TIME_PER_CALL", 3600)
    monkeypatch.setattr(_exchange, "KEEP_SHARING", 0)
    monkeypatch.setattr(_merger, "BUSY_FOR", 3600)


@pytest.fixture
def posts(monkeypatch):
    """Counts the POST requests of each route."""
    counts, ask = Counter(), Client.ask

    def counted(client, method, path, *arguments, **options):
        counts[path.partition("/")[0]] += method == "POST"
        return ask(client, method, path, *arguments, **options)

    monkeypatch.setattr(Client, "ask", counted)
    return counts


@pytest.fixture(params=["thread", "loop"])
def placed(request):
    """Lets a function of a number run on a thread, or on the event loop."""

    def place(function):
        def on_thread(number: int):
            return function(number)

        async def on_loop(number: int):
            return function(number)

        return on_thread if request.param == "thread" else on_loop

    return place


def add(mesh, count, **options):
    return mesh.add_tasks("q", list(map(str, range(count))), **options)


def ends(mesh, ids):
    return [[it.end for it in mesh.task("q", id).history] for id in ids]


def test_short_tasks_share_requests_and_know_their_task(mesh, placed, posts):
    def describe(number):
        return f"{number} {task().body} {task().id} {task().traceparent[:35]}"

    with knhk_mesh.trace(TRACE):
        ids = add(mesh, 129)
    assert mesh.work("q", placed(describe), until_empty=True) == 129
    assert mesh.results("q") == {id: f"{n} {n} {id} {TRACE[:35]}" for n, id in enumerate(ids)}
    assert posts["tasks"] == 0 and posts["lists"] <= 8


@pytest.mark.parametrize("reason", ["option", "one attempt", "slow"])
def test_tasks_that_go_singly(mesh, posts, monkeypatch, reason):
    if reason == "slow":
        monkeypatch.setattr(_lists, "WORK_AHEAD", 0)
    add(mesh, 5, attempts=1 if reason == "one attempt" else 3)
    assert mesh.work("q", str, until_empty=True, lists=reason != "option") == 5
    assert posts["lists"] == 0


def test_each_task_of_a_list_has_its_own_outcome(mesh, placed):
    calls = Counter()

    def run(number):
        calls[number] += 1
        errors = {3: ValueError("bad"), 7: RetryLater(0), 11: GiveUp("never")}
        if number in errors and calls[number] == 1:
            raise errors[number]
        if number == 15:
            print("noted", file=task().stdout)
        return {19: iter([0] * 20_000), 23: b"\xff", 27: None}.get(number, number)

    ids = add(mesh, 30)
    misfit, long = mesh.add_tasks("q", ["no number", "30" + " " * 40_000])
    assert mesh.work("q", placed(run), until_empty=True) == 30
    assert calls == Counter([*range(31), 3, 7])

    results = {11: None, 19: f"[{','.join('0' * 20_000)}]", 23: b"\xff", 27: ""}
    found = [mesh.task("q", id).result for id in [*ids, long]]
    assert found == [results.get(n, str(n)) for n in range(31)]
    assert ends(mesh, ids[2:5]) == [["done"], ["failed", "done"], ["done"]]
    assert mesh.task("q", ids[3]).attempts == 2
    assert mesh.logs("q", ids[15]).stdout == "noted\n"
    assert "does not fit" in mesh.task("q", misfit).error


def test_a_call_shares_no_result_or_context_with_the_next(mesh):
    buffer, variable = [], contextvars.ContextVar("variable", default=0)

    async def later():
        return [int(task().body)]

    def run(number: int):
        buffer[:] = [number + variable.get()]
        variable.set(100)
        return later() if number == 5 else buffer

    add(mesh, 8)
    mesh.work("q", run, until_empty=True)
    assert list(mesh.results("q").values()) == [f"[{n}]" for n in range(8)]


def test_a_slow_call_holds_up_no_other_task_of_its_list(ada, mesh, placed):
    calls, began, may_end = [], threading.Event(), threading.Event()

    def run(number: int):
        calls.append(number)
        if number == 5:
            _task_list.BEGIN_WITHIN = BEGIN_WITHIN
            began.set()
            may_end.wait(PATIENCE)

    ids = add(mesh, 12)
    with worker(ada, "q", placed(run)), worker_after(began, ada, run):
        until(lambda: len(mesh.tasks("q", "done")) == 11)
        may_end.set()
        mesh.wait_for_tasks("q")
    assert sorted(calls) == list(range(12))
    assert ends(mesh, ids) == [["done"]] * 12


def worker_after(event, machine, function):
    assert event.wait(PATIENCE)
    return worker(machine, "q", function)


def test_no_task_begins_from_its_list_after_a_call_that_held_the_gil(mesh, monkeypatch):
    calls, given_back, send = [], set(), _exchange.send

    def spy(client, queue, request, **query):
        given_back.update(request["give_back"])
        return send(client, queue, request, **query)

    def run(number: int):
        calls.append(number)
        if number == 5:
            _task_list.BEGIN_WITHIN, _lists.WORK_AHEAD = BEGIN_WITHIN, 0
            ctypes.PyDLL(None).usleep(100_000)

    monkeypatch.setattr(_exchange, "send", spy)
    ids = add(mesh, 12)
    assert mesh.work("q", run, until_empty=True) == 12
    assert (calls, len(given_back)) == (list(range(12)), 6)
    assert ends(mesh, ids) == [["done"]] * 12


def test_a_call_of_a_list_is_cancelled_at_its_limit(mesh, monkeypatch, caplog):
    async def fetch(body):
        if body == "silent" and task().number == 1:
            await asyncio.Event().wait()

    monkeypatch.setattr(_task_list, "BEGIN_WITHIN", BEGIN_WITHIN)
    add(mesh, 3)
    id = mesh.add_task("q", "silent", limit=4)
    assert mesh.work("q", fetch, until_empty=True) == 4
    assert mesh.task("q", id).attempts == 2
    assert "time limit" in caplog.text and "in fetch" in caplog.text


def test_a_refused_result_costs_no_other(mesh, caplog):
    ids = add(mesh, 8)

    def run(number: int):
        if number == 5:
            mesh.cancel_task("q", ids[3])

    assert mesh.work("q", run, until_empty=True) == 7
    assert f"{ids[3]} of q has no result" in caplog.text


@pytest.mark.parametrize("lost", [1, 2])
def test_a_lost_answer_repeats_no_call(mesh, monkeypatch, lost):
    calls, answers, send = [], [], _exchange.send

    async def lossy(*arguments, **query):
        answers.append(await send(*arguments, **query))
        if len(answers) == lost:
            raise MeshError("unreachable", "the connection has ended", "")
        return answers[-1]

    monkeypatch.setattr(_exchange, "send", lossy)
    ids = add(mesh, 70)
    assert mesh.work("q", calls.append, until_empty=True) == len(calls) == 70
    assert ends(mesh, ids) == [["done"]] * 70


def signalling(name, options=""):
    return f"""{UNTIMED}
def run(number: int):
    if number == 5:
        signal.raise_signal(signal.{name})
sync.connect().work("q", run, {options})
"""


def test_a_killed_worker_costs_no_task_of_its_list_an_attempt(ada, mesh):
    add(mesh, 12)
    with running(ada, signalling("SIGKILL")) as process:
        assert process.wait(PATIENCE) == -signal.SIGKILL
    assert mesh.work("q", str, until_empty=True) == 11
    assert [it.attempts for it in mesh.tasks("q")] == [1] * 12


@pytest.mark.parametrize(
    ("name", "options", "done"),
    [("SIGTERM", "drain=600", 6), ("SIGTERM", "", 5), ("SIGINT", "", 5)],
)
def test_a_worker_that_stops_keeps_its_results_and_gives_the_rest_back(
    ada, mesh, name, options, done
):
    ids = add(mesh, 12)
    with running(ada, signalling(name, options)) as process:
        process.wait(PATIENCE)
    assert [it.state for it in mesh.tasks("q")] == ["done"] * done + ["waiting"] * (12 - done)
    assert ends(mesh, ids[6:]) == [[]] * 6


def test_max_tasks_counts_the_tasks_of_lists(ada, mesh, start):
    add(mesh, 12)
    module = f"{UNTIMED}\ndef run(_): return os.getpid()"
    assert start(ada, "--max-tasks", "7", "--until-empty", module=module).wait(PATIENCE) == 0
    assert list(Counter(mesh.results("q").values()).values()) == [7, 5]


def test_simultaneous_calls_share_requests_and_keep_their_own_errors(ada, posts):
    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh:
            taken, all_taken = [], asyncio.Event()

            async def serve():
                async with mesh.take("q") as attempt:
                    attempt.result = attempt.body
                    taken.append(attempt.id)
                    if len(taken) == 40:
                        await mesh.cancel_task("q", taken[20])
                        all_taken.set()
                    await all_taken.wait()

            ids = await asyncio.gather(*(mesh.add_task("q", str(n)) for n in range(40)))
            served = await asyncio.gather(*(serve() for _ in ids), return_exceptions=True)
            assert posts["queues"] <= 3 and posts["attempts"] <= 2 and posts["lists"] == 2
            assert [type(it) for it in served if it] == [Lost]
            done = {it.id: it.result for it in await mesh.tasks("q", "done")}
            assert done == {id: str(n) for n, id in enumerate(ids) if id != taken[20]}

            adds = (mesh.add_task("r", "x", attempts=0 if n == 5 else 3) for n in range(8))
            added = await asyncio.gather(*adds, return_exceptions=True)
            assert added.pop(5).code == "usage"
            assert {it.id for it in await mesh.tasks("r")} == set(added)

    asyncio.run(main())


def test_after_a_shared_request_the_first_calls_share_the_next(mesh, posts):
    async def main():
        for _ in range(2):
            posts.clear()
            await asyncio.gather(*(mesh._mesh.add_task("q", "x") for _ in range(20)))

    mesh._loop.call(main)
    assert (len(mesh.tasks("q")), posts["queues"]) == (40, 1)


@pytest.mark.parametrize(
    ("callers", "time_per_call", "expected"),
    [(64, 3600, [64, 32, 32]), (64, -1, [64, 64]), (20, 3600, [20, 20])],
)
def test_many_callers_form_a_pipeline_unless_commits_are_slow(
    monkeypatch, callers, time_per_call, expected
):
    sizes = []

    async def increment(numbers):
        sizes.append(len(numbers))
        return [number + 1 for number in numbers]

    async def call_twice(merger, number):
        return await merger.join("key", increment, await merger.join("key", increment, number))

    async def main():
        merger = _merger.Merger(asyncio.get_running_loop())
        return await asyncio.gather(*(call_twice(merger, number) for number in range(callers)))

    monkeypatch.setattr(_merger, "PIPELINED_TIME_PER_CALL", time_per_call)
    assert asyncio.run(main()) == list(range(2, callers + 2))
    assert sizes == expected


@pytest.mark.parametrize(("calls", "commit_time"), [(6, 3600), (20, 0)])
def test_few_takes_or_slow_commits_keep_the_prefetch(mesh, posts, monkeypatch, calls, commit_time):
    async def serve():
        async with mesh._mesh.take("q"):
            pass

    async def main():
        await serve()
        await asyncio.gather(*(serve() for _ in range(calls)))

    monkeypatch.setattr(_exchange, "COMMIT_TIME_PER_CALL", commit_time)
    add(mesh, calls + 1)
    mesh._loop.call(main)
    assert (len(mesh.results("q")), posts["lists"]) == (calls + 1, 0)


@pytest.mark.parametrize("period", [0, 3600])
def test_few_takes_share_a_request_only_soon_after_many(mesh, posts, monkeypatch, period):
    async def serve():
        async with mesh._mesh.take("q"):
            pass

    async def main():
        await asyncio.gather(*(serve() for _ in range(20)))
        posts.clear()
        await asyncio.gather(*(serve() for _ in range(6)))

    monkeypatch.setattr(_exchange, "KEEP_SHARING", period)
    add(mesh, 26)
    mesh._loop.call(main)
    assert (len(mesh.results("q")), posts["lists"] > 0) == (26, period > 0)


def test_a_take_that_is_cancelled_during_a_shared_request_holds_no_task(ada, mesh, monkeypatch):
    takes, send = [], _exchange.send

    async def late(*arguments, **query):
        takes[-1].cancel()
        await asyncio.wait(takes[-1:])
        return await send(*arguments, **query)

    async def serve(mesh):
        async with mesh.take("q", ttl=3600):
            pass

    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh:
            takes.extend(asyncio.create_task(serve(mesh)) for _ in range(12))
            await asyncio.wait(takes)
            assert takes[-1].cancelled()
            await asyncio.wait_for(serve(mesh), PATIENCE)

    monkeypatch.setattr(_exchange, "send", late)
    add(mesh, 12)
    asyncio.run(main())
    assert [(it.state, it.attempts) for it in mesh.tasks("q")] == [("done", 1)] * 12


def test_prompts_and_answers_travel_in_lists_without_a_transfer(mesh, posts, monkeypatch):
    monkeypatch.delattr(_transfers.IdleConnections, "request")
    prompts = [f"{number} é\n".ljust(6_000, "x") for number in range(65)]
    ids = mesh.add_tasks("q", prompts)
    assert mesh.work("q", lambda body: body[::-1], until_empty=True) == 65

    assert posts["lists"] <= 3 and posts["tasks"] == 0
    assert mesh.results("q") == dict(zip(ids, (it[::-1] for it in prompts), strict=True))
    listed = mesh.tasks("q")[0]
    assert listed.body is None and listed.body_file and listed.result_file


def test_long_payloads_share_a_few_connections(mesh, monkeypatch):
    opened, open = [], _transfers.connect
    monkeypatch.setattr(_transfers, "connect", lambda *it: opened.append(1) or open(*it))
    bodies = [bytes([255, number]) * 300_000 for number in range(30)]
    ids = mesh.add_tasks("q", bodies)
    assert mesh.work("q", lambda body: body[::-1], until_empty=True) == 30

    assert mesh.results("q") == dict(zip(ids, (it[::-1] for it in bodies), strict=True))
    assert len(opened) <= 2 * _transfers.MAX_KEPT
