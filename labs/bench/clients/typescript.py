"""Compares a TypeScript worker with a Python worker, on tasks that Python has added.

Each worker is one process for all rounds. It reads a line with a concurrency, empties the queue
that has the name of its language, and prints the seconds and the CPU seconds that this took.
"""

import argparse
import asyncio
import json
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from subprocess import PIPE, Popen
from typing import NamedTuple

import knhk_mesh

from . import servers

COMMANDS = {
    "python": [sys.executable, "-B", "-m", f"{__package__}.typescript_rival"],
    "typescript": ["node", str(Path(__file__).with_name("worker.mjs"))],
}
REPORT = """\
{at_a_time} at a time:
  tasks a second: TypeScript {typescript:,.0f}, Python {python:,.0f}
  CPU µs a task: TypeScript {typescript_cpu_us:.0f}, Python {python_cpu_us:.0f}
  ratio {ratio:.2f} ({lowest:.2f} to {highest:.2f}), and {cold:.2f} in a new process"""


class Round(NamedTuple):
    rate: float
    cpu_us: float


async def _round(
    node: Path, language: str, worker: Popen[str], concurrency: int, count: int
) -> Round:
    assert worker.stdout
    async with knhk_mesh.connect(data_dir=node) as lead:
        await lead.add_tasks(language, ["x" * 256] * count)
        print(concurrency, file=worker.stdin, flush=True)
        printed = await asyncio.to_thread(worker.stdout.readline)
        if not printed or list((await lead.results(language)).values()) != ["ok"] * count:
            raise SystemExit(f"the {language} worker has not done all tasks")
        await lead.clear_queue(language)
    seconds, cpu = map(float, printed.split())
    return Round(count / seconds, cpu / count * 1e6)


def _measure(node: Path, concurrency: int, rounds: int, count: int) -> dict[str, list[Round]]:
    found: dict[str, list[Round]] = {language: [] for language in COMMANDS}
    with ExitStack() as stack:
        workers = [
            (
                language,
                stack.enter_context(Popen([*words, node], stdin=PIPE, stdout=PIPE, text=True)),
            )
            for language, words in COMMANDS.items()
        ]
        for number in range(rounds):
            print(f"{concurrency} at a time, round {number + 1}", file=sys.stderr, flush=True)
            for language, worker in workers:
                one = _round(node, language, worker, concurrency, count)
                found[language].append(asyncio.run(one))
            workers.reverse()
    return found


def _summarize(found: dict[str, list[Round]], warm_up: int) -> dict[str, float]:
    """Ratios are those of adjacent runs, because the speed of a machine drifts."""
    ratios = [a.rate / b.rate for a, b in zip(found["typescript"], found["python"], strict=True)]
    warm = ratios[warm_up:]
    row = {"ratio": median(warm), "lowest": min(warm), "highest": max(warm), "cold": ratios[0]}
    for language, rounds in found.items():
        row[language] = median(one.rate for one in rounds[warm_up:])
        row[f"{language}_cpu_us"] = median(one.cpu_us for one in rounds[warm_up:])
    return row


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="a release build of knhk-mesh")
    parser.add_argument("--rounds", type=int, default=6, help="the median of so many counts")
    parser.add_argument("--warm-up", type=int, default=2, help="the rounds before those")
    parser.add_argument("--tasks", type=int, default=5_000, help="the tasks of a round")
    parser.add_argument("--concurrency", type=int, nargs="+", default=[1, 64])
    parser.add_argument("-o", "--output", choices=["text", "json"], default="text")
    args = parser.parse_args()
    rows = []
    with tempfile.TemporaryDirectory() as name, servers.mesh(args.binary, Path(name), 1):
        for concurrency in args.concurrency:
            found = _measure(Path(name, "n0"), concurrency, args.warm_up + args.rounds, args.tasks)
            rows.append({"at_a_time": concurrency, **_summarize(found, args.warm_up)})
    print(json.dumps(rows) if args.output == "json" else "\n".join(map(REPORT.format_map, rows)))


if __name__ == "__main__":
    main()
