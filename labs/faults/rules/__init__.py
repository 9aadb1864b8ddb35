"""The rules that a history has to keep. Each check yields the name of a rule and the evidence."""

from __future__ import annotations

from ..history import History
from . import backlog, claims, clocks, commands, health, messages, progress, state, tasks


def check(history: History) -> dict[str, list[str]]:
    """The violations, by rule."""
    found = {"keeps_running": list(history.mishaps)} if history.mishaps else {}
    for part in (claims, state, messages, health, progress, tasks, commands, clocks, backlog):
        for rule, evidence in part.check(history):
            found.setdefault(rule, []).append(evidence)
    return found
