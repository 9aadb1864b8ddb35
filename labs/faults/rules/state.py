"""All members end with the same state, which has each acknowledged write and no refused one."""

from __future__ import annotations

from typing import Any

from ..clients import SET
from ..history import Call, History
from .common import Violations, grouped, told

# Writes that are closer than this count as concurrent, because nodes correct their clocks.
CLOCK_TOLERANCE = 0.05
# Mesh time lags by as long as the messages of most peers take to arrive. These are the seconds that
# they take during a fault, and whether that is so only at its victims.
ONE_WAY_DELAYS = {
    "delay": (0.62, True),
    "full_buffer": (0.02, True),
    "bad_line": (0.3, False),
    "distance": (0.09, False),
}
# Within so many seconds, a node has heard the clocks of its peers again.
CLOCKS_HEARD = 3


def check(history: History) -> Violations:
    if not history.finals:
        return
    first, *others = history.finals
    for other in others:
        keys = sorted(
            k for k in {*first.keys, *other.keys} if first.keys.get(k) != other.keys.get(k)
        )
        if keys:
            yield "members_agree", f"{first.node} and {other.node} differ in {', '.join(keys[:5])}"
    yield from _counters(history, first.keys)
    yield from _set(history, {int(member) for member in first.keys.get(SET, [])})
    for key, calls in grouped(history.of("set", "delete"), lambda call: call.name).items():
        value = int(first.keys[key]) if key in first.keys else None
        yield from _value(history, key, value, [call for call in calls if call.may_count])


def _counters(history: History, keys: dict[str, Any]) -> Violations:
    for key, calls in grouped(history.of("increment"), lambda call: call.name).items():
        total = int(keys.get(key, 0))
        for call in calls:
            if call.ok and not total >> call.token & 1:
                yield "increments_count_once", f"the sum lacks {told(call)}"
        if total & ~sum(1 << call.token for call in calls if call.may_count):
            yield "increments_count_once", f"{key} is {total:#x}, with a bit that nobody added"


def _set(history: History, members: set[int]) -> Violations:
    changes = [call for call in history.of("add", "remove") if call.may_count]
    for token, calls in grouped(changes, lambda call: call.token).items():
        may_be_removed = any(call.op == "remove" for call in calls)
        for call in (call for call in calls if call.ok):
            if call.op == "add" and not may_be_removed and token not in members:
                yield "added_stays", f"the set lacks {told(call)}"
            if call.op == "remove" and token in members:
                yield "removed_stays_away", f"the set has the member of {told(call)}"
    for token in members - {call.token for call in changes}:
        yield "refused_is_not_written", f"the set has #{token}"


def _earliest_stamp(history: History, call: Call) -> float:
    """The earliest time that the node may have given to a write."""
    lag = 0.0
    for fault in history.faults:
        delay, only_victims = ONE_WAY_DELAYS.get(fault.kind, (0, False))
        is_hit = call.node in fault.nodes or not only_victims
        if is_hit and fault.overlaps(call.began - CLOCKS_HEARD, call.ended):
            lag = max(lag, delay)
    return call.began - CLOCK_TOLERANCE - lag


def _is_later(history: History, call: Call, causes: list[Call]) -> bool:
    """Whether `call` has to win against each of `causes`."""
    return all(
        _earliest_stamp(history, call) > cause.effective_by
        and not _have_no_common_clock(history, call, cause)
        for cause in causes
    )


def _have_no_common_clock(history: History, one: Call, other: Call) -> bool:
    """Whether a node wrote with a wrong clock, and another one while the two may have had no link.

    Neither need have seen the other's write, and nothing tells which was first.
    """
    return one.node != other.node and any(
        clock.node in (one.node, other.node)
        and all(
            clock.began - CLOCKS_HEARD <= call.ended and call.began <= clock.ended + CLOCKS_HEARD
            for call in (one, other)
        )
        for clock in history.clocks
    )


def _value(history: History, key: str, value: int | None, calls: list[Call]) -> Violations:
    sets = [call for call in calls if call.op == "set"]
    deletions = [call for call in calls if call.op == "delete"]
    causes = deletions if value is None else [call for call in sets if call.token == value]
    if value is not None and not causes:
        yield "refused_is_not_written", f"{key} is #{value}"
        return
    for deletion in deletions:
        is_later = deletion.token == value or _is_later(history, deletion, causes)
        if deletion.ok and value is not None and is_later:
            yield "deleted_stays_away", f"the value is back after {told(deletion)}"
    for call in sets:
        if call.ok and _is_later(history, call, causes):
            yield "newest_value_wins", f"{key} is {value} after {told(call)}"
