"""Measures what `work` costs for each command, beside GNU parallel."""

import argparse
import json
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from . import servers

JOBS = "4"
# The most time that `work` may take, as a share of that of GNU parallel.
TARGET = 0.6


def _seconds(command: list[str], lines: bytes = b"") -> float:
    began = time.monotonic()
    subprocess.run(command, input=lines, stdout=subprocess.DEVNULL, check=True)
    return time.monotonic() - began


def seconds_of_work(binary: str, data_dir: Path, queue: str, lines: bytes) -> float:
    """The time for doing the tasks, without that for adding them."""
    at = ["--data-dir", str(data_dir)]
    _seconds([binary, "task", "add", queue, "--lines", *at], lines)
    took = _seconds([binary, "work", queue, "-j", JOBS, "--until-empty", *at, "--", "true"])
    listed = subprocess.check_output([binary, "task", "list", queue, "-o", "json", *at])
    if sum(task["state"] == "done" for task in json.loads(listed)) != lines.count(b"\n"):
        raise SystemExit("not all tasks were done")
    return took


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="a release build of knhk-mesh")
    parser.add_argument("--count", type=int, default=2_000, help="commands in each round")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    if not shutil.which("parallel"):
        raise SystemExit("GNU parallel is missing; Debian's package is `parallel`")
    lines = "".join(f"{number}\n" for number in range(options.count)).encode()
    ours, theirs = [], []
    with tempfile.TemporaryDirectory() as name, servers.mesh(options.binary, Path(name), 1):
        for number in range(options.rounds):
            ours.append(seconds_of_work(options.binary, Path(name) / "n0", f"q{number}", lines))
            theirs.append(_seconds(["parallel", "-j", JOBS, "true"], lines))
            print(f"work {ours[-1]:.2f} s, parallel {theirs[-1]:.2f} s", file=sys.stderr)
    work, parallel = statistics.median(ours), statistics.median(theirs)
    print(f"{options.count} commands `true`, {JOBS} at a time, median of {options.rounds} rounds")
    print(f"work          {work:.2f} s\nGNU parallel  {parallel:.2f} s")
    print(f"ratio         {work / parallel:.2f} (target: at most {TARGET})")
    sys.exit(work / parallel > TARGET)


if __name__ == "__main__":
    main()
