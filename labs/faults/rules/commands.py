"""The result of a command is whole, and only the task's own fault costs it an attempt.

No task of this queue has a fault of its own.
"""

from __future__ import annotations

from collections import Counter

from ..history import Attempt, CommandTask, History
from .common import Violations

# The agent of the worker whose command always fails.
BROKEN = "broken"
# For so many seconds after a fault, a worker may not reach the leader to give its tasks back.
RECOVERY = 5


def expected(task: CommandTask) -> str:
    return "".join(f"{line}\n" for line in range(1, task.lines + 1)) + f"end of {task.id}\n"


def check(history: History) -> Violations:
    for task in history.commands:
        if task.state not in ("done", "failed"):
            yield "task_ends", f"{task.id} is {task.state} at the end"
        if task.state == "done" and task.result != expected(task):
            result, size = task.result or "", len(expected(task))
            yield "result_is_whole", f"{task.id} has {len(result)} of {size}: {result[-200:]!r}"
        yield from _stops_are_free(history, task)
        # A fault may cost attempts at sound workers, and the broken one may cost one.
        excused = sum(_met_fault(history, one.began, one.ended) for one in _at_sound_workers(task))
        if task.state == "failed" and excused < task.max_attempts - 1:
            yield "sound_task_is_done", f"{task.id} has failed: {task.history}"


def _is_broken(attempt: Attempt) -> bool:
    return attempt.worker.startswith(f"{BROKEN}@")


def _at_sound_workers(task: CommandTask) -> list[Attempt]:
    return [one for one in task.history if not _is_broken(one) and one.end != "released"]


def _met_fault(history: History, began: float, ended: float) -> bool:
    # The times of an attempt are those of the leader, whose clock may have been wrong.
    return any(
        fault.overlaps(began - ahead - RECOVERY, ended - ahead)
        for fault in history.faults
        for ahead in [0, *(one.ahead_s for one in history.clocks)]
    )


def _stops_are_free(history: History, task: CommandTask) -> Violations:
    counted = sum(one.end != "released" for one in task.history)
    if task.attempts > counted:
        yield "stop_costs_no_attempt", f"{task.id} counts {task.attempts} of {task.history}"
    for attempt in task.history:
        for stop in history.stops:
            if (
                attempt.worker in stop.nodes
                and attempt.end not in ("done", "released")
                and stop.overlaps(attempt.began, attempt.ended)
                and not _met_fault(history, attempt.began, stop.ended)
            ):
                yield "stop_costs_no_attempt", f"{task.id}: {attempt}, after a stop at {stop.began}"


def summary(history: History) -> str:
    """What the commands of a run have exercised."""
    if not history.commands:
        return ""
    done = sum(task.state == "done" for task in history.commands)
    attempts = [one for task in history.commands for one in task.history]
    ends = Counter(one.end for one in attempts)
    return (
        f"; {done} of {len(history.commands)} commands done, after {ends['released']} attempts "
        f"that were given back, {ends['lost']} lost ones and {sum(map(_is_broken, attempts))} at "
        "the broken worker"
    )
