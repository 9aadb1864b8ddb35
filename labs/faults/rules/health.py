"""A node at which writes or claims have failed for 10 s shows a problem, and shows none 10 s after
all faults have ended."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from dataclasses import replace

from ..history import LOCAL_WRITES, Call, History
from .common import Violations, grouped

WITHIN = 10.0
DECIDED = ("ok", "taken", "done", "lost")


def failures(history: History) -> Iterator[list[Call]]:
    """The series of probes of one kind that all failed at a process that ran."""
    probes = history.of("probe_write", "probe_claim")
    # A claim of another client that the leaders decided also ends a series.
    decided = (
        call for call in history.of("take", "renew", "release", "done") if call.code in DECIDED
    )
    probes += [replace(call, op="probe_claim", code="ok") for call in decided]
    probes.sort(key=lambda call: call.began)
    for (node, _), calls in grouped(probes, lambda call: (call.node, call.op)).items():
        outages = [span for span in history.outages if node in span.nodes]
        failed = [
            not call.ok and not any(span.overlaps(call.began, call.ended) for span in outages)
            for call in calls
        ]
        for has_failed, series in itertools.groupby(
            zip(failed, calls, strict=True), lambda p: p[0]
        ):
            if has_failed:
                yield [call for _, call in series]


def while_failing(history: History) -> Iterator[tuple[Call, Call]]:
    """Each status that has to show a problem, with the probe that failed first."""
    statuses = grouped(history.of("status"), lambda call: call.node)
    for series in failures(history):
        first, last = series[0], series[-1]
        outages = [span for span in history.outages if first.node in span.nodes]
        for status in statuses.get(first.node, []):
            # A restart can be over between two probes.
            ran = not any(span.overlaps(status.began - WITHIN, status.ended) for span in outages)
            if ran and first.began + WITHIN <= status.began and status.ended <= last.began:
                yield status, first


def while_calm(history: History) -> list[Call]:
    """Each status that must not show a problem."""
    return [
        status
        for status in history.of("status")
        if not any(fault.overlaps(status.began - WITHIN, status.ended) for fault in history.faults)
    ]


def reports_rolled_back_writes(history: History, status: Call, problem: dict[str, str]) -> bool:
    """Whether it is the notice of displaced writes, which stays for an hour, and names only keys
    whose writes a rollback has taken from the disk of that node."""
    if problem["code"] != "writes_displaced":
        return False

    rolled_back = set()
    for call in history.of(*LOCAL_WRITES):
        if call.node != status.node or not call.may_count:
            continue
        for span in history.rollbacks:
            if call.node in span.nodes and span.overlaps(call.began, call.ended):
                rolled_back.add(call.name)

    named = set(re.findall(r'"([^"]+)"', problem["message"]))
    return bool(named) and named <= rolled_back


def check(history: History) -> Violations:
    for status, first in while_failing(history):
        if not status.ok or not status.answer:
            shown = "no problem" if status.ok else status.code
            failure = f"{first.op} has failed since {first.began:.1f} s ({first.code})"
            yield "failure_shows", f"{status.node} at {status.began:.1f} s: {shown}, but {failure}"
    for status in while_calm(history):
        where = f"{status.node} at {status.began:.1f} s"
        if not status.ok:
            yield "problem_ends", f"{where}: {status.code}"
            continue
        for problem in status.answer:
            if not reports_rolled_back_writes(history, status, problem):
                yield "problem_ends", f"{where}: {problem['message']}"
