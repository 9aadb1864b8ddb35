"""Finds the trace that a request continues (W3C Trace Context)."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from . import _otel

_FORM = re.compile(r"[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}(-[!-~]{0,200})?")
_PARENT: ContextVar[str | None] = ContextVar("traceparent", default=None)
# The trace of the task that this code works on.
of_task: ContextVar[str | None] = ContextVar("traceparent_of_task", default=None)


@contextmanager
def trace(traceparent: str | None) -> Iterator[None]:
    """Lets the messages, questions, new tasks and writes of a block continue this trace.

    With OpenTelemetry, the spans that the block starts are children of `traceparent`.
    With None, as in a letter or a task that has no trace, the block changes nothing.
    """
    if traceparent is not None and not _FORM.fullmatch(traceparent):
        raise ValueError(f"{traceparent!r} is not a traceparent")
    token = _PARENT.set(traceparent or _PARENT.get())
    parent = _otel.Parent()
    try:
        parent.set(traceparent)
        yield
    finally:
        parent.clear()
        _PARENT.reset(token)


def of_process() -> str | None:
    """The variable TRACEPARENT, unless it is not valid."""
    parent = os.environ.get("TRACEPARENT", "").strip()
    return parent if _FORM.fullmatch(parent) else None


def trace_id(traceparent: str) -> str:
    return traceparent[3:35]


def current() -> str | None:
    """That of `trace`, or else the current span of OpenTelemetry, or else that of the task."""
    of_block, of_span = _PARENT.get(), _otel.current_traceparent()
    # A block decides the trace. Within that trace, a span that it has started is the nearer parent.
    if of_block and not (of_span and trace_id(of_span) == trace_id(of_block)):
        return of_block
    return of_span or of_task.get()
