"""The rows of the comparison, and how each is measured."""

import itertools
import math
import os
import statistics
import time
from collections.abc import Callable
from concurrent import futures
from functools import partial
from pathlib import Path

from labs.bench.comparison import Figure, Row

from . import processes, steps
from .prose import prose
from .system import WORKERS, WORKFLOWS, System, wait_until

# The rows of tasks with prose in and out, and its bytes. From 1 KB on, the sweep doubles them.
PROMPTS = {"6kb": 6_000, "30kb": 30_000}
SWEEP = {f"size-{size}": size for size in [100, *(1_000 << step for step in range(11))]}
# The rows of workflows, and the steps of each.
STEPS = {"workflows": 20, "steps-100": 100, "steps-1000": 1_000}

ROWS = {
    "noop": Row("no-op tasks a second", is_rate=True),
    "map": Row("no-op tasks a second, through `map`", is_rate=True),
    "shell": Row("shell commands a second", is_rate=True),
    "fan": Row("200 tasks and one that joins them, a second", is_rate=True),
    "6kb": Row("tasks with 6 KB in and out, a second", is_rate=True),
    "30kb": Row("tasks with 30 KB in and out, a second", is_rate=True),
    "megabyte": Row("tasks with 1 MB in and out, a second", is_rate=True),
    "workflows": Row("workflows with 20 steps of 2 KB, a second", is_rate=True),
    "steps-100": Row("one run of 100 steps of 2 KB, ms"),
    "steps-1000": Row("one run of 1,000 steps of 2 KB, ms"),
    "trip": Row("round trip of a no-op, ms"),
    "trip-p99": Row("round trip of a no-op, p99, ms"),
    "trip-sleep": Row("round trip of a task of 100 ms, ms"),
    "submit": Row("tasks submitted a second", is_rate=True),
    "backlog-memory": Row("memory while they wait, MB"),
    "kill": Row("from `kill -9` of a worker to the result, s"),
    "start": Row("from an empty folder to the first result, s"),
    "idle-memory": Row("idle memory, MB"),
    **{row: Row(f"sweep: {size:,} bytes, a second", is_rate=True) for row, size in SWEEP.items()},
}

# How many seconds `kill` waits for the second attempt.
FAILOVER_TIMEOUT = 35
# The tasks whose memory is measured, and the most that are submitted: a queue holds a million.
BACKLOG, MAX_BACKLOG = 100_000, 900_000
# The most bytes of the bodies in one list of prose.
MAX_LIST_BYTES = 200_000_000

# Makes the job with this number, and its expected result.
Case = Callable[[int], tuple[str, str]]
# Runs jobs, and returns their results.
Call = Callable[[list[str]], list[str]]


def echo(number: int) -> tuple[str, str]:
    return f"echo:{number}", str(number)


def command(number: int) -> tuple[str, str]:
    return f"echo {number}", f"{number}\n"


def megabyte(_: int) -> tuple[str, str]:
    text = os.urandom(500_000).hex()
    return f"flip:{text}", text[::-1]


def prompt(size: int, number: int) -> tuple[str, str]:
    text = prose(number, size - len("flip:"))
    return f"flip:{text}", text[::-1]


def check(results: list[str], expected: list[str]) -> None:
    if results != expected:
        raise ValueError(f"wrong results: {results!r:.200} instead of {expected!r:.200}")


class Measurement:
    def __init__(self, system: System, scale: float, seconds: float) -> None:
        self.system, self.scale, self.seconds = system, scale, seconds
        # No job is repeated, so no system can answer with an earlier result.
        self.numbers = itertools.count()

    def measure(self, rows: list[str]) -> dict[str, Figure]:
        """Starts the system, and returns at least these rows."""
        if self.system.runs_workflows:
            return self.measure_workflows(rows)

        system, figures = self.system, self.start()
        if "noop" in rows:
            figures["noop"] = self.rate(5_000, echo, system.run_all)
        if "map" in rows:
            figures["map"] = self.rate(5_000, echo, system.map)
        if "trip" in rows or "trip-p99" in rows:
            times = self.trips("echo")
            figures["trip"] = Figure(statistics.median(times), size=len(times))
            figures["trip-p99"] = Figure(times[math.ceil(0.99 * len(times)) - 1], size=len(times))
        if "trip-sleep" in rows:
            # A no-op can be done at the first poll of a client, which hides its interval.
            times = self.trips("sleep")
            figures["trip-sleep"] = Figure(statistics.median(times), size=len(times))
        if "shell" in rows:
            figures["shell"] = self.rate(2_000, command, system.shell)
        if "fan" in rows:
            figures["fan"] = self.rate(200, echo, lambda jobs: system.fan(jobs).split(","))
        if "megabyte" in rows:
            figures["megabyte"] = self.rate(200, megabyte, system.run_all)
        for row, size in (PROMPTS | SWEEP).items():
            if row in rows:
                longest = min(5_000, MAX_LIST_BYTES // size)
                figures[row] = self.rate(longest, partial(prompt, size), system.map)
        if "submit" in rows or "backlog-memory" in rows:
            figures |= self.backlog()
        if "kill" in rows:
            figures["kill"] = self.failover()
        return figures

    def measure_workflows(self, rows: list[str]) -> dict[str, Figure]:
        self.system.start()
        # No row begins before all workers take workflows.
        pids: set[str] = set()
        while len(pids) < WORKERS:
            pids.update(self.system.map([steps.PROBE] * 2 * WORKFLOWS))

        figures = {}
        for row in rows:
            case = partial(steps.case, STEPS[row])
            if row == "workflows":
                figures[row] = self.rate(500, case, self.system.map)
            else:
                figures[row] = self.single_workflows(case)
        return figures

    def single_workflows(self, case: Case) -> Figure:
        """The median milliseconds of a workflow that runs alone. The first is a warm-up."""

        def call(jobs: list[str]) -> list[str]:
            return [self.system.call(jobs[0])]

        self.time_list(1, case, call)
        runs: list[tuple[float, float]] = []
        while not runs or sum(took for took, _ in runs) < self.seconds:
            runs.append(self.time_list(1, case, call))
        times, cpu = zip(*runs, strict=True)
        return Figure(1e3 * statistics.median(times), 1e6 * statistics.mean(cpu), len(runs))

    def start(self) -> dict[str, Figure]:
        began = time.perf_counter()
        self.system.start()
        check(self.system.run_all(["echo:first"]), ["first"])
        took = time.perf_counter() - began

        # No row begins before all workers take tasks.
        pids: set[str] = set()
        while len(pids) < WORKERS:
            pids.update(self.system.run_all(["pid:"] * 4))
        return {"start": Figure(took), "idle-memory": Figure(processes.megabytes())}

    def time_list(self, length: int, case: Case, call: Call) -> tuple[float, float]:
        """Returns the seconds from the submission to all results, and the CPU seconds."""
        self.system.clear()
        jobs, expected = zip(*(case(next(self.numbers)) for _ in range(length)), strict=True)
        cpu, began = processes.cpu_seconds(), time.perf_counter()
        results = call(list(jobs))
        took, cpu = time.perf_counter() - began, processes.cpu_seconds() - cpu
        check(results, list(expected))
        return took, cpu

    def warm_up(self, longest: int, case: Case, call: Call) -> int:
        """Returns the length of a list: `longest`, or what a slow system does in about one run."""
        length = 4
        self.time_list(length, case, call)
        while True:
            took, _ = self.time_list(length, case, call)
            working = max(took - self.system.poll, took / 20)
            fitting = math.ceil(1.2 * length * self.seconds / working)
            if 20 * length >= min(fitting, longest):
                return min(fitting, longest)
            length *= 4

    def rate(self, longest: int, case: Case, call: Call) -> Figure:
        """Runs one list after another, until together they have taken the time of a run."""
        length = self.warm_up(math.ceil(longest * self.scale), case, call)
        tasks, seconds, cpu_seconds = 0, 0.0, 0.0
        while seconds < self.seconds:
            took, cpu = self.time_list(length, case, call)
            tasks += length
            seconds += took
            cpu_seconds += cpu
        return Figure(tasks / seconds, 1e6 * cpu_seconds / tasks, length)

    def trips(self, kind: str) -> list[float]:
        """Returns the milliseconds of single tasks, sorted."""
        self.system.clear()
        times: list[float] = []
        end = time.perf_counter() + self.seconds
        while len(times) < 3 or time.perf_counter() < end:
            began = time.perf_counter()
            result = self.system.call(f"{kind}:{began}")
            times.append(1000 * (time.perf_counter() - began))
            check([result], [str(began)])
        return sorted(times)

    def backlog(self) -> dict[str, Figure]:
        """Submits tasks that never run, because all workers stall."""
        self.system.clear()
        # Ray forgets a result without a handle, so all handles are kept.
        handles: list[object] = []
        while len(list(Path().glob("stall*"))) < WORKERS:
            handles += self.system.submit([f"stall:{Path.cwd()}/stall{len(handles)}"])
            time.sleep(0.2)

        target, memory = min(math.ceil(BACKLOG * self.scale), MAX_BACKLOG), None
        tasks, length, seconds, cpu_seconds = 0, min(50, target), 0.0, 0.0
        while memory is None or (seconds < self.seconds and tasks < MAX_BACKLOG):
            jobs = [f"echo:{tasks + number}" for number in range(length)]
            cpu, began = processes.cpu_seconds(), time.perf_counter()
            handles += self.system.submit(jobs)
            seconds += time.perf_counter() - began
            cpu_seconds += processes.cpu_seconds() - cpu
            tasks += length

            if memory is None and (tasks == target or seconds > 2 * self.seconds):
                memory = Figure(processes.megabytes(), size=tasks)

            # A list takes a second at most, and one of them ends exactly at the target.
            length = min(4 * tasks, math.ceil(tasks / seconds), 10_000)
            if memory is None:
                length = min(length, target - tasks)

        rate = Figure(tasks / seconds, 1e6 * cpu_seconds / tasks, tasks)
        return {"submit": rate, "backlog-memory": memory}

    def failover(self) -> Figure:
        """Kills the worker that runs a task, with its children. The servers go on."""
        mark = Path("stall").absolute()
        handles = self.system.submit([f"stall:{mark}"])
        wait_until("the first attempt has begun", mark.is_symlink)

        # Celery runs the task in a child of its worker, and Ray starts its workers itself.
        holder = int(os.readlink(mark))
        trees = [processes.tree(worker) for worker in self.system.workers]
        processes.kill(next((tree for tree in trees if holder in tree), [holder]))

        began = time.perf_counter()
        results = futures.ThreadPoolExecutor().submit(self.system.collect, handles)
        try:
            check(results.result(FAILOVER_TIMEOUT), [str(mark)])
        except futures.TimeoutError:
            return Figure(math.inf)
        return Figure(time.perf_counter() - began)
