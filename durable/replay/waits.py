"""The sleeps and signals of one attempt (`Context.sleep` and `Context.receive`), which are its *waits*. Rules:

1. A wait is a request. Loops and branches may repeat its name (``wait_matching``).
2. Its due time is recorded when it is first made.
3. Its outcome is recorded once its branch has got it. So a wait that is cancelled first leaves its signal to the next one.
4. A timeout counts only if its commit is stored before a signal with its name (``dispatcher``, rule 35).
5. A signal whose value does not fit the wait's type is refused, and the wait continues.
6. The attempt can be suspended once each branch is in a wait, or waits for other branches. Its waits then raise `Superseded`.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, NamedTuple, Protocol

from trilogue.actors.protocol.errors import MessageTooLarge, UsageError
from trilogue.client.commits.signals import LISTED_NAMES_MAX, CallSignal, Suspension
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.branches import Branch
from trilogue.durable.replay.journal import JournalEntry, Kind
from trilogue.durable.replay.replay_order import BranchRequest
from trilogue.durable.replay.task_states import Waiting, waiting_of
from trilogue.durable.replay.wait_matching import SIGNAL, SLEEP, WaitMatcher

REFUSAL_CHARACTERS_MAX: Final = 200
TAKEN_UNSAVED_S_MAX: Final = 0.01  # A signal's sender may wait for the commit that takes it.
HINTS_CACHED_MAX: Final = 256

Decoder = Callable[[bytes | str], Any]


class WaitsHost(Protocol):
    """The services that a handler call provides to its waits."""

    session: str

    def now_us(self) -> int:
        """Return the Unix time in microseconds."""

    def warn(self, key: str, text: str) -> None:
        """Report a probable mistake, once for each key."""

    def signals(self) -> Sequence[CallSignal]:
        """Return the signals that the newest known commit has for the current event."""

    def wait(self, woken: asyncio.Future[None], due_us: int) -> Awaitable[None]:
        """Wait until `woken` is done, or until the time `due_us` unless that is 0. This may end early."""


class Woken(NamedTuple):
    """The outcome of a wait: when it has ended, and its signal's value, if any."""

    at_us: int
    value: bytes | str | None = None


@dataclass(slots=True, eq=False)
class _Wait:
    name: str
    decode: Decoder | None  # None for a sleep.
    due_us: int = 0
    woken: asyncio.Future[None] | None = None
    signal: CallSignal | None = None  # The one that it is about to get.


class WaitRunner:
    """Runs and replays waits. `taken` and `timed_out` have what the next commit must report."""

    def __init__(self, attempt: Attempt, host: WaitsHost) -> None:
        self.woken_us = 0  # When the last wait ended.
        self.taken: dict[bytes, str] = {}
        self.timed_out: dict[str, set[bytes]] = {}  # By name: the tokens of the signals that were known at that time.
        self._attempt = attempt
        self._host = host
        self._matcher = WaitMatcher(attempt.journal)
        self._pending: dict[Branch, _Wait] = {}
        self._used: set[bytes] = set()  # The tokens of those of the host's signals that are taken, or about to be.

    async def wait(self, name: str, delay_us: int | None, decode: Decoder | None = None) -> Any:
        """Sleep, or with `decode` return the next signal's value. Return None once the delay has passed."""
        attempt, wait = self._attempt, _Wait(name, decode)
        label = f"the sleep {name!r}" if decode is None else f"the wait for signal {name!r}"
        with attempt.request() as request:
            subject = await self._identify(request, wait)
            await attempt.replay_failure(request, label)
            if (entry := attempt.journal.get(Kind.WOKEN, subject)) is not None:
                await attempt.deliver(request, entry)
            else:
                await attempt.defer(request)
                self._begin(request, subject, wait, delay_us)
                entry = await self._outcome(request, wait)
            woken = Woken(*entry.value[: len(Woken._fields)])
            self.woken_us = max(self.woken_us, woken.at_us)
            try:
                return None if decode is None or woken.value is None else decode(woken.value)
            except UsageError as error:
                raise attempt.mistake(f"the stored signal {name!r} cannot be loaded: {error}") from None

    async def _identify(self, request: BranchRequest, wait: _Wait) -> bytes:
        attempt, order = self._attempt, self._attempt.order
        name = request.wait = SLEEP if wait.decode is None else SIGNAL, wait.name.encode(errors="surrogatepass")
        subject = self._matcher.own_subject(name, request.branch.id)
        if self._matcher.may_be_moved(subject):
            await attempt.defer(request)
            if moved := self._matcher.moved(name, order.recorded.__contains__, next(iter(order.line), None)):
                subject, request.is_inserted = moved, False
        self._matcher.take(subject)
        attempt.identify(request, subject)
        return subject

    def _begin(self, request: BranchRequest, subject: bytes, wait: _Wait, delay_us: int | None) -> None:
        attempt = self._attempt
        if (entry := attempt.journal.get(Kind.WAITING, subject)) is None:
            try:
                attempt.recorder.check_room(len(subject), requests=1)
            except MessageTooLarge as error:
                raise attempt.mistake(f"the wait {wait.name!r} cannot begin: {error}") from None
            due_us = 0 if delay_us is None else self._host.now_us() + delay_us
            entry = attempt.recorder.add(JournalEntry(Kind.WAITING, subject, 0, due_us))
            attempt.commit_soon()
        attempt.begin(request)
        wait.due_us = entry.value

    async def _outcome(self, request: BranchRequest, wait: _Wait) -> JournalEntry:
        attempt = self._attempt
        try:
            await self._until_woken(request.branch, wait)
            known = {one.token for one in self._host.signals()}
            woken = Woken(self._host.now_us(), None if wait.signal is None else wait.signal.value)
            await attempt.deliver(request, entry := attempt.arrive(request, Kind.WOKEN, woken))
        except BaseException:
            if wait.signal is not None:
                self._used.discard(wait.signal.token)
                self.signalled()
            raise
        attempt.recorder.add(entry)
        if wait.signal is not None:
            self._take(wait.signal, "")
        else:
            attempt.commit_soon()
            if wait.decode is not None:
                self.timed_out.setdefault(wait.name, known)
        return entry

    async def _until_woken(self, branch: Branch, wait: _Wait) -> None:
        self._pending[branch] = wait
        try:
            while True:
                wait.woken = asyncio.get_running_loop().create_future()
                self._offer(wait)
                await self._host.wait(wait.woken, wait.due_us)
                self._attempt.check()
                self._offer(wait)
                if wait.signal is not None or 0 < wait.due_us <= self._host.now_us():
                    return
        finally:
            del self._pending[branch]

    def signalled(self) -> None:
        """Give the host's new signals to the waits, the earliest wait first."""
        names = {one.name for one in self._host.signals() if one.token not in self._used}
        for wait in [*self._pending.values()] if names else ():
            if wait.name in names:
                self._offer(wait)

    def _offer(self, wait: _Wait) -> None:
        """Reserve the first fitting signal for the wait, and wake it."""
        if wait.decode is None or wait.signal is not None or self._attempt.is_closed:
            return
        signals = self._host.signals()
        self._used.intersection_update(one.token for one in signals)
        for signal in signals:
            if signal.name == wait.name and signal.token not in self._used:
                self._used.add(signal.token)
                if not (refusal := self._refusal_of(signal, wait.decode)):
                    wait.signal = signal
                    _wake(wait)
                    return
                self._take(signal, refusal)
                self._host.warn("signal", f"{self._host.session!r} has refused the signal {signal.name!r}: {refusal}")

    def _refusal_of(self, signal: CallSignal, decode: Decoder) -> str:
        try:
            self._attempt.recorder.check_room(signal.size_bytes)
            decode(signal.value)
        except Exception as error:  # A type's validators may raise anything.
            return (str(error) or type(error).__name__)[:REFUSAL_CHARACTERS_MAX].encode(errors="replace").decode()
        return ""

    def _take(self, signal: CallSignal, refusal: str) -> None:
        self.taken[signal.token] = refusal
        self._attempt.commit_soon(TAKEN_UNSAVED_S_MAX)

    # ------------------------------------------------------------------ suspension

    @property
    def is_waiting(self) -> bool:
        """Whether any branch is in a wait that has no outcome yet."""
        return bool(self._pending)

    def suspension(self) -> Suspension | None:
        """Return what the attempt waits for, or None unless it can be suspended (rule 6)."""
        attempt, waits = self._attempt, self._pending.values()
        if not waits or attempt.order.line or attempt.order.deferred or any(one.woken and one.woken.done() for one in waits):
            return None
        for branch in attempt.branches.by_task.values():
            is_idle = not branch.timers if branch in self._pending else waiting_of(branch, attempt.branches) is Waiting.BRANCHES
            if not is_idle or (branch.is_inside and branch not in self._pending):
                return None
        return Suspension(
            self._host.now_us(),
            min((one.due_us for one in waits if one.due_us), default=0),
            sum(one.token not in self._used for one in self._host.signals()),
            [*{one.name: None for one in waits if one.decode is None}][:LISTED_NAMES_MAX],
            [*{one.name: None for one in waits if one.decode is not None}][:LISTED_NAMES_MAX],
        )

    def unwind(self) -> None:
        """Let the waits of a closed attempt raise `Superseded`. A cancellation would look like a stop to the handler."""
        for branch in self._attempt.branches.by_task.values():
            if branch.task is not None:
                branch.task.add_done_callback(lambda task: task.cancelled() or task.exception())
        for wait in self._pending.values():
            _wake(wait)


def wait_named_by(subject: bytes) -> tuple[bool, str]:
    """Return whether the wait with this subject is a sleep, and its name (rule 1)."""
    kind, _, name = subject.decode(errors="replace").split(" ", 2)
    return kind == "sleep", name


def _wake(wait: _Wait) -> None:
    if wait.woken is not None and not wait.woken.done():
        wait.woken.set_result(None)


def decoder_for(hint: Any, package: str) -> Decoder:
    """Return a function that validates a signal's value like an argument with this hint, of an actor from this package."""
    try:
        hash(hint)
    except TypeError:
        return _decoder_for.__wrapped__(hint, package)
    return _decoder_for(hint, package)


@lru_cache(HINTS_CACHED_MAX)
def _decoder_for(hint: Any, package: str) -> Decoder:
    from trilogue.client.values.parameters import Parameter  # pydantic would slow down the command line.

    codec = Parameter(hint, inspect.Parameter("value", inspect.Parameter.POSITIONAL_ONLY), package)
    return lambda value: codec.load_json(value) if isinstance(value, str) else codec.load(value)
