"""Runs the Helm chart on a real kubelet, in namespaces that end with the run."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

from labs.harness.waiting import Failed

from .cases import CASES
from .cluster import Cluster, Namespace


def parse() -> argparse.Namespace:
    listed = "\n".join(f"  {name:15}{case.__doc__}" for name, case in CASES.items())
    parser = argparse.ArgumentParser(
        prog="python3 -m labs.cluster",
        description=__doc__,
        epilog=f"cases:\n{listed}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("binary", type=Path, help="the program knhk-mesh")
    parser.add_argument("released", type=Path, help="that of the last release")
    parser.add_argument("source", type=Path, help="the source of the last release")
    parser.add_argument("cases", nargs="*", help="without any, all")
    parser.add_argument("--out", type=Path, default="target/cluster", help="for the logs")
    options = parser.parse_args()
    if unknown := [name for name in options.cases if name not in CASES]:
        parser.error(f"there is no case {unknown[0]}, only: {' '.join(CASES)}")
    return options


def main() -> int:
    options = parse()
    if os.geteuid():
        print("cluster: the test needs root, to make its namespaces", file=sys.stderr)
        return 2
    names = options.cases or list(CASES)
    with Cluster(options.binary, options.released, options.source) as cluster:
        for name in names:
            print(f"{name}:", flush=True)
            space = Namespace(cluster, name.replace("_", "-"))
            try:
                CASES[name](space)
            except Failed as why:
                space.save_logs(options.out)
                print(f"cluster: FAILED: {why}; the logs are in {options.out}")
                return 1
            space.end()
    print(f"cluster: all {len(names)} passed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
