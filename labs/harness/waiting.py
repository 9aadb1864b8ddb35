"""Waits for a condition, always with a time limit."""

from __future__ import annotations

import time
from collections.abc import Callable

# How many seconds a wait may take, unless its caller says otherwise.
TIMEOUT = 45.0


class Failed(RuntimeError):
    """A step of a test has failed, and the test cannot go on."""


def until(condition: Callable[[], object], seconds: float = TIMEOUT, interval: float = 0.2) -> bool:
    """Polls `condition`. Returns whether it became true within `seconds`."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(interval)
    return True


def require(
    what: str, condition: Callable[[], object], seconds: float = TIMEOUT, interval: float = 0.2
) -> None:
    """As `until`, but a timeout raises `Failed`, with `what` in its message."""
    if not until(condition, seconds, interval):
        raise Failed(f"not within {seconds:.0f} s: {what}")
