"""Serves mutations (RELAY), placements (PLACE), and the state and the copies of a move.

``protocol.sequencing`` has the pure rules, and this module adds the checks that read a store. In a move
(``protocol.format.move_states``), a partition closes before it logs that, and opens only afterwards. So no write follows the
record that closes it.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import msgpack

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.net.server import respond_later
from trilogue.actors.protocol.errors import ProtocolError, Unavailable, UsageError
from trilogue.actors.protocol.format.blocks import reader_runs_of
from trilogue.actors.protocol.format.handler_sessions import move_state_name
from trilogue.actors.protocol.format.move_states import MoveStage, MoveState
from trilogue.actors.protocol.format.records import ERASED, Run
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import IMPORTED_ID, check_sender_id, check_session, sender_id_of, sender_of
from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.sequencing import mutations
from trilogue.actors.protocol.sequencing.copies import Copy, copies_of
from trilogue.actors.protocol.sequencing.mutations import DELETE, Mutation, MutationOutcome, MutationResult, resolve_duplicate
from trilogue.actors.protocol.sequencing.placements import IMPORT_SENDER, PlacedMessage, Placement, has_larger, placement_of
from trilogue.actors.protocol.sequencing.restricted_calls import is_call, name_refusal, only_calls_text
from trilogue.actors.protocol.sequencing.sequencer_events import Effect, MutationDecidedEffect
from trilogue.actors.runtime.process import guarded, spawn
from trilogue.actors.session.class_names import ClassNames
from trilogue.actors.session.open_partition import OpenPartition

LOOKUPS_LOOK_S: Final = 0.01


class _Asker(NamedTuple):
    connection: Connection
    request: int


class MutationRequests:
    def __init__(self, partition: OpenPartition, classes: ClassNames) -> None:
        self._partition = partition
        self._classes = classes
        self._log = partition.log

    def relay(self, connection: Connection, request: wire.Relay) -> None:
        """Serve RELAY. Raises `ProtocolError` if the mutation's names are invalid."""
        mutation = mutations.mutation_of(request.mutation, self._partition.limits)
        try:
            check_session(mutation.session)
            if mutation.action != mutations.LOOK:
                check_sender_id(mutation.sender_id)
        except UsageError as error:
            raise ProtocolError(str(error)) from None
        asker = _Asker(connection, request.id)
        if connection.principal is None or mutation.action == mutations.LOOK:
            self._relay(asker, mutation)
        else:
            self._classes.when_known(connection, [mutation.session], partial(self._relay_restricted, asker, mutation))

    def _relay_restricted(self, asker: _Asker, mutation: Mutation) -> None:
        session = mutation.session
        has_call = any(is_call(session, body) for body in mutation.bodies)
        if self._classes.is_guarded(asker.connection, session):
            asker.connection.refuse(asker.request, Code.FORBIDDEN, only_calls_text(session))
        elif has_call and (refusal := name_refusal(sender_of(mutation.sender_id))):
            asker.connection.refuse(asker.request, Code.FORBIDDEN, refusal)
        else:
            self._relay(asker, mutation)

    def _relay(self, asker: _Asker, mutation: Mutation) -> None:
        if not self._admit(asker, mutation.session, adds_content=mutation.adds_content):
            return
        if mutation.action == mutations.REPLACE:
            spawn(self._replace(asker, mutation), "an edit")
        elif mutation.action == DELETE and asker.connection.principal is not None:
            spawn(self._delete_restricted(asker, mutation), "a deletion")
        else:
            self._submit_in_time(asker, mutation)

    async def _delete_restricted(self, asker: _Asker, mutation: Mutation) -> None:
        """A token with rights can neither see nor hold the states that would outlast its deletion (``forgetting``)."""
        session = mutation.session
        try:
            if not (self._classes.is_actor(session) or await self._classes.is_handled(session)):
                self._submit_in_time(asker, mutation)
                return
            text = f"a token with rights cannot delete {session!r}, because an app may keep a state for it"
            asker.connection.refuse(asker.request, Code.FORBIDDEN, f"{text}: use the system's token, or a gateway")
        except (Unavailable, Refused) as error:
            asker.connection.refuse(asker.request, Code.UNAVAILABLE, str(error))
        asker.connection.owes(-1)

    def _submit_in_time(self, asker: _Asker, mutation: Mutation) -> None:
        if mutation.action == DELETE and (wait_s := self._partition.lease_left_s()) > 0:
            asyncio.get_running_loop().call_later(wait_s, guarded(self._submit), asker, mutation)
        else:
            self._submit(asker, mutation)

    def place(self, connection: Connection, request: wire.Place) -> None:
        partition = self._partition
        placement = placement_of(request.placement, partition.limits)
        asker = _Asker(connection, request.id)
        if not self._admit(asker, placement.session, adds_content=True):
            return
        if placement.origin is not None and (wait_s := partition.lease_left_s()) > 0:
            asyncio.get_running_loop().call_later(wait_s, guarded(self._place), asker, placement)
        else:
            self._place(asker, placement)

    def _place(self, asker: _Asker, placement: Placement) -> None:
        if not self._is_closed_to(asker):
            self._run(self._partition.sequencer.place(asker, placement, self._partition.time.now_us()))

    def _is_closed_to(self, asker: _Asker) -> bool:
        """Refuse an admitted request if a move has closed the partition. Check this last, since a request may have waited."""
        if refusal := self._partition.closed_to(asker.connection):
            asker.connection.refuse(asker.request, Code.UNAVAILABLE, refusal)
            asker.connection.owes(-1)
        return bool(refusal)

    def _admit(self, asker: _Asker, session: str, *, adds_content: bool) -> bool:
        """Return whether a mutation or placement of the session can be served here. If not, refuse the request."""
        connection, request = asker
        if not self._partition.owns(session):
            connection.refuse(request, Code.NOT_HERE, f"session {session!r} is not in this partition: look it up again")
            return False
        if not self._log.store_addresses:
            connection.refuse(request, Code.UNAVAILABLE, "the stores are down")
            return False
        if adds_content and (refusal := self._log.space.refusal):
            self._partition.counts.refusals[Code.FULL.name] += 1
            connection.refuse(request, Code.FULL, refusal)
            return False
        connection.owes(1)
        return True

    def _submit(self, asker: _Asker, mutation: Mutation) -> None:
        if mutation.action == mutations.LOOK or not self._is_closed_to(asker):
            self._run(self._partition.sequencer.mutate(asker, mutation, self._partition.time.now_us()))

    def _run(self, effects: list[Effect]) -> None:
        self._partition.run_effects(effects)
        self._partition.cutter.cut_soon()
        self._partition.counts.lookups += 1

    async def _replace(self, asker: _Asker, mutation: Mutation) -> None:
        """Edit or erase a message. Read it first, to check that it still exists and who sent it."""
        partition = self._partition
        outcome = MutationOutcome.UNAVAILABLE
        await partition.outlast_lease()
        with contextlib.suppress(Unavailable, Refused):
            async with asker.connection.turn():
                [head] = await partition.heads([mutation.session])
                page = await partition.page(mutation.session, mutation.seq - 1, 1, 1) if 0 < mutation.seq <= head else None
            run = reader_runs_of(page)[0] if isinstance(page, wire.ReaderBatch) else None
            if run is None and not mutation.erases_anything:
                outcome = MutationOutcome.MISSING
            elif run is not None and not mutation.of_anyone and not _is_own(mutation, run):
                outcome = MutationOutcome.NOT_OWN
            elif run is not None and run.kind == ERASED:
                outcome = MutationOutcome.DONE if mutation.body is None else MutationOutcome.MISSING
            else:
                self._submit(asker, mutation)
                return
        self._respond(asker, mutation, MutationResult(outcome))

    def decided(self, effect: MutationDecidedEffect) -> None:
        """Respond with the sequencer's decision. A repeated mutation is first compared with the stored original."""
        if effect.answer.outcome == MutationOutcome.DUPLICATE:
            spawn(self._compare(*effect), "recall")
        elif effect.answer.outcome and effect.mutation.batch:
            spawn(self._refuse_batch(*effect), "a refusal")
        else:
            self._respond(*effect)

    async def _refuse_batch(self, asker: _Asker, mutation: Mutation, refusal: MutationResult) -> None:
        """Refuse a batch, but first confirm that this writer is still current. A newer writer may have stored the batch."""
        try:
            async with asker.connection.turn():
                await self._log.confirm_epoch()
        except Unavailable:
            refusal = MutationResult(MutationOutcome.UNAVAILABLE)
        self._respond(asker, mutation, refusal)

    async def _compare(self, asker: _Asker, mutation: Mutation, duplicate: MutationResult) -> None:
        self._partition.counts.retries += 1
        wanted = mutation.session, mutation.sender_id, mutation.n, mutation.last_n
        found = await self._partition.originals(asker.connection, [wanted])
        require(found != [[]], f"number {mutation.n} of {mutation.sender_id!r} was assigned but is not in the log")
        answer = resolve_duplicate(mutation, duplicate, found[0]) if found else MutationResult(MutationOutcome.UNAVAILABLE)
        if answer.outcome == MutationOutcome.DUPLICATE and answer.seq:
            try:
                async with asker.connection.turn():
                    stored = await self._partition.headers(mutation.session, answer.seq, len(mutation.bodies))
                answer = mutations.compare_headers(mutation, answer, stored)
            except Unavailable, Refused:
                answer = MutationResult(MutationOutcome.UNAVAILABLE)
        self._respond(asker, mutation, answer)

    def _respond(self, asker: _Asker, mutation: Mutation, answer: MutationResult) -> None:
        connection, request = asker
        log = self._log
        if answer.outcome == MutationOutcome.UNAVAILABLE:
            connection.refuse(request, Code.UNAVAILABLE, "no store could be asked about the session: ask again")
        elif mutation.batch:
            connection.reply(request, answer._replace(stored_on=(log.epoch, log.copies, log.machines)))
        else:
            connection.reply(request, answer)
        connection.owes(-1)


def _is_own(edit: Mutation, run: Run) -> bool:
    """Return whether the message's sender makes the edit. A call belongs to its actor, even before its class is deployed."""
    bodies = run.bodies[edit.seq - run.first_seq], edit.body or b""
    return sender_of(run.sender_id) == sender_of(edit.sender_id) and not any(is_call(edit.session, body) for body in bodies)


class MoveRequests:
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
