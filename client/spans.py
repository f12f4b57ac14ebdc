"""Creates OpenTelemetry spans, and carries their context in the W3C headers `traceparent` and `tracestate`. Rules:

1. The parent of a send's span is the current span. If there is no current span, the parent is taken from the message's headers.
2. The parent of a handler's span is the span that sent its message, never a span that happens to be current in the worker.
3. Tracing does not make a message too large: if the trace's headers do not fit, the message is sent without them.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any, Final

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace import Span, SpanKind, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from trilogue.actors.protocol.errors import InvalidHeaders
from trilogue.actors.protocol.format.headers import Content, HeadedBody, content_of, pack_headers, unpack_headers

_W3C: Final = TraceContextTextMapPropagator()


class Spans:
    """Creates the spans of one process. The session's name is an attribute of a span, not part of the span's name."""

    def __init__(self, tracer_provider: trace.TracerProvider | None) -> None:
        self._tracer = trace.get_tracer("trilogue", tracer_provider=tracer_provider)

    def begin_send(self, name: str, session: str, content: Content, bytes_max: int) -> tuple[Span, Content]:
        """Start the span of an outgoing message.

        Return the span, and the message with the span's headers. The caller must end the span.
        """
        body, headers = (content.body, unpack_headers(content.headers)) if isinstance(content, HeadedBody) else (content, {})
        parent = None if trace.get_current_span().get_span_context().is_valid else _W3C.extract(headers, Context())
        span = self._tracer.start_span(name, parent, SpanKind.PRODUCER, _attributes("send", session))
        own: dict[str, str] = {}
        _W3C.inject(own, trace.set_span_in_context(span))
        if own:
            others = {key: value for key, value in headers.items() if key not in _W3C.fields}
            with suppress(InvalidHeaders):
                if len(traced := content_of(body, pack_headers(others | own))) <= bytes_max:
                    return span, traced
        return span, content

    def send_until(self, future: Any, session: str, content: Content, bytes_max: int) -> Content:
        """Start a span that ends when the message is acked or fails. Return the message with the span's headers."""
        span, content = self.begin_send("send", session, content, bytes_max)
        future.add_done_callback(partial(_end_send, span))
        return content

    def ending(self, span: Span) -> AbstractContextManager[Span]:
        """Return a context manager that records any exception in the span, and ends the span on exit."""
        return trace.use_span(span, end_on_exit=True)

    def step(self, name: str) -> AbstractContextManager[Span]:
        """Return a context manager for the span of one execution of a step."""
        return self._tracer.start_as_current_span("step", attributes={"trilogue.step": name})

    def around(self, function: Callable[[Any, Any], Any], pattern: str, *, is_async: bool) -> Callable[[Any, Any], Any]:
        """Return the handler's function with a span around each attempt at an event."""

        def span_of(event: Any) -> AbstractContextManager[Span]:
            which = {"trilogue.timer": event.timer} if event.timer else {"messaging.message.id": str(event.seq)}
            parent, attributes = _W3C.extract(event.headers, Context()), _attributes("process", event.session) | which
            return self._tracer.start_as_current_span(f"process {pattern}", parent, SpanKind.CONSUMER, attributes)

        def plain(event: Any, context: Any) -> Any:
            with span_of(event):
                return function(event, context)

        async def awaiting(event: Any, context: Any) -> Any:
            with span_of(event):
                return await function(event, context)

        return awaiting if is_async else plain


def _attributes(operation: str, session: str) -> dict[str, str]:
    return {"messaging.system": "trilogue", "messaging.operation.type": operation, "messaging.destination.name": session}


def _end_send(span: Span, future: Any) -> None:
    if not future.cancelled():
        if (error := future.exception()) is not None:
            span.set_status(StatusCode.ERROR, f"{type(error).__name__}: {error}")
        else:
            span.set_attribute("messaging.message.id", str(future.result().seq))
    span.end()
