"""Serves the requests of a move: its state (``protocol.format.move_states``), and its copies (``protocol.sequencing.copies``).

A partition closes before it logs that, and opens only afterwards. So no write follows the record that closes it.
"""

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import Final

import msgpack

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.net.server import respond_later
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.handler_sessions import move_state_name
from trilogue.actors.protocol.format.move_states import MoveStage, MoveState
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import IMPORTED_ID, sender_id_of
from trilogue.actors.protocol.sequencing.copies import Copy, copies_of
from trilogue.actors.protocol.sequencing.placements import IMPORT_SENDER, PlacedMessage, has_larger
from trilogue.actors.protocol.sequencing.sequencer_events import Effect
from trilogue.actors.session.open_partition import OpenPartition

LOOKUPS_LOOK_S: Final = 0.01


class MoveRequests:
    """One partition's part in a move. `changed` is called when it closes or opens."""

    def __init__(self, partition: OpenPartition, changed: Callable[[], None]) -> None:
        self._partition = partition
        self._changed = changed
        self._turn = asyncio.Lock()

    def change(self, connection: Connection, request: wire.MoveState) -> None:
        self._partition.check_number(request.partition)
        respond_later(connection, request.id, partial(self._change, MoveState.of(request.before), MoveState.of(request.wanted)))

    async def _change(self, before: MoveState, wanted: MoveState) -> MoveState:
        partition = self._partition
        async with self._turn:
            if partition.move == before != wanted and not (wanted.refusal and any(partition.feeds.workers.values())):
                if wanted.refusal:
                    self._adopt(wanted)
                await retry_until(math.inf, partial(self._log_state, wanted))
                self._adopt(wanted)
            return partition.move

    def _adopt(self, state: MoveState) -> None:
        was_closed = self._partition.move.refusal
        self._partition.set_move(state)
        if state.refusal != was_closed:
            self._changed()

    async def _log_state(self, state: MoveState) -> None:
        partition = self._partition
        while state.refusal and partition.sequencer.parked_bytes:  # noqa: ASYNC110  # Admitted writes must come first.
            await asyncio.sleep(LOOKUPS_LOOK_S)
        session = move_state_name(partition.number, partition.partitions)
        [head] = await partition.heads([session])
        now_us = partition.time.now_us()
        message = PlacedMessage(sender_id_of(IMPORT_SENDER, IMPORTED_ID), now_us, msgpack.packb(state), b"")
        await self._store([Copy(session, head + 1, 0 if state.stage == MoveStage.RECEIVING else now_us, [message], [])])

    def copy(self, connection: Connection, request: wire.Copy) -> None:
        partition = self._partition
        copies = copies_of(request.copies, partition.limits)
        for session in {one.session for one in copies}:
            partition.check_session(session)
        for one in copies:
            if has_larger(one.messages, partition.limits.body_bytes_max):
                text = f"a message of session {one.session!r} exceeds the system's `body_bytes_max`"
                connection.refuse(request.id, Code.MESSAGE_TOO_LARGE, text)
                return
        if refusal := partition.log.space.refusal:
            connection.refuse(request.id, Code.FULL, refusal)
        else:
            respond_later(connection, request.id, partial(self._copy, connection, copies))

    async def _copy(self, connection: Connection, copies: list[Copy]) -> None:
        partition = self._partition
        await partition.outlast_lease()
        async with self._turn:
            if partition.move.stage != MoveStage.RECEIVING or partition.closed_to(connection):
                raise Unavailable("this system does not receive the messages of this export")
            await self._store(copies)

    async def _store(self, copies: list[Copy]) -> None:
        """Log the copies in order, and wait until they are committed. Raises `Unavailable` if a lookup fails."""
        sequencer = self._partition.sequencer
        while copies := copies[sequencer.copy(copies) :]:
            await self._until(partial(sequencer.load_for, copies))
        await self._until(sequencer.when_committed)

    async def _until(self, begin: Callable[[Callable[[list[int] | None], None]], list[Effect]]) -> None:
        done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

        def ended(heads: list[int] | None) -> None:
            if not done.done():
                done.set_result(heads is not None)

        self._partition.run_effects(begin(ended))
        self._partition.cutter.cut_soon()
        if not await done:
            raise Unavailable("no store could be asked about a session: ask again")
