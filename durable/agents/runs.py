"""A durable agent run, as its model, its tools and its guardrails see it. This module does not import the SDK.

Each run has an id that is equal in all attempts, and that ends the names of its steps. A run finds its recorded id as a call
finds its record (``replay.matching``). Its arguments are its agent's name and its input. Its instructions, its context and its
*setup*, such as its model and its tools, may change. They only tell equal runs apart.

A run takes an id only at its first step or guardrail. So a run that raises before that leaves the other runs' records alone.
"""

import asyncio
import inspect
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import datetime
from functools import wraps
from hashlib import blake2b
from typing import Any, Concatenate, Final, NamedTuple
from weakref import WeakKeyDictionary

from trilogue.actors.protocol.errors import UsageError
from trilogue.commits.calls.call_messages import check_name
from trilogue.commits.calls.schedules import Duration
from trilogue.durable.handlers.context import Context
from trilogue.durable.replay import code_changes, old_journals
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.journal import REQUESTED, RETURNED, CallRecord, JournalEntry, Kind, Subject
from trilogue.durable.replay.matching import PREVIEW_CHARACTERS_MAX, Record, Wanted
from trilogue.durable.replay.once import OwnWork, Steps, in_step, perform
from trilogue.durable.retries import RetryPolicy
from trilogue.values.type_hints.annotations import signature_of, written_hints

LABEL_CHARACTERS_MAX: Final = 200  # A step's name has at most 255.
_ID_AT_END: Final = re.compile(r" \[([0-9a-f]{16})-([0-9a-f]{16})\]$")
_TARGET: Final = "an agent's run"


def digest(*parts: object) -> str:
    return blake2b(repr(parts).encode(), digest_size=8).hexdigest()


class RunId(NamedTuple):
    """A digest of the run's name or else its inputs, and one of its number among such runs of its branch."""

    inputs: str
    turn: str

    def __str__(self) -> str:
        return f"{self.inputs}-{self.turn}"

    def step_name(self, label: str) -> str:
        if len(label) > LABEL_CHARACTERS_MAX:
            label = label[:LABEL_CHARACTERS_MAX] + digest(label)
        return f"{label} [{self}]"


class RunTraits(NamedTuple):
    """What the journal notes of a run beside its id. A stored one may have only the first two fields."""

    agent: str  # Empty for a named run.
    prompt: str  # A digest of the name, or else of the input.
    keys: tuple[bytes, ...] = ()  # For the ``replay.matching``.
    branch: bytes | None = None
    label: str = "a recorded run of an agent"


class RunInputs(NamedTuple):
    """The descriptions of a run. Only `prompt` is compared, and `shown` is the part of it that a reason shows."""

    agent: str
    prompt: str
    details: str
    setup: str
    shown: str


@dataclass(eq=False)
class RunClaim:
    ids: RunIds
    own: RunId  # The id that it gets if it is new.
    traits: RunTraits
    wanted: Wanted
    setup: str  # A digest.
    taken: RunId | None = None
    is_edited: bool = False  # True while it has got only recorded responses, which a run with another setup has requested.

    async def settle(self) -> None:
        """Give the run its id, unless it has one."""
        if self.taken is None:
            await self.ids.attempt.find(self.wanted)
            self.ids.take(self)


class RunIds:
    def __init__(self, attempt: Attempt) -> None:
        self.attempt = attempt
        self._ids: set[RunId] = set()
        self._counts = Counter[str]()
        # A run has an id but no step during its guardrails. Without a record, it would replace that of a run within them.
        entries = attempt.journal.entries
        steps = [one.subject for one in entries if one.kind in (REQUESTED, RETURNED)]
        for subject in (*steps, *(f" [{one.subject!s}]" for one in entries if one.kind == Kind.RUN)):
            if (id := _id_in(subject)) and id not in self._ids:
                self._ids.add(id)
                attempt.premises.lookup.add(self._record_of(id, subject))

    def _record_of(self, id: RunId, first_request: Subject) -> Record:
        journal = self.attempt.journal
        if (entry := journal.get(Kind.RUN, str(id))) is None:
            call = _as_call(id, RunTraits("unknown", ""))
            return Record(call, [id.inputs.encode()], subject=first_request, is_comparable=False)
        traits = RunTraits(*entry.value[: len(RunTraits._fields)])
        keys = traits.keys or [id.inputs.encode(), b"undated " + traits.prompt.encode()]
        return Record(_as_call(id, traits), keys, subject=first_request, is_comparable=bool(traits.keys or traits.agent))

    def claim(self, branch: bytes, inputs: RunInputs, name: str | None) -> RunClaim:
        series = digest(branch, inputs.prompt) if name is None else digest(name.encode(errors="surrogatepass"), name)
        self._counts[series] += 1
        unnamed = digest(inputs.prompt, inputs.details)
        own = RunId(unnamed if name is None else digest(name, ""), digest(series, self._counts[series]))
        keys = digest(unnamed, inputs.setup).encode(), digest(inputs.prompt).encode()
        agent = inputs.agent[:LABEL_CHARACTERS_MAX]
        label = f"the run of the agent {agent!r} with {inputs.shown[:PREVIEW_CHARACTERS_MAX]}"
        traits = RunTraits(agent if name is None else "", digest(name or inputs.prompt), keys, branch, label)
        stored = own.inputs.encode(), unnamed.encode(), b"undated " + digest(old_journals.without_times(inputs.prompt)).encode()
        return RunClaim(self, own, traits, Wanted(_as_call(own, traits), [*keys, *stored]), digest(inputs.setup))

    def take(self, claim: RunClaim) -> RunId:
        if claim.taken is None and claim.wanted.record is not None:
            claim.taken = _id_in(claim.wanted.record.subject)
        if claim.taken is None:
            id = claim.own
            while id in self._ids:
                id = id._replace(turn=digest(id.turn))
            self._ids.add(id)
            self.attempt.recorder.add(JournalEntry(Kind.RUN, str(id), 0, claim.traits))
            claim.taken = id
        return claim.taken


def _id_in(subject: Subject) -> RunId | None:
    """Return the id of the run to which a step or a sleep belongs."""
    found = _ID_AT_END.search(subject.decode(errors="replace") if isinstance(subject, bytes) else str(subject))
    return None if found is None else RunId(*found.groups())


def _as_call(id: RunId, traits: RunTraits) -> CallRecord:
    return CallRecord("", _TARGET, b"", traits.branch, name="" if traits.agent else id.inputs, preview=traits.label)


_TAKES_CONTEXT: Final = "_trilogue_takes_context"
_ids: Final = WeakKeyDictionary[Steps, RunIds]()


class Mistake(BaseException):
    """Carries a `UsageError` through the SDK, which would report an `Exception` to the model as a tool's failure."""

    def __init__(self, error: UsageError) -> None:
        super().__init__(str(error))
        self.error = error


async def result_of(returned: Any) -> Any:
    return await returned if inspect.isawaitable(returned) else returned


def step(ctx: Context, name: str, work: OwnWork, retry: RetryPolicy | None = None, *, is_tool: bool = False) -> Awaitable[Any]:
    """Run `work` as a step, in the event loop."""
    options: dict[str, Any] = {} if retry is None else {"retry": retry}
    if not is_tool:
        ctx._call.steps().without_effect.add(name)
    return ctx.once(name, perform, work, **options)


@dataclass(eq=False)
class AgentRun:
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
        texts, self.held = self.held, []
        for text in () if self.has_tripped else texts:
            self.ctx.emit({"text": text})

    def numbered(self, label: str) -> str:
        self._counts[label] += 1
        return f"{label} {self._counts[label]}"


class RunPart(NamedTuple):
    """The running part of a run. `label` names a tool call or a guardrail's check, and is empty for the run's own loop."""

    run: AgentRun
    label: str = ""
    is_guarded: bool = False  # Whether it is a guardrail, or a tool whose output a guardrail checks.

    @contextmanager
    def entered(self) -> Iterator[None]:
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
        return tuple(map(self._own, code_changes.names_in("formerly", formerly)))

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
        advice = "put it below @function_tool, or the guardrail's decorator"
        raise UsageError(f"@with_context takes an `async def` function: {advice}")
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
    return getattr(function, _TAKES_CONTEXT, False) is True
