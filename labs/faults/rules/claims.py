"""A claim has one holder, fences rise, and a task that is done stays done."""

from __future__ import annotations

from ..history import Call, History
from .common import Violations, grouped, told


def _fence(grant: Call) -> int:
    return int(grant.answer["fence"])


def check(history: History) -> Violations:
    by_holder = grouped(history.of("take", "renew", "release", "done"), lambda call: call.token)
    grants = sorted((call for call in history.of("take") if call.ok), key=_fence)
    yield from _fences_rise(grants)
    for of_name in grouped(grants, lambda grant: grant.name).values():
        for place, grant in enumerate(of_name):
            yield from _holds(history, grant, by_holder[grant.token], of_name[place + 1 :])


def _fences_rise(grants: list[Call]) -> Violations:
    """`grants` are sorted by fence, so none may have ended before an earlier one began."""
    latest: Call | None = None
    for before, grant in zip(grants, grants[1:], strict=False):
        latest = before if latest is None or before.began > latest.began else latest
        if _fence(grant) == _fence(before):
            yield "fences_rise", f"one fence for {told(before)} and {told(grant)}"
        elif grant.ended < latest.began:
            yield "fences_rise", f"{told(latest)} got a lower fence than {told(grant)}"


def _holds(history: History, grant: Call, own: list[Call], successors: list[Call]) -> Violations:
    lease_ends = max(
        call.began + call.ttl for call in own if call.ok and call.op in ("take", "renew")
    )
    for call in own:
        if call.code == "lost" and call.ended < lease_ends:
            yield "lease_lasts", f"{told(call)}, but the lease lasted until {lease_ends:.2f} s"
    held_until = min([lease_ends, *(call.began for call in own if call.op == "release")])
    is_done = any(call.op == "done" and call.ok for call in own)
    for successor in successors:
        if successor.ended < held_until:
            yield "one_holder", f"{told(successor)}, during the lease of {told(grant)}"
        if is_done:
            yield "done_once", f"{told(successor)}, though done after {told(grant)}"
    for final in history.finals if is_done else []:
        if final.done.get(grant.name) != _fence(grant):
            yield "done_stays", f"{final.node} does not list as done: {told(grant)}"
