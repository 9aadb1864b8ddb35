"""A claim has one holder, fences rise, and a task that is done stays done.

While copies have diverged, that holds within each side. The merge keeps what is done, and no lease.
"""

from __future__ import annotations

import itertools

from ..history import Call, History
from .common import Violations, grouped, told


def _fence(grant: Call) -> int:
    return int(grant.answer["fence"])


def check(history: History) -> Violations:
    by_holder = grouped(history.of("take", "renew", "release", "done"), lambda call: call.token)
    grants = sorted((call for call in history.of("take") if call.ok), key=_fence)
    yield from fences_rise(history, grants)
    for of_name in grouped(grants, lambda grant: grant.name).values():
        for place, grant in enumerate(of_name):
            yield from _holds(history, grant, by_holder[grant.token], of_name[place + 1 :])


def fences_rise(history: History, grants: list[Call]) -> Violations:
    """No grant has ended before one with a lower fence began."""
    grants = sorted(grants, key=_fence)
    latest = float("-inf")
    for place, (before, grant) in enumerate(itertools.pairwise(grants), 1):
        latest = max(latest, before.began)
        if _fence(grant) == _fence(before) and not history.are_apart(before, grant):
            yield "fences_rise", f"one fence for {told(before)} and {told(grant)}"
        elif grant.ended < latest:
            later = (one for one in grants[:place] if grant.ended < one.began)
            if lower := next((one for one in later if not history.are_apart(one, grant)), None):
                yield "fences_rise", f"{told(lower)} got a lower fence than {told(grant)}"


def _lease_ends(history: History, own: list[Call], judged: Call) -> float:
    """The end of the lease, according to the side that has answered `judged`."""
    ends = (
        call.began + call.ttl
        for call in own
        if call.ok and call.op in ("take", "renew")
        if not any(divergence.separates(call, judged) for divergence in history.divergences)
    )
    return max(ends, default=float("-inf"))


def _holds(history: History, grant: Call, own: list[Call], successors: list[Call]) -> Violations:
    for call in own:
        if call.code == "lost" and call.ended < (lease_ends := _lease_ends(history, own, call)):
            yield "lease_lasts", f"{told(call)}, but the lease lasted until {lease_ends:.2f} s"
    releases = [call.began for call in own if call.op == "release"]
    done = next((call for call in own if call.op == "done" and call.ok), None)
    for successor in successors:
        if successor.ended < min([_lease_ends(history, own, successor), *releases]):
            yield "one_holder", f"{told(successor)}, during the lease of {told(grant)}"
        if done and not history.are_apart(done, successor):
            yield "done_once", f"{told(successor)}, though done after {told(grant)}"
    if done is None:
        return
    for final in history.finals:
        fence = final.done.get(grant.name)
        # The other side may have done it too.
        if fence is None or (fence != _fence(grant) and not history.is_diverged(done)):
            yield "done_stays", f"{final.node} does not list as done: {told(grant)}"
