"""Measures queues from Python: beside a work queue of JetStream, and with many waiting tasks."""

import argparse
import asyncio
import json
import secrets
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import knhk_mesh
import nats
from nats.js.api import RetentionPolicy

from labs.harness.node import memory_mb

from . import servers
from .beside_nats import per_second
from .sides import PAYLOAD

WORKERS = 64

PROMISES = """\
Each of 64 tasks adds, and then takes and finishes, one task of 256 bytes at a time, and waits for
each confirmation. Both have three replicas. Only knhk-mesh syncs them to disk, and only it confirms
a delivery on a majority and keeps a result."""


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _whole(*rates: float) -> float:
    """The rate of steps that follow each other."""
    return 1 / sum(1 / rate for rate in rates)


async def _do_one(worker: knhk_mesh.Mesh, queue: str) -> None:
    async with worker.take(queue) as task:
        task.result = "ok"


async def rate_of_mesh(folder: Path, count: int) -> float:
    queue = secrets.token_hex(4)
    async with (
        knhk_mesh.connect(f"lead-{queue}", data_dir=folder / "n1") as lead,
        knhk_mesh.connect(f"worker-{queue}", data_dir=folder / "n2") as worker,
    ):
        added = await per_second(lambda _: lead.add_task(queue, PAYLOAD), count, WORKERS)
        done = await per_second(lambda _: _do_one(worker, queue), count, WORKERS)
        if await lead.clear_queue(queue) != count:
            raise SystemExit("not all tasks were done")
        return _whole(added, done)


async def rate_of_nats(urls: list[str], count: int) -> float:
    queue = secrets.token_hex(4)
    async with await nats.connect(urls[1]) as lead, await nats.connect(urls[2]) as worker:
        stream = lead.jetstream()
        work = RetentionPolicy.WORK_QUEUE
        await stream.add_stream(name=queue, subjects=[queue], num_replicas=3, retention=work)
        # A subscription serves one fetch at a time, so each worker has its own.
        idle = [await worker.jetstream().pull_subscribe(queue, "all") for _ in range(WORKERS)]

        async def do_one(_: int) -> None:
            subscription = idle.pop()
            [message] = await subscription.fetch(1, timeout=30)
            await message.ack_sync(timeout=30)
            idle.append(subscription)

        added = await per_second(lambda _: stream.publish(queue, PAYLOAD), count, WORKERS)
        done = await per_second(do_one, count, WORKERS)
        await stream.delete_stream(queue)
        return _whole(added, done)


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
    parser.add_argument("--nats-server", default="nats-server", help="the program of NATS")
    parser.add_argument("--rounds", type=int, default=3, help="the median of so many counts")
    parser.add_argument("--tasks", type=int, default=5_000, help="the tasks of a round")
    parser.add_argument("--waiting", type=int, default=100_000, help="compared with a tenth of it")
    parser.add_argument("-o", "--output", choices=["text", "json"], default="text")
    args = parser.parse_args()
    nats_server = shutil.which(args.nats_server) or shutil.which(args.nats_server, path="/usr/sbin")
    if not nats_server:
        parser.error(f"{args.nats_server} is missing; Debian has it in the package nats-server")
    if min(args.rounds, args.tasks, args.waiting) < 1:
        parser.error("--rounds, --tasks and --waiting are at least 1")
    ours, theirs = [], []
    with tempfile.TemporaryDirectory() as name, servers.mesh(args.binary, Path(name), 3) as pids:
        folder = Path(name)
        with servers.nats(nats_server, folder, 3) as urls:
            # NATS elects the leader of JetStream some seconds after its start.
            time.sleep(10)
            for number in range(args.rounds):
                _say(f"round {number + 1} of {args.rounds}")
                ours.append(asyncio.run(rate_of_mesh(folder, args.tasks)))
                theirs.append(asyncio.run(rate_of_nats(list(urls.values()), args.tasks)))
        before = _terms(args.binary, folder)
        # Four times as many entries as a round has tasks, so that snapshots fall into the time.
        depths = [args.waiting // 10, args.waiting]
        rows = asyncio.run(cost_of_a_task(folder, depths, 2 * args.tasks))
        elections = sum(_terms(args.binary, folder)) - sum(before)
        memory = max(memory_mb(pid, "VmHWM") for pid in pids)
    us, them = statistics.median(ours), statistics.median(theirs)
    growth = rows[1]["mean_ms"] / rows[0]["mean_ms"]
    if args.output == "json":
        rates = {"mesh": us, "nats": them, "ratio": us / them, "depths": rows, "growth": growth}
        print(json.dumps({**rates, "voter_mb": memory, "elections": elections}))
        return
    print(f"tasks a second: knhk-mesh {us:,.0f}, JetStream {them:,.0f}, ratio {us / them:.2f}")
    for row in rows:
        times = f"{row['mean_ms']:.2f} ms on average, {row['most_ms']:.0f} ms at most"
        print(f"take and finish with {row['waiting']:,} waiting: {times}")
    print(f"growth {growth:.2f}, peak memory of a voter {memory:.0f} MB, elections {elections}\n")
    print(PROMISES)


if __name__ == "__main__":
    main()
