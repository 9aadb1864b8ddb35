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
from contextlib import AbstractAsyncContextManager, ExitStack
from functools import partial
from pathlib import Path

import nats.errors

from labs.bench import comparison
from labs.bench.comparison import Comparison, Figure, Row
from labs.faults.machines import Machine
from labs.harness.namespaces import UNSHARE, obstacle
from labs.harness.waiting import Failed

from . import clusters, servers, sides
from .sides import Side, Step

# The delay of a sync and the round trip between two servers, in milliseconds.
CONDITIONS = {"loopback": (0, 0), "slow-disk": (10, 0), "distant": (0, 40)}
SYSTEMS = ["nats", "knhk", "nats-sync"]
ROWS = {
    "publish": Row("publish to subscriber, ms"),
    "question": Row("question and answer, ms"),
    "claim": Row("claim and done, ms"),
    "task": Row("task: add, take, finish, ms"),
    "messages": Row("messages delivered a second", is_rate=True),
    "questions-64": Row("questions a second, 64 at once", is_rate=True),
    "set": Row("set a second, one at a time", is_rate=True),
    "set-64": Row("set a second, 64 at once", is_rate=True),
    "stored-64": Row("stored messages a second, 64 at once", is_rate=True),
    "claims-64": Row("claims a second, 64 at once", is_rate=True),
    "tasks-64": Row("tasks a second, 64 at once", is_rate=True),
    "get": Row("get a second", is_rate=True),
}
# A rate counts only after a warm-up, so that a burst that cannot be sustained does not show.
# These are shares of the time of a run.
WARM_UP, LONG_WARM_UP = 0.2, 0.6
BURST = 500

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
  all       Only knhk-mesh encrypts its links here, and only it verifies who wrote a value.
The servers of nats-sync also sync each write to a stream."""


def cpu_seconds(pids: list[int]) -> float:
    stats = [Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split() for pid in pids]
    ticks = sum(int(fields[11]) + int(fields[12]) for fields in stats)
    return time.process_time() + ticks / os.sysconf("SC_CLK_TCK")


async def repeat(step: Step, count: int, tasks: int = 1) -> None:
    numbers = iter(range(count))

    async def work() -> None:
        for number in numbers:
            await step(number)

    await asyncio.gather(*(work() for _ in range(tasks)))


async def sustained(
    pids: list[int],
    seconds: float,
    step: Step,
    tasks: int = 1,
    warm_up: float = WARM_UP,
    calls: int = 1,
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

    for duration in (warm_up * seconds, seconds):
        began, cpu, done = time.perf_counter(), cpu_seconds(pids), 0
        await asyncio.gather(*(work(began + duration) for _ in range(tasks)))
    return Figure(done / (time.perf_counter() - began), 1e6 * (cpu_seconds(pids) - cpu) / done)


async def delay_ms(seconds: float, *steps: Step) -> Figure:
    """Returns the median time of the steps, each time after a pause in which all is idle."""
    delays: list[float] = []
    end = time.perf_counter() + seconds
    while not delays or time.perf_counter() < end:
        await asyncio.sleep(0.005)
        began = time.perf_counter()
        for step in steps:
            await step(len(delays))
        delays.append(1000 * (time.perf_counter() - began))
    return Figure(statistics.median(delays))


async def burst(side: Side, _: int) -> None:
    await asyncio.gather(repeat(side.flood, BURST), repeat(side.receive, BURST))


async def measure(
    opened: AbstractAsyncContextManager[Side], pids: list[int], rows: list[str], seconds: float
) -> dict[str, Figure]:
    delay, rate = partial(delay_ms, seconds), partial(sustained, pids, seconds)
    async with opened as side:
        measurements = {
            "publish": partial(delay, side.publish, side.receive),
            "question": partial(delay, side.ask),
            "claim": partial(delay, side.claim),
            "task": partial(delay, side.task),
            "messages": partial(rate, partial(burst, side), calls=BURST),
            "questions-64": partial(rate, side.ask, 64),
            "set": partial(rate, side.set, warm_up=LONG_WARM_UP),
            "set-64": partial(rate, side.set, 64),
            "stored-64": partial(rate, side.store, 64),
            "claims-64": partial(rate, side.claim, 64),
            "tasks-64": partial(rate, side.task, 64),
            "get": partial(rate, side.get),
        }
        if "get" in rows:
            await repeat(side.set, sides.KEYS, 64)
        return {row: await measurements[row]() for row in ROWS if row in rows}


def run(args: argparse.Namespace, system: str, machines: list[Machine]) -> dict[str, Figure]:
    """Each run has new servers, so that none pays for the background work of another."""
    with ExitStack() as stack:
        if system == "knhk":
            nodes = clusters.start_mesh(stack, args.binary, machines)
            side, pids = sides.of_mesh(nodes), [node.pid for node in nodes]
            return asyncio.run(measure(side, pids, args.rows, args.seconds))

        cluster = clusters.start_nats(stack, args.nats_server, machines, system == "nats-sync")
        side, pids = sides.of_nats(cluster), [server.pid for server in cluster]
        try:
            return asyncio.run(measure(side, pids, args.rows, args.seconds))
        except (nats.errors.Error, OSError) as error:
            raise Failed(f"{system} has failed: {error!r}") from error


def geometric_means(results: Comparison) -> dict[str, float]:
    means = {}
    for pair, rows in results.ratios().items():
        medians = [statistics.median(ratios) for row, ratios in rows.items() if row != "get"]
        if medians:
            means[pair] = statistics.geometric_mean(medians)
    return means


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    comparison.add_options(parser, list(ROWS), SYSTEMS)
    parser.add_argument("--nats-server", default="nats-server", help="the program of NATS")
    parser.add_argument("--condition", choices=list(CONDITIONS), default="loopback")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()

    if args.condition == "slow-disk":
        args.systems = args.systems or ["nats", "knhk"]
        if "nats-sync" in args.systems:
            parser.error("slow-disk cannot delay the syncs of NATS, which do not go through libc")
    args.systems = args.systems or SYSTEMS

    if args.systems != ["knhk"] and not shutil.which(args.nats_server):
        parser.error(f"{args.nats_server} is missing; `make bench-clients` installs NATS")
    if "nats-sync" in args.systems:
        check = [args.nats_server, "-t", "--config", str(servers.NATS_SYNC)]
        checked = subprocess.run(check, capture_output=True, text=True)
        if checked.returncode:
            parser.error(f"nats-sync needs NATS 2.10 or later: {checked.stderr.strip()}")
    return args


def main() -> None:
    args = parse()
    if args.condition != "loopback" and not args.inside:
        if why := obstacle(Path(args.binary), shaped=True):
            sys.exit(f"`{args.condition}` cannot run, because {why}; `--condition loopback` can")
        again = [sys.executable, "-B", "-m", __spec__.name, "--inside", *sys.argv[1:]]
        os.execvp("unshare", [*UNSHARE, "--mount-proc", *again])

    facts = {"condition": args.condition, "rounds": args.rounds, "seconds": args.seconds}
    facts |= comparison.machine_facts()
    machines = clusters.add_machines(*CONDITIONS[args.condition]) if args.inside else []
    results = Comparison(ROWS, [("knhk", "nats"), ("knhk", "nats-sync")])
    failures = []
    for number, system in comparison.alternating(args.systems, args.rounds):
        try:
            once = partial(run, args, system, machines)
            results.add(number, system, comparison.attempt(once, is_peer=system != "knhk"))
        except Failed as failure:
            print(failure, file=sys.stderr)
            failures.append(str(failure))

    means = geometric_means(results)
    if args.output == "json":
        print(json.dumps(facts | results.as_json() | {"geometric_mean": means, "failed": failures}))
    else:
        print(results.as_markdown())
        print(", ".join(f"{name} {value}" for name, value in facts.items()))
        for pair, mean in means.items():
            print(f"Geometric mean of {pair}: {mean:.2f}")
        print(f"\n{PROMISES}")
    if failures:
        sys.exit(f"the figures lack the runs that have failed: {len(failures)}")


if __name__ == "__main__":
    main()
