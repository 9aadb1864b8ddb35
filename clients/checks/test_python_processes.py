"""`python -m knhk_mesh work` replaces its processes, and leaves none behind."""

import os
import signal
import subprocess
import sys
from collections import Counter

import pytest
from conftest import PATIENCE, ROOT
from knhk_mesh import TaskFailed, _attempt, _health, _supervisor
from test_python_functions import mesh as mesh
from test_python_workers import until

# The tasks of the job, and how many of them have each fault.
TASKS, OF_EACH = (2_000, 5) if os.environ.get("KNHK_TEST_LARGE") else (100, 1)
ATTEMPTS = 3 if os.environ.get("KNHK_TEST_LARGE") else 1
MODULE = """
import ctypes, os, resource, subprocess, time
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
NUMBER = int(os.environ["KNHK_PROCESS"])

def run(item):
    if item == "hang":
        time.sleep(3600)
    if item == "segfault":
        ctypes.string_at(0)
    if item == "exit":
        os._exit(0)
    if item == "raise":
        raise ValueError("bad input")
    if item == "gil":
        subprocess.Popen(["sleep", "3600"])
        print("holding")
        ctypes.PyDLL(None).sleep(3600)
    if item == "who":
        return [NUMBER, os.getpid()]
    if item == "wait":
        print("waiting")
        while not os.path.exists("go"):
            time.sleep(0.05)
    time.sleep(0.01)
    return item
"""
CAUSES = {
    "hang": ["time limit", "time.sleep(3600)"],
    "segfault": ["SIGSEGV", "in string_at"],
    "exit": ["exited with status 0"],
    "raise": ["ValueError: bad input"],
}


@pytest.fixture
def start(request):
    """Starts the command. Its output ends only when all processes that it has started have."""

    def start(machine, *options, module=MODULE, queue="q", target="job:run"):
        file = machine.home / "job.py"
        if not file.exists():
            file.write_text(module)
        process = subprocess.Popen(
            [sys.executable, "-B", "-m", "knhk_mesh", "work", queue, target, *options],
            env=machine.env | {"PYTHONPATH": str(ROOT / "clients/python/src")},
            cwd=machine.home,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        request.addfinalizer(process.kill)
        return process

    return start


def output(process, status=0):
    text = process.communicate(timeout=PATIENCE)[0]
    assert process.returncode == status, text
    return text


def test_only_bad_inputs_fail_while_both_workers_are_deployed_anew(ada, bob, mesh, start):
    items = list(range(TASKS))
    faults = list(CAUSES) * OF_EACH
    items[10 :: TASKS // len(faults)] = faults
    workers = {machine: start(machine, "--processes", "2") for machine in (ada, bob)}
    until(lambda: len(mesh.workers("q")) == 4)

    # The small window keeps tasks coming until after the deploys.
    options = {"limit": 8, "attempts": ATTEMPTS, "window": TASKS // 4, "timeout": 2 * PATIENCE}
    results = mesh.map("q", items, return_exceptions=True, **options)
    deploys, former = {5: ada, TASKS // 2: bob}, []
    for at, (item, result) in enumerate(zip(items, results, strict=True)):
        if item in CAUSES:
            assert isinstance(result, TaskFailed)
            assert all(part in str(result) for part in CAUSES[item]), str(result)
        else:
            assert result == item

        if machine := deploys.get(at):
            workers[machine].terminate()
            former.append(workers[machine])
            workers[machine] = start(machine, "--processes", "2")

    for process in former:
        output(process)
    until(lambda: len(mesh.workers("q")) == 4)
    for process in workers.values():
        process.terminate()
        output(process)


def test_a_process_knows_its_number_and_is_replaced_after_max_tasks(ada, mesh, start):
    futures = [mesh.submit("q", "who") for _ in range(7)]
    output(start(ada, "--processes=2", "--concurrency=2", "--max-tasks=3", "--until-empty"))
    counts = Counter(tuple(it.result()) for it in futures)
    assert max(counts.values()) <= 3 and {number for number, _ in counts} <= {0, 1}


def test_a_process_that_hangs_with_the_gil_is_replaced(ada, mesh, start):
    mesh.submit("q", "gil", limit=1, attempts=1)
    good = mesh.submit("q", 1)
    text = output(start(ada, "--until-empty"))
    assert "beyond the time limit" in text and 'job.py", line' in text
    assert good.result() == 1


def test_it_drains_at_sigterm(ada, mesh, start):
    future = mesh.submit("q", "wait")
    process = start(ada, "--drain", "10m")
    assert process.stdout.readline() == "waiting\n"
    process.terminate()
    assert "to finish" in process.stdout.readline()
    (ada.home / "go").touch()
    output(process)
    assert future.result(PATIENCE) == "wait"


def test_a_killed_parent_leaves_no_process_and_no_lease(ada, mesh, start):
    id = mesh.submit("q", "gil").id
    process = start(ada, "--ttl", "20m")
    assert process.stdout.readline() == "holding\n"
    process.kill()
    output(process, -signal.SIGKILL)
    until(lambda: mesh.task("q", id).state == "waiting")


@pytest.mark.parametrize(
    ("module", "error"),
    [
        ("import no_such_model", "ModuleNotFoundError: No module named 'no_such_model'"),
        ("import os; os._exit(4)", "during its import: it exited with status 4"),
        ("run = str", "no node listens"),
    ],
)
def test_it_ends_with_the_cause_if_it_cannot_start(machine, start, module, error):
    assert output(start(machine, "--processes", "2", module=module), 1).count(error) == 1


def test_a_replacement_gets_three_tries_to_import(ada, mesh, start):
    mesh.submit("q", 1)
    process = start(ada, "--max-tasks", "1", module="open('once', 'x'); run = str")
    assert output(process, 1).count("FileExistsError") == 3


@pytest.mark.parametrize(
    ("module", "target", "error"),
    [
        ("def run(a, b): pass", "job:run", "cannot be called with one argument"),
        ("class Model: pass", "job:Model", "cannot be called with one argument"),
        ("run = 1", "job:run", "no function"),
        ("", "job:run", "has no attribute 'run'"),
        ("", "jobs.embed:run", "No module named 'jobs'"),
    ],
)
def test_a_wrong_target_is_refused_in_one_line(machine, start, module, target, error):
    (line,) = output(start(machine, module=module, target=target), 1).splitlines()
    assert error in line


def test_a_decorator_may_supply_arguments(ada, mesh, start):
    module = "import functools\nrun = functools.wraps(divmod)(lambda a: divmod(a, 2))"
    future = mesh.submit("q", 7)
    output(start(ada, "--until-empty", module=module, queue="other, q"))
    assert future.result(PATIENCE) == [3, 1]


def test_an_empty_queue_name_is_refused(machine, start):
    assert "is empty" in output(start(machine, queue="q,"), 2)


def test_the_stack_of_a_crash_ends_with_the_function(ada, mesh, start):
    id = mesh.submit("q", "segfault", attempts=1).id
    output(start(ada, "--until-empty"))
    assert mesh.task("q", id).error.endswith(" in run")


def test_a_long_stack_is_cut_between_lines():
    line = '  File "model.py", line 1 in forward'
    short = _supervisor._shorten(f"{line}\n" * 100)
    assert len(short) <= _supervisor.MAX_CAUSE and set(short.splitlines()) == {line}


def test_a_crash_report_keeps_only_the_stacks_of_python():
    stack = 'Current thread 0x01 (most recent call first):\n  File "model.py", line 1 in forward'
    of_c = "Current thread's C stack trace (most recent call first):\n  Binary file"
    modules = "Extension modules: numpy (total: 1)"
    assert _supervisor._shorten(f"{stack}\n\n{of_c}\n\n{modules}") == stack


def test_the_errors_that_workers_of_other_releases_read_keep_their_words():
    assert _attempt.TIME_LIMIT == "the attempt reached its time limit"
    assert _health.REPLACED == "its process was replaced after failures"
