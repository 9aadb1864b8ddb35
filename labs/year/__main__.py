"""Ages a mesh, and fails if a value is wrong or a cost has grown from month 3 to the last."""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import time
from pathlib import Path

from ..harness import namespaces
from ..harness.waiting import Failed
from ..harness.wiring import run
from .days import Costs, Year
from .plot import TITLES, draw

DAYS_OF_MONTH = 30
BASE_MONTH = 3
MAX_GROWTH = 1.3


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make year", description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--months", type=int, default=12)
    parser.add_argument("--runners", type=int, default=14, help="each day (default: 14)")
    parser.add_argument(
        "--permanent-counter",
        action="store_true",
        help="runners add to a counter that is never deleted, so none of them can be forgotten",
    )
    parser.add_argument("--plot", type=Path, default=Path("target/year.svg"))
    parser.add_argument("-o", "--output", choices=["text", "json"], default="text")
    arguments = parser.parse_args()
    if arguments.months < 1 or arguments.runners < 2:
        parser.error("it needs at least one month, and two runners")
    return arguments


def describe(costs: Costs) -> str:
    return "  ".join(f"{name} {value:.5g}" for name, value in costs.items())


def live(year: Year, count: int) -> list[Costs]:
    """Returns the median costs of each month."""
    began = time.monotonic()
    months = []
    for month in range(count):
        days = []
        for day in range(month * DAYS_OF_MONTH + 1, (month + 1) * DAYS_OF_MONTH + 1):
            days.append(year.live(day))
            seconds = time.monotonic() - began
            print(f"day {day}, after {seconds:.0f} s: {describe(days[-1])}", file=sys.stderr)
        months.append({name: statistics.median(day[name] for day in days) for name in days[0]})
    return months


def main() -> int:
    arguments = parse_arguments()
    binary = arguments.binary.resolve()
    if os.getpid() != 1:
        if obstacle := namespaces.obstacle(binary):
            sys.exit(f"year: {obstacle}")
        again = [sys.executable, "-B", "-m", "labs.year", *sys.argv[1:]]
        os.execvp("unshare", [*namespaces.UNSHARE, "--mount-proc", *again])
    run(["mount", "-t", "tmpfs", "run", "/run"])
    run(["ip", "link", "set", "lo", "up"])

    year = Year(binary, arguments.runners, runners_count_for_ever=arguments.permanent_counter)
    try:
        year.begin()
        months = live(year, arguments.months)
        faults = year.end()
    except Failed as failure:
        print(*year.founder.log.read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
        sys.exit(f"year: {failure}")

    base = months[:BASE_MONTH][-1]
    growth = {cost: round(months[-1][cost] / base[cost], 2) for cost in TITLES}
    faults += [f"{cost} has grown {by} times" for cost, by in growth.items() if by > MAX_GROWTH]
    arguments.plot.parent.mkdir(parents=True, exist_ok=True)
    arguments.plot.write_text(draw(months))

    if arguments.output == "json":
        print(json.dumps({"months": months, "growth": growth, "faults": faults}))
    else:
        for number, costs in enumerate(months, 1):
            print(f"month {number}: {describe(costs)}")
        print(f"growth since month {BASE_MONTH}: {describe(growth)}", *faults, sep="\n")
        print(f"The plot is in {arguments.plot}.")
    return 1 if faults else 0


sys.exit(main())
