"""Measures tasks of the size of prompts and answers on three nodes. It needs Linux.

full     30,000 tasks with 20 KB in and out, under a budget that holds only some of the payloads.
claims   The delay of claims beside 200 such tasks a second, and beside as many no-ops.
distant  Tasks from all three nodes, 40 and 150 ms apart. It needs namespaces and `/dev/net/tun`.
"""

import argparse
import asyncio
import json
import math
import multiprocessing
import os
import statistics
import subprocess
import sys
import time
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

import knhk_mesh
from knhk_mesh import sync

from labs.bench.comparison import program
from labs.bench.jobs.prose import prose
from labs.harness.line import path
from labs.harness.namespaces import UNSHARE, obstacle
from labs.harness.node import memory_mb

from . import clusters

QUEUE = "prompts"
# The tasks of `full` need about 40 MiB of this without their payloads, which have 1,200 MB.
BUDGET_MIB = 256
TASKS_PER_SECOND = 200


def work(folder: Path, concurrency: int) -> None:
    async def answer(body: str) -> str:
        return body[::-1]

    async def run() -> None:
        async with knhk_mesh.connect(data_dir=folder) as mesh:
            await mesh.work(QUEUE, answer, concurrency=concurrency)

    asyncio.run(run())


def start_workers(stack: ExitStack, nodes: list[clusters.MeshNode], concurrency: int) -> None:
    for node in nodes:
        arguments = (node.data_dir, concurrency)
        worker = multiprocessing.get_context("spawn").Process(target=work, args=arguments)
        worker.start()
        stack.callback(worker.kill)


def report(part: str, **figures: object) -> None:
    print(json.dumps({"part": part, **figures}), flush=True)


def full(binary: str, count: int) -> None:
    with ExitStack() as stack:
        nodes = clusters.start_mesh(stack, binary, [])
        folder = nodes[0].data_dir
        budget = ["task", "budget", "--size-mib", str(BUDGET_MIB), "--data-dir", str(folder)]
        subprocess.run([binary, *budget], check=True, stdout=subprocess.DEVNULL)
        start_workers(stack, nodes, 4)

        mesh = stack.enter_context(sync.connect(data_dir=folder))
        began = time.monotonic()
        bodies = (prose(number, 20_000) for number in range(count))
        results = mesh.map(QUEUE, bodies, batch="job", progress=False)
        for number, result in enumerate(results):
            if result != prose(number, 20_000)[::-1]:
                raise SystemExit(f"the result of task {number} is wrong")
        seconds = time.monotonic() - began

        (counts,) = mesh.queues()
        # A lease that was lost leaves an earlier attempt in the history.
        repeated = sum(len(mesh.task(QUEUE, f"job-{it + 1}").history) > 1 for it in range(count))
        report(
            "full",
            seconds=round(seconds),
            done=counts.done,
            forgotten=counts.forgotten,
            repeated=repeated,
            files=len(list(folder.glob("files/mesh-tasks/*.tree"))),
            peak_mb=[round(memory_mb(node.pid, "VmHWM")) for node in nodes],
        )


def add_steadily(folder: Path, size: int, seconds: float) -> None:
    async def run() -> None:
        count = round(TASKS_PER_SECOND * seconds)
        bodies = [prose(number, size) for number in range(count)]
        async with knhk_mesh.connect(data_dir=folder) as mesh:
            await mesh.add_task("started", "")
            began, adding = time.monotonic(), []
            for number, body in enumerate(bodies):
                await asyncio.sleep(began + number / TASKS_PER_SECOND - time.monotonic())
                adding.append(asyncio.create_task(mesh.add_task(QUEUE, body)))
            await asyncio.gather(*adding)

    asyncio.run(run())


def claim_p99_ms(binary: str, size: int, seconds: float) -> float:
    with ExitStack() as stack:
        nodes = clusters.start_mesh(stack, binary, [])
        start_workers(stack, nodes[1:], 2)
        arguments = (nodes[0].data_dir, size, seconds)
        adder = multiprocessing.get_context("spawn").Process(target=add_steadily, args=arguments)
        adder.start()
        stack.callback(adder.kill)

        mesh = stack.enter_context(sync.connect(data_dir=nodes[1].data_dir))
        with mesh.take("started"):
            pass
        times: list[float] = []
        while adder.is_alive():
            began = time.perf_counter()
            with mesh.claim(f"claim-{len(times)}"):
                times.append(1000 * (time.perf_counter() - began))
            time.sleep(0.005)
        if adder.exitcode:
            raise SystemExit("the tasks could not be added")
        return sorted(times)[math.ceil(0.99 * len(times)) - 1]


def claims(binary: str, rounds: int, seconds: float) -> None:
    runs = [[claim_p99_ms(binary, size, seconds) for size in (10, 20_000)] for _ in range(rounds)]
    noops, prompts = (round(statistics.median(each), 2) for each in zip(*runs, strict=True))
    ratios = [round(long / short, 2) for short, long in runs]
    report("claims", p99_ms_beside_noops=noops, p99_ms_beside_prompts=prompts, ratios=ratios)


async def run_from_all(nodes: list[clusters.MeshNode], first: int, seconds: float) -> float:
    """Each node has 16 tasks of 30 KB under way. Returns how many finish in a second."""
    done = 0

    async def submit(mesh: knhk_mesh.Mesh, numbers: range) -> None:
        nonlocal done
        for number in numbers:
            body = prose(number, 30_000)
            future = await mesh.submit(QUEUE, body)
            if await future.result() != body[::-1]:
                raise SystemExit(f"the result of task {number} is wrong")
            done += 1
            if time.monotonic() > end:
                return

    async with AsyncExitStack() as stack:
        meshes = [
            await stack.enter_async_context(knhk_mesh.connect(data_dir=node.data_dir))
            for node in nodes
        ]
        slots = 16 * len(meshes)
        began = time.monotonic()
        end = began + seconds
        numbers = (range(first + slot, first + 100_000, slots) for slot in range(slots))
        await asyncio.gather(*map(submit, meshes * 16, numbers))
        return done / (time.monotonic() - began)


def added_per_second(mesh: sync.Mesh, first: int, size: int) -> float:
    bodies = [prose(first + number, size) for number in range(100)]
    began = time.monotonic()
    mesh.add_tasks("added", bodies)
    return len(bodies) / (time.monotonic() - began)


def distant(binary: str, rounds: int, seconds: float) -> None:
    machines = clusters.add_machines(0, 0)
    for round_trip_ms in (40, 150):
        for machine in machines:
            machine.line.shape(path(round_trip_ms))

        with ExitStack() as stack:
            nodes = clusters.start_mesh(stack, binary, machines)
            start_workers(stack, nodes, 16)
            mesh = stack.enter_context(sync.connect(data_dir=nodes[1].data_dir))
            # No two bodies are equal, because a node stores equal ones only once.
            firsts = range(0, 1_000_000 * rounds, 1_000_000)
            rates = {
                "added_3kb": [added_per_second(mesh, first, 3_000) for first in firsts],
                "added_6kb": [added_per_second(mesh, first, 6_000) for first in firsts],
                "done_30kb": [asyncio.run(run_from_all(nodes, it, seconds)) for it in firsts],
            }
            medians = {name: round(statistics.median(each), 1) for name, each in rates.items()}
            report("distant", round_trip_ms=round_trip_ms, per_second=medians)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary", type=program, help="a release build of knhk-mesh")
    parser.add_argument("--only", choices=["full", "claims", "distant"])
    parser.add_argument("--tasks", type=int, default=30_000, help="those of `full` (30,000)")
    parser.add_argument("--rounds", type=int, default=3, help="the runs of each figure (3)")
    parser.add_argument("--seconds", type=float, default=10, help="the time of a run (10)")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()

    if args.inside:
        distant(args.binary, args.rounds, args.seconds)
        return
    if args.only in (None, "full"):
        full(args.binary, args.tasks)
    if args.only in (None, "claims"):
        claims(args.binary, args.rounds, args.seconds)
    if args.only in (None, "distant"):
        if why := obstacle(Path(args.binary), shaped=True):
            sys.exit(f"`distant` cannot run, because {why}")
        again = [sys.executable, "-B", "-m", __spec__.name, "--inside", *sys.argv[1:]]
        os.execvp("unshare", [*UNSHARE, "--mount-proc", *again])


if __name__ == "__main__":
    main()
