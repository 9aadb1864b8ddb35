"""What the comparisons with other systems share: options, alternating rounds and the report."""

import argparse
import math
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, TypedDict

from labs.harness.waiting import Failed

# How often a run of another system is tried. The cluster of NATS sometimes does not form.
PEER_ATTEMPTS = 3


class Row(NamedTuple):
    title: str
    # More is better in a rate, and less in all other rows.
    is_rate: bool = False


class Figure(NamedTuple):
    """What one run has measured for one row. The value is infinite after a timeout."""

    value: float
    # The CPU time of all processes for one call or task.
    cpu_us: float | None = None
    # The length of a list, or the number of samples.
    size: int | None = None


class Spread(TypedDict):
    """None stands for a timeout, because JSON has no infinity."""

    median: float | None
    lowest: float | None
    highest: float | None
    runs: list[float | None]


def positive(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"{text} is not a positive number")
    return float(text)


def count(text: str) -> int:
    positive(text)
    return int(text)


def program(text: str) -> str:
    if not (os.path.isfile(text) and os.access(text, os.X_OK)):
        raise argparse.ArgumentTypeError(f"{text} is not a program")
    return os.path.abspath(text)


def add_options(parser: argparse.ArgumentParser, rows: list[str], systems: list[str]) -> None:
    parser.add_argument("binary", type=program, help="a release build of knhk-mesh")
    parser.add_argument(
        "--rows", nargs="+", choices=rows, default=rows, metavar="ROW", help="some of %(choices)s"
    )
    parser.add_argument(
        "--systems", nargs="+", choices=systems, metavar="SYSTEM", help="some of %(choices)s"
    )
    parser.add_argument("--rounds", type=count, default=5, help="the runs of each system (5)")
    parser.add_argument("--seconds", type=positive, default=5, help="the least time of a run (5)")
    parser.add_argument("-o", "--output", choices=["text", "json"], default="text")


def alternating(systems: Sequence[str], rounds: int) -> Iterator[tuple[int, str]]:
    """Yields each round with each system. Every second round has the opposite order."""
    for number in range(rounds):
        for system in reversed(systems) if number % 2 else systems:
            began = time.monotonic()
            yield number, system
            took = time.monotonic() - began
            print(f"round {number + 1} of {rounds}, {system}: {took:.0f} s", file=sys.stderr)


def attempt(run: Callable[[], dict[str, Figure]], *, is_peer: bool) -> dict[str, Figure]:
    """Repeats the failed run of a peer with new servers. A failure of knhk-mesh is a result."""
    for _ in range(PEER_ATTEMPTS - 1 if is_peer else 0):
        try:
            return run()
        except Failed as failure:
            print(f"{failure}; starting it again", file=sys.stderr)
    return run()


def machine_facts() -> dict[str, float]:
    """Shows whether the machine is quiet, and whether the temporary folder is on a real disk."""
    delays = []
    with tempfile.TemporaryFile(buffering=0) as file:
        for _ in range(51):
            began = time.perf_counter()
            file.write(bytes(4096))
            os.fsync(file.fileno())
            delays.append(1000 * (time.perf_counter() - began))
    return {"load": round(os.getloadavg()[0], 1), "fsync_ms": round(statistics.median(delays), 2)}


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None


def spread(values: list[float]) -> Spread:
    return Spread(
        median=_finite(statistics.median(values)),
        lowest=_finite(min(values)),
        highest=_finite(max(values)),
        runs=[_finite(value) for value in values],
    )


def format_number(value: float | None) -> str:
    if value is None:
        return "timeout"
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _cell(values: list[float]) -> str:
    found = spread(values)
    if found["lowest"] == found["highest"]:
        return format_number(found["median"])
    span = f"{format_number(found['lowest'])} to {format_number(found['highest'])}"
    return f"{format_number(found['median'])} ({span})"


# The values of all runs, by column and row.
Table = dict[str, dict[str, list[float]]]

HEADINGS = {
    "value": "median (lowest to highest)",
    "ratio": "ratio; above 1, the first is ahead",
    "cpu_us": "CPU µs for each",
    "size": "length of a list, or samples",
}


class Comparison:
    """Collects the figures of all runs. `pairs` names the systems whose ratios are reported."""

    def __init__(self, rows: dict[str, Row], pairs: list[tuple[str, str]]) -> None:
        self.rows, self.pairs = rows, pairs
        # By system, row and round.
        self.figures: dict[str, dict[str, dict[int, Figure]]] = {}

    def add(self, number: int, system: str, figures: dict[str, Figure]) -> None:
        for row, figure in figures.items():
            self.figures.setdefault(system, {}).setdefault(row, {})[number] = figure

    def runs(self, system: str, row: str) -> dict[int, Figure]:
        return self.figures.get(system, {}).get(row, {})

    def ratios(self) -> Table:
        """A ratio compares two runs of one round, because the speed of a machine drifts."""
        table: Table = {}
        for first, second in self.pairs:
            for name, row in self.rows.items():
                ours, theirs = self.runs(first, name), self.runs(second, name)
                for number in sorted(ours.keys() & theirs.keys()):
                    us, them = ours[number].value, theirs[number].value
                    if math.inf in (us, them):
                        continue
                    column = table.setdefault(f"{first} / {second}", {})
                    column.setdefault(name, []).append(us / them if row.is_rate else them / us)
        return table

    def _tables(self) -> dict[str, Table]:
        tables: dict[str, Table] = {name: {} for name in HEADINGS}
        tables["ratio"] = self.ratios()
        for system, rows in self.figures.items():
            for row, runs in rows.items():
                for field in Figure._fields:
                    values = [getattr(figure, field) for figure in runs.values()]
                    if None not in values:
                        tables[field].setdefault(system, {})[row] = values
        return tables

    def as_json(self) -> dict[str, dict[str, dict[str, Spread]]]:
        found: dict[str, dict[str, dict[str, Spread]]] = {name: {} for name in HEADINGS}
        for name, table in self._tables().items():
            for column, rows in table.items():
                found[name][column] = {row: spread(values) for row, values in rows.items()}
        return found

    def as_markdown(self) -> str:
        lines = []
        for name, table in self._tables().items():
            if not table:
                continue
            lines.append(f"| {HEADINGS[name]} | {' | '.join(table)} |")
            lines.append("|---" * (len(table) + 1) + "|")
            for key, row in self.rows.items():
                cells = [_cell(column[key]) if key in column else "" for column in table.values()]
                if any(cells):
                    lines.append(f"| {row.title} | {' | '.join(cells)} |")
            lines.append("")
        return "\n".join(lines)
