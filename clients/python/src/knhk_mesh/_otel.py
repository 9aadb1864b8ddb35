"""Reads and sets the current span of OpenTelemetry, if the program has loaded it.

Nothing here imports it. Another thread may be importing it, so a module can lack its functions.
"""

import sys
from typing import Any, NamedTuple

# The attribute in which a span of `Parent` has its `_Origin`.
_ORIGIN = "_knhk_mesh_origin"


class _Origin(NamedTuple):
    parent: "Parent"
    replaced: object
    """The span that was current before."""


def current_traceparent() -> str | None:
    """That of the current span, if there is one."""
    api = sys.modules.get("opentelemetry.trace")
    if api is None or not hasattr(api, "get_current_span"):
        return None

    span = api.get_current_span().get_span_context()
    if not span.is_valid:
        return None
    return f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}"


def _make_current(span: object) -> None:
    """Keeps the rest of the context, such as baggage."""
    context = sys.modules["opentelemetry.trace"].set_span_in_context(span)
    sys.modules["opentelemetry.context"].attach(context)


class Parent:
    """Makes a span of the mesh the parent of the spans that the program starts.

    It does not use the tokens of `detach`. They fail in another context, where the block of a
    generator may end. They also need a strict nesting, and a reader may ask for its next letter
    inside a span of its own.
    """

    _api: Any = None

    def set(self, traceparent: str | None) -> None:
        """Replaces the span that this object has set before. None only clears that."""
        self.clear()
        if traceparent is None:
            return
        api = sys.modules.get("opentelemetry.trace")
        # `use_span` is defined after all that this class needs.
        if api is None or not hasattr(api, "use_span"):
            return

        _, trace_id, span_id, flags = (int(it, 16) for it in traceparent.split("-")[:4])
        context = api.SpanContext(
            trace_id, span_id, is_remote=True, trace_flags=api.TraceFlags(flags)
        )
        replaced = api.get_current_span()
        # The program's own span can record, and has a tracestate, so a copy would be worse.
        own = replaced.get_span_context()
        if not context.is_valid or (own.trace_id, own.span_id) == (trace_id, span_id):
            return

        span = api.NonRecordingSpan(context)
        setattr(span, _ORIGIN, _Origin(self, replaced))
        self._api = api
        _make_current(span)

    def clear(self) -> None:
        """Restores the span from before `set`, unless one of the program has become current."""
        if self._api is None:
            return

        # The letter of another inbox may have come since.
        span = self._api.get_current_span()
        while isinstance(origin := getattr(span, _ORIGIN, None), _Origin):
            span = origin.replaced
            if origin.parent is self:
                _make_current(span)
                return
