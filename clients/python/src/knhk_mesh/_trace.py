"""Finds the trace that a request continues (W3C Trace Context)."""

import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_FORM = re.compile(r"[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}(-[!-~]{0,200})?")
_PARENT: ContextVar[str | None] = ContextVar("traceparent", default=None)
# The trace of the task that this code works on.
of_task: ContextVar[str | None] = ContextVar("traceparent_of_task", default=None)


@contextmanager
def trace(traceparent: str | None) -> Iterator[None]:
    """Lets the messages, questions, new tasks and writes of a block continue this trace.

    With None, as in a letter or a task that has no trace, the block changes nothing.
    """
    if traceparent is not None and not _FORM.fullmatch(traceparent):
        raise ValueError(f"{traceparent!r} is not a traceparent")
    token = _PARENT.set(traceparent or _PARENT.get())
    try:
        yield
    finally:
        _PARENT.reset(token)


def of_process() -> str | None:
    """The variable TRACEPARENT, unless it is not valid."""
    parent = os.environ.get("TRACEPARENT", "").strip()
    return parent if _FORM.fullmatch(parent) else None


def current() -> str | None:
    """That of `trace`, or else the current span of OpenTelemetry, or else that of the task."""
    parent = _PARENT.get()
    if parent is None and (api := sys.modules.get("opentelemetry.trace")):
        span = api.get_current_span().get_span_context()
        if span.is_valid:
            return f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}"
    return parent or of_task.get()
