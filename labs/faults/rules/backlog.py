"""Finished work stays finished, and what a merge leaves out is listed.

The name of a call is `QUEUE/ID`, and its token gives the result of its attempt.
"""

from __future__ import annotations

from typing import Any

from ..history import Call, FinalTask, History
from .claims import fences_rise
from .common import Violations, grouped, told

# Every fifth result is too long for the log, and is stored as a file.
LONG_EVERY, LONG_BYTES = 5, 6000

Line = dict[str, Any]


def result_of(token: int) -> str:
    return f"result #{token}".ljust(0 if token % LONG_EVERY else LONG_BYTES, ".") + "\n"


def check(history: History) -> Violations:
    for file in history.unmerged:
        if not file.is_shown:
            yield "unmerged_shows", f"{file.node} at {file.read:.1f} s has the file, and no problem"
    takes = [call for call in history.of("backlog_take") if call.ok and call.name]
    yield from fences_rise(history, takes)
    if history.backlog is None:
        return
    lines = (line for file in history.unmerged for line in file.lines if "queue" in line)
    listed = grouped(lines, lambda line: f"{line['queue']}/{line['id']}")
    for add in history.of("backlog_add"):
        if add.ok and add.name not in history.backlog:
            yield "task_stays", f"not in the queue: {told(add)}"
    takes_of = grouped(takes, lambda call: call.name)
    for name, finishes in grouped(history.of("backlog_finish"), lambda call: call.name).items():
        yield from _stays_done(history, history.backlog.get(name), finishes, listed.get(name, []))
        for finish in (call for call in finishes if call.ok):
            for take in takes_of.get(name, []):
                if take.began > finish.ended and not history.are_apart(finish, take):
                    yield "task_is_done_once", f"{told(take)}, after {told(finish)}"


def _stays_done(
    history: History, task: FinalTask | None, finishes: list[Call], lines: list[Line]
) -> Violations:
    accepted = [call for call in finishes if call.ok]
    if task is None or task.state != "done":
        for finish in accepted:
            state = f"{task.state} ({task.result})" if task else "gone"
            yield "done_task_stays", f"the task is {state} after {told(finish)}"
        return
    kept = next((call for call in finishes if result_of(call.token) == task.result), None)
    if kept is None or not kept.may_count:
        shown = (task.result or "")[:200].rstrip(".")
        yield "result_is_whole", f"{finishes[0].name} has no result that was accepted: {shown!r}"
        return
    for finish in (call for call in accepted if call is not kept):
        if not history.are_apart(finish, kept):
            yield "one_result", f"{told(finish)} was replaced by {told(kept)}"
        elif not any(_has_result(line, finish) for line in lines):
            yield "other_result_is_listed", f"{told(finish)} lost to {told(kept)}"


def _has_result(line: Line, finish: Call) -> bool:
    result = result_of(finish.token)
    return line.get("result") == result or (len(result) > LONG_BYTES and "result_file" in line)


def summary(history: History) -> str:
    """What the tasks and the merges of a run have exercised."""
    if history.backlog is None:
        return ""
    done = [call for call in history.of("backlog_finish", "done") if call.ok]
    lines = sum(len(file.lines) for file in history.unmerged)
    return (
        f"; {len(done)} tasks and claims done, {sum(map(history.is_diverged, done))} of them while "
        f"copies had diverged; {lines} lines listed as unmerged"
    )
