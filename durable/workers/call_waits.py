"""Connects a handler call's waits and its stop with the ``dispatcher``: signals come in, and `WaitReport`s go out."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import Protocol

from trilogue.actors.protocol.errors import MessageTooLarge
from trilogue.client.commits.signals import CallSignal, Suspension, stop_of
from trilogue.durable.handlers.event import Event, EventWithHeaders
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.journal import JournalEntry, KeptMessage, Kind
from trilogue.durable.replay.stopping import Stop
from trilogue.durable.replay.waits import WaitRunner
from trilogue.durable.workers.effects import HandledSession, WaitReport


class WaitingWorker(Protocol):
    """The worker services that a call's waits use."""

    def now_us(self) -> int:
        """Return the Unix time in microseconds."""

    def warn(self, key: str, text: str) -> None:
        """Report a probable mistake, once for each key."""

    async def wait(self, handled: HandledSession, woken: asyncio.Future[None], due_us: int) -> None:
        """Wait until `woken` is done, or until the time `due_us` unless that is 0. Suspend the call if it only waits."""


class CallWaits:
    """The `waits` of one attempt at the event `seq`, which is 0 for a timer. This is their `WaitsHost`."""

    def __init__(self, attempt: Attempt, worker: WaitingWorker, handled: HandledSession, seq: int) -> None:
        self.session = handled.session
        self.waits = WaitRunner(attempt, self)
        self._worker = worker
        self._handled = handled
        self._seq = seq

    def now_us(self) -> int:
        """See `WaitsHost`."""
        return self._worker.now_us()

    def warn(self, key: str, text: str) -> None:
        """See `WaitsHost`."""
        self._worker.warn(key, text)

    def signals(self) -> Sequence[CallSignal]:
        """See `WaitsHost`."""
        return [one for one in self._handled.signals if one.seq == self._seq]

    def wait(self, woken: asyncio.Future[None], due_us: int) -> Awaitable[None]:
        """See `WaitsHost`."""
        return self._worker.wait(self._handled, woken, due_us)


def has_stop(attempt: Attempt | None, handled: HandledSession, seq: int) -> bool:
    """Return whether the event `seq` has a stop, or an earlier attempt at it has got one."""
    return stop_of(seq) in handled.signals or (attempt is not None and attempt.journal.get(Kind.STOPPED, "") is not None)


def suspension_of(waits: WaitRunner, stop: Stop | None, after_us: int) -> Suspension | None:
    """Return what the attempt waits for, if it can be suspended, and is not due until the time `after_us`."""
    if stop is not None and not stop.is_settled:
        return None
    suspension = waits.suspension()
    return None if suspension is None or 0 < suspension.due_us <= after_us else suspension


def take_report(waits: WaitRunner | None, stop: Stop | None, seq: int) -> WaitReport | None:
    """Return what the waits and the stop of the event `seq` have done since the last report, if anything."""
    taken: dict[bytes, str] = {}
    timed_out: dict[str, set[bytes]] = {}
    if waits is not None:
        taken, waits.taken = waits.taken, {}
        timed_out, waits.timed_out = waits.timed_out, {}
    if stop is not None and stop.is_delivered and not stop.is_reported:
        stop.is_reported = True
        taken[stop_of(seq).token] = ""
    return WaitReport(taken, {(seq, name): known for name, known in timed_out.items()}) if taken or timed_out else None


def copy_message(attempt: Attempt, event: Event, sender_id: str) -> bool:
    """Add the event's message to the journal (``long_calls``, rule 37). Return whether it was added."""
    if event.timer or attempt.journal.get(Kind.MESSAGE, "") is not None:
        return False
    headers = event.packed_headers if type(event) is EventWithHeaders else b""
    with suppress(MessageTooLarge):
        attempt.recorder.check_room(len(event.body) + len(headers))
        attempt.recorder.add(JournalEntry(Kind.MESSAGE, "", 0, KeptMessage(sender_id, event.at_us, event.body, headers)))
        return True
    return False
