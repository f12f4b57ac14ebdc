"""The sleeps and signals of one attempt (`Context.sleep` and `Context.receive`), which are its *waits*.

- A wait is a request. Loops and branches may repeat the name of a sleep or of a queue (``matching``), but not that of a
  question (``commits.long_calls``), however its first wait has ended: a late answer to that one would count for the next.
- The ``call_machine`` decides its outcome when its turn in the line has come, and that is recorded. So a wait that is cancelled
  first leaves a queue's signal to the next one.
- A signal whose value does not fit the wait's type is refused, and the wait continues. A received value stays as it is.
- The attempt can be suspended once each branch is *idle*: it is in a wait, or waits for other branches, and nothing has woken
  or cancelled it, or is about to. The branches then raise `Superseded`.
- It is a mistake to wait while a one-way send is pending, because that leaves only when the event ends. But if the journal
  shows that the event has already waited like that, it continues, since its past could not be replayed otherwise.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.calls.unfinished import NO_AWAIT, OpenExpression
from trilogue.commits.long_calls import asks_once
from trilogue.durable.call_machine import OpenWait
from trilogue.durable.replay.asyncio_internals import Waiting, fail_join, is_blocked, waiting_of
from trilogue.durable.replay.attempt import Attempt, Superseded
from trilogue.durable.replay.branches import Branch
from trilogue.durable.replay.code_changes import FormerNames
from trilogue.durable.replay.journal import CallTooLong, JournalEntry, Kind
from trilogue.durable.replay.matching import SIGNAL, SLEEP, WaitMatcher, wait_name
from trilogue.durable.replay.replay_order import BranchRequest, wake_future

if TYPE_CHECKING:
    from trilogue.values.methods.parameters import Parameter

REFUSAL_CHARACTERS_MAX: Final = 200
TAKEN_UNSAVED_S_MAX: Final = 0.01  # A signal's sender may wait for the commit that takes it.
HINTS_CACHED_MAX: Final = 256


class Woken(NamedTuple):
    """The outcome of a wait: when it has ended, and its signal's value, if any."""

    at_us: int
    value: bytes | str | None = None
    seen: bytes | None = None  # What validators or factories have made of the value (`Parameter.dump_seen`).


@dataclass(eq=False)
class WaitRunner:
    """Runs and replays waits. `_wait` waits until a future is done, or until a time unless that is 0. It may end early.

    `_wait` finishes that future before it waits for anything else, such as the call's permit.
    """

    _attempt: Attempt
    _wait: Callable[[asyncio.Future[None], int], Awaitable[None]]
    _held: Callable[[], str | None]  # Returns the target of a one-way send that has not left, or None.
    _former_names: FormerNames

    def __post_init__(self) -> None:
        attempt = self._attempt
        self.woken_us = 0  # When the last wait ended.
        self._machine = attempt.machine
        self._may_hold = False  # Whether the journal shows an earlier wait with a held send.
        self._matcher = WaitMatcher(attempt.journal)
        self._asked: set[str] = set()
        self._pending: dict[Branch, asyncio.Future[None]] = {}
        self._woken: dict[OpenWait, asyncio.Future[None]] = {}
        attempt.order.has_waits = attempt.branches.loop is not None

    def wait(
        self,
        name: str,
        former: Sequence[str],
        delay_us: int | None,
        codec: Parameter | None = None,
        *,
        until_us: int = 0,
        asks: bool = False,
    ) -> Awaitable[Any]:
        """Sleep, or with a `codec` return the next signal's value. Return None once the delay and `until_us` have passed.

        `asks` says that the name stands for a question, and not for a queue.
        """
        label = f"the sleep {name!r}" if codec is None else f"the wait for signal {name!r}"
        expression = OpenExpression(self._attempt.branches.expressions, NO_AWAIT, label)
        waiting = self._run(expression, OpenWait(name, codec is None, former=former), delay_us, codec, until_us, asks)
        waiting.__name__ = "wait"  # type: ignore[attr-defined]  # The id of its task's branch derives from this.
        waiting.__qualname__ = "ctx.sleep" if codec is None else "ctx.receive"  # type: ignore[attr-defined]
        return expression.awaits(waiting)

    async def _run(
        self,
        expression: OpenExpression,
        wait: OpenWait,
        delay_us: int | None,
        codec: Parameter | None,
        until_us: int,
        asks: bool,
    ) -> Any:
        attempt, name, label = self._attempt, wait.name, expression.entry.label
        expression.begin()
        with attempt.request() as request:
            for one in wait.signal_names if asks else ():
                self._ask(one)
            subject = await self._identify(request, wait)
            if is_recorded := attempt.journal.get(Kind.WAITING, subject) is not None:
                self._may_hold = self._may_hold or self._held() is not None
            await attempt.replay_failure(request, label)
            if (entry := attempt.journal.get(Kind.WOKEN, subject)) is not None:
                await attempt.deliver(request, entry)
                woken = Woken(*entry.value[: len(Woken._fields)])
                value = None if codec is None else self._loaded(name, woken, codec)
            elif (borrowed := await attempt.defer(request, str)) is not None:
                woken = Woken(*(borrowed.value or [0])[: len(Woken._fields)])
                value = None if codec is None else self._loaded(name, woken, codec)
            else:
                self._begin(request, subject, wait, delay_us, until_us)
                if codec is not None and codec.has_secrets and attempt.journal.get(Kind.SECRET, subject) is None:
                    attempt.recorder.add(JournalEntry(Kind.SECRET, subject))
                woken, value = await self._outcome(request, wait, codec)
            self._may_hold = self._may_hold or (is_recorded and self._held() is not None)
            self.woken_us = max(self.woken_us, woken.at_us)
            return value

    def _ask(self, name: str) -> None:
        """Refuse a second wait for the answer to one question."""
        first = next(iter(self._attempt.journal.requested.values()), None)
        if name in self._asked and asks_once(None if first is None else first.value):
            advice = f"give each question its own name, as in f'approve {{number}}', or mark the method @signal_queue({name!r})"
            raise self._attempt.mistake(f"the signal name {name!r} was already used in this call: {advice}")
        self._asked.add(name)

    def _loaded(self, name: str, woken: Woken, codec: Parameter) -> Any:
        if woken.seen is not None:
            with suppress(UsageError):
                return codec.load_seen(woken.seen)
        try:
            return None if woken.value is None else codec.load_accepted(woken.value)
        except UsageError as error:
            raise self._attempt.cannot_continue(f"the stored signal {name!r} cannot be loaded: {error}") from None

    async def _identify(self, request: BranchRequest, wait: OpenWait) -> bytes:
        attempt, order = self._attempt, self._attempt.order
        kind = SLEEP if wait.is_sleep else SIGNAL
        recorded = self._recorded_name(kind, wait) if wait.former or attempt.journal.renamed else wait.name
        name = request.wait = wait_name(kind, recorded)
        subject = self._matcher.own_subject(name, request.branch.id)
        if self._matcher.may_be_moved(subject):
            await attempt.seek(request)
            if moved := self._matcher.moved(name, order.recorded.__contains__, next(iter(order.line), None)):
                subject, request.is_inserted = moved, False
        self._matcher.take(subject)
        attempt.identify(request, subject)
        return subject

    def _recorded_name(self, kind: bytes, wait: OpenWait) -> str:
        """Return the name under which a wait that may have been renamed is recorded, or will be."""
        names = *wait.former, wait.name
        recorded = self._matcher.oldest_among(kind, self._former_names.candidates(kind.decode(), wait.name, wait.former))
        self._former_names.note(kind.decode(), names if wait.former else (), recorded or names[0])
        return recorded or names[0]

    def _begin(self, request: BranchRequest, subject: bytes, wait: OpenWait, delay_us: int | None, until_us: int) -> None:
        attempt = self._attempt
        if (entry := attempt.journal.get(Kind.WAITING, subject)) is None:
            if (mistake := self._held_send()) is not None:
                raise mistake
            attempt.check_room(f"the wait {wait.name!r} cannot begin", len(subject), requests=1)
            due_us = 0 if delay_us is None else max(attempt.host.now_us() + delay_us, until_us)
            entry = attempt.recorder.add(JournalEntry(Kind.WAITING, subject, 0, due_us))
            attempt.commits.commit_soon()
        attempt.begin(request)
        wait.due_us = entry.value

    async def _outcome(self, request: BranchRequest, wait: OpenWait, codec: Parameter | None) -> tuple[Woken, Any]:
        attempt, answer = self._attempt, None
        self._machine.wait_began(wait)
        try:
            while answer is None:
                request.entry = None
                await self._until_ready(request.branch, wait)
                await attempt.deliver(request, entry := attempt.arrive(request, Kind.WOKEN, None))
                answer = self._answer(wait, codec)
                self.wake()
        finally:
            self._machine.wait_ended(wait)
            self.wake()
        woken, _ = answer
        entry.value = woken if woken.seen is not None else (woken.at_us, woken.value)
        attempt.recorder.add(entry)
        return answer

    async def _until_ready(self, branch: Branch, wait: OpenWait) -> None:
        try:
            is_ready = self._is_ready(wait)
            while True:
                woken = self._pending[branch] = self._woken[wait] = asyncio.get_running_loop().create_future()
                if is_ready:
                    woken.set_result(None)
                await self._wait(woken, 0 if wait.is_due else wait.due_us)
                self._attempt.check()
                if is_ready := self._is_ready(wait):
                    return
        finally:
            self._pending.pop(branch, None)
            self._woken.pop(wait, None)

    def _is_ready(self, wait: OpenWait) -> bool:
        if wait.is_due or 0 < wait.due_us <= self._attempt.host.now_us():
            self._machine.timer_due(wait)
        return self._machine.is_ready(wait)

    def _answer(self, wait: OpenWait, codec: Parameter | None) -> tuple[Woken, Any] | None:
        """Return the outcome and the value of a wait whose turn has come, or None if it must continue."""
        attempt, machine, host = self._attempt, self._machine, self._attempt.host
        while codec is not None and (signal := machine.offer(wait)) is not None:
            attempt.commits.commit_soon(TAKEN_UNSAVED_S_MAX)
            try:
                value = codec.load_encoded(signal.value)
                seen = codec.dump_seen(value) if codec.may_vary(is_plain_data=True) else None
                attempt.journal.check_room(signal.size_bytes + len(seen or b""))
            except CallTooLong as error:
                raise attempt.lacks_room(f"the signal {signal.name!r} cannot be recorded", error) from None
            except Exception as error:  # A type's validators may raise anything.
                refusal = (str(error) or type(error).__name__)[:REFUSAL_CHARACTERS_MAX].encode(errors="replace").decode()
                machine.signal_taken(wait, refusal)
            else:
                machine.signal_taken(wait)
                return Woken(host.now_us(), signal.value, seen), value
        if not machine.is_ready(wait):
            return None
        machine.timed_out(wait)
        attempt.commits.commit_soon()
        return Woken(host.now_us()), None

    def wake(self) -> None:
        for wait in self._machine.waits_to_wake():
            wake_future(self._woken.get(wait))

    def _held_send(self) -> UsageError | None:
        if self._may_hold or (target := self._held()) is None:
            return None
        text = f"{self._attempt.host.session!r} waits, but what it has sent to {target!r} would leave only when it ends"
        advice = "use `await ….start(…)` for a call, use a client in a step for a message or a grant, or send it after the wait"
        return self._attempt.mistake(f"{text}: {advice}")

    def refuse_held_send(self) -> bool:
        """Fail the open waits if another branch has made a send since they began. Return whether they fail."""
        if self._held_send() is None:
            return False
        for woken in self._woken.values():
            wake_future(woken)
        return True

    # ------------------------------------------------------------------ suspension

    @property
    def only_waits(self) -> bool:
        order, branches = self._attempt.order, self._attempt.branches.by_task.values()
        return not (order.line or order.deferred) and all(map(self._is_idle, branches)) and order.has_settled()

    def _is_idle(self, branch: Branch) -> bool:
        woken = self._pending.get(branch)
        if woken is not None or branch.is_joining:
            return is_blocked(branch) and not branch.timers and not (woken and woken.done())
        return not branch.is_inside and waiting_of(branch, self._attempt.branches) is Waiting.BRANCHES

    def unwind(self) -> None:
        """Let the branches of a closed attempt raise `Superseded`. A cancellation would look like a stop to the handler."""
        for woken in self._woken.values():
            wake_future(woken)
        for branch in self._attempt.branches.by_task.values():
            if branch.task is not None:
                branch.task.add_done_callback(lambda task: task.cancelled() or task.exception())
            if branch not in self._pending and not branch.is_joining:
                fail_join(branch, Superseded())


def codec_for(hint: Any, package: str) -> Parameter:
    """Return what validates a signal's value like an argument with this hint, of an actor from this package."""
    try:
        hash(hint)
    except TypeError:
        return _codec_for.__wrapped__(hint, package)
    return _codec_for(hint, package)


@lru_cache(HINTS_CACHED_MAX)
def _codec_for(hint: Any, package: str) -> Parameter:
    from trilogue.values.methods.parameters import UntypedParameter  # pydantic would slow down the command line.

    return UntypedParameter(hint, inspect.Parameter("value", inspect.Parameter.POSITIONAL_ONLY), package)
