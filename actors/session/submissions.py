"""Passes clients' runs (SUBMIT, WRITE) and abandoned numbers (GIVE_UP) to the sequencer, and sends its acks and refusals.

While a replica is full (``protocol.replication.disk_space``), or a move has closed the partition, all are refused temporarily.
"""

import logging
from functools import partial
from typing import Any

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.framing import pack_large
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import sender_of
from trilogue.actors.protocol.rights import Rights
from trilogue.actors.protocol.sequencing.conditional_writes import PendingWrite, check_write_ids
from trilogue.actors.protocol.sequencing.mixed_runs import unmixed
from trilogue.actors.protocol.sequencing.refusals import gap_or_closed_refusal
from trilogue.actors.protocol.sequencing.restricted_calls import (
    has_call,
    is_call,
    name_refusal,
    only_calls_text,
    with_marks,
)
from trilogue.actors.protocol.sequencing.sequencer_events import (
    SUBMITTED_AFTER,
    SUBMITTED_BODIES,
    SUBMITTED_TIMES,
    AckedEffect,
    NumbersAbandonedEvent,
    RefusedEffect,
    RunRefusal,
    check_runs,
)
from trilogue.actors.session.class_names import ClassNames
from trilogue.actors.session.open_partition import OpenPartition

logger = logging.getLogger(__name__)


class Submissions:
    """Serves the senders of one partition."""

    def __init__(self, partition: OpenPartition, classes: ClassNames) -> None:
        self._partition = partition
        self._classes = classes

    # ------------------------------------------------------------------ from clients

    def submit(self, connection: Connection, message: wire.Submit) -> None:
        check_runs(runs := message.runs, self._partition.limits)
        if connection.principal is None:
            self._submit(connection, runs)
        else:
            runs = self._allowed(connection, [*unmixed(runs)])
            self._classes.when_known(connection, _sessions_of(runs), partial(self._submit_restricted, connection, runs))

    def _submit_restricted(self, connection: Connection, runs: list[Any]) -> None:
        """Mark the calls in the runs, and refuse any other message to an actor (``protocol.sequencing.restricted_calls``)."""
        admitted: list[Any] = []
        refusals: list[RunRefusal] = []
        for run in runs:
            count, text = _admitted(run, self._classes.is_guarded(connection, run[0]))
            if text:
                refusals += _refusals_after(run, count, Code.NOT_A_CALL, text)
                columns = (column and column[:count] for column in run[SUBMITTED_TIMES:SUBMITTED_AFTER])
                run = [*run[:SUBMITTED_TIMES], *columns, *run[SUBMITTED_AFTER:]]
            if count:
                admitted.append(with_marks(run) if has_call(run[0], run[SUBMITTED_BODIES]) else run)
        self._forbid(connection, refusals)
        self._submit(connection, admitted)

    def _submit(self, connection: Connection, runs: list[Any]) -> None:
        partition = self._partition
        if refusal := partition.closed_to(connection) or partition.log.space.refusal:
            self._refuse_for_now(connection, [*unmixed(runs)], refusal)
            return
        sequencer = partition.sequencer
        partition.counts.lookups += len(runs)
        cold_runs = sequencer.cold_runs
        if effects := sequencer.submit(connection, runs, partition.time.now_us()):
            partition.run_effects(effects)
        if sequencer.cold_runs > cold_runs:
            connection.yield_to_loop()  # A run of an uncached session costs several times as much as another.
        partition.cutter.cut_soon()

    def write(self, connection: Connection, request: wire.Write) -> None:
        runs = request.runs
        check_runs(runs, self._partition.limits, may_be_mixed=False)
        check_write_ids(runs)
        write = PendingWrite(connection, request.id, runs)
        if connection.principal is None:
            self._write(write, runs)
        else:
            self._classes.when_known(connection, _sessions_of(runs), partial(self._write_restricted, write, runs))

    def _write_restricted(self, write: PendingWrite, runs: list[Any]) -> None:
        for run in runs:
            _, text = _admitted(run, False)
            if self._classes.is_guarded(write.asker, run[0]):
                text = only_calls_text(run[0])
            if text:
                write.asker.refuse(write.request, Code.FORBIDDEN, text)
                return
        runs = [with_marks(run) if has_call(run[0], run[SUBMITTED_BODIES]) else run for run in runs]
        self._write(write, runs)

    def _write(self, write: PendingWrite, runs: list[Any]) -> None:
        partition = self._partition
        if refusal := partition.closed_to(write.asker):
            write.asker.refuse(write.request, Code.UNAVAILABLE, refusal)
            return
        if refusal := partition.log.space.refusal:
            partition.counts.refusals[Code.FULL.name] += len(runs)
            write.asker.refuse(write.request, Code.FULL, refusal)
            return
        partition.run_effects(partition.sequencer.submit(write, runs, partition.time.now_us()))
        partition.cutter.cut_soon()
        partition.counts.lookups += len(runs)

    def give_up(self, connection: Connection, message: wire.GiveUp) -> None:
        partition = self._partition
        numbers = self._allowed(connection, [*map(list, message.numbers)])
        if refusal := partition.closed_to(connection) or partition.log.space.refusal:
            self._refuse_for_now(connection, numbers, refusal)
            return
        partition.handle(NumbersAbandonedEvent(connection, numbers, partition.time.now_us()))
        partition.cutter.schedule_cut()

    def _refuse_for_now(self, connection: Connection, items: list[Any], text: str) -> None:
        """Refuse runs or GIVE_UP items that were sent before the client got WAITING."""
        code = Code.FULL if self._partition.log.space.refusal else Code.UNAVAILABLE
        refusals = [
            RunRefusal(session, sender_id, n, len(columns[0]) if columns else 1, code, text, n)
            for session, sender_id, n, *columns in items
        ]
        self.refused(RefusedEffect(connection, refusals))

    def _allowed(self, connection: Connection, items: list[Any]) -> list[Any]:
        """Return the submitted runs or GIVE_UP items that the peer's rights allow, and send refusals for the rest."""
        if (rights := connection.rights) is None:
            return items
        checked = [(item, _forbidden(rights, item)) for item in items]
        self._forbid(connection, [refusal for _, refusal in checked if refusal is not None])
        return [item for item, refusal in checked if refusal is None]

    def _forbid(self, connection: Connection, refusals: list[RunRefusal]) -> None:
        if refusals:
            logger.warning("%s is refused: %s", connection.peer, refusals[0].text)
            self.refused(RefusedEffect(connection, refusals))

    # ------------------------------------------------------------------ from the sequencer

    def acked(self, effect: AckedEffect) -> None:
        """Send acks, or add them to the response to a WRITE."""
        source = effect.source
        if isinstance(source, Connection):
            log = self._partition.log
            source.send_packed(pack_large(wire.Acked(log.epoch, log.copies, effect.acks, log.machines, log.pacer.pace_us)))
        elif isinstance(source, PendingWrite):
            self._add_to_write(source, effect)

    def refused(self, effect: RefusedEffect) -> None:
        """Send refusals, or add them to the response to a WRITE."""
        source = effect.source
        self._partition.counts.refusals.update(Code(one.code).name for one in effect.refusals)
        if isinstance(source, Connection):
            source.send(wire.Refused(self._partition.log.epoch, effect.refusals))
        elif isinstance(source, PendingWrite):
            self._add_to_write(source, effect)

    def _add_to_write(self, write: PendingWrite, effect: AckedEffect | RefusedEffect) -> None:
        if write.take(effect):
            log = self._partition.log
            write.asker.reply(write.request, [log.epoch, log.copies, log.machines, write.outcomes])


def _sessions_of(runs: list[Any]) -> list[str]:
    return [session for session, *_ in runs]


def _admitted(run: list[Any], is_guarded: bool) -> tuple[int, str]:
    """Return how many of a restricted sender's first messages may be stored, and why the next one may not, or ""."""
    session, sender_id, _, _, bodies, *_ = run
    for_calls = name_refusal(sender_of(sender_id))
    for_others = only_calls_text(session) if is_guarded else ""
    for at, body in enumerate(bodies if for_calls or for_others else ()):
        if refusal := for_calls if is_call(session, body) else for_others:
            return at, refusal
    return len(bodies), ""


def _refusals_after(run: list[Any], count: int, code: Code, text: str) -> list[RunRefusal]:
    """Refuse the message after the run's first `count` ones permanently. The client submits the later ones again."""
    session, sender_id, first_n, _, bodies, *_ = run
    n = first_n + count
    refusals = [RunRefusal(session, sender_id, n, 1, code, text, n)]
    if later := len(bodies) - count - 1:
        refusals.append(gap_or_closed_refusal(session, sender_id, n + 1, later, n))
    return refusals


def _forbidden(rights: Rights, item: list[Any]) -> RunRefusal | None:
    """Return the refusal of a submitted run or an abandoned number, or None if the rights allow it."""
    if not (text := rights.run_refusal(item)):
        return None
    session, sender_id, n, *columns = item
    return RunRefusal(session, sender_id, n, len(columns[0]) if columns else 1, Code.FORBIDDEN, text, n)
