"""The steps of one attempt (`Context.once`).

- A step's result is committed before the handler sees it. The step then never runs again. If the result cannot be stored, an
  error is committed in its place, and every attempt at the event fails.
- The name of a step that has a result or is running cannot be used again, except by another run of the step around it.
- A step within another step's work is recorded like any other, but has no place in the order.
- A replay skips a step, so what the step does to its context variables does not reach the handler.
- A step ends with its attempt (``step_runs``). If it is cancelled for that reason, what it returns is not recorded.
- A step ends only with its threads and its Ray work. A result that its thread returns after a cancellation is *late*. It is
  recorded, and the branch gets it, and is cancelled at its next `await` instead. But a stop is raised in its place.
"""

import asyncio
import decimal
import inspect
import random
from collections.abc import Awaitable, Callable, Container, Hashable, Mapping
from contextlib import suppress
from contextvars import Context, ContextVar
from dataclasses import dataclass
from functools import cache, cached_property, partial
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final

from trilogue.actors.protocol.errors import MessageTooLarge, TerminalError
from trilogue.client.calls.unfinished import UNAWAITED_STEP, OpenExpression
from trilogue.commits.commit import unpack
from trilogue.durable.replay import asyncio_internals, journal, step_runs
from trilogue.durable.replay.attempt import Attempt, AttemptHost, Superseded
from trilogue.durable.replay.attempt_timeouts import attempt_timeout
from trilogue.durable.replay.code_changes import FormerNames
from trilogue.durable.replay.inputs import NO_EXEMPTIONS, Exemptions, Inputs, StoredInputs
from trilogue.durable.replay.journal import CallTooLong, JournalEntry, Kind, StepResult
from trilogue.durable.replay.recorded_errors import release_frames, thawed
from trilogue.durable.replay.replay_order import BranchRequest
from trilogue.durable.replay.step_runs import FailedRun, RunListener, StepRun, WithOwnVariables, WorkingStep
from trilogue.durable.retries import RETURN_A_VALUE, RetryPolicy, attempts_allowed_by
from trilogue.values.comparing.surroundings import Surroundings
from trilogue.values.large.size_bounds import FarTooLarge, pack_primitive
from trilogue.values.value_format import PRIMITIVES, SEALED, VALUE_BYTES_MAX, BadValue, Memory, over_limit_text, unpack_mark

if TYPE_CHECKING:
    from trilogue.durable.replay.step_changes import ChangesHost, StepChanges
    from trilogue.values.codec import ValueCodec

in_step = ContextVar("in_step", default=False)
UNSTORABLE: Final = SEALED + SEALED
"""The prefix of the record for a result that could not be stored. The reason follows it."""
_REASON_CHARS_MAX: Final = 400
_NOT_LOADED: Final = object()
_NO_INPUTS: Final = StoredInputs(), None
_new = tuple.__new__  # Much faster than a `NamedTuple`'s constructor, but it needs all fields.


async def run_with_retries(
    run: Callable[[], Awaitable[Any]], policy: RetryPolicy, name: str, step: WorkingStep, host: AttemptHost
) -> Any:
    """Return the step's result, or raise the error of its last run, or of one that was cancelled."""
    failures, listener = 0, None
    try:
        while True:
            began_us = host.now_us()
            try:
                async with attempt_timeout(policy.timeout_s, within=step.outer) as limit:
                    try:
                        return await run()
                    finally:
                        if step.cancellations and limit.expired():
                            step.cancellations -= 1
            except Exception as error:
                failures += 1
                if step.is_closed or step.is_being_cancelled:
                    raise
                if any(most is not None and failures >= most for most in (policy.attempts, attempts_allowed_by(error))):
                    raise
                failed = FailedRun(name, failures, began_us, policy.delay_s(failures, random.random()), asyncio.Event())
                listener = listener or host.retry_listener()
                delay = listener.run_failed(failed, error)
                release_frames(error)
            async with delay:
                await await_next_run(failed)
    finally:
        if listener is not None:
            listener.step_ended(name)


async def await_next_run(failed: FailedRun) -> None:
    """Wait until the delay is over, or an operator has ended it. `trilogue.testing` recognises this timer."""
    timer = asyncio.get_running_loop().call_later(failed.delay_s, failed.is_due.set, context=Context())
    try:
        await failed.is_due.wait()
    finally:
        timer.cancel()


@dataclass(slots=True, eq=False)
class OwnWork:
    """The work of a step that trilogue itself makes. Its name says all about it, so its inputs are not compared."""

    function: Callable[[], Any]
    program: tuple[Any, Any] | None = None  # If it runs a function of the program for an agent: that, and the agent's context.


async def perform(work: OwnWork) -> Any:
    """Be the function of such a step."""
    return await returned if inspect.isawaitable(returned := work.function()) else returned


class _Use:
    is_running = has_returned = False
    exempt = NO_EXEMPTIONS
    outer: StepRun | None = None  # The run of the step around it.
    last: tuple[object, StoredInputs] | None = None  # The code and the inputs of its last run.


class Steps:
    """Runs and replays steps. `call` calls a step's function without blocking other sessions."""

    def __init__(
        self,
        attempt: Attempt,
        call: Callable[[StepRun, Callable[[], Any]], Awaitable[Any]],
        event: Hashable = None,
        surroundings: Callable[[], Surroundings] = Surroundings,
        host: ChangesHost | None = None,
    ) -> None:
        """`event` identifies the attempt's event among all those of the worker. Without a `host`, no change is noticed."""
        self._host = host
        self.changes: StepChanges | None = None  # Set once a step may have changed something.
        self._event = event
        self.listener: RunListener | None = None
        self.former_names: FormerNames | None = None  # Set once a step may have been renamed.
        self.runs: set[StepRun] = set()  # Those that have not ended.
        self.refusals: dict[int, BaseException] = {}  # Those that steps have raised, by their ids (``journal``).
        self.without_effect: set[str] = set()  # The steps that only ask an agent's model or guardrail, or keep its history.
        self.attempt = attempt
        self._call = call
        self._uses: dict[str, _Use] = {}
        self._inputs = Inputs(surroundings, lambda: attempt.branches.is_sequential)

    @cached_property
    def _memory(self) -> Memory:
        return Memory(may_import=True)

    def _watching(self, work: partial[Any]) -> StepChanges | None:
        """Return what watches the step, unless its function gets only plain values, or is trilogue's own."""
        function = work.func
        if type(function) is FunctionType and not (function.__closure__ or function.__defaults__ or function.__kwdefaults__):
            is_plain = PRIMITIVES.issuperset(map(type, (*work.args, *work.keywords.values())))
            if is_plain or (function is perform and work.args[0].program is None):
                return None
        if self.changes is None and self._host is not None:
            from trilogue.durable.replay.step_changes import StepChanges  # pydantic would slow down the command line.

            self.changes = StepChanges(self.attempt, self._host)
        return self.changes

    def run(
        self,
        name: str,
        function: Callable[..., Any],
        arguments: tuple[Any, ...],
        options: Mapping[str, Any],
        retry: RetryPolicy | None = None,
        exempt: Exemptions = NO_EXEMPTIONS,
    ) -> Awaitable[Any]:
        if not callable(function):
            text = f"step {name!r} needs a function, but got a value of type {type(function).__name__}"
            raise TypeError(f"{text}: write ctx.once({name!r}, work, argument), and not ctx.once({name!r}, work(argument))")
        work = partial(function, *arguments, **options)
        if exempt.names and (text := self._inputs.misspelling(work, exempt.names)) is not None:
            raise (self.attempt.cannot_continue if self.attempt.has_past else self.attempt.mistake)(f"in step {name!r}, {text}")
        expression = OpenExpression(self.attempt.branches.expressions, UNAWAITED_STEP, name)
        running = self._run(expression, name, work, retry, exempt)
        running.__qualname__ = "ctx.once"  # type: ignore[attr-defined]  # Errors about its task show this.
        return expression.awaits(running)

    def has_begun(self, name: str) -> bool:
        return any(self.attempt.journal.get(kind, name) is not None for kind in (journal.REQUESTED, journal.RETURNED))

    @property
    def requested(self) -> Container[str]:
        return self._uses

    async def _run(
        self, expression: OpenExpression, name: str, work: partial[Any], retry: RetryPolicy | None, exempt: Exemptions
    ) -> Any:
        expression.begin()
        attempt, use, request = self.attempt, self._use_of(name, work), None
        use.is_running, use.exempt = True, exempt
        try:
            is_repetition = use.last is not None and self._repeats(work, exempt, *use.last)
            request = attempt.begin_request(name, in_step.get(), is_repetition)
            attempt.identify(request, name)
            if not use.has_returned and name in attempt.journal.failures:
                self._compare(name, work, attempt.failures.next_failure(name))
                await attempt.replay_failure(request, f"step {name!r}")
            if attempt.is_straight or (recorded := attempt.journal.get(journal.RETURNED, name)) is None:
                entry, result = await self._work(request, name, work, retry)
                is_new = True
            else:
                entry, result, is_new = self._reused(name, work, recorded), _NOT_LOADED, False
            request.entry = entry
            if not attempt.is_straight:
                attempt.failures.succeeded(name, forgets=work.func is perform)
            await attempt.commits.commit()
            if attempt.is_straight:
                attempt.check()
            else:
                await attempt.deliver(request, entry)
            if self.changes is not None:
                self.changes.step_delivered(name)
            if result is _NOT_LOADED:
                result = self._loaded(name, StepResult(*entry.value))
            use.has_returned = True
            if not attempt.is_straight and (late := attempt.journal.get(Kind.LATE, name)) and request.branch.task is not None:
                step_runs.cancel_again(request.branch.task, late.value)
            if is_new:
                attempt.commits.step_returned()
        except BaseException as error:
            self._note_refusals(error)
            if request is not None:
                attempt.end_request(request, error)
            raise
        else:
            attempt.end_request(request, None)
            return result
        finally:
            use.is_running = False

    def _note_refusals(self, error: BaseException) -> None:
        if isinstance(error, TerminalError):
            self.refusals[id(error)] = error
        for member in error.exceptions if isinstance(error, BaseExceptionGroup) else ():
            self._note_refusals(member)

    def _use_of(self, name: str, work: partial[Any]) -> _Use:
        self.attempt.check()
        outer = step_runs.current_run.get()
        if (use := self._uses.get(name)) is None:
            use = self._uses[name] = _Use()
        elif use.is_running or use.has_returned:
            is_rerun = outer is not None and use.outer not in (None, outer) and use.outer.name == outer.name
            if use.is_running or not (is_rerun or work.func is perform):
                raise self._used_again(name)
        use.outer = outer
        return use

    def _used_again(self, name: str) -> Exception:
        advice = "give each step its own name, as in f'charge {month}', or keep the first result in a variable"
        if self.former_names is not None and (later := self.former_names.later_name(name)) is not None:
            advice = f"step {later!r} keeps this former name and its key, so give the other step a new name"
        return self.attempt.mistake(f"the step name {name!r} was already used in this call: {advice}")

    def _repeats(self, work: partial[Any], exempt: Exemptions, code: object, inputs: StoredInputs) -> bool:
        return code is getattr(work.func, "__code__", None) and self._inputs.difference(work, inputs, exempt) is None

    def _compare(self, name: str, work: partial[Any], subject: str | bytes) -> None:
        """Check that the step's result, or one of its failures, was recorded with the present inputs."""
        stored = StoredInputs(*self.attempt.journal.inputs_of(subject))
        if work.func is not perform and (found := self._inputs.difference(work, stored, self._uses[name].exempt)) is not None:
            if self._uses[name].has_returned:
                raise self._used_again(name)
            recorded, present = (f"step {name!r} with ({shown})" for shown in (found.recorded, found.present))
            self.attempt.premises.differs(name, recorded, present, found.labels)

    def _is_within_another(self, name: str) -> bool:
        """Return whether an earlier attempt has run this step within one that is not running now."""
        requested, outer = self.attempt.journal.requested, step_runs.current_run.get()
        if name not in requested or requested[name].place:
            return False
        return outer is None or next((one for one in requested if one in (name, outer.name)), name) == name

    def _reused(self, name: str, work: partial[Any], recorded: JournalEntry) -> JournalEntry:
        if self._is_within_another(name):
            raise self._used_again(name)
        if (change := self.attempt.journal.get(Kind.ALTERED, name)) and change not in self.attempt.premises.before_choice:
            raise self.attempt.mistake(_changed_text(name, change.value or "the state"))
        self._compare(name, work, name)
        if self.attempt.journal.get(Kind.DIGESTS, "") is not None and (changes := self._watching(work)) is not None:
            changes.skipped(name, work, _program_of(work))
        if self.listener is not None and (outer := step_runs.current_run.get()) is not None:
            self.listener.step_reused(StepRun(name, outer))
        return recorded

    async def _work(
        self, request: BranchRequest, name: str, work: partial[Any], retry: RetryPolicy | None
    ) -> tuple[JournalEntry, Any]:
        """Run the step. Return the entry of its result, and that result as a replay would load it, or `_NOT_LOADED`."""
        attempt = self.attempt
        is_first_run = attempt.is_straight
        if not is_first_run and (borrowed := await attempt.defer(request, partial(self._preview_of, work))) is not None:
            return borrowed, None if borrowed.value is None else _NOT_LOADED
        try:
            attempt.journal.check_room(0, requests=name not in attempt.journal.requested)
        except CallTooLong as error:
            raise attempt.lacks_room(f"step {name!r} cannot run", error) from None
        inputs, running = _NO_INPUTS if work.func is perform else self._inputs.read(work, self._uses[name].exempt)
        request.inputs = inputs
        attempt.begin(request)
        await attempt.commits.prepare_work()
        attempt.check()
        if (task := request.branch.task) is not None and type(task.cancel) is not partial:  # It is not intercepted yet.
            asyncio_internals.intercept_cancel(task)
        step = attempt.working[name] = WorkingStep((self._event, name), task, step_runs.current_run.get())
        changes = None if request.is_nested else self._watching(work)
        before = changes and changes.before(name, work, _program_of(work))
        failure = None
        try:
            try:
                if retry is None:
                    result = await WithOwnVariables(self._run_once(name, work, step))
                else:
                    result = await run_with_retries(
                        lambda: WithOwnVariables(self._run_once(name, work, step)), retry, name, step, attempt.host
                    )
            except asyncio.CancelledError:
                step.cancellations = 0  # It has absorbed none.
                raise
            finally:
                self._work_ended(name, step)
                inputs = inputs if running is None else inputs._replace(digest=running.after_run())
                self._uses[name].last = getattr(work.func, "__code__", None), inputs
                is_cut = step.is_late and step.cancellations > 0 and (request.is_nested or attempt.is_stopped(request))
                if step.cancellations and not (request.is_nested or attempt.is_closed or is_cut):
                    attempt.recorder.add(JournalEntry(Kind.ABSORBED, name, 0, step.cancellations))
                    if step.is_late:
                        attempt.recorder.add(JournalEntry(Kind.LATE, name, 0, step.earlier_cancellations))
                        attempt.failures.note_late_result(request)
        except Exception as error:
            if attempt.is_closed:
                raise
            if changes and before and (changed := changes.changed(before)):
                raise attempt.mistake(_changed_text(name, changed)) from error
            if attempt.journal.get(Kind.RETRIED, name) is None:
                attempt.recorder.add(JournalEntry(Kind.RETRIED, name))
            failure = await attempt.new_failure(request, error)
        if failure is not None and failure.error is not None:
            failure.inputs = inputs
            attempt.failures.failed(failure, request.branch)
            raise failure.error
        if step.is_cancelled and not step.is_late:  # It has ended with its attempt, so its result is not recorded.
            raise Superseded
        if inputs != (request.inputs if is_first_run else tuple(attempt.journal.inputs_of(name))):
            attempt.recorder.add(JournalEntry(Kind.BASIS, name, 0, (None, *inputs)))
        returned = None if work.func is perform else result
        if changes and before and not attempt.is_closed and (changed := changes.changed(before, returned)):
            attempt.recorder.add(JournalEntry(Kind.ALTERED, name, 0, changed))
            attempt.mistake(_changed_text(name, changed))  # The handler gets it in place of the result.
        stored, loaded = self._stored(name, result)
        entry = attempt.arrive(request, journal.RETURNED, stored)
        if self.changes is not None and not (request.is_nested or attempt.is_closed):
            self.changes.step_ended(name, returned)
        if is_cut:
            attempt.commits.commit_soon(0)
            raise asyncio.CancelledError
        return entry, loaded

    def _preview_of(self, work: partial[Any]) -> str:
        return "" if work.func is perform else self._inputs.read(work)[0].preview

    def _work_ended(self, name: str, step: WorkingStep) -> None:
        attempt = self.attempt
        del attempt.working[name]
        step.task = None
        if attempt.ending is not None and not attempt.working:
            attempt.ending.finish()

    async def _run_once(self, name: str, function: Callable[[], Any], step: WorkingStep) -> Any:
        if step.is_closed or self.attempt.machine.is_over:
            raise Superseded
        run = step.run = StepRun(name, step.outer, step)
        step_runs.current_run.set(run)
        in_step.set(True)
        decimal.setcontext(decimal.getcontext().copy())  # Programs change it in place.
        self.runs.add(run)
        if self.listener is not None:
            self.listener.step_began(run)
        try:
            try:
                result = await self._call(run, function)
            finally:
                run.has_ended = True
                for wait in run.thread_waits:
                    wait.cancel()
                self.runs.discard(run)
        except (Exception, asyncio.CancelledError) as error:
            if run.join is not None and (late := await self._await_leftovers(run, step, run.join)):
                return late[0]
            if not isinstance(error, Exception) or (copy := thawed(error)) is None:
                raise
            raise copy from None
        else:
            if run.join is not None:
                await self._await_leftovers(run, step, run.join)
            return result
        finally:
            step.run = run.late_result = None

    async def _await_leftovers(self, run: StepRun, step: WorkingStep, join: Callable[[], Awaitable[None]]) -> tuple[Any, ...]:
        """Wait for the step's threads and Ray work, and return any late result. A cancellation meanwhile is raised later."""
        cancellations = step.cancellations
        if not self.attempt.machine.is_over:
            await self.attempt.outlast(join)
        if run.late_result is not None and not self.attempt.machine.is_over:
            with suppress(Exception, asyncio.CancelledError):  # The step counts as cancelled, and not as failed.
                if inspect.iscoroutine(result := run.late_result()):
                    result.close()
                elif is_storable(result):  # A reference to cancelled Ray work is not.
                    step.is_late = True
                    return (result,)
        if step.cancellations > cancellations:
            raise asyncio.CancelledError
        return ()

    def _stored(self, name: str, result: Any) -> tuple[StepResult, Any]:
        """Return the result's stored form, and what that loads as. A large copy is not kept while the commit is written."""
        recorder = self.attempt.recorder
        try:
            plain = pack_primitive(result)
            packed = plain or _results().dump(result, self._memory)
            if (size_bytes := len(packed)) > VALUE_BYTES_MAX:
                raise MessageTooLarge(over_limit_text("it", size_bytes))
            recorder.journal.check_room(size_bytes)
            loaded = result if plain else _results().load(packed, self._memory)
        except (BadValue, MessageTooLarge) as error:
            if isinstance(error, CallTooLong):
                self.attempt.lacks_room(_unstorable(name), error)
            reason = over_limit_text("it", error.size_bytes) if isinstance(error, FarTooLarge) else str(error)
            return StepResult(UNSTORABLE + reason[:_REASON_CHARS_MAX].encode(errors="replace")), _NOT_LOADED
        return _new(StepResult, (packed, None)), _NOT_LOADED if size_bytes > journal.LARGE_RESULT_BYTES else loaded

    def _loaded(self, name: str, stored: StepResult) -> Any:
        if stored.packed.startswith(UNSTORABLE):
            reason = stored.packed[len(UNSTORABLE) :].decode(errors="replace") or "the commit is full"
            raise self.attempt.mistake(f"{_unstorable(name)}: {reason}")
        try:
            if stored.mark is None:
                return _results().load(stored.packed, self._memory)
            return _results().decode(unpack(stored.packed), unpack_mark(stored.mark), self._memory)
        except BadValue as error:
            raise self.attempt.cannot_continue(f"the stored result of step {name!r} cannot be loaded: {error}") from None


def _program_of(work: partial[Any]) -> tuple[Any, Any] | None:
    return work.args[0].program if work.func is perform else None


def _changed_text(name: str, label: str) -> str:
    text = f"step {name!r}, or a step beside it, has changed {label}, which a replay would lose: {RETURN_A_VALUE}"
    return f"{text}. If the step has finished, then continue the call with `trilogue handlers retry --anyway`"


def _unstorable(name: str) -> str:
    return f"step {name!r} succeeded and will not run again, but its result cannot be stored"


@cache
def _results() -> ValueCodec:
    """Return the codec of step results. It is imported on first use, because pydantic would slow down the command line."""
    from trilogue.values.codec import ValueCodec

    return ValueCodec(Any, "result", msgpack_compatible=True)


def is_storable(result: Any) -> bool:
    memory = Memory()
    try:
        _results().load(_results().dump(result, memory), memory)
    except BadValue:
        return False
    return True
