"""The steps of one attempt at one event: which of them run, and what is recorded about them. Rules:

1. A step's result is committed before the handler sees it. The step then never runs again. If the result cannot be stored, an
   error is committed in its place, and every attempt at the event fails.
2. If a step has a result or is running, its name may be used again only for the same function with equal arguments.
3. If a step fails and the handler requests another step, the failure is committed before the other step runs. In a later
   attempt, each request for the failed step replays its next committed failure. After the last of these, a request gets the
   step's result. A cancellation, such as a timeout, counts as a failure.
4. Once its committed failures have been replayed, a step without a result runs whenever it is requested.

The stored records map each step's name to its result. One extra record, under the empty name, holds the types of the results
and the failures of the steps: ``[{name: type annotation}, {name: [[count, failure] …]}]``.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgpack

from trilogue.actors.protocol.errors import MessageTooLarge, UsageError
from trilogue.client.durable.commits import pack, unpack
from trilogue.client.handlers.retries import RetryPolicy, attempts_allowed_by
from trilogue.client.handlers.steps.inputs import Input, Inputs, are_same
from trilogue.client.values.value_format import SEALED, BadValue, Memory, join, pack_mark, split, unpack_mark

if TYPE_CHECKING:
    from trilogue.client.values.codec import ValueCodec

in_step = ContextVar("in_step", default=False)
_NOTES: Final = ""
_UNSTORABLE: Final = SEALED + SEALED
"""The prefix of the record for a result that could not be stored. The reason follows it."""
_REASON_CHARS_MAX: Final = 400
_CANCELLATION_MARGIN_S: Final = 5


class StepHost(Protocol):
    """The services that a handler call provides to its steps. `event` identifies the event that a step belongs to."""

    async def check_newest(self, event: Any) -> None:
        """Raise `Superseded` if another worker has written a newer commit for the session."""

    async def work(self, name: str, function: Callable[[], Any]) -> Any:
        """Call a step's function without blocking other sessions."""

    def check_current(self, event: Any) -> None:
        """Raise `Superseded` if the call has ended, or has moved on to another event."""

    def record_steps(self, records: Mapping[str, bytes]) -> None:
        """Add these step records to the call's next commit. If they do not fit, raise `MessageTooLarge` and change nothing."""

    async def keep(self, event: Any) -> None:
        """Commit the step records. Raises `Superseded` if the commit fails."""


@dataclass
class _Use:
    """The state of one step name within an attempt."""

    inputs: list[Input]
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    running: int = 0
    has_returned: bool = False
    failures_seen: int = 0


@dataclass(eq=False)
class _Failure:
    """A step failure that is not yet recorded.

    `record` describes the exception. For a cancelled step, `record` is the number of seconds for which the step ran.
    """

    name: str
    inputs: list[Input]
    record: Any
    task: asyncio.Task[Any] | None

    def was_seen(self) -> bool:
        """Return False if the failure has ended a task that nobody has awaited yet. Asyncio has no public API for this."""
        return self.task is None or not (self.task.done() and getattr(self.task, "_log_traceback", False))


class StepLog:
    """The steps of one attempt. `stored` has the records of earlier attempts at the same event."""

    def __init__(self, host: StepHost, event: object, stored: Mapping[str, bytes]) -> None:
        self._host = host
        self._event = event
        self._records = self._committed = stored
        self._uses: dict[str, _Use] = {}
        self._unrecorded: list[_Failure] = []
        self._inputs = Inputs()
        self._memory = Memory()
        self._mistake: UsageError | None = None

    def run(
        self,
        name: str,
        function: Callable[..., Any],
        arguments: tuple[Any, ...],
        options: Mapping[str, Any],
        retry: RetryPolicy | None = None,
    ) -> Awaitable[Any]:
        """Implement `Context.once`."""
        work = partial(function, *arguments, **options)
        inputs = self._inputs.observe(work)
        seen = [one for one in self._unrecorded if one.was_seen()]
        is_repeat = all(one.name == name and are_same(one.inputs, inputs) for one in seen)
        attempt = partial(self._host.work, name, work)
        return self._run(
            name, attempt if retry is None else partial(_retried, attempt, retry), inputs, [] if is_repeat else seen
        )

    def record_caught(self) -> None:
        """Record the failures that the handler has caught, because it begins work other than a step (rule 3)."""
        self.finish()
        self._record_failures([one for one in self._unrecorded if one.was_seen()])

    def finish(self) -> None:
        """If the handler misused a step, raise the resulting `UsageError` again, because the handler may have caught it."""
        if self._mistake is not None:
            raise self._mistake

    async def _run(self, name: str, work: Callable[[], Any], inputs: list[Input], caught: list[_Failure]) -> Any:
        self.finish()
        use = self._uses.setdefault(name, _Use(inputs))
        if not (use.running or use.has_returned):
            use.inputs = inputs
        elif not are_same(use.inputs, inputs):
            text = "was already used for another function or other arguments: give each step of an event its own name"
            raise self._fail(f"the step name {name!r} {text}")
        use.running += 1
        try:
            self._record_failures(caught)
            async with use.lock:
                await self._replay_failure(name, use)
                await self._complete(name, use, work)
                result = self._result(name)
                use.has_returned = True
                self._unrecorded = [one for one in self._unrecorded if one.name != name]
                return result
        finally:
            use.running -= 1

    async def _complete(self, name: str, use: _Use, work: Callable[[], Any]) -> None:
        """Run the step unless it has a result, and commit the records."""
        task = _current_task()
        began_s = task.get_loop().time() if task else 0
        try:
            if name not in self._records:
                await self._host.check_newest(self._event)
                self.finish()
                self._record_result(name, await self._work(name, use, work))
            if name not in self._committed:  # Also true if an earlier wait for the commit was cancelled.
                await self._commit()
        except asyncio.CancelledError:
            if task is not None and task.cancelling():
                self._unrecorded.append(_Failure(name, use.inputs, task.get_loop().time() - began_s, None))
            raise

    async def _work(self, name: str, use: _Use, work: Callable[[], Any]) -> Any:
        outside = in_step.set(True)
        try:
            return await work()
        except Exception as error:
            from trilogue.client.handlers.steps.failures import describe

            self._unrecorded.append(_Failure(name, use.inputs, describe(error), _current_task()))
            raise
        finally:
            with contextlib.suppress(ValueError):  # The reset fails if garbage collection runs this in another context.
                in_step.reset(outside)
            self._inputs.accept_changes(use.inputs)

    def _record_result(self, name: str, result: Any) -> None:
        self._host.check_current(self._event)
        try:
            packed = _results().dump(result, self._memory)
            _results().load(packed, self._memory)
            records = {**self._records, name: packed}
            data, mark = split(packed)
            # Store the type annotations separately, so that older workers can read the result.
            if mark is not None and _is_msgpack(result):
                marks, failures = self._notes()
                records |= {name: join(data, None), _NOTES: pack([{**marks, name: pack_mark(mark)}, failures])}
            self._record(records)
        except (BadValue, MessageTooLarge) as error:
            try:
                self._record({**self._records, name: _UNSTORABLE + str(error)[:_REASON_CHARS_MAX].encode(errors="replace")})
            except MessageTooLarge:
                self._record({**self._records, name: _UNSTORABLE})

    def _result(self, name: str) -> Any:
        packed = self._records[name]
        if packed.startswith(_UNSTORABLE):
            reason = packed[len(_UNSTORABLE) :].decode(errors="replace") or "the commit is full"
            raise self._fail(f"step {name!r} succeeded and will not run again, but its result cannot be stored: {reason}")
        try:
            marks, _ = self._notes()
            mark = unpack_mark(marks.get(name))
            codec, memory = _results(), self._memory
            return codec.load(packed, memory) if mark is None else codec.decode(unpack(packed), mark, memory)
        except BadValue as error:
            raise self._fail(f"the stored result of step {name!r} cannot be loaded: {error}") from None

    def _record_failures(self, caught: list[_Failure]) -> None:
        """Record these step failures, so that later attempts see them too and take the same code path as this attempt."""
        if not caught:
            return
        self._host.check_current(self._event)
        marks, failures = self._notes()
        new = [one for one in caught if one in self._unrecorded]
        for one in new:
            runs = failures.setdefault(one.name, [])
            count, record = runs[-1] if runs else (0, None)
            if count and record == one.record:
                runs[-1] = [count + 1, record]
            else:
                runs.append([1, one.record])
        if new:
            try:
                self._record({**self._records, _NOTES: pack([marks, failures])})
            except MessageTooLarge as error:
                raise self._fail(f"the failure of step {new[0].name!r} cannot be recorded: {error}") from None
        for name, count in Counter(one.name for one in new).items():
            self._uses[name].failures_seen += count
        self._unrecorded = [one for one in self._unrecorded if one not in new]

    async def _replay_failure(self, name: str, use: _Use) -> None:
        """Raise the step's next recorded failure, if there is one. Commit any uncommitted failure records first."""
        if self._records.get(_NOTES) != self._committed.get(_NOTES):
            await self._commit()
        position = 0
        _, failures = self._notes()
        for count, record in () if use.has_returned else failures.get(name, ()):
            position += count
            if use.failures_seen < position:
                use.failures_seen += 1
                if isinstance(record, list):
                    from trilogue.client.handlers.steps.failures import restore

                    error = restore(record)
                else:  # The step was cancelled in the earlier attempt, so wait until the handler cancels it again.
                    await asyncio.sleep(2 * record + _CANCELLATION_MARGIN_S)
                    error = TimeoutError(f"step {name!r} was cancelled")
                error.add_note(f"Step {name!r} failed in an earlier attempt, which then continued with another step.")
                raise error

    def _notes(self) -> tuple[dict[str, Any], dict[str, list[Any]]]:
        return _notes_in(self._records)

    def _record(self, records: Mapping[str, bytes]) -> None:
        self._host.record_steps(records)
        self._records = records

    async def _commit(self) -> None:
        records = self._records
        await self._host.keep(self._event)
        self._committed = {**self._committed, **records}

    def _fail(self, text: str) -> UsageError:
        self._mistake = UsageError(text)
        return self._mistake


def _notes_in(records: Mapping[str, bytes]) -> tuple[dict[str, Any], dict[str, list[Any]]]:
    marks, failures = unpack(records[_NOTES])[:2] if _NOTES in records else ({}, {})
    return marks, failures


def stored_steps(records: Mapping[str, bytes]) -> Iterator[tuple[str, bytes | None, str | None]]:
    """Yield the name, the encoded result and the last recorded error of each step in these records."""
    _, failures = _notes_in(records)
    for name in dict.fromkeys([*filter(None, records), *failures]):
        result, error = records.get(name), None
        if result is not None and result.startswith(_UNSTORABLE):
            result, error = None, "its result cannot be stored"
        elif name in failures:
            _, record = failures[name][-1]
            classes, text, *_ = record if isinstance(record, list) else (["CancelledError"], f"after {record:.1f} s")
            error = f"{next(iter(classes), 'Exception').rpartition(':')[2]}: {text}"
        yield name, result, error


async def _retried(attempt: Callable[[], Awaitable[Any]], policy: RetryPolicy) -> Any:
    """Run a step under its own policy, and raise the error of its last attempt."""
    failures = 0
    while True:
        try:
            async with asyncio.timeout(policy.timeout_s):
                return await attempt()
        except Exception as error:
            failures += 1
            if any(most is not None and failures >= most for most in (policy.attempts, attempts_allowed_by(error))):
                raise
        await asyncio.sleep(policy.delay_s(failures, random.random()))


@cache
def _results() -> ValueCodec:
    """Return the codec of step results. It is imported on first use, because pydantic would slow down the command line."""
    from trilogue.client.values.codec import ValueCodec

    return ValueCodec(Any, "result", msgpack_compatible=True)


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # a host may drive the call without an event loop
        return None


def _is_msgpack(value: Any) -> bool:
    try:
        unpack(msgpack.packb(value))
    except (TypeError, ValueError, OverflowError):
        return False
    return True
