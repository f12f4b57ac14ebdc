"""A durable agent run, as its model, its tools and its guardrails see it. This module does not import the SDK."""

import asyncio
import inspect
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import datetime
from functools import wraps
from typing import Any, Concatenate, Final, NamedTuple
from weakref import WeakKeyDictionary

from trilogue.actors.protocol.errors import UsageError
from trilogue.commits.calls.call_messages import check_name
from trilogue.commits.calls.schedules import Duration
from trilogue.durable.agents.run_ids import RunClaim, RunId, RunIds, RunInputs, digest
from trilogue.durable.handlers.context import Context
from trilogue.durable.replay.former_names import names_in
from trilogue.durable.replay.once import OwnWork, Steps, in_step, perform
from trilogue.durable.retries import RetryPolicy
from trilogue.values.type_hints.annotations import signature_of, written_hints

_TAKES_CONTEXT: Final = "_trilogue_takes_context"
_ids: Final = WeakKeyDictionary[Steps, RunIds]()


class Mistake(BaseException):
    """Carries a `UsageError` through the SDK, which would report an `Exception` to the model as a tool's failure."""

    def __init__(self, error: UsageError) -> None:
        super().__init__(str(error))
        self.error = error


async def result_of(returned: Any) -> Any:
    """Await the value if that is possible."""
    return await returned if inspect.isawaitable(returned) else returned


def step(ctx: Context, name: str, work: OwnWork, retry: RetryPolicy | None = None, *, is_tool: bool = False) -> Awaitable[Any]:
    """Run `work` as a step, in the event loop."""
    options: dict[str, Any] = {} if retry is None else {"retry": retry}
    if not is_tool:
        ctx._call.steps().without_effect.add(name)
    return ctx.once(name, perform, work, **options)


@dataclass(eq=False)
class AgentRun:
    """One call of the SDK's `Runner`."""

    ctx: Context
    claim: RunClaim
    streams: bool
    is_guarded: bool = False  # Whether an output guardrail may still block what its models say.
    unchecked_inputs: int = 0  # The input guardrails that run beside its first response, and have not passed.
    has_tripped: bool = False
    held: list[str] = field(default_factory=list)  # The texts of responses that wait for those guardrails.
    turn: int = 0  # The number of its model's responses.
    failures: list[Any] = field(default_factory=list)  # The usage, or None, of each failed try at the next response.
    calls: set[asyncio.Task[Any]] = field(default_factory=set)  # The tasks in its tools and guardrails, and in nested runs'.
    _counts: Counter[str] = field(default_factory=Counter)

    @classmethod
    def begin(cls, ctx: Context, inputs: RunInputs, name: str | None, *, streams: bool) -> AgentRun:
        """Begin a run in the running branch."""
        if isinstance(ctx, _PartContext):
            ctx = ctx._part.run.ctx
        steps = ctx._call.steps()
        if steps not in _ids:
            _ids[steps] = RunIds(steps.attempt)
        return cls(ctx, _ids[steps].claim(ctx._call.drawing_branch().id, inputs, name), streams)

    @property
    def id(self) -> RunId:
        """The run's id. Await `RunClaim.settle` first."""
        return self.claim.ids.take(self.claim)

    async def step(self, label: str, work: OwnWork, retry: RetryPolicy | None = None, *, is_tool: bool = False) -> Any:
        """Run `work` as a step. `label` must be unique within the run."""
        await self.claim.settle()
        return await step(self.ctx, self.id.step_name(label), work, retry, is_tool=is_tool)

    @property
    def holds_text(self) -> bool:
        """Whether a guardrail may block the text of the response that is arriving."""
        return self.is_guarded or self.unchecked_inputs > 0

    def emit_held(self) -> None:
        """Emit the held texts, which no guardrail can block any more."""
        texts, self.held = self.held, []
        for text in () if self.has_tripped else texts:
            self.ctx.emit({"text": text})

    def numbered(self, label: str) -> str:
        """Return the label with the number of its use."""
        self._counts[label] += 1
        return f"{label} {self._counts[label]}"


class RunPart(NamedTuple):
    """The running part of a run. `label` names a tool call or a guardrail's check, and is empty for the run's own loop."""

    run: AgentRun
    label: str = ""
    is_guarded: bool = False  # Whether it is a guardrail, or a tool whose output a guardrail checks.

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Make this the current part."""
        token = _part.set(self)
        try:
            yield
        finally:
            if _part.get() is self:  # Garbage collection may close a coroutine in another context.
                _part.reset(token)


_part: Final = ContextVar[RunPart | None]("part", default=None)


def current_part() -> RunPart | None:
    """Return the running part, or None outside of durable runs. Within a step it is None too: the step records everything."""
    return None if in_step.get() else _part.get()


class _PartContext(Context):
    """The context of a tool call. Its steps, its sleeps and its key differ from those of the tool's other calls."""

    __slots__ = ("_part",)

    def __init__(self, part: RunPart) -> None:
        self._call = part.run.ctx._call
        self._part = part

    @property
    def state(self) -> Any:
        return self._part.run.ctx.state

    @state.setter
    def state(self, state: Any) -> None:
        self._part.run.ctx.state = state

    @property
    def key(self) -> str:
        return f"{self._part.run.ctx.key}/{digest(self._own('key'))}"

    def once(self, name: str, work: Callable[..., Any], /, *arguments: Any, **options: Any) -> Awaitable[Any]:
        options["formerly"] = self._own_former(options.get("formerly", ()))
        return super().once(self._own(check_name("step", name)), work, *arguments, **options)

    def sleep(self, name: str, duration: Duration | datetime, *, formerly: str | Sequence[str] = ()) -> Awaitable[None]:
        return super().sleep(self._own(check_name("sleep", name)), duration, formerly=self._own_former(formerly))

    def _own_former(self, formerly: object) -> tuple[str, ...]:
        return tuple(map(self._own, names_in("formerly", formerly)))

    def _own(self, name: str) -> str:
        return self._part.run.id.step_name(f"{name} in {self._part.label}")


def with_context[**P, T](function: Callable[Concatenate[Context, P], Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Let an async tool or guardrail take a `Context` as its first parameter. Put this below ``@function_tool``.

    Under `run_agent`, the function is then not a step, but the method's own code: it can await actors, `ctx.sleep` and
    `ctx.receive`. It runs again in each replay, so its effects belong in `ctx.once`. The names of its steps and sleeps, and
    `ctx.key`, are separate for each tool call. The names of signals are not.

    Raises `UsageError` if the function is not async, or is called outside of `run_agent`.
    """
    if not inspect.iscoroutinefunction(function):
        raise UsageError(
            "@with_context takes an `async def` function: put it below @function_tool, or the guardrail's decorator"
        )
    signature = signature_of(function)
    first, others = next(iter(signature.parameters.values()), None), [*signature.parameters.values()][1:]
    if first is None or not (first.annotation in (first.empty, Context) or str(first.annotation).split(".")[-1] == "Context"):
        raise UsageError(f"the first parameter of {function.__name__} must be `ctx: Context`, because it has @with_context")

    @wraps(function)
    async def call(*arguments: P.args, **options: P.kwargs) -> T:
        return await function(_context_of(function.__name__), *arguments, **options)

    call.__annotations__ = {name: hint for name, hint in written_hints(function).items() if name != first.name}
    vars(call).update({"__signature__": signature.replace(parameters=others), _TAKES_CONTEXT: True})
    return call


def _context_of(name: str) -> Context:
    if (part := current_part()) is None or not part.label:
        text = "has @with_context, so it works only as a tool or a guardrail under `run_agent`, and not within a step"
        raise UsageError(f"{name} {text}: a tool that runs its agent needs @with_context too")
    return _PartContext(part)


def takes_context(function: object) -> bool:
    """Return whether the function has `with_context`."""
    return getattr(function, _TAKES_CONTEXT, False) is True
