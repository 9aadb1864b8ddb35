"""Slow is not dead: a slow line or disk ends no claim or task that is held. Neither does it stop
the claims of a sound machine for 10 s, nor does the loss of one machine."""

from __future__ import annotations

from ..history import History
from .common import Violations
from .health import WITHIN, failures

# The faults during which claims go on, and whether they also do at the victims.
GO_ON = {
    "delay": True,
    "bad_line": True,
    "full_buffer": True,
    "slow_disk": True,
    "stalled_disk": False,
    "destroy": False,
}


def check(history: History) -> Violations:
    for hold in history.holds:
        for loss in hold.losses:
            yield f"held_{hold.kind}_lasts", f"at {hold.node}, from {hold.began:.1f} s: {loss}"
    for series in failures(history):
        first, last = series[0], series[-1]
        for fault in history.faults if first.op == "probe_claim" else []:
            seconds = min(last.ended, fault.ended) - max(first.began, fault.began)
            applies = fault.kind in GO_ON and (GO_ON[fault.kind] or first.node not in fault.nodes)
            if applies and seconds > WITHIN:
                during = f"{fault.kind} at {fault.began:.1f} s"
                yield "claims_go_on", f"{first.node}: {last.code} for {seconds:.0f} s of {during}"
