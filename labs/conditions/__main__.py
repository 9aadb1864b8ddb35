"""Runs one case with real nodes on slow lines and disks."""

from __future__ import annotations

import argparse
import dataclasses
import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from labs.harness import seeds

from .at_rest import at_rest
from .bad_line import bad_line
from .calibration import calibration
from .detection import failover_time, partition_time
from .lab import Lab
from .region_loss import region_loss
from .region_traffic import region_traffic
from .region_upgrade import region_upgrade
from .survival import survival, voter_loss

# For a seed, beyond the `--seconds` of its case.
TIMEOUT = 3600


class Size(NamedTuple):
    """An option of a case, and the argument of its function."""

    name: str
    default: int
    least: int
    help: str


class Case(NamedTuple):
    run: Callable[..., None]
    sizes: list[Size]
    # The default number of seeds.
    seeds: int = 1


SECONDS = Size("seconds", 600, 1, "how long to measure")
TRIALS = Size("trials", 10, 1, "how often to measure")
NODES = Size("nodes", 5, 3, "members")
TASKS = Size("tasks", 2000, 1, "tasks")
KEYS = Size("keys", 100_000, 0, "keys of 256 bytes")
FILES = Size("files", 1000, 0, "files of 128 KiB")
CASES = [
    Case(survival, [TASKS], seeds=10),
    Case(voter_loss, [TASKS], seeds=3),
    Case(region_loss, [Size("seconds", 40, 10, "of work before each loss")], seeds=3),
    Case(
        region_traffic,
        [Size("per_region", 7, 3, "nodes"), Size("seconds", 30, 1, "for each figure")],
    ),
    Case(region_upgrade, [Size("seconds", 15, 5, "from one restart to the next")]),
    Case(bad_line, [SECONDS, Size("mib", 16, 1, "the size of a file")]),
    Case(at_rest, [SECONDS, KEYS, FILES, Size("always_on", 1, 0, "0 makes all three voters")]),
    Case(partition_time, [TRIALS, NODES]),
    Case(failover_time, [TRIALS, NODES]),
    Case(calibration, []),
]


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 -m labs.conditions", description=__doc__)
    cases = parser.add_subparsers(required=True, metavar="CASE")
    for case in CASES:
        name, text = case.run.__name__.replace("_", "-"), case.run.__doc__ or ""
        one = cases.add_parser(name, help=text.splitlines()[0], description=text)
        seeds.add_options(one, name, count=case.seeds, jobs=1)
        for size in case.sizes:
            one.add_argument(
                f"--{size.name.replace('_', '-')}",
                type=seeds.at_least(size.least),
                default=size.default,
                metavar="N",
                help=f"{size.help} (default: {size.default})",
            )
        one.set_defaults(case=case)
    return parser.parse_args()


def main() -> int:
    options = parse()
    sizes = {size.name: getattr(options, size.name) for size in options.case.sizes}

    def run(seed: int, folder: Path) -> seeds.Outcome:
        lab = Lab(options.binary.resolve(), seed, folder)
        try:
            options.case.run(lab, **sizes)
        except (RuntimeError, subprocess.TimeoutExpired) as error:
            lab.outcome.violate("keeps_running", f"the run ended early: {error}")
        for node in lab.mesh.members:
            node.quiet.set()
            node.gone.set()
        (folder / "history.json").write_text(json.dumps(dataclasses.asdict(lab.history)))
        return lab.outcome

    return seeds.main("labs.conditions", options, run, TIMEOUT + 2 * sizes.get("seconds", 0))


if __name__ == "__main__":
    sys.exit(main())
