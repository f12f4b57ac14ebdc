"""Passes clients' runs (SUBMIT, WRITE) and abandoned numbers (GIVE_UP) to the sequencer, and sends its acks and refusals."""

from __future__ import annotations

import logging
from typing import Any

from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.records import Run
from trilogue.actors.protocol.format.wire_messages import ACKED, Code, MessageType
from trilogue.actors.protocol.rights import Rights
from trilogue.actors.protocol.sequencing.conditional_writes import PendingWrite
from trilogue.actors.protocol.sequencing.sequencer_events import (
    AckedEffect,
    NumbersAbandonedEvent,
    RecalledEvent,
    RefusedEffect,
    Retry,
    RunRefusal,
    check_runs,
    has_keys,
)
from trilogue.actors.session.open_partition import OpenPartition
from trilogue.actors.session.router import UnknownShape

logger = logging.getLogger(__name__)


class Submissions:
    """Serves the senders of one partition."""

    def __init__(self, partition: OpenPartition) -> None:
        self._partition = partition

    # ------------------------------------------------------------------ from clients

    def submit(self, connection: Connection, message: list[Any]) -> None:
        """Serve SUBMIT."""
        if len(message) != 2 or type(runs := message[1]) is not list:  # the hot path: `match` would take 0.6 µs more
            raise UnknownShape
        partition = self._partition
        sequencer = partition.sequencer
        submit = sequencer.submit_any if check_runs(runs, partition.limits) else sequencer.submit
        if connection.principal is not None:
            runs = self._allowed(connection, runs)
        partition.counts.lookups += len(runs)
        parked_bytes = sequencer.parked_bytes
        sessions = sequencer.hot_sessions
        if effects := submit(connection, runs, partition.time.now_us()):
            partition.run_effects(effects)
        if sequencer.parked_bytes > parked_bytes or sequencer.hot_sessions > sessions:
            connection.yield_to_loop()  # a new sender costs ten times as much CPU as a known one
        partition.cutter.cut_soon()

    def write(self, connection: Connection, request: int, arguments: list[Any]) -> None:
        """Serve WRITE."""
        if [*map(type, arguments)] != [list]:
            raise UnknownShape
        [runs] = arguments
        partition = self._partition
        submit = partition.sequencer.submit
        if check_runs(runs, partition.limits):
            if any(map(has_keys, runs)):
                raise ProtocolError("a WRITE must not have idempotency keys")
            submit = partition.sequencer.submit_any
        partition.run_effects(submit(PendingWrite(connection, request, runs), runs, partition.time.now_us()))
        partition.cutter.cut_soon()
        partition.counts.lookups += len(runs)

    def give_up(self, connection: Connection, message: list[Any]) -> None:
        """Serve GIVE_UP."""
        match message:
            case [_, list(numbers)]:
                if not all(map(_is_abandoned_number, numbers)):
                    raise ProtocolError("an item of a GIVE_UP message has an unknown shape")
                partition = self._partition
                partition.handle(NumbersAbandonedEvent(connection, self._allowed(connection, numbers), partition.time.now_us()))
                partition.cutter.schedule_cut()
            case _:
                raise UnknownShape

    def _allowed(self, connection: Connection, items: list[Any]) -> list[Any]:
        """Return the submitted runs or GIVE_UP items that the peer's rights allow, and send refusals for the rest."""
        if (rights := connection.rights) is None:
            return items
        checked = [(item, _forbidden(rights, item)) for item in items]
        if refusals := [refusal for _, refusal in checked if refusal is not None]:
            logger.warning("%s is refused: %s", connection.peer, refusals[0].text)
            self.refused(RefusedEffect(connection, refusals))
        return [item for item, refusal in checked if refusal is None]

    # ------------------------------------------------------------------ from the sequencer

    def acked(self, effect: AckedEffect) -> None:
        """Send acks, or add them to the response to a WRITE."""
        source = effect.source
        if isinstance(source, Connection):
            log = self._partition.log
            source.send([ACKED, log.epoch, log.copies, effect.acks, log.machines])
        elif isinstance(source, PendingWrite):
            self._add_to_write(source, effect)

    def refused(self, effect: RefusedEffect) -> None:
        """Send refusals, or add them to the response to a WRITE."""
        source = effect.source
        self._partition.counts.refusals.update(Code(one.code).name for one in effect.refusals)
        if isinstance(source, Connection):
            source.send([MessageType.REFUSED, self._partition.log.epoch, effect.refusals])
        elif isinstance(source, PendingWrite):
            self._add_to_write(source, effect)

    def _add_to_write(self, write: PendingWrite, effect: AckedEffect | RefusedEffect) -> None:
        if write.take(effect):
            log = self._partition.log
            write.asker.reply(write.request, [log.epoch, log.copies, log.machines, write.outcomes])

    async def recall(self, retry: Retry) -> None:
        """A client has resent messages. Fetch their stored originals from a store, and pass them to the sequencer."""
        partition = self._partition
        partition.counts.retries += len(retry.bodies)
        asker = retry.source.asker if isinstance(retry.source, PendingWrite) else retry.source
        assert isinstance(asker, Connection)
        while retry.bodies:
            records = await partition.originals(asker, retry.session, retry.sender_id, retry.first_n, retry.last_n)
            runs = [one for one in records or () if isinstance(one, Run)]
            count = len(retry.bodies)
            is_truncated = sum(sum(map(len, run.bodies)) for run in runs) >= partition.limits.history_bytes_max
            if is_truncated:
                count = runs[-1].first_n + len(runs[-1].bodies) - retry.first_n
            partition.handle(RecalledEvent(retry._replace(bodies=retry.bodies[:count]), records))
            retry = retry._replace(first_n=retry.first_n + count, bodies=retry.bodies[count:])


def _is_abandoned_number(item: Any) -> bool:
    match item:
        case [str(), str(), n]:
            return type(n) is int and n > 0  # the pattern `int(n)` would also match a bool
    return False


def _forbidden(rights: Rights, item: list[Any]) -> RunRefusal | None:
    """Return the refusal of a submitted run or an abandoned number, or None if the rights allow it."""
    if not (text := rights.run_refusal(item)):
        return None
    session, sender_id, n, *columns = item
    return RunRefusal(session, sender_id, n, len(columns[0]) if columns else 1, Code.FORBIDDEN, text, n)
