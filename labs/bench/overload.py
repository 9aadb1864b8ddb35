"""Runs `dev --load` from a quarter of the capacity to four times as much, checks and plots it.

The capacity is the highest load at which nothing is lost and each p99 is at most 2 s. The report
of each run is kept, and a run that has one is not repeated.
"""

import argparse
import hashlib
import json
import math
import re
import subprocess
import sys
from pathlib import Path

from labs.harness.seeds import at_least, positive

from .overload_plot import KINDS, MULTIPLES, Run, draw

MAX_P99_MS = 2_000
MIN_RATE, MAX_MEMORY = 0.8, 1.5
# The search ends when a load that fails is at most so many times one that passes.
PRECISION = 1.2
FIRST_LOAD, MIN_LOAD = 0.25, 0.005
# `other errors` stands for those that the report has no room for, which may name anything.
WRONG_CAUSE = re.compile("clock|majority|^other errors$")


class Runs:
    """The reports of one binary, configuration and duration."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        digest = hashlib.sha256(options.binary.read_bytes() + options.config.read_bytes())
        self.folder: Path = options.runs / digest.hexdigest()[:12]
        self.folder.mkdir(parents=True, exist_ok=True)

    def file(self, load: float) -> Path:
        return self.folder / f"load-{load:g}-for-{self.options.seconds}s.json"

    def get(self, load: float) -> Run:
        """Reads the report for this load, after a run if there is none."""
        file = self.file(load)
        if not file.exists():
            print(f"measuring {file}", file=sys.stderr)
            command = [self.options.binary.resolve(), "dev", "-c", self.options.config]
            command += ["--load", f"{load:g}", "--for", f"{self.options.seconds}s", "-o", "json"]
            log = file.with_suffix(".log")
            with log.open("w") as errors:
                ended = subprocess.run(command, stdout=subprocess.PIPE, stderr=errors, text=True)

            # A run with losses exits with 1, and has a report too.
            if '"done_during_load"' not in ended.stdout:
                sys.exit(f"`dev` (exit code {ended.returncode}) gave no full report; see {log}")
            file.write_text(ended.stdout.splitlines()[0] + "\n")
        return dict(json.loads(file.read_text())["load"])


def is_within_capacity(run: Run) -> bool:
    return all(
        run[kind]["lost"] == 0 and (run[kind]["p99_ms"] or 0) <= MAX_P99_MS for kind in KINDS
    )


def search(runs: Runs) -> float:
    """Finds the capacity by doubling or halving the load, and then by bisection."""
    passes, fails, load = 0.0, math.inf, FIRST_LOAD
    while fails > passes * PRECISION:
        if load < MIN_LOAD:
            sys.exit(f"even --load {fails:g} is above the capacity of this machine")
        if is_within_capacity(runs.get(load)):
            passes = load
        else:
            fails = load
        load = min(2 * load, (passes + fails) / 2)
    return passes


def check(runs: dict[float, Run]) -> dict[str, bool]:
    """Whether each limit is kept. Leaves out those whose runs are missing."""
    checks = {}
    if 1 in runs:
        checks["1x: nothing is lost, and p99 is at most 2 s"] = is_within_capacity(runs[1])

    if 1 in runs and 2 in runs:
        for kind in KINDS:
            rate = runs[2][kind]["done_during_load"] / max(1, runs[1][kind]["done_during_load"])
            checks[f"2x: {kind} are done at {rate:.0%} of the rate at 1x"] = rate >= MIN_RATE
        memory = runs[2]["peak_rss_bytes"] / runs[1]["peak_rss_bytes"]
        checks[f"2x: memory is {memory:.2f} times that at 1x"] = memory <= MAX_MEMORY

    if 2 in runs:
        changes = runs[2]["leader_changes"]
        checks[f"2x: {changes} leader changes"] = changes == 0
        errors = [error for kind in KINDS for error in runs[2][kind]["errors"]]
        wrong = sum(error["count"] for error in errors if WRONG_CAUSE.search(error["error"]))
        checks[f"2x: {wrong} errors name a clock or a majority"] = wrong == 0

    for multiple in sorted(runs.keys() & {2, 4}):
        for kind in KINDS:
            left = runs[multiple][kind]["under_way"]
            checks[f"{multiple:g}x: {left} acknowledged {kind} are not done after 70 s"] = left == 0
    return checks


def show(multiple: float, run: Run) -> None:
    memory = f"{run['peak_rss_bytes'] / 2**20:.0f} MiB"
    print(f"{multiple:g}x, --load {run['factor']:g}: {memory}, {run['leader_changes']} new terms")
    fields = "offered done done_during_load under_way refused unanswered p99_ms drain_ms".split()
    for kind in KINDS:
        print(f"  {kind}: " + ", ".join(f"{field} {run[kind][field]}" for field in fields))
        for error in run[kind]["errors"]:
            print(f"    {error['count']} x {error['error']}")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 -m labs.bench.overload", description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("file", type=Path, help="the SVG, which is drawn once all runs exist")
    parser.add_argument("--capacity", type=positive, help="as a --load (default: search for it)")
    parser.add_argument(
        "--only",
        type=float,
        nargs="+",
        choices=MULTIPLES,
        default=MULTIPLES,
        help="run only these multiples of the capacity",
    )
    parser.add_argument("--seconds", type=at_least(1), default=120, help="of load (default: 120)")
    parser.add_argument(
        "--config", type=Path, default=Path(__file__).with_name("small_region.yaml")
    )
    parser.add_argument("--runs", type=Path, default=Path("target/overload"), help="for reports")
    parser.add_argument("-o", "--output", choices=["text", "json"], default="text")
    options = parser.parse_args()
    for file in (options.binary, options.config):
        if not file.is_file():
            parser.error(f"{file} is not a file")
    return options


def main() -> int:
    options = parse()
    kept = Runs(options)
    capacity = options.capacity or search(kept)
    runs = {}
    for multiple in MULTIPLES:
        if multiple in options.only or kept.file(multiple * capacity).exists():
            runs[multiple] = kept.get(multiple * capacity)

    missing = [multiple for multiple in MULTIPLES if multiple not in runs]
    if missing:
        print(f"not drawn, and not fully checked: the runs {missing} are missing", file=sys.stderr)
    else:
        options.file.write_text(draw(runs), encoding="utf-8")

    checks = check(runs)
    if options.output == "json":
        print(
            json.dumps({"capacity": capacity, "runs": runs, "missing": missing, "checks": checks})
        )
    else:
        for multiple, run in runs.items():
            show(multiple, run)
        for text, is_kept in checks.items():
            print("ok    " if is_kept else "FAILED", text)
    return 0 if all(checks.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
