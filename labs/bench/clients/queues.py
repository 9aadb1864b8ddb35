"""Measures what taking and finishing a task costs on three nodes, while many others wait."""

import argparse
import asyncio
import json
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import knhk_mesh

from labs.harness.node import memory_mb

from . import servers
from .sides import PAYLOAD


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


async def _do_one(worker: knhk_mesh.Mesh, queue: str) -> None:
    async with worker.take(queue) as task:
        task.result = "ok"


def _terms(binary: str, folder: Path) -> list[int]:
    command = [binary, "leaders", "--data-dir", str(folder / "n0"), "-o", "json"]
    return [group["term"] for group in json.loads(subprocess.check_output(command))]


async def cost_of_a_task(folder: Path, waiting: list[int], count: int) -> list[dict[str, float]]:
    """Takes and finishes `count` tasks one by one, while each number of others waits."""
    rows = []
    async with knhk_mesh.connect("worker", data_dir=folder / "n2") as mesh:
        for number in waiting:
            _say(f"{number:,} waiting tasks")
            there = sum(queue.waiting for queue in await mesh.queues())
            await mesh.add_tasks("deep", [PAYLOAD] * (number + count - there))
            delays = []
            for _ in range(count):
                began = time.perf_counter()
                await _do_one(mesh, "deep")
                delays.append(1000 * (time.perf_counter() - began))
            rows.append(
                {"waiting": number, "mean_ms": statistics.mean(delays), "most_ms": max(delays)}
            )
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="a release build of knhk-mesh")
    parser.add_argument("--tasks", type=int, default=10_000, help="the tasks that are timed")
    parser.add_argument("--waiting", type=int, default=100_000, help="compared with a tenth of it")
    parser.add_argument("-o", "--output", choices=["text", "json"], default="text")
    args = parser.parse_args()
    if min(args.tasks, args.waiting) < 1:
        parser.error("--tasks and --waiting are at least 1")
    with tempfile.TemporaryDirectory() as name, servers.mesh(args.binary, Path(name), 3) as pids:
        folder = Path(name)
        before = _terms(args.binary, folder)
        # By default, there are enough tasks that snapshots fall into the time.
        depths = [args.waiting // 10, args.waiting]
        rows = asyncio.run(cost_of_a_task(folder, depths, args.tasks))
        elections = sum(_terms(args.binary, folder)) - sum(before)
        memory = max(memory_mb(pid, "VmHWM") for pid in pids)
    growth = rows[1]["mean_ms"] / rows[0]["mean_ms"]
    if args.output == "json":
        costs = {"depths": rows, "growth": growth}
        print(json.dumps({**costs, "voter_mb": memory, "elections": elections}))
        return
    for row in rows:
        times = f"{row['mean_ms']:.2f} ms on average, {row['most_ms']:.0f} ms at most"
        print(f"take and finish with {row['waiting']:,} waiting: {times}")
    print(f"growth {growth:.2f}, peak memory of a voter {memory:.0f} MB, elections {elections}")


if __name__ == "__main__":
    main()
