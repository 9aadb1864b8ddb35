"""Adds, does and clears tasks with distinct results of 5 KB in batches, and prints the disk and
memory of each node after each batch. Fails if a result is missing or wrong. It needs Linux."""

import argparse
import contextlib
import json
import subprocess
import tempfile
import time
from pathlib import Path

from labs.harness.node import memory_mb

from . import servers

QUEUE = "turnover"
RESULT_BYTES = 5_000


def disk_mb(folder: Path) -> float:
    blocks = 0
    for path in folder.rglob("*"):
        # The node removes files meanwhile.
        with contextlib.suppress(FileNotFoundError):
            blocks += path.lstat().st_blocks
    return round(blocks * 512 / 1e6, 1)


def failures_of_batch(binary: str, data_dir: Path, numbers: range) -> int:
    """Runs and clears one batch. `task run` names the tasks that fail on standard error."""
    place = [QUEUE, "--data-dir", str(data_dir)]
    lines = "".join(f"{number}\n" for number in numbers)
    command = [binary, "task", "run", *place]
    run = subprocess.run(command, input=lines, text=True, stdout=subprocess.PIPE, timeout=3600)
    clear = [binary, "task", "clear", *place, "--timeout", "1m"]
    subprocess.run(clear, stdout=subprocess.DEVNULL, check=True)
    expected = {f"{number:0{RESULT_BYTES - 1}}" for number in numbers}
    return max(len(expected - set(run.stdout.splitlines())), int(run.returncode != 0))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="a release build of knhk-mesh")
    parser.add_argument("--tasks", type=int, default=100_000)
    parser.add_argument("--batch", type=int, default=5_000, help="the tasks between two clears")
    parser.add_argument("--nodes", type=int, choices=[1, 3], default=3)
    parser.add_argument("--jobs", type=int, default=16, help="the commands that run at a time")
    parser.add_argument("-o", "--output", choices=["text", "json"], default="text")
    args = parser.parse_args()
    if min(args.tasks, args.batch, args.jobs) < 1:
        parser.error("--tasks, --batch and --jobs are at least 1")
    work = [QUEUE, "-j", str(args.jobs), "-I{}", "--", "printf", f"%0{RESULT_BYTES - 1}d\n", "{}"]
    all_failures = 0
    with tempfile.TemporaryDirectory() as name:
        folders = [Path(name) / f"n{number}" for number in range(args.nodes)]
        with (
            servers.mesh(args.binary, Path(name), args.nodes) as pids,
            servers.worker(args.binary, folders[-1], *work) as worker,
        ):
            for first in range(0, args.tasks, args.batch):
                numbers = range(first, min(first + args.batch, args.tasks))
                began = time.perf_counter()
                failures = failures_of_batch(args.binary, folders[0], numbers)
                all_failures += failures
                row = {
                    "tasks": numbers.stop,
                    "failures": failures,
                    "seconds": round(time.perf_counter() - began, 1),
                    "disk_mb": [disk_mb(folder) for folder in folders],
                    "memory_mb": [round(memory_mb(pid, "VmRSS"), 1) for pid in pids],
                    "worker_mb": round(memory_mb(worker.pid, "VmRSS"), 1),
                }
                text = ", ".join(f"{key.replace('_', ' ')} {value}" for key, value in row.items())
                print(json.dumps(row) if args.output == "json" else text, flush=True)
    if all_failures:
        raise SystemExit(f"{all_failures} results were missing or wrong")


if __name__ == "__main__":
    main()
