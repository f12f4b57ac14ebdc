"""Makes each call of an OpenAI Agents SDK model a step, which emits the response's text as it arrives.

Events cannot be taken back, so text is *held* while a guardrail may block it. If that lasts until the response is complete, its
record has `is_held`, and the run emits the text outside of the step, once the guardrails have passed.

A response is recorded as JSON data, so that it can be loaded by other versions of the SDK, and may have unknown fields.
The record may also have `failures`, the usage of the SDK's failed tries before it, and a run's first has the run's `setup`.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, Final

from agents import Model, ModelProvider, ModelResponse
from agents.items import TResponseStreamEvent
from agents.run_internal.model_retry import _terminal_error_usage, apply_retry_attempt_usage
from agents.usage import _attach_normalized_usage, deserialize_usage, serialize_usage
from openai.types.responses import Response, ResponseCompletedEvent, ResponseUsage
from pydantic import BaseModel

from trilogue.durable.agents.openai_streams import StreamedCall, emit_whole
from trilogue.durable.agents.runs import AgentRun, current_part
from trilogue.durable.replay.once import OwnWork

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
    return (
        item.model_dump(mode="json", by_alias=True, exclude_unset=True, warnings=False) if isinstance(item, BaseModel) else item
    )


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
    totals = ResponseUsage.model_construct(
        **{one: getattr(usage, one) for one in ResponseUsage.model_fields if hasattr(usage, one)}
    )
    _attach_normalized_usage(totals, usage)
    whole = _unvalidated(Response, id=response.response_id or "")
    whole.output = response.output
    whole.usage = totals
    event = ResponseCompletedEvent(type="response.completed", response=whole, sequence_number=0)
    return Model.with_turn_decision(event, end_turn=response.end_turn, checkpoint_reason=response.checkpoint_reason)
