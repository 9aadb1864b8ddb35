"""Measures three nodes beside three NATS servers with JetStream, from Python, in one run."""

import argparse
import asyncio
import json
import shutil
import statistics
import sys
import tempfile
import time
from contextlib import AbstractAsyncContextManager
from pathlib import Path

from . import servers, sides
from .sides import Side, Step

PROMISES = """\
The two promise different things:
  publish   NATS returns before its server has the message. knhk-mesh returns when its node has it,
            signs it, and tells a subscriber of each gap.
  set, stored message
            NATS answers when two of three servers have the write in memory or in their page cache.
            knhk-mesh answers after a sync of one disk, and copies the write to others meanwhile.
  get       NATS asks the leader of the bucket. knhk-mesh reads the copy of its own node, which
            may be behind.
  claim     Both need a majority. Only knhk-mesh syncs there, and only its claims expire.
  all       Only knhk-mesh encrypts its links here, and only it verifies who wrote a value."""


async def per_second(step: Step, count: int, tasks: int = 1) -> float:
    numbers = iter(range(count))

    async def work() -> None:
        for number in numbers:
            await step(number)

    began = time.perf_counter()
    await asyncio.gather(*(work() for _ in range(tasks)))
    return count / (time.perf_counter() - began)


async def delay_ms(*steps: Step) -> float:
    """Returns the median time of the steps, each time after a pause in which all is idle."""
    delays = []
    for number in range(200):
        await asyncio.sleep(0.005)
        began = time.perf_counter()
        for step in steps:
            await step(number)
        delays.append(1000 * (time.perf_counter() - began))
    return statistics.median(delays)


async def measure(opened: AbstractAsyncContextManager[Side]) -> dict[str, float]:
    async with opened as side:
        rows = {"publish to subscriber, ms": await delay_ms(side.publish, side.receive)}
        rates = await asyncio.gather(per_second(side.publish, 5000), per_second(side.receive, 5000))
        rows["messages a second"] = min(rates)
        rows["set a second, 1 task"] = await per_second(side.set, 500)
        rows["set a second, 64 tasks"] = await per_second(side.set, 1500, 64)
        rows["get a second"] = await per_second(side.get, 1500)
        rows["stored messages a second, 64 tasks"] = await per_second(side.store, 1500, 64)
        rows["question and answer, ms"] = await delay_ms(side.ask)
        rows["claim and done a second, 64 tasks"] = await per_second(side.claim, 640, 64)
        return rows


def compare(binary: str, nats_server: str, rounds: int) -> list[tuple[str, float, float, float]]:
    """Returns each kind of work with our median, that of NATS, and how far we are ahead."""
    ours, theirs = [], []
    with (
        tempfile.TemporaryDirectory() as name,
        servers.nats(nats_server, Path(name), 3) as urls,
        servers.mesh(binary, Path(name), 3),
    ):
        # NATS elects the leader of JetStream some seconds after its start.
        time.sleep(10)
        for number in range(rounds):
            print(f"round {number + 1} of {rounds}", file=sys.stderr)
            ours.append(asyncio.run(measure(sides.of_mesh(Path(name)))))
            theirs.append(asyncio.run(measure(sides.of_nats(urls))))
    rows = []
    for work in ours[0]:
        us, them = (statistics.median(one[work] for one in side) for side in (ours, theirs))
        rows.append((work, us, them, them / us if work.endswith("ms") else us / them))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="a release build of knhk-mesh")
    parser.add_argument("--nats-server", default="nats-server", help="the program of NATS")
    parser.add_argument("--rounds", type=int, default=3, help="the median of so many counts")
    parser.add_argument("-o", "--output", choices=["text", "json"], default="text")
    args = parser.parse_args()
    nats_server = shutil.which(args.nats_server) or shutil.which(args.nats_server, path="/usr/sbin")
    if not nats_server:
        parser.error(f"{args.nats_server} is missing; Debian has it in the package nats-server")
    if args.rounds < 1:
        parser.error("--rounds is at least 1")
    rows = compare(args.binary, nats_server, args.rounds)
    ratios = [ratio for *_, ratio in rows]
    mean, worst = statistics.geometric_mean(ratios), min(ratios)
    if args.output == "json":
        named = [dict(zip(("work", "mesh", "nats", "ratio"), row, strict=True)) for row in rows]
        print(json.dumps({"rows": named, "geometric_mean": mean, "worst": worst}))
        return
    print(f"{'work':<36}{'knhk-mesh':>10}{'NATS':>10}{'ratio':>7}")
    for work, us, them, ratio in rows:
        digits = 2 if work.endswith("ms") else 0
        print(f"{work:<36}{us:>10,.{digits}f}{them:>10,.{digits}f}{ratio:>7.2f}")
    print(f"\nGeometric mean {mean:.2f}, worst {worst:.2f}. Above 1, knhk-mesh is ahead.\n")
    print(PROMISES)


if __name__ == "__main__":
    main()
