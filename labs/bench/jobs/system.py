"""The interface through which the rows use a task system."""

import subprocess
from collections.abc import Callable
from typing import Any

from labs.harness.waiting import require

from .processes import RUN

# Each worker runs one task at a time.
WORKERS = 2
QUEUE = "jobs"
# In the rows of workflows, each worker runs this many at a time.
WORKFLOWS = 8


def wait_until(what: str, condition: Callable[[], object]) -> None:
    """The interval is short, because the start of a system is measured."""
    require(what, condition, seconds=120, interval=0.02)


class System:
    """A system as its user sees it. The current folder is that of the run."""

    # What has to be installed.
    module: str
    programs: tuple[str, ...] = ()
    durability: str
    can_kill_worker = True
    has_jobs = True
    has_workflows = False
    # How long its client sleeps between two polls for results.
    poll = 0.0

    def __init__(self) -> None:
        self.workers: list[int] = []
        # Then the workers run only workflows, and each job is one, as `steps.py` describes it.
        self.runs_workflows = False

    def start(self) -> None:
        """Starts the servers and the workers, and connects."""
        raise NotImplementedError

    def work(self, address: str) -> None:
        """Is the main function of a worker process."""
        raise NotImplementedError

    def submit(self, jobs: list[str]) -> list[Any]:
        """Returns a handle for each job."""
        raise NotImplementedError

    def collect(self, handles: list[Any]) -> list[str]:
        """Waits for the results of one call of `submit`, and returns them in order."""
        raise NotImplementedError

    def fan(self, jobs: list[str]) -> str:
        """Runs the jobs, and then `join` of their results as a further task."""
        raise NotImplementedError

    def run_all(self, jobs: list[str]) -> list[str]:
        return self.collect(self.submit(jobs))

    def call(self, job: str) -> str:
        """Runs a single job, with the client's own call for that, if it has one."""
        return self.run_all([job])[0]

    def map(self, jobs: list[str]) -> list[str]:
        """Uses the client's own call for a whole job, if it has one."""
        return self.run_all(jobs)

    def shell(self, commands: list[str]) -> list[str]:
        return self.run_all([f"shell:{command}" for command in commands])

    def clear(self) -> None:
        """Removes finished tasks between two lists, if `collect` would read them again."""

    def start_workers(self, addresses: list[str]) -> None:
        self.workers = [subprocess.Popen([*RUN, it]).pid for it in addresses]
