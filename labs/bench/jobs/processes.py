"""The processes of a run: the submitter, and the servers and workers that it has started."""

# mypy: disable-error-code="import-not-found, import-untyped"

import os
import sys
from contextlib import suppress

import psutil

RUN = [sys.executable, "-m", "labs.bench.jobs.run"]


def require_only_loopback() -> None:
    if [name for name, state in psutil.net_if_stats().items() if state.isup] != ["lo"]:
        sys.exit("this runs only in a network namespace with only loopback; use `make bench-jobs`")


def tree(pid: int) -> list[int]:
    """Returns the process, and then its descendants."""
    return [pid, *(child.pid for child in psutil.Process(pid).children(recursive=True))]


def kill(pids: list[int]) -> None:
    for pid in pids:
        with suppress(psutil.NoSuchProcess):
            psutil.Process(pid).kill()


def cpu_seconds() -> float:
    total = 0.0
    for pid in tree(os.getpid()):
        with suppress(psutil.NoSuchProcess):
            times = psutil.Process(pid).cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total


def megabytes() -> float:
    """The proportional set size, which counts shared pages once."""
    total = 0.0
    for pid in tree(os.getpid()):
        with suppress(psutil.NoSuchProcess):
            total += psutil.Process(pid).memory_full_info().pss
    return total / 1e6
