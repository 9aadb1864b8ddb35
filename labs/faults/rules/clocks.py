"""A wrong clock lets no value expire early, and the status of its node names it.

That it reverts no write, and ends no lease or done claim, follows from the other rules.
"""

from __future__ import annotations

from ..history import History
from .common import Violations, told
from .health import WITHIN


def check(history: History) -> Violations:
    for call in history.of("set_expiring"):
        lacking = [final.node for final in history.finals if call.name not in final.keys]
        if call.ok and lacking:
            evidence = f"{lacking[0]} lacks {told(call)}, which had {call.ttl:.0f} s to live"
            yield "nothing_expires_early", evidence
    for status in history.of("status"):
        for clock in history.clocks:
            is_due = clock.began + WITHIN <= status.began and status.ended <= clock.ended
            if status.ok and status.node == clock.node and is_due:
                codes = [problem["code"] for problem in status.answer]
                if "wrong_clock" not in codes:
                    where = f"{status.node} at {status.began:.1f} s"
                    yield "clock_shows", f"{where} is {clock.ahead_s:+} s off, and shows {codes}"
