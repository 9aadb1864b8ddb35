"""Measures how much 20 slow tasks in a row delay 10,000 no-ops at four Python workers.

The slow ones take a second each, so the least delay is about 5 s. A worker that kept them all in
its list would add 20 s. The program fails unless each function has run exactly once.
"""

import argparse
import ctypes
import json
import multiprocessing
import os
import statistics
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from functools import partial
from multiprocessing.synchronize import Barrier
from pathlib import Path

from knhk_mesh.sync import Mesh, connect

from labs.bench.clients import servers

WORKERS, SLOW_TASKS = 4, 20
QUEUE = "jobs"
KINDS = {"none": "no slow tasks", "sleep": "they sleep", "gil": "they hold the GIL"}
# The most seconds that the slow tasks may add.
TARGET = 7.0


def run_task(calls: int, body: str) -> str:
    os.write(calls, f"{body}\n".encode())
    if body.startswith("sleep"):
        time.sleep(1)
    if body.startswith("gil"):
        ctypes.PyDLL(None).sleep(1)
    return body


def work(folder: Path, connected: Barrier) -> None:
    calls = os.open(folder / "calls", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    with connect(data_dir=folder / "n0") as mesh:
        connected.wait()
        mesh.work(QUEUE, partial(run_task, calls))


def seconds_of_job(mesh: Mesh, folder: Path, count: int, kind: str) -> float:
    slow = range(count // 2, count // 2 + SLOW_TASKS)
    bodies = [f"{kind if number in slow else 'none'}-{number}" for number in range(count)]
    os.truncate(folder / "calls", 0)

    began = time.monotonic()
    results = list(mesh.map(QUEUE, bodies, timeout=servers.TIMEOUT, progress=False))
    took = time.monotonic() - began

    if results != bodies:
        raise SystemExit(f"{KINDS[kind]}: a result is wrong")
    calls = Counter((folder / "calls").read_text().split())
    if wrong := [body for body in bodies if calls[body] != 1]:
        raise SystemExit(f"{KINDS[kind]}: {wrong[0]} has run {calls[wrong[0]]} times")
    return took


def measure(binary: str, count: int, rounds: int) -> dict[str, float]:
    """Returns the median seconds of each kind."""
    times: dict[str, list[float]] = {kind: [] for kind in KINDS}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.enter_context(servers.mesh(binary, folder, 1))
        context = multiprocessing.get_context("spawn")
        connected = context.Barrier(WORKERS + 1)
        for _ in range(WORKERS):
            worker = context.Process(target=work, args=(folder, connected))
            worker.start()
            stack.callback(worker.kill)
        connected.wait(servers.START_TIMEOUT)

        mesh = stack.enter_context(connect(data_dir=folder / "n0"))
        for _ in range(rounds):
            for kind, title in KINDS.items():
                times[kind].append(seconds_of_job(mesh, folder, count, kind))
                print(f"{title}: {times[kind][-1]:.2f} s", file=sys.stderr)
    return {kind: statistics.median(each) for kind, each in times.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="a release build of knhk-mesh")
    parser.add_argument("--count", type=int, default=10_000, help="tasks in each job")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("-o", "--output", choices=("text", "json"), default="text")
    options = parser.parse_args()
    if options.count < 2 * SLOW_TASKS or options.rounds < 1:
        parser.error(f"it needs at least {2 * SLOW_TASKS} tasks and one round")

    seconds = measure(options.binary, options.count, options.rounds)
    delay = max(seconds.values()) - seconds["none"]
    if options.output == "json":
        print(json.dumps({"seconds": seconds, "delay": delay, "target": TARGET}))
    else:
        for kind, title in KINDS.items():
            print(f"{title:<18} {seconds[kind]:.2f} s")
        print(f"{'largest delay':<18} {delay:.2f} s (target: at most {TARGET:g} s)")
    sys.exit(delay > TARGET)


if __name__ == "__main__":
    main()
