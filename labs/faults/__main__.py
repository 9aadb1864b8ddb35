"""Runs seeds side by side, each in namespaces that end with it."""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from labs.harness.namespaces import UNSHARE, obstacle

from . import faults
from .run import run

# A run takes about three minutes.
RUN_TIMEOUT = 1200


def seeds(text: str) -> list[int]:
    """`10` means the first ten; `4-6` and `3,7` name seeds."""
    if text.isdigit():
        text = f"1-{text}"
    ranges = [part.split("-", 1) for part in text.replace(",", " ").split()]
    chosen = [seed for ends in ranges for seed in range(int(ends[0]), int(ends[-1]) + 1)]
    if not chosen:
        raise ValueError(text)
    return list(dict.fromkeys(chosen))


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 -m labs.faults", description=__doc__)
    parser.add_argument("binary", type=Path, help="the program knhk-mesh")
    parser.add_argument("--seeds", type=seeds, default="10", help=seeds.__doc__)
    cores = os.cpu_count() or 1
    parser.add_argument("--jobs", type=int, default=cores + 1, help="seeds that run at a time")
    names = [fault.__name__ for fault in faults.ALL]
    parser.add_argument("--only", nargs="+", choices=names, default=[], help="only these faults")
    parser.add_argument("--tasks", type=int, default=10_000, help="tasks that 20 workers do")
    parser.add_argument("--out", type=Path, default="target/faults", help="for logs and histories")
    parser.add_argument("--inside", type=int, help=argparse.SUPPRESS)
    return parser.parse_args()


def run_in_namespaces(options: argparse.Namespace, seed: int) -> bool:
    folder = options.out / str(seed)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    line = [
        *UNSHARE,
        sys.executable,
        "-B",
        "-m",
        "labs.faults",
        *sys.argv[1:],
        "--inside",
        str(seed),
    ]
    log = folder / "run.log"
    with open(log, "w") as out:
        try:
            ended = subprocess.run(line, stdout=out, stderr=out, timeout=RUN_TIMEOUT)
            passed = ended.returncode == 0
        except subprocess.TimeoutExpired:
            passed = False
            print(f"seed {seed}: no end within {RUN_TIMEOUT} s", file=out)
    lines = log.read_text().splitlines()
    print("\n".join(lines[-1:] if passed else [f"---- {log}", *lines]), flush=True)
    return passed


def main() -> int:
    options = parse()
    if options.inside is not None:
        if os.getpid() != 1:
            sys.exit("faults: --inside is only for the namespaces that this program makes")
        only = [fault for fault in faults.ALL if fault.__name__ in options.only]
        folder = options.out.resolve() / str(options.inside)
        return (
            0 if run(options.binary.resolve(), options.inside, only, options.tasks, folder) else 1
        )
    if why := obstacle(options.binary):
        print(f"faults: the test cannot run here: {why}", file=sys.stderr)
        return 2
    jobs = max(1, min(options.jobs, len(options.seeds)))
    print(f"faults: {len(options.seeds)} seeds of about 3 minutes, {jobs} at a time", flush=True)
    with ThreadPoolExecutor(jobs) as pool:
        try:
            passed = list(pool.map(lambda seed: run_in_namespaces(options, seed), options.seeds))
        except KeyboardInterrupt:
            pool.shutdown(cancel_futures=True)
            return 130
    failed = [str(seed) for seed, ok in zip(options.seeds, passed, strict=True) if not ok]
    print(f"faults: FAILED with the seeds {','.join(failed)}" if failed else "faults: all passed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
