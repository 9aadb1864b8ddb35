"""Compares a TypeScript worker with a Python worker, on tasks that Python has added."""

import argparse
import asyncio
import json
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import knhk_mesh

from . import servers


async def _python(node: Path, queue: str, concurrency: int) -> float:
    async with knhk_mesh.connect("python", data_dir=node) as mesh:

        async def work() -> None:
            with suppress(knhk_mesh.Empty):
                while True:
                    async with mesh.take(queue, wait=0) as task:
                        task.result = "ok"

        began = time.perf_counter()
        await asyncio.gather(*(work() for _ in range(concurrency)))
        return time.perf_counter() - began


async def _typescript(node: Path, queue: str, concurrency: int) -> float:
    command = ["node", str(Path(__file__).with_name("worker.mjs")), str(node), queue]
    printed = await asyncio.to_thread(lambda: subprocess.check_output([*command, str(concurrency)]))
    return float(printed)


WORKERS = {"python": _python, "typescript": _typescript}


async def _rate(node: Path, language: str, concurrency: int, count: int) -> float:
    async with knhk_mesh.connect(data_dir=node) as lead:
        await lead.add_tasks(language, ["x" * 256] * count)
        seconds = await WORKERS[language](node, language, concurrency)
        if list((await lead.results(language)).values()) != ["ok"] * count:
            raise SystemExit(f"the {language} worker has not done all tasks")
        await lead.clear_queue(language)
        return count / seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="a release build of knhk-mesh")
    parser.add_argument("--rounds", type=int, default=3, help="the median of so many counts")
    parser.add_argument("--tasks", type=int, default=5_000, help="the tasks of a round")
    parser.add_argument("-o", "--output", choices=["text", "json"], default="text")
    args = parser.parse_args()
    rows = []
    with tempfile.TemporaryDirectory() as name, servers.mesh(args.binary, Path(name), 1):
        for concurrency in (1, 64):
            rates: dict[str, list[float]] = {language: [] for language in WORKERS}
            for number in range(args.rounds):
                print(f"{concurrency} at a time, round {number + 1}", file=sys.stderr, flush=True)
                for language, found in rates.items():
                    rate = _rate(Path(name, "n0"), language, concurrency, args.tasks)
                    found.append(asyncio.run(rate))
            row = {language: statistics.median(found) for language, found in rates.items()}
            rows.append({"at_a_time": concurrency, **row})
    if args.output == "json":
        print(json.dumps(rows))
        return
    for row in rows:
        both = f"TypeScript {row['typescript']:,.0f}, Python {row['python']:,.0f}"
        ratio = row["typescript"] / row["python"]
        print(f"tasks a second, {row['at_a_time']} at a time: {both}, ratio {ratio:.2f}")


if __name__ == "__main__":
    main()
