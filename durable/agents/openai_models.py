"""Makes each call of an OpenAI Agents SDK model a step, which emits the response's text as it arrives.

A response is recorded as JSON data, so that it can be loaded by other versions of the SDK, and may have unknown fields.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any, Final

from agents import Model, ModelBehaviorError, ModelProvider, ModelResponse, Usage
from agents.items import TResponseStreamEvent
from agents.models._response_terminal import response_error_event_failure_error, response_terminal_failure_error
from agents.models.fake_id import normalize_response_id
from agents.usage import _extract_raw_usage_snapshot, _response_usage_to_usage, deserialize_usage, serialize_usage
from openai.types.responses import Response, ResponseCompletedEvent, ResponseUsage
from pydantic import BaseModel

from trilogue.durable.agents.runs import AgentRun, current_part

_OPTIONAL_FIELDS: Final = ("response_id", "request_id", "raw_usage", "checkpoint_reason", "end_turn")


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
        # The SDK's retries use the same name, so a replay skips the failures before a response.
        record = await run.step(f"model {run.turn + 1}", partial(self._record, run, arguments, options))
        run.turn += 1
        return _loaded(record)

    async def stream_response(self, *arguments: Any, **options: Any) -> AsyncIterator[TResponseStreamEvent]:
        if current_part() is None:
            async for event in self._model.stream_response(*arguments, **options):
                yield event
        else:
            yield _completion_of(await self.get_response(*arguments, **options))

    async def _record(self, run: AgentRun, arguments: tuple[Any, ...], options: dict[str, Any]) -> dict[str, Any]:
        if not run.streams:
            return _recorded(await self._model.get_response(*arguments, **options))
        stream = _Stream(lambda text: run.ctx.emit({"text": text}))
        try:
            await stream.read(self._model.stream_response(*arguments, **options))
        except NotImplementedError:
            if stream.has_begun:
                raise
            response = await self._model.get_response(*arguments, **options)
        else:
            response = stream.response(keeps_raw_usage=getattr(options.get("model_settings"), "preserve_raw_usage", False))
        stream.emit_unless_streamed(response)
        return _recorded(response)


class StepProvider(ModelProvider):
    """Provides the models of `provider` as `StepModel`."""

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


class _Stream:
    """Collects the events of one response."""

    def __init__(self, emit: Callable[[str], None]) -> None:
        self.has_begun = False
        self._emit = emit
        self._has_emitted = False
        self._items: list[Any] = []
        self._last: Any = None  # The event with the whole response.

    async def read(self, events: Any) -> None:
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
            raise response_error_event_failure_error(event.type, event)
        elif event.type in ("response.completed", "response.incomplete", "response.failed"):
            control = getattr(event, "_agents_control", None)
            is_whole = event.type == "response.completed" or getattr(control, "checkpoint_reason", None)
            if not is_whole or getattr(control, "rejected", False):
                raise response_terminal_failure_error(event.type, event.response)
            self._last = event

    def response(self, *, keeps_raw_usage: bool) -> ModelResponse:
        if self._last is None:
            raise ModelBehaviorError("the model's stream ended before its response was complete")
        response, control = self._last.response, getattr(self._last, "_agents_control", None)
        return ModelResponse._from_provider_output(
            output=response.output or self._items,
            usage=_response_usage_to_usage(response.usage) if response.usage else Usage(requests=1),
            response_id=normalize_response_id(response.id),
            request_id=getattr(response, "_request_id", None),
            raw_usage=_extract_raw_usage_snapshot(response) if keeps_raw_usage else None,
            checkpoint_reason=getattr(control, "checkpoint_reason", None),
            end_turn=getattr(control, "end_turn", None),
        )

    def emit_unless_streamed(self, response: ModelResponse) -> None:
        parts = [part for item in response.output if item.type == "message" for part in item.content]
        if not self._has_emitted and (text := "".join(one.text for one in parts if one.type == "output_text")):
            self._emit(text)


def _recorded(response: ModelResponse) -> dict[str, Any]:
    output = [_as_json(item) for item in response._ordered_output()]
    return {
        "output": output,
        "usage": serialize_usage(response.usage),
        **{one: getattr(response, one) for one in _OPTIONAL_FIELDS},
    }


def _as_json(item: object) -> object:
    return (
        item.model_dump(mode="json", by_alias=True, exclude_unset=True, warnings=False) if isinstance(item, BaseModel) else item
    )


def _unvalidated(cls: Any, **fields: Any) -> Any:
    """Build one of OpenAI's types from JSON data as its client does, which accepts missing and unknown fields."""
    return cls.model_construct(**fields)


def _loaded(record: dict[str, Any]) -> ModelResponse:
    return ModelResponse._from_provider_output(
        output=_unvalidated(Response, output=record["output"]).output,
        usage=deserialize_usage(record["usage"]),
        **{one: record[one] for one in _OPTIONAL_FIELDS},
    )


def _completion_of(response: ModelResponse) -> ResponseCompletedEvent:
    usage = response.usage
    totals = ResponseUsage.model_construct(
        **{one: getattr(usage, one) for one in ResponseUsage.model_fields if hasattr(usage, one)}
    )
    whole = _unvalidated(Response, id=response.response_id or "")
    whole.output = response.output
    whole.usage = totals
    event = ResponseCompletedEvent(type="response.completed", response=whole, sequence_number=0)
    return Model.with_turn_decision(event, end_turn=response.end_turn, checkpoint_reason=response.checkpoint_reason)
