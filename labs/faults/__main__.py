"""Runs real nodes under seeded faults. A seed takes about six minutes."""

from __future__ import annotations

import argparse
import os
import sys

from labs.harness import seeds

from . import copies, faults
from .run import run

RUN_TIMEOUT = 1500


def main() -> int:
    parser = argparse.ArgumentParser(prog="python3 -m labs.faults", description=__doc__)
    seeds.add_options(parser, "faults", count=10, jobs=(os.cpu_count() or 1) + 1)
    known = {fault.__name__: fault for fault in faults.ALL + copies.ALL}
    parser.add_argument("--only", nargs="+", choices=known, default=[], help="only these faults")
    parser.add_argument("--tasks", type=int, default=10_000, help="tasks that 20 workers do")
    options = parser.parse_args()
    only = [fault for name, fault in known.items() if name in options.only]
    return seeds.main(
        "labs.faults",
        options,
        lambda seed, folder: run(options.binary.resolve(), seed, only, options.tasks, folder),
        RUN_TIMEOUT,
    )


if __name__ == "__main__":
    sys.exit(main())
