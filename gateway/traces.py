"""Continues a request's W3C trace in the messages that it stores. While tracing is off, the trace is ignored."""

import contextlib
from collections.abc import Iterator

from trilogue.actors.protocol.errors import InvalidHeaders
from trilogue.actors.protocol.format.headers import pack_headers, unpack_headers
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing.mutations import Mutation
from trilogue.client.calls import tracer
from trilogue.gateway.responses import Request


def with_trace(mutation: Mutation, request: Request, limits: Limits) -> Mutation:
    """Add as much of the request's trace to the mutation's messages as the limits allow. A message's own trace is kept."""
    if not (trace := _trace_of(request)) or not mutation.bodies:
        return mutation
    own = unpack_headers(mutation.batch[0][1] if mutation.batch else mutation.headers)  # A batch's messages have equal headers.
    if "traceparent" in own:
        return mutation
    for added in (trace, {"traceparent": trace["traceparent"]}):
        try:
            packed = pack_headers(own | added)
        except InvalidHeaders:
            continue
        if mutation.batch:
            traced = mutation._replace(batch=[(body, packed) for body in mutation.bodies])
        else:
            traced = mutation._replace(headers=packed)
        if traced.size_bytes <= limits.body_bytes_max:
            return traced
    return mutation


@contextlib.contextmanager
def continuing(request: Request) -> Iterator[None]:
    """Make the request's trace the parent of the spans that start in the block."""
    if tracer.spans is None or not (trace := _trace_of(request)):
        yield
        return
    from opentelemetry import context
    from opentelemetry.trace import get_current_span
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    remote = TraceContextTextMapPropagator().extract(trace)
    # An instrumented server has already continued the trace, and its span is the nearer parent.
    is_continued = get_current_span().get_span_context().trace_id == get_current_span(remote).get_span_context().trace_id
    token = context.attach(context.get_current() if is_continued or not remote else remote)
    try:
        yield
    finally:
        context.detach(token)


def _trace_of(request: Request) -> dict[str, str]:
    headers = request.headers
    if tracer.spans is None or b"traceparent" not in headers:
        return {}
    return {name.decode(): headers[name].decode("latin-1") for name in (b"traceparent", b"tracestate") if name in headers}
