"""A call gets only its own data, stops when its attempt is lost, and fails no other task."""

import asyncio
import os
from contextlib import suppress
from contextvars import ContextVar

import pytest
from conftest import PATIENCE
from knhk_mesh import TaskFailed
from test_python_functions import mesh as mesh
from test_python_processes import output
from test_python_processes import start as start
from test_python_workers import until

MODULE = """
import asyncio, logging, os, threading, time
print("imported")
is_broken = False

def wait_for(file):
    while not os.path.exists(file):
        time.sleep(0.05)

def run(item):
    global is_broken
    is_broken = is_broken or item == "breaks"
    if is_broken or item == "raises":
        raise RuntimeError("device-side assert")
    if item == "crashes":
        os._exit(1)
    if item == "waits":
        open("waiting", "w").close()
        wait_for("go")
    if item == "runaway":
        try:
            open("running", "w").close()
            wait_for("never")
        finally:
            open("cleaned", "w").close()
    while item == "stubborn":
        try:
            open("running", "w").close()
            wait_for("never")
        except BaseException:
            pass
    return os.getpid()

def run_chunk(items):
    return [run(it) for it in items]

async def run_async(item):
    if item == "slow":
        time.sleep(9)
    if item == "blocks":
        wait_for("waiting")
        wait_for("never")
    while item == "stubborn":
        try:
            open("running", "w").close()
            await asyncio.Event().wait()
        except BaseException:
            pass
    if item == "waits" and not os.path.exists("waiting"):
        open("waiting", "w").close()
        await asyncio.Event().wait()
    return os.getpid()

logging.basicConfig(level="INFO", format="%(message)s")
both = threading.Barrier(2)

def talk(item):
    for _ in range(3):
        both.wait()
        print(item)
    logging.info("logged %s", item)

async def talk_async(item):
    print(item)
    return ""

FUNCTIONS = {"upper": str.upper, "length": len}
"""


def test_no_async_call_sees_the_context_of_an_earlier_one(mesh):
    tenant, seen = ContextVar("tenant", default=None), []

    async def serve(body):
        seen.append((tenant.get(), asyncio.current_task()))
        tenant.set(body)

    for function, lists in [(serve, True), (serve, False), (lambda it: serve(it), True)]:
        mesh.add_tasks("q", ["ada"] * 40)
        mesh.work("q", function, until_empty=True, lists=lists)
    tenants, tasks = zip(*seen, strict=True)
    assert (set(tenants), len(set(tasks))) == ({None}, 120)


def test_a_machine_on_which_every_call_crashes_leaves_its_tasks_to_another(ada, mesh, start):
    mesh.add_task("q", "keeps the sound worker busy")
    with mesh.take("q"):
        first = mesh.submit("q", "crashes")
        start(ada, module=MODULE)
        until(lambda: mesh.task("q", first.id).error)

        # The first task is ready and older, so a worker that had not tried it would take it.
        second = mesh.submit("q", "crashes")
        until(lambda: mesh.task("q", second.id).error)
        assert len(mesh.task("q", first.id).history) == 1


@pytest.mark.parametrize(
    ("target", "options"), [("job:run", []), ("job:run_chunk", ["--chunk-size=8"])]
)
def test_an_input_that_breaks_its_process_fails_alone(ada, mesh, start, target, options):
    items = ["good"] * 3 + ["breaks"] + ["good"] * 20
    mesh.add_tasks("q", items)
    output(start(ada, "--until-empty", *options, module=MODULE, target=target))
    assert [it.state for it in mesh.tasks("q")] == [
        "done" if it == "good" else "failed" for it in items
    ]


def test_the_replacements_back_off_while_all_calls_fail(ada, mesh, start):
    mesh.add_tasks("q", ["raises"] * (3 + 6 + 12 + 23), attempts=1)
    assert output(start(ada, "--until-empty", module=MODULE)).count("imported") == 4


def test_the_attempts_of_one_bad_input_replace_no_process(ada, mesh, start):
    mesh.add_task("q", "raises", attempts=3)
    mesh.add_task("q", "good", delay=5)
    assert output(start(ada, "--until-empty", module=MODULE)).count("imported") == 1


def test_failures_between_successes_replace_no_process(ada, mesh, start):
    mesh.add_tasks("q", ["raises", "raises", "good"] * 10, attempts=1)
    assert output(start(ada, "--until-empty", module=MODULE)).count("imported") == 1


@pytest.mark.parametrize("options", [[], ["--max-tasks=4"]])
def test_a_long_call_neither_delays_a_replacement_nor_is_repeated(ada, mesh, start, options):
    long = mesh.submit("q", "waits")
    start(ada, "--concurrency=2", "--drain=1s", *options, module=MODULE)
    until((ada.home / "waiting").exists)
    mesh.add_tasks("q", ["good" if options else "raises"] * 3, attempts=1)

    replacement = mesh.submit("q", "good").result(PATIENCE)
    (ada.home / "go").touch()
    assert long.result(PATIENCE) != replacement
    assert len(mesh.task("q", long.id).history) == 1


@pytest.mark.parametrize(
    ("target", "options"), [("job:run", []), ("job:run_chunk", ["--chunk-size=2"])]
)
def test_a_cancelled_call_is_interrupted_and_its_process_stays(ada, mesh, start, target, options):
    start(ada, "--ttl=6s", *options, module=MODULE, target=target)
    process = mesh.submit("q", "good").result(PATIENCE)
    runaway = mesh.submit("q", "runaway")
    until((ada.home / "running").exists)

    runaway.cancel()
    until((ada.home / "cleaned").exists)
    assert mesh.submit("q", "good").result(PATIENCE) == process
    with pytest.raises(TaskFailed, match="retry_task"):
        runaway.result()


def is_running(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


@pytest.mark.parametrize("target", ["job:run", "job:run_async"])
def test_a_cancelled_call_that_goes_on_ends_with_its_process(ada, mesh, start, target):
    start(ada, "--ttl=6s", "--concurrency=2", "--drain=1s", module=MODULE, target=target)
    process = mesh.submit("q", "good").result(PATIENCE)
    neighbour, stubborn = mesh.submit("q", "waits", attempts=1), mesh.submit("q", "stubborn")
    until(lambda: (ada.home / "running").exists() and (ada.home / "waiting").exists())

    stubborn.cancel()
    until(lambda: not is_running(process))
    (ada.home / "go").touch()
    assert neighbour.result(PATIENCE) != process


def test_a_call_that_blocks_the_event_loop_costs_its_neighbour_no_attempt(ada, mesh, start):
    neighbour = mesh.submit("q", "waits", limit=25, attempts=1)
    start(ada, "--concurrency=2", module=MODULE, target="job:run_async")
    until((ada.home / "waiting").exists)

    mesh.submit("q", "blocks")
    until(lambda: mesh.task("q", neighbour.id).history[0].end)
    task = mesh.task("q", neighbour.id)
    assert task.history[0].end == "lost" and task.state != "failed"


def test_capture_gives_each_task_its_own_output(ada, mesh, start):
    ids = {it: mesh.submit("q", it).id for it in ("ada", "bob")}
    options = ("--capture", "--concurrency=2", "--until-empty")
    assert "logged ada" in output(start(ada, *options, module=MODULE, target="job:talk"))
    for name, id in ids.items():
        log = mesh.logs("q", id)
        assert (log.stdout, log.stderr) == (f"{name}\n" * 3, f"logged {name}\n")


@pytest.mark.parametrize("captures", [True, False])
def test_output_reaches_the_logs_of_short_tasks_only_with_capture(ada, mesh, start, captures):
    ids = [mesh.submit("q", number).id for number in range(20)]
    options = ["--until-empty", "--capture"] if captures else ["--until-empty"]
    output(start(ada, *options, module=MODULE, target="job:talk_async"))
    for number, id in enumerate(ids):
        assert mesh.logs("q", id).stdout == (f"{number}\n" if captures else "")


def test_the_command_takes_a_mapping_from_queues_to_functions(ada, mesh, start):
    futures = [mesh.submit(queue, "abc") for queue in ("upper", "length")]
    mapping = {"module": MODULE, "target": "job:FUNCTIONS"}
    output(start(ada, "--until-empty", queue="upper,length", **mapping))
    assert [it.result() for it in futures] == ["ABC", 3]
    assert "no function for the queue lower" in output(start(ada, queue="lower", **mapping), 1)


def test_a_blocking_call_without_a_neighbour_is_not_killed_before_its_limit(ada, mesh, start):
    start(ada, "--concurrency", "2", module=MODULE, target="job:run_async")
    pid = mesh.submit("q", "quick").result(PATIENCE)
    slow = mesh.submit("q", "slow", limit=10, attempts=1)

    # A busy machine may make it reach its limit, but its process stays.
    with suppress(TaskFailed):
        slow.result(PATIENCE)
    assert mesh.task("q", slow.id).history[0].end != "lost"
    assert mesh.submit("q", "quick").result(PATIENCE) == pid
