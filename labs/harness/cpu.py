"""Limits the CPU time of a process, as a throttled container does."""

import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

# In seconds: the usual period of a container, and the shortest quota that Linux accepts.
PERIOD, MIN_QUOTA = 0.1, 0.001
# Linux accepts no period above a second.
MIN_SHARE = MIN_QUOTA


def cpu_seconds(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


@contextmanager
def limited(pid: int, share: float, *, use_signals: bool) -> Iterator[str]:
    """Gives a child process this share of one core. Yields the name of the method."""
    quota = max(MIN_QUOTA, share * PERIOD)
    period = quota / share
    parent = None if use_signals else _own_cgroup()
    if parent:
        with _cgroup(parent, pid, round(quota * 1e6), round(period * 1e6)):
            yield "a cgroup quota"
    else:
        with _duty_cycle(pid, quota, period):
            yield "SIGSTOP and SIGCONT"


def _own_cgroup() -> Path | None:
    """The cgroup of this process, if it may make one with a CPU quota inside it."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        folder = Path(f"/sys/fs/cgroup/{controllers}{path}")
        delegated = folder / "cgroup.subtree_control"
        has_v2 = delegated.exists() and "cpu" in delegated.read_text().split()
        if (has_v2 or (folder / "cpu.cfs_quota_us").exists()) and os.access(folder, os.W_OK):
            return folder
    return None


@contextmanager
def _cgroup(parent: Path, pid: int, quota_us: int, period_us: int) -> Iterator[None]:
    folder = parent / f"knhk-mesh-lab-{pid}"
    folder.mkdir()
    with ExitStack() as undo:
        undo.callback(folder.rmdir)
        if (folder / "cpu.max").exists():
            (folder / "cpu.max").write_text(f"{quota_us} {period_us}")
        else:
            (folder / "cpu.cfs_period_us").write_text(str(period_us))
            (folder / "cpu.cfs_quota_us").write_text(str(quota_us))
        (folder / "cgroup.procs").write_text(str(pid))
        undo.callback((parent / "cgroup.procs").write_text, str(pid))
        yield


@contextmanager
def _duty_cycle(pid: int, quota: float, period: float) -> Iterator[None]:
    over = threading.Event()

    def cycle() -> None:
        while not over.is_set():
            os.kill(pid, signal.SIGSTOP)
            time.sleep(period - quota)
            os.kill(pid, signal.SIGCONT)
            time.sleep(quota)

    thread = threading.Thread(target=cycle)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
