"""Makes each call of an OpenAI Agents SDK model a step, which emits the response's text as it arrives.

Events cannot be taken back, so text is *held* while a guardrail may block it. If that lasts until the response is complete, its
record has `is_held`, and the run emits the text outside of the step, once the guardrails have passed.

A response is recorded as JSON data, so that it can be loaded by other versions of the SDK, and may have unknown fields. The
record may also have `failures`, the usage of the SDK's failed tries before it, and a run's first has the run's `setup`.

A streamed response has the outcome that the whole response of the SDK's `Runner.run` would have:

- A response counts only if its stream says that it is complete.
- OpenAI's client repeats a request whose whole response breaks off, but never a stream. So a broken stream is requested again
  here, as long as that client's `max_retries` allows it. The SDK sets that to zero for requests that are unsafe to repeat.
- If a stream ends early or with an error, the next request is for the whole response, because the server's streams may all end
  like that. The same holds if the model or its server refuses to stream.

The SDK's events show neither the client nor how a Chat Completions stream has ended, so two functions of those libraries are
wrapped. That also reaches models within other models, and changes nothing outside of `StreamedCall`.
"""

import copy
import inspect
import logging
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from json import JSONDecodeError
from typing import Any, Final

from agents import Model, ModelBehaviorError, ModelProvider, ModelResponse, ModelSettings, Usage
from agents.items import TResponseStreamEvent, _StreamResponseControl
from agents.models._response_terminal import response_error_event_failure_error, response_terminal_failure_error
from agents.models.chatcmpl_stream_handler import ChatCmplStreamHandler
from agents.models.fake_id import normalize_response_id
from agents.run_internal.model_retry import _terminal_error_usage, apply_retry_attempt_usage
from agents.usage import (
    _attach_normalized_usage,
    _extract_raw_usage_snapshot,
    _response_usage_to_usage,
    deserialize_usage,
    serialize_usage,
)
from openai import APIConnectionError, APIError, AsyncStream, BadRequestError, UnprocessableEntityError
from openai.types.responses import Response, ResponseCompletedEvent, ResponseUsage
from pydantic import BaseModel

from trilogue.actors.runtime.event_log import HANDLER_LOGS
from trilogue.durable.agents.runs import AgentRun, current_part
from trilogue.durable.replay.once import OwnWork
from trilogue.durable.retries import RetryPolicy

logger = logging.getLogger(f"{HANDLER_LOGS}.worker")

FIRST_DELAY_S: Final = 0.5  # The delays are those of OpenAI's client.
DELAY_S_MAX: Final = 8.0
_ABOUT_STREAMING: Final = re.compile(r"\bstream|include_usage", re.IGNORECASE)
_UNFINISHED: Final = ("failed", "incomplete", "cancelled")
_OPTIONAL_FIELDS: Final = ("response_id", "request_id", "raw_usage", "checkpoint_reason", "end_turn")


@dataclass(eq=False)
class StreamedCall:
    """One call of a model. `respond` must be the work of a step with the policy `retry`, so that a retry discards its text."""

    _model: Model
    _arguments: tuple[Any, ...]
    _options: dict[str, Any]
    _emit: Callable[[str], None]
    retry: RetryPolicy = field(default_factory=lambda: RetryPolicy(1, first_delay_s=FIRST_DELAY_S, max_delay_s=DELAY_S_MAX))
    _streams: bool = True
    _requests: int = 0  # Those that have failed, including the client's own retries.

    async def respond(self) -> ModelResponse:
        if self._streams and (response := await self._streamed()) is not None:
            return response
        response = await self._model.get_response(*self._arguments, **self._options)
        emit_whole(response, self._emit)
        return response

    async def _streamed(self) -> ModelResponse | None:
        """Return None if the model refuses to stream."""
        settings = _with_usage(self._options["model_settings"])
        stream = _Stream(self._emit, settings)
        try:
            return await stream.read(self._model.stream_response, self._arguments, self._options | {"model_settings": settings})
        except Exception as error:
            if not stream.has_begun and _refuses_to_stream(error):
                return None
            self._requests += stream.requests
            if stream.is_broken_by(error) and self._requests <= stream.retries_max:
                self._allow_retry(error)
            raise

    def _allow_retry(self, error: Exception) -> None:
        self._streams = isinstance(error, APIConnectionError)
        logger.warning("a model's response is requested again, because its stream broke: %s: %s", type(error).__name__, error)
        assert self.retry.attempts is not None
        # A policy cannot tell errors apart, so this one gets a further attempt for each error that deserves it.
        object.__setattr__(self.retry, "attempts", self.retry.attempts + 1)


def _with_usage(settings: ModelSettings) -> ModelSettings:
    """Ask for the usage, which a Chat Completions stream otherwise lacks, unless the user has decided that."""
    if settings.include_usage is None and "stream_options" not in (settings.extra_args or ()):
        settings = copy.copy(settings)
        settings.include_usage = True
    return settings


def _refuses_to_stream(error: Exception) -> bool:
    if isinstance(error, BadRequestError | UnprocessableEntityError):
        return _ABOUT_STREAMING.search(str(error)) is not None
    return isinstance(error, NotImplementedError)


def emit_whole(response: ModelResponse, emit: Callable[[str], None]) -> None:
    parts = [part for item in response.output if item.type == "message" for part in item.content]
    if text := "".join(one.text for one in parts if one.type == "output_text"):
        emit(text)


class _Stream:
    def __init__(self, emit: Callable[[str], None], settings: ModelSettings) -> None:
        self.has_begun = False
        self.requests = 1  # How many OpenAI's client has made to open the stream.
        self.retries_max = 0  # That client's limit. It stays zero until the client has opened a stream.
        self._emit = emit
        self._settings = settings
        self._has_emitted = False
        self._lacks_end_mark = False
        self._break: ModelBehaviorError | None = None
        self._items: list[Any] = []
        self._last: Any = None  # The event with the whole response.

    async def read(self, request: Callable[..., Any], arguments: tuple[Any, ...], options: dict[str, Any]) -> ModelResponse:
        outside = _reading.set(self)
        try:
            await self._take_all(request(*arguments, **options))
        except APIConnectionError:
            if self._last is None:
                raise
        finally:
            with suppress(ValueError):  # Garbage collection may close a coroutine in another context.
                _reading.reset(outside)
        response = self._response()
        if not self._has_emitted:
            emit_whole(response, self._emit)
        return response

    def is_broken_by(self, error: Exception) -> bool:
        """Return whether the error concerns the stream, rather than being the server's answer to the request."""
        is_garbled = isinstance(error, JSONDecodeError | UnicodeDecodeError)
        return error is self._break or is_garbled or isinstance(error, APIConnectionError) or type(error) is APIError

    async def _take_all(self, events: Any) -> None:
        if inspect.iscoroutine(events):  # An `async def` that only raises `NotImplementedError` is no generator.
            events = await events
        try:
            async for event in events:
                self.has_begun = True
                self._take(event)
        finally:
            if hasattr(events, "aclose"):
                await events.aclose()

    def _take(self, event: Any) -> None:
        if event.type == "response.output_text.delta" and event.delta:
            self._has_emitted = True
            self._emit(event.delta)
        elif event.type == "response.output_item.done":
            self._items.append(event.item)
        elif event.type in ("error", "response.error"):
            self._break = response_error_event_failure_error(event.type, event)
            raise self._break
        elif event.type in ("response.completed", "response.incomplete", "response.failed"):
            control = _control_of(event)
            is_whole = event.type == "response.completed" and getattr(event.response, "status", None) not in _UNFINISHED
            if not (is_whole or control.checkpoint_reason) or control.rejected:
                raise response_terminal_failure_error(event.type, event.response)
            self._last = event

    def _ended_early(self) -> ModelBehaviorError:
        text = "the model's stream ended before its response was complete"
        self._break = ModelBehaviorError(f"{text}: if this server's streams always do, pass stream=False to run_agent")
        return self._break

    def _response(self) -> ModelResponse:
        if self._last is None:
            raise self._ended_early()
        response, control = self._last.response, _control_of(self._last)
        return ModelResponse._from_provider_output(
            output=response.output or self._items,
            usage=_response_usage_to_usage(response.usage) if response.usage else Usage(requests=1),
            response_id=normalize_response_id(response.id),
            request_id=getattr(response, "_request_id", None),
            raw_usage=_extract_raw_usage_snapshot(response) if self._settings.preserve_raw_usage else None,
            checkpoint_reason=control.checkpoint_reason,
            end_turn=control.end_turn,
        )

    # ------------------------------------------------------------------ below the SDK's events

    async def server_events(self, source: AsyncStream[Any]) -> AsyncIterator[Any]:
        retries = source.response.request.headers.get("x-stainless-retry-count", "")
        self.requests = 1 + (int(retries) if retries.isdecimal() else 0)
        self.retries_max = source._client.max_retries
        self._lacks_end_mark = False
        async with aclosing(_server_events(source)) as events:
            async for event in events:
                yield event
        self._lacks_end_mark = True  # The client stops reading at `[DONE]`.

    async def chat_chunks(self, chunks: AsyncIterator[Any]) -> AsyncIterator[Any]:
        """Pass on the chunks of a Chat Completions stream. The SDK would complete the response wherever they end."""
        has_finished = False
        awaits_usage = bool(self._settings.include_usage)
        async for chunk in chunks:
            has_finished = has_finished or any(one.finish_reason for one in chunk.choices or () if not one.index)
            awaits_usage = awaits_usage and getattr(chunk, "usage", None) is None
            yield chunk
        if not has_finished or (awaits_usage and self._lacks_end_mark):
            raise self._ended_early()


_reading: Final = ContextVar[_Stream | None]("reading", default=None)
_server_events: Final[Any] = AsyncStream._iter_events
_chat_events: Final[Any] = vars(ChatCmplStreamHandler)["handle_stream"].__func__


def _control_of(event: object) -> _StreamResponseControl:
    """Return what the model's adapter has decided about a response. Most events carry no decision."""
    control = getattr(event, "_agents_control", None)
    return control if isinstance(control, _StreamResponseControl) else _StreamResponseControl()


def _watched_server_events(source: AsyncStream[Any]) -> Any:
    return _server_events(source) if (reader := _reading.get()) is None else reader.server_events(source)


def _watched_chat_events(cls: type, response: Any, stream: Any, *arguments: Any, **options: Any) -> Any:
    chunks = stream if (reader := _reading.get()) is None else reader.chat_chunks(stream)
    return _chat_events(cls, response, chunks, *arguments, **options)


AsyncStream._iter_events = _watched_server_events  # type: ignore[method-assign, assignment]
ChatCmplStreamHandler.handle_stream = classmethod(_watched_chat_events)  # type: ignore[method-assign, assignment]


class StepModel(Model):
    """A model whose calls are steps of the current run. Without one, it behaves like `model`."""

    def __init__(self, model: Model) -> None:
        self._model = model

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_model"), name)

    def get_default_model_settings(self) -> Any:
        return self._model.get_default_model_settings()

    def get_retry_advice(self, request: Any) -> Any:
        return self._model.get_retry_advice(request)

    def _get_request_settings(self, *arguments: Any, **options: Any) -> Any:
        return self._model._get_request_settings(*arguments, **options)

    async def _cleanup_on_run_end(self, owner: object) -> None:
        await self._model._cleanup_on_run_end(owner)

    async def close(self) -> None:
        await self._model.close()

    async def get_response(self, *arguments: Any, **options: Any) -> ModelResponse:
        if (part := current_part()) is None:
            return await self._model.get_response(*arguments, **options)
        run = part.run
        if not run.holds_text:
            run.emit_held()
        try:
            record = await self._step(run, arguments, options)
        except BaseException as error:  # The SDK's timeout arrives as a cancellation.
            usage = _terminal_error_usage(error)
            run.failures.append(None if usage is None else serialize_usage(usage))
            raise
        if "setup" in record:
            run.claim.is_edited = record["setup"] != run.claim.setup
        response = _loaded(record, counted_failures=len(run.failures))
        if record.get("is_held"):
            emit_whole(response, run.held.append)
        run.turn += 1
        run.failures = []
        return response

    async def stream_response(self, *arguments: Any, **options: Any) -> AsyncIterator[TResponseStreamEvent]:
        if current_part() is None:
            async for event in self._model.stream_response(*arguments, **options):
                yield event
        else:
            yield _completion_of(await self.get_response(*arguments, **options))

    def _step(self, run: AgentRun, arguments: tuple[Any, ...], options: dict[str, Any]) -> Awaitable[Any]:
        # The SDK's retries use the same name, so a replay skips the failures before a response.
        label = f"model {run.turn + 1}"
        if not run.streams:
            return run.step(label, OwnWork(partial(_record, run, partial(self._model.get_response, *arguments, **options))))
        unsent: list[str] = []

        def emit(*texts: str) -> None:
            unsent.extend(texts)
            if unsent and not run.holds_text:
                for text in unsent:
                    run.ctx.emit({"text": text})
                unsent.clear()

        async def record() -> dict[str, Any]:
            unsent.clear()  # The text of a failed try.
            recorded = await _record(run, call.respond)
            emit()
            return {**recorded, "is_held": True} if unsent else recorded

        call = StreamedCall(self._model, arguments, options, emit)
        return run.step(label, OwnWork(record), call.retry)


class StepProvider(ModelProvider):
    def __init__(self, provider: ModelProvider) -> None:
        self._provider = provider

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_provider"), name)

    def get_model(self, model_name: str | None) -> Model:
        return StepModel(self._provider.get_model(model_name))

    async def aclose(self) -> None:
        await self._provider.aclose()


def in_steps(model: str | Model | None) -> str | Model | None:
    """Wrap a model. A name stays, because the provider wraps its model."""
    return StepModel(model) if isinstance(model, Model) and not isinstance(model, StepModel) else model


async def _record(run: AgentRun, respond: Callable[[], Awaitable[ModelResponse]]) -> dict[str, Any]:
    run.claim.is_edited = False
    response = await respond()
    record = {
        "output": [_as_json(item) for item in response._ordered_output()],
        "usage": serialize_usage(response.usage),
        **{one: getattr(response, one) for one in _OPTIONAL_FIELDS},
    }
    if run.failures:
        record["failures"] = run.failures
    if run.turn == 0:
        record["setup"] = run.claim.setup
    return record


def _as_json(item: object) -> object:
    if not isinstance(item, BaseModel):
        return item
    return item.model_dump(mode="json", by_alias=True, exclude_unset=True, warnings=False)


def _unvalidated(cls: Any, **fields: Any) -> Any:
    """Build one of OpenAI's types from JSON data as its client does, which accepts missing and unknown fields."""
    return cls.model_construct(**fields)


def _loaded(record: dict[str, Any], *, counted_failures: int) -> ModelResponse:
    """The SDK counts the failed tries that it has seen itself. The usage gets those that a replay has skipped."""
    skipped = record.get("failures", [])[counted_failures:]
    reported = {number: deserialize_usage(one) for number, one in enumerate(skipped, 1) if one is not None}
    return ModelResponse._from_provider_output(
        output=_unvalidated(Response, output=record["output"]).output,
        usage=apply_retry_attempt_usage(deserialize_usage(record["usage"]), len(skipped), reported),
        **{one: record[one] for one in _OPTIONAL_FIELDS},
    )


def _completion_of(response: ModelResponse) -> ResponseCompletedEvent:
    usage = response.usage
    counts = {one: getattr(usage, one) for one in ResponseUsage.model_fields if hasattr(usage, one)}
    totals = ResponseUsage.model_construct(**counts)
    _attach_normalized_usage(totals, usage)
    whole = _unvalidated(Response, id=response.response_id or "")
    whole.output = response.output
    whole.usage = totals
    event = ResponseCompletedEvent(type="response.completed", response=whole, sequence_number=0)
    return Model.with_turn_decision(event, end_turn=response.end_turn, checkpoint_reason=response.checkpoint_reason)
