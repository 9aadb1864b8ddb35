"""The command line of a lab with seeds. Each seed runs in namespaces that end with it."""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from pathlib import Path

from .namespaces import UNSHARE, obstacle

OUTCOME = "outcome.json"
SHOWN_PER_RULE = 3


@dataclass
class Outcome:
    """What a seed has shown. It has passed if there are no violations."""

    seed: int
    summary: str = ""
    figures: dict[str, float] = field(default_factory=dict)
    # The evidence, by the name of the rule.
    violations: dict[str, list[str]] = field(default_factory=dict)

    def violate(self, rule: str, evidence: str) -> None:
        self.violations.setdefault(rule, []).append(evidence)

    def __str__(self) -> str:
        lines = [
            f"VIOLATION of {rule} ({len(texts)} times): {text}"
            for rule, texts in self.violations.items()
            for text in texts[:SHOWN_PER_RULE]
        ]
        return "\n".join([*lines, f"seed {self.seed}: {self.summary or 'no figures'}"])


def seeds(text: str) -> list[int]:
    """`10` means the first ten; `4-6` and `3,7` name seeds."""
    if text.isdigit():
        text = f"1-{text}"
    ranges = [part.split("-", 1) for part in text.replace(",", " ").split()]
    chosen = [seed for ends in ranges for seed in range(int(ends[0]), int(ends[-1]) + 1)]
    if not chosen:
        raise ValueError(text)
    return list(dict.fromkeys(chosen))


def at_least(least: int) -> Callable[[str], int]:
    """The type of an option with a whole number."""

    def number(text: str) -> int:
        if int(text) < least:
            raise argparse.ArgumentTypeError(f"{text} is less than {least}")
        return int(text)

    return number


def positive(text: str) -> float:
    """The type of an option with a finite number above zero."""
    if not 0 < float(text) < float("inf"):
        raise argparse.ArgumentTypeError(f"{text} is not a positive number")
    return float(text)


def add_options(parser: argparse.ArgumentParser, name: str, *, count: int, jobs: int) -> None:
    """The options that `main` needs. `count` and `jobs` are the defaults."""
    parser.add_argument("binary", type=Path, help="the program knhk-mesh")
    parser.add_argument("--seeds", type=seeds, default=str(count), help=seeds.__doc__)
    parser.add_argument("--jobs", type=at_least(1), default=jobs, help="seeds that run at a time")
    parser.add_argument("--out", type=Path, default=f"target/{name}", help="for the logs")
    parser.add_argument("-o", choices=["text", "json"], default="text", dest="form")
    parser.add_argument("--inside", type=int, help=argparse.SUPPRESS)
    parser.set_defaults(name=name)


def _run_in_namespaces(
    module: str, options: argparse.Namespace, seed: int, timeout: float
) -> Outcome:
    folder = options.out / str(seed)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    line = [*UNSHARE, sys.executable, "-B", "-m", module, *sys.argv[1:], "--inside", str(seed)]
    is_alone = min(options.jobs, len(options.seeds)) == 1
    path = folder / "run.log"
    with (
        open(path, "w", buffering=1) as log,
        subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as run,
    ):
        watchdog = threading.Timer(timeout, run.kill)
        watchdog.start()
        for text in run.stdout or []:
            log.write(text)
            if is_alone:
                print(text, end="", file=sys.stderr, flush=True)
        watchdog.cancel()
    if (folder / OUTCOME).exists():
        outcome = Outcome(**json.loads((folder / OUTCOME).read_text()))
    else:
        outcome = Outcome(seed)
        cause = f"no end within {timeout:.0f} s" if run.returncode < 0 else "the lab has failed"
        outcome.violate("keeps_running", cause)
    steps = f"---- {path}\n{path.read_text()}" if outcome.violations and not is_alone else ""
    print(f"{steps}{outcome}", file=sys.stderr if options.form == "json" else None, flush=True)
    return outcome


def main(
    module: str, options: argparse.Namespace, run: Callable[[int, Path], Outcome], timeout: float
) -> int:
    """Starts `module` again for each seed, where it calls `run` with a folder for the logs."""
    name = options.name
    if options.inside is not None:
        if os.getpid() != 1:
            sys.exit(f"{name}: --inside is only for the namespaces that this program makes")
        folder = options.out.resolve() / str(options.inside)
        (folder / OUTCOME).write_text(json.dumps(asdict(run(options.inside, folder))))
        # Clients may still wait for a node.
        os._exit(0)
    if why := obstacle(options.binary, shaped=True):
        print(f"{name}: the test cannot run here: {why}", file=sys.stderr)
        return 2
    jobs = min(options.jobs, len(options.seeds))
    print(f"{name}: {len(options.seeds)} seeds, {jobs} at a time", file=sys.stderr, flush=True)
    with ThreadPoolExecutor(jobs) as pool:
        try:
            runs = pool.map(
                lambda n: _run_in_namespaces(module, options, n, timeout), options.seeds
            )
            outcomes = list(runs)
        except KeyboardInterrupt:
            pool.shutdown(cancel_futures=True)
            return 130
    failed = ",".join(str(outcome.seed) for outcome in outcomes if outcome.violations)
    if options.form == "json":
        print(json.dumps(outcomes, default=asdict))
    elif failed:
        print(f"{name}: FAILED with the seeds {failed}; the logs are in {options.out}")
    else:
        print(f"{name}: all passed")
    return 1 if failed else 0
