"""Measures three nodes beside three NATS servers with JetStream, from Python, in one run."""

import argparse
import asyncio
import itertools
import json
import os
import shutil
import statistics
import subprocess
import sys
import time
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import NamedTuple

from labs.harness.namespaces import UNSHARE, obstacle

from . import clusters, sides
from .sides import Side, Step

# The delay of a sync and the round trip between two servers, in milliseconds.
CONDITIONS = {"loopback": (0, 0), "slow-disk": (10, 0), "distant": (0, 40)}
# A rate counts only after a warm-up, so that a burst that cannot be sustained does not show.
WARM_UP, LONG_WARM_UP, COUNTED = 1.0, 3.0, 2.0
BURST = 500
# A delay is the median of so many calls, or of those in so many seconds.
SAMPLES, SAMPLING = 200, 4.0
LOCAL_READ = "get a second"

PROMISES = """\
The two promise different things:
  publish   Neither waits for its server during the flood. knhk-mesh signs each message, and tells
            a subscriber of each gap.
  set, stored message
            NATS answers when two of three servers have the write in memory or in their page cache.
            knhk-mesh answers after a sync of one disk, and copies the write to others meanwhile.
  get       NATS asks the leader of the bucket. knhk-mesh reads the copy of its own node, which
            may be behind. The mean leaves this row out.
  claim, task
            Both need a majority. Only knhk-mesh syncs there, and only its claims expire.
  all       Only knhk-mesh encrypts its links here, and only it verifies who wrote a value."""


class Figure(NamedTuple):
    value: float
    # The CPU time of the client and all servers for one call. A delay has none.
    cpu_us: float | None = None


class Row(NamedTuple):
    work: str
    mesh: float
    nats: float
    ratio: float
    mesh_cpu_us: float | None
    nats_cpu_us: float | None


def cpu_seconds(pids: list[int]) -> float:
    stats = [Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split() for pid in pids]
    ticks = sum(int(fields[11]) + int(fields[12]) for fields in stats)
    return time.process_time() + ticks / os.sysconf("SC_CLK_TCK")


async def per_second(step: Step, count: int, tasks: int = 1) -> float:
    numbers = iter(range(count))

    async def work() -> None:
        for number in numbers:
            await step(number)

    began = time.perf_counter()
    await asyncio.gather(*(work() for _ in range(tasks)))
    return count / (time.perf_counter() - began)


async def sustained(
    step: Step, pids: list[int], tasks: int = 1, warm_up: float = WARM_UP, calls: int = 1
) -> Figure:
    """Returns the calls a second after the warm-up. One step makes `calls` of them."""
    numbers, done = itertools.count(), 0

    async def work(until: float) -> None:
        nonlocal done
        while True:
            await step(next(numbers))
            done += calls
            if time.perf_counter() >= until:
                return

    for seconds in (warm_up, COUNTED):
        began, cpu, done = time.perf_counter(), cpu_seconds(pids), 0
        await asyncio.gather(*(work(began + seconds) for _ in range(tasks)))
    return Figure(done / (time.perf_counter() - began), 1e6 * (cpu_seconds(pids) - cpu) / done)


async def delay_ms(*steps: Step) -> Figure:
    """Returns the median time of the steps, each time after a pause in which all is idle."""
    delays: list[float] = []
    end = time.perf_counter() + SAMPLING
    while len(delays) < SAMPLES and time.perf_counter() < end:
        await asyncio.sleep(0.005)
        began = time.perf_counter()
        for step in steps:
            await step(len(delays))
        delays.append(1000 * (time.perf_counter() - began))
    return Figure(statistics.median(delays))


async def measure(opened: AbstractAsyncContextManager[Side], pids: list[int]) -> dict[str, Figure]:
    async with opened as side:

        async def burst(_: int) -> None:
            await asyncio.gather(per_second(side.flood, BURST), per_second(side.receive, BURST))

        return {
            "publish to subscriber, ms": await delay_ms(side.publish, side.receive),
            "question and answer, ms": await delay_ms(side.ask),
            "claim and done, ms": await delay_ms(side.claim),
            "task: add, take, finish, ms": await delay_ms(side.task),
            "messages delivered a second": await sustained(burst, pids, calls=BURST),
            "questions a second, 64 at once": await sustained(side.ask, pids, 64),
            "set a second, one at a time": await sustained(side.set, pids, 1, LONG_WARM_UP),
            "set a second, 64 at once": await sustained(side.set, pids, 64),
            "stored messages a second, 64 at once": await sustained(side.store, pids, 64),
            "claims a second, 64 at once": await sustained(side.claim, pids, 64),
            "tasks a second, 64 at once": await sustained(side.task, pids, 64),
            LOCAL_READ: await sustained(side.get, pids),
        }


def median(figures: list[Figure]) -> Figure:
    costs = [figure.cpu_us for figure in figures if figure.cpu_us is not None]
    value = statistics.median(figure.value for figure in figures)
    return Figure(value, statistics.median(costs) if costs else None)


def compare(binary: str, nats_server: str, rounds: int, condition: str) -> list[Row]:
    ours, theirs = [], []
    with clusters.start(binary, nats_server, *CONDITIONS[condition]) as (nodes, servers):
        # NATS elects the leader of JetStream some seconds after its start.
        time.sleep(10)
        for number in range(rounds):
            print(f"{condition}: round {number + 1} of {rounds}", file=sys.stderr)
            ours.append(asyncio.run(measure(sides.of_mesh(nodes), [it.pid for it in nodes])))
            theirs.append(asyncio.run(measure(sides.of_nats(servers), [it.pid for it in servers])))
    rows = []
    for work in ours[0]:
        us, them = (median([one[work] for one in side]) for side in (ours, theirs))
        ratio = them.value / us.value if work.endswith("ms") else us.value / them.value
        rows.append(Row(work, us.value, them.value, ratio, us.cpu_us, them.cpu_us))
    return rows


def report(condition: str, rows: list[Row], output: str) -> None:
    ratios = [row.ratio for row in rows if row.work != LOCAL_READ]
    mean, worst = statistics.geometric_mean(ratios), min(ratios)
    if output == "json":
        table = {"condition": condition, "rows": [row._asdict() for row in rows]}
        print(json.dumps({**table, "geometric_mean": mean, "worst": worst}))
        return
    sync_ms, round_trip_ms = CONDITIONS[condition]
    print(f"\n{condition}: {sync_ms} ms more for a sync, {round_trip_ms} ms more for a round trip")
    print(f"{'work':<38}{'knhk-mesh':>10}{'NATS':>10}{'ratio':>8}   CPU us a call")
    for work, us, them, ratio, our_cpu, their_cpu in rows:
        digits = 2 if work.endswith("ms") else 0
        cpu = "" if our_cpu is None else f"   {our_cpu:,.0f} / {their_cpu:,.0f}"
        print(f"{work:<38}{us:>10,.{digits}f}{them:>10,.{digits}f}{ratio:>8.2f}{cpu}")
    print(f"Geometric mean {mean:.2f}, worst {worst:.2f}. Above 1, knhk-mesh is ahead.", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="a release build of knhk-mesh")
    parser.add_argument("--nats-server", default="nats-server", help="the program of NATS")
    parser.add_argument("--rounds", type=int, default=3, help="the median of so many counts")
    parser.add_argument("--condition", choices=list(CONDITIONS), help="only this one of the three")
    parser.add_argument("-o", "--output", choices=["text", "json"], default="text")
    parser.add_argument("--inside", choices=list(CONDITIONS), help=argparse.SUPPRESS)
    args = parser.parse_args()
    nats_server = shutil.which(args.nats_server) or shutil.which(args.nats_server, path="/usr/sbin")
    if not nats_server:
        parser.error(f"{args.nats_server} is missing; Debian has it in the package nats-server")
    if args.rounds < 1:
        parser.error("--rounds is at least 1")
    for condition in (
        [args.inside or args.condition] if args.inside or args.condition else CONDITIONS
    ):
        if args.inside or condition == "loopback":
            report(
                condition, compare(args.binary, nats_server, args.rounds, condition), args.output
            )
        elif why := obstacle(Path(args.binary), shaped=True):
            sys.exit(f"`{condition}` cannot run, because {why}; `--condition loopback` can")
        else:
            inside = [
                sys.executable,
                "-B",
                "-m",
                __spec__.name,
                *sys.argv[1:],
                "--inside",
                condition,
            ]
            if code := subprocess.run([*UNSHARE, "--mount-proc", *inside]).returncode:
                sys.exit(code)
    if args.output == "text" and not args.inside:
        print(f"\n{PROMISES}")


if __name__ == "__main__":
    main()
