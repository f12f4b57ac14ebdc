"""Creates OpenTelemetry spans, and carries their context in the W3C headers `traceparent` and `tracestate`.

- The parent of a send's span is the current span. If there is no current span, the parent is taken from the message's headers.
- The parent of a handler's span is the span that sent its message, never a span that happens to be current in the worker.
- Tracing does not make a message too large: if the trace's headers do not fit, the message is sent without them.
- Attributes follow OpenTelemetry's conventions for messaging and for errors. A span's name never has a session's name, or a
  method name that the actor's class lacks, so that the number of names is bounded.
"""

import time
from collections.abc import Awaitable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from contextvars import ContextVar, Token
from functools import cache, partial
from typing import Any, Final, Protocol

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace import Span, SpanKind, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from trilogue.actors.protocol.errors import InvalidHeaders
from trilogue.actors.protocol.format.headers import Content, HeadedBody, body_in, content_of, pack_headers, unpack_headers
from trilogue.actors.protocol.ids import plain_text
from trilogue.actors.protocol.messages import Ack
from trilogue.client.outbox.bulk_input import ManyMessages
from trilogue.client.outbox.failures import error_in
from trilogue.commits.calls.call_messages import CALL, SCHEDULE, SEND, UNSCHEDULE, CallMessage, pack_call, unpack_call
from trilogue.commits.calls.outcomes import MESSAGE_CHARACTERS_MAX, Failure, failure_behind, failure_in
from trilogue.values.exceptions import text_of

_W3C: Final = TraceContextTextMapPropagator()
_OPERATIONS: Final = {CALL: "call", SEND: "send", SCHEDULE: "schedule", UNSCHEDULE: "unschedule"}
_MESSAGE_ID: Final = "messaging.message.id"
_DESTINATION: Final = "messaging.destination.name"
_is_muted = ContextVar("is_muted", default=False)
_unsent: ContextVar[dict[bytes, tuple[Span, int]] | None] = ContextVar("unsent", default=None)  # By the headers of the sends.


class _Event(Protocol):
    """What a span says about an `Event`, whose module depends on this one."""

    @property
    def session(self) -> str: ...
    @property
    def seq(self) -> int: ...
    @property
    def body(self) -> bytes: ...
    @property
    def headers(self) -> Mapping[str, str]: ...
    @property
    def timer(self) -> str | None: ...


class _Handler(Protocol):
    """What a span says about a `Handler`, whose module depends on this one."""

    @property
    def pattern(self) -> str: ...
    @property
    def runner(self) -> Any: ...


class Spans:
    def __init__(self, tracer_provider: trace.TracerProvider | None) -> None:
        self._recording = trace.get_tracer("trilogue", tracer_provider=tracer_provider)

    # ------------------------------------------------------------------ the sender's side

    def begin_send(self, operation: str, session: str, content: Content, bytes_max: int) -> tuple[Span, Content]:
        """Return the span of an outgoing message, which the caller must end, and the message with the span's headers."""
        span = self._start(operation, "send", session, "", _parent_of(content))
        return span, self.with_trace(span, content, bytes_max)

    def begin_call(self, session: str, content: Content, bytes_max: int) -> tuple[Span, Content]:
        call = unpack_call(body_in(content))
        operation, method = ("send", "") if call is None else (_OPERATIONS[call.kind], call.method)
        span = self._start(operation, "send", session, method, _parent_of(content))
        return span, self.with_trace(span, content, bytes_max)

    def end_when_sent(self, span: Span, content: Content) -> None:
        """Keep the span of a handler's send until `sent` gets it. A replay or a failure drops the send, and so its span."""
        unsent = _unsent.get()
        if unsent is None or not isinstance(content, HeadedBody) or content.headers in unsent or not span.is_recording():
            span.end()
        else:
            unsent[content.headers] = span, time.time_ns()

    def sent(self, sends: Iterable[tuple[str, Content]]) -> None:
        """End the spans of those sends of the running handler that leave with its next commit."""
        unsent = _unsent.get() or {}
        for _, content in sends:
            if isinstance(content, HeadedBody) and content.headers in unsent:
                span, end_ns = unsent.pop(content.headers)
                span.end(end_ns)

    def begin_query(self, session: str, body: bytes, bytes_max: int) -> tuple[Span, bytes]:
        """Like `begin_send`, for a read-only call. Such a call has no headers, so its `detail` carries the trace."""
        if (call := unpack_call(body)) is None:
            return trace.INVALID_SPAN, body
        span = self._start("query", "send", session, call.method, None, SpanKind.CLIENT)
        traced = pack_call(*call._replace(detail=_headers_of(span) or None))
        return span, traced if len(traced) <= bytes_max else body

    def begin_result(self, session: str, method: str, seq: int) -> Span:
        """Start the span of a wait for the outcome of a stored call. `method` is "" if it is not known."""
        span = self._start("result", "receive", session, method, None, SpanKind.CLIENT)
        self.note_seq(span, seq)
        return span

    @contextmanager
    def sending_until(self, future: Any, session: str, content: Content, bytes_max: int) -> Iterator[Content]:
        """Yield the message with a new span's headers, to be enqueued. The span ends if the block raises, or with `future`."""
        span, content = self.begin_send("send", session, content, bytes_max)
        with _ending_with(future, span):
            yield content

    @contextmanager
    def sending_many_until(self, future: Any, many: ManyMessages, bytes_max: int) -> Iterator[ManyMessages]:
        """Like `sending_until`, with one span for all messages. A message's own trace takes precedence."""
        attributes: dict[str, Any] = _attributes("post_many", "send", many.sessions[0] if many.sessions else "")
        attributes["messaging.batch.message_count"] = len(many.sessions)
        if not many.sessions or many.sessions.count(many.sessions[0]) < len(many.sessions):
            del attributes[_DESTINATION]
        span = self._tracer.start_span("post_many", None, SpanKind.PRODUCER, attributes)
        with _ending_with(future, span):
            if own := _headers_of(span):
                add_trace = cache(partial(_headers_with, own))
                before = many.headers or [b""] * len(many.bodies)
                headers = [
                    traced if len(body) + len(traced := add_trace(packed)) <= bytes_max else packed
                    for body, packed in zip(many.bodies, before, strict=True)
                ]
                sizes = [size + len(new) - len(old) for size, new, old in zip(many.sizes, headers, before, strict=True)]
                many = many._replace(headers=headers, sizes=sizes, size_bytes=sum(sizes))
            yield many

    def with_trace(self, span: Span, content: Content, bytes_max: int) -> Content:
        if own := _headers_of(span):
            headers = unpack_headers(content.headers) if isinstance(content, HeadedBody) else {}
            others = {key: value for key, value in headers.items() if key not in _W3C.fields}
            with suppress(InvalidHeaders):
                if len(traced := content_of(body_in(content), pack_headers(others | own))) <= bytes_max:
                    return traced
        return content

    # ------------------------------------------------------------------ the worker's side

    def processing(self, event: _Event, handler: _Handler, group: str) -> ExitStack:
        """Start the span of one attempt at an event, and make it current until the returned stack exits."""
        call = None if handler.runner is None else unpack_call(event.body)
        span = self._start_process(handler, group, event.session, call, event.headers)
        span.set_attributes({"trilogue.timer": event.timer} if event.timer else {_MESSAGE_ID: str(event.seq)})
        stack = ExitStack()
        stack.enter_context(_current(span))
        stack.callback(_reset_unsent, _unsent.set({}))
        return stack

    def begin_answer(self, handler: _Handler, group: str, session: str, body: bytes) -> Span:
        if (call := unpack_call(body)) is None:
            return trace.INVALID_SPAN
        detail = call.detail if type(call.detail) is dict else {}
        headers = {name: text for name, text in detail.items() if type(text) is str}
        return self._start_process(handler, group, session, call, headers)

    def step(self, name: str) -> AbstractContextManager[None]:
        return _current(self._tracer.start_span("step", attributes={"trilogue.step": name}))

    # ------------------------------------------------------------------ outcomes

    async def until(self, span: Span, work: Awaitable[Any]) -> Any:
        """Await `work` in the span, and end the span. Record its exception, its ack, or the failure in a call's outcome."""
        with _current(span):
            result = await work
            if isinstance(result, Ack):
                self.note_seq(span, result.seq)
            elif isinstance(result, bytes) and (failure := failure_in(result)) is not None:
                _note_failure(span, failure)
            return result

    def note_seq(self, span: Span, seq: int) -> None:
        span.set_attribute(_MESSAGE_ID, str(seq))

    def _start(
        self, operation: str, kind: str, session: str, method: str, parent: Context | None, role: SpanKind = SpanKind.PRODUCER
    ) -> Span:
        name, attributes = operation, _attributes(operation, kind, session)
        if method:
            actor_class = session.partition("/")[0]
            name = f"{operation} {actor_class}.{method}"
            attributes |= {"messaging.destination.template": f"{actor_class}/*", "trilogue.method": method}
        return self._tracer.start_span(name, parent, role, attributes)

    def mute(self) -> None:
        """Record nothing in the current context, whose code is only tried. Its spans would show work that did not happen."""
        _is_muted.set(True)

    @property
    def _tracer(self) -> trace.Tracer:
        return trace.NoOpTracer() if _is_muted.get() else self._recording

    def _start_process(
        self, handler: _Handler, group: str, session: str, call: CallMessage | None, headers: Mapping[str, str]
    ) -> Span:
        subject, attributes = handler.pattern, _attributes("process", "process", session)
        attributes |= {"messaging.destination.template": handler.pattern, "messaging.consumer.group.name": group}
        if call is not None and handler.runner is not None and call.method in handler.runner.interface.methods:
            attributes["trilogue.method"] = call.method
            if call.kind <= SEND:  # Other kinds only change schedules.
                subject = f"{handler.runner.interface.name}.{call.method}"
        return self._tracer.start_span(f"process {subject}", _W3C.extract(headers, Context()), SpanKind.CONSUMER, attributes)


def _attributes(operation: str, kind: str, session: str) -> dict[str, str]:
    return {
        "messaging.system": "trilogue",
        "messaging.operation.name": operation,
        "messaging.operation.type": kind,
        _DESTINATION: plain_text(session),
    }


def _parent_of(content: Content) -> Context | None:
    """Return the parent of a send's span, where None means the current span."""
    if trace.get_current_span().get_span_context().is_valid or not isinstance(content, HeadedBody):
        return None
    return _W3C.extract(unpack_headers(content.headers), Context())


def _headers_of(span: Span) -> dict[str, str]:
    headers: dict[str, str] = {}
    _W3C.inject(headers, trace.set_span_in_context(span))
    return headers


def _headers_with(trace_headers: dict[str, str], packed: bytes) -> bytes:
    """Add a trace to packed headers, unless they have one already, or would exceed their bounds."""
    headers = unpack_headers(packed)
    with suppress(InvalidHeaders):
        return packed if "traceparent" in headers else pack_headers(headers | trace_headers)
    return packed


@contextmanager
def _ending_with(future: Any, span: Span) -> Iterator[None]:
    """End the span when the block raises, or else when `future` is done."""
    try:
        yield
    except BaseException as error:
        _note_error(span, error)
        span.end()
        raise
    future.add_done_callback(partial(_end_send, span))


@contextmanager
def _current(span: Span) -> Iterator[None]:
    with trace.use_span(span, end_on_exit=True, record_exception=False, set_status_on_exception=False):
        try:
            yield
        except BaseException as error:
            _note_error(span, error)
            raise


def _note_error(span: Span, error: BaseException) -> None:
    if not isinstance(error, Exception | SystemExit):  # A cancellation, or a takeover by another worker, is no failure.
        return
    type_name = type(error).__name__ if (failure := failure_behind(error)) is None else failure.type_name
    _set_error(span, Failure(type_name, text_of(error, MESSAGE_CHARACTERS_MAX)))
    with suppress(Exception):  # The SDK calls `str(error)`, which is the user's code.
        span.record_exception(error)


def _note_failure(span: Span, failure: Failure) -> None:
    _set_error(span, failure)
    details = {"type": failure.type_name, "message": failure.message, "stacktrace": failure.traceback}
    span.add_event("exception", {f"exception.{name}": text for name, text in details.items() if text})


def _set_error(span: Span, failure: Failure) -> None:
    span.set_attribute("error.type", failure.type_name)
    span.set_status(StatusCode.ERROR, str(failure))


def _end_send(span: Span, future: Any) -> None:
    if not future.cancelled():
        if (error := error_in(future)) is not None:
            _note_error(span, error)
        elif isinstance(ack := future.result(), Ack):
            span.set_attribute(_MESSAGE_ID, str(ack.seq))
    span.end()


def _reset_unsent(token: Token[dict[bytes, tuple[Span, int]] | None]) -> None:
    with suppress(ValueError):  # The garbage collector closes an abandoned handler in another context.
        _unsent.reset(token)
