"""Runs the same jobs on knhk-mesh and on other task systems, and checks every result."""

import argparse
import json
import math
import os
import shutil
import subprocess
import sys
import tempfile
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from labs.bench import comparison
from labs.bench.comparison import Comparison, Figure
from labs.harness.namespaces import UNSHARE
from labs.harness.waiting import Failed

from . import processes
from .rows import ROWS, STEPS
from .run import SYSTEMS, Plan

ROOT = Path(__file__).resolve().parents[3]
CLIENT = "clients/python/src"
# Each column of knhk-mesh, and that of the other build with as many nodes.
BASELINES = {"knhk-1": "baseline-1", "knhk-3": "baseline-3"}


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="labs.bench.jobs", description=__doc__)
    comparison.add_options(parser, list(ROWS), list(SYSTEMS))
    parser.add_argument("--scale", type=comparison.positive, default=1, help="a factor for lists")
    parser.add_argument("--baseline", type=comparison.program, help="another build of knhk-mesh")
    parser.add_argument("--baseline-source", type=Path, help="its checkout, for its Python client")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()

    if bool(args.baseline) != bool(args.baseline_source):
        parser.error("--baseline and --baseline-source need each other")
    if args.baseline and not (args.baseline_source / CLIENT / "knhk_mesh").is_dir():
        parser.error(f"{args.baseline_source} has no Python client in {CLIENT}")
    if not (shutil.which("unshare") and shutil.which("ip")):
        parser.error("it needs Linux, with `unshare` of util-linux and `ip` of iproute2")

    available = [name for name in SYSTEMS if args.baseline or name not in BASELINES.values()]
    args.systems = args.systems or available
    for name in args.systems:
        system = SYSTEMS[name]
        if name not in available:
            parser.error(f"{name} needs --baseline")
        if name == "dbos" and os.geteuid():
            parser.error("dbos needs root, to run PostgreSQL as `nobody`; select other --systems")
        if not (find_spec(system.module) and all(map(shutil.which, system.programs))):
            needs = ", ".join([system.module, *system.programs])
            parser.error(f"{name} needs {needs}; `make bench-jobs` installs all with micromamba")
    return args


def pairs(systems: list[str]) -> list[tuple[str, str]]:
    peers = [name for name in systems if name not in [*BASELINES, *BASELINES.values()]]
    return [(ours, other) for ours, baseline in BASELINES.items() for other in [baseline, *peers]]


def run(args: argparse.Namespace, system: str, rows: list[str]) -> dict[str, Figure]:
    """Measures in a new process with a new folder, which is kept after a failure."""
    binary, source = args.binary, ROOT
    if system in BASELINES.values():
        binary, source = args.baseline, args.baseline_source.resolve()

    # The name is short, because Ray puts Unix sockets deep into the folder.
    folder = Path(tempfile.mkdtemp(prefix="jb"))
    folder.chmod(0o711)
    (folder / "knhk-mesh").symlink_to(binary)
    (folder / "plan").write_text(json.dumps(Plan(system, rows, args.scale, args.seconds)))
    env = {"PATH": os.environ["PATH"], "HOME": str(folder), "TMPDIR": str(folder)}
    env["PYTHONPATH"] = f"{ROOT}:{source / CLIENT}"

    with open(folder / "log", "w") as log:
        process = subprocess.Popen(
            processes.RUN, cwd=folder, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )
    try:
        code = process.wait(300 + 10 * args.seconds * len(rows))
    except subprocess.TimeoutExpired:
        processes.kill(processes.tree(process.pid))
        raise Failed(f"{system} has timed out; see {folder}/log") from None
    if code:
        raise Failed(f"{system} has failed; see {folder}/log")

    figures = json.loads((folder / "figures").read_text())
    shutil.rmtree(folder, ignore_errors=True)
    return {row: Figure(*figures[row]) for row in rows}


def groups(rows: list[str], system: str, results: Comparison) -> list[list[str]]:
    """`kill` needs a process of its own, since both it and the backlog use up the workers.

    Workflows have other workers, beside which those for jobs would only poll.
    """
    jobs = [row for row in rows if row != "kill" and row not in STEPS]
    found = [jobs] if jobs and SYSTEMS[system].has_jobs else []
    workflows = [row for row in rows if row in STEPS]
    if workflows and SYSTEMS[system].has_workflows:
        found.append(workflows)

    # A peer that does not notice the death of a worker would time out again in each round.
    has_timed_out = any(one.value == math.inf for one in results.runs(system, "kill").values())
    if "kill" in rows and SYSTEMS[system].can_kill_worker and not has_timed_out:
        found.append(["kill"])
    return found


def main() -> None:
    # The PATH of a user often lacks the folder of `ip`.
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    args = parse()
    if not args.inside:
        # With only loopback, no peer can contact another host.
        shell = ["sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
        again = [sys.executable, "-B", "-m", "labs.bench.jobs", "--inside", *sys.argv[1:]]
        os.execvp("unshare", [*UNSHARE, "--ipc", "--mount-proc", *shell, *again])
    processes.require_only_loopback()

    facts = {"rounds": args.rounds, "seconds": args.seconds, **comparison.machine_facts()}
    results, failures = Comparison(ROWS, pairs(args.systems)), []
    for number, system in comparison.alternating(args.systems, args.rounds):
        for rows in groups(args.rows, system, results):
            try:
                measure = partial(run, args, system, rows)
                is_peer = system not in [*BASELINES, *BASELINES.values()]
                results.add(number, system, comparison.attempt(measure, is_peer=is_peer))
            except Failed as failure:
                print(failure, file=sys.stderr)
                failures.append(str(failure))

    durability = {name: SYSTEMS[name].durability for name in args.systems}
    if args.output == "json":
        print(
            json.dumps(facts | results.as_json() | {"durability": durability, "failed": failures})
        )
    else:
        print(results.as_markdown())
        print(", ".join(f"{name} {value}" for name, value in facts.items()))
        for name, text in durability.items():
            print(f"Durability of {name}: {text}")
    if failures:
        sys.exit(f"the figures lack the runs that have failed: {len(failures)}")


if __name__ == "__main__":
    main()
