"""A task ends with one accepted result or as failed, and starts only after its dependencies.

The token of a call is the fence of its attempt, and a result is the id and that fence.
"""

from __future__ import annotations

import itertools
from collections import Counter
from typing import Any

from ..history import Call, History
from .common import Violations, grouped, told

Task = dict[str, Any]


def check(history: History) -> Violations:
    if history.tasks is None:
        return
    listed = Counter(task["id"] for task in history.tasks)
    for name in history.added:
        if listed[name] != 1:
            yield "task_stays", f"{name} was added, and is listed {listed[name]} times"
    tasks = {task["id"]: task for task in history.tasks}
    takes = grouped(history.of("task_take"), lambda call: call.name)
    finishes = grouped(history.of("task_finish"), lambda call: call.name)
    for name, task in tasks.items():
        after = [tasks[other] for other in history.added.get(name, []) if other in tasks]
        yield from _ends(task, after)
        yield from _one_result(task, takes.get(name, []), finishes.get(name, []))
        yield from _fences_rise(takes.get(name, []))
        for take in takes.get(name, []):
            if take.answer["attempts"] > task["max_attempts"]:
                yield "attempts_are_limited", f"{told(take)} is attempt {take.answer['attempts']}"
            for other in after:
                yield from _follows(take, other, finishes.get(other["id"], []))


def _ends(task: Task, after: list[Task]) -> Violations:
    if task["state"] not in ("done", "failed"):
        yield "task_ends", f"{task['id']} is {task['state']} at the end"
    elif task["state"] == "failed":
        error = task["error"] or ""
        names = [f"dependency {other['id']} " for other in after if other["state"] == "failed"]
        is_spent = error and task["attempts"] == task["max_attempts"]
        if not is_spent and not any(name in error for name in names):
            yield "failure_has_a_cause", f"{task['id']} after {task['attempts']} attempts: {error}"


def _one_result(task: Task, takes: list[Call], finishes: list[Call]) -> Violations:
    is_done = task["state"] == "done"
    for finish in (call for call in finishes if call.ok):
        if not is_done or task["result"] != f"{task['id']} {finish.token}":
            yield "one_result", f"{told(finish)}, but it is {task['state']}: {task['result']}"
        for take in (call for call in takes if call.token > finish.token):
            yield "late_result_is_refused", f"{told(finish)}, in spite of {told(take)}"
    sent = {f"{task['id']} {call.token}" for call in finishes if call.may_count}
    if is_done and task["result"] not in sent:
        yield "one_result", f"{task['id']} has {task['result']}, which was refused or never sent"


def _fences_rise(takes: list[Call]) -> Violations:
    for one, other in itertools.permutations(takes, 2):
        if one.ended < other.began and one.token >= other.token:
            yield "fences_rise", f"{told(other)} has no higher fence than {told(one)}"


def _follows(take: Call, dependency: Task, finishes: list[Call]) -> Violations:
    accepted = [call.began for call in finishes if call.token == dependency["fence"]]
    is_done = dependency["state"] == "done" and dependency["fence"] < take.token
    if not is_done or min(accepted, default=float("inf")) > take.ended:
        yield "dependencies_come_first", f"{told(take)}, before {dependency['id']} was done"


def summary(history: History) -> str:
    """What the tasks of a run have exercised."""
    if history.tasks is None:
        return ""
    states = Counter(task["state"] for task in history.tasks)
    late = sum(call.code == "lost" for call in history.of("task_finish"))
    attempts = len(history.of("task_take"))
    return (
        f"; {states['done']} tasks done and {states['failed']} failed in {attempts} attempts, "
        f"{late} late results refused"
    )
