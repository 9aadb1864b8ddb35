"""One run of one system. It reads `plan` in the current folder, and writes `figures` there.

With an address as its argument, this program is a worker of that run.
"""

import json
import os
import sys
import traceback
from pathlib import Path
from typing import NamedTuple

from . import processes, steps
from .mesh import Knhk
from .peers import Celery, Dbos, HyperQueue, Ray, Temporal
from .rows import STEPS, Measurement
from .system import System

SYSTEMS: dict[str, System] = {
    "baseline-1": Knhk(nodes=1),
    "knhk-1": Knhk(nodes=1),
    "ray": Ray(),
    "knhk-3": Knhk(nodes=3),
    "baseline-3": Knhk(nodes=3),
    "celery": Celery(fsync=False),
    "celery-fsync": Celery(fsync=True),
    "temporal": Temporal(local=False),
    "temporal-local": Temporal(local=True),
    "dbos": Dbos(),
    "hyperqueue": HyperQueue(),
}


class Plan(NamedTuple):
    system: str
    rows: list[str]
    scale: float
    seconds: float


def main() -> None:
    processes.require_only_loopback()
    plan = Plan(*json.loads(Path("plan").read_text()))
    system = SYSTEMS[plan.system]
    system.runs_workflows = plan.rows[0] in STEPS
    if system.runs_workflows:
        # The first step builds the prose, which each thread would otherwise do for itself.
        steps.value("0")
    if len(sys.argv) > 1:
        system.work(sys.argv[1])
        return

    code = 0
    try:
        figures = Measurement(system, plan.scale, plan.seconds).measure(plan.rows)
        Path("figures").write_text(json.dumps(figures))
    except Exception:
        traceback.print_exc()
        code = 1

    # A clean shutdown would wait for the tasks that stall.
    processes.kill(processes.tree(os.getpid())[1:])
    os._exit(code)


if __name__ == "__main__":
    main()
