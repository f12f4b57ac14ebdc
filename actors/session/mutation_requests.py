"""Serves mutation requests. ``protocol.sequencing.mutations`` has the pure rules; this module adds checks that read a store."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.protocol.errors import ProtocolError, Unavailable, UsageError
from trilogue.actors.protocol.format.records import ERASED, Numbered, Run
from trilogue.actors.protocol.format.wire_messages import SINCE, Code, MessageType
from trilogue.actors.protocol.ids import check_sender_id, check_session, sender_of
from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.sequencing.mutations import (
    DELETE,
    LOOK,
    REPLACE,
    Mutation,
    MutationOutcome,
    MutationResult,
    resolve_duplicate,
)
from trilogue.actors.protocol.sequencing.sequencer_events import MutationDecidedEffect
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.runtime.counters import Counts
from trilogue.actors.runtime.process import guarded, spawn
from trilogue.actors.session.readers import Page
from trilogue.actors.session.reads import Reads


@dataclass(slots=True)
class MutationRequests:
    """Serves one SessionActor's mutations, which arrive as RELAY requests."""

    _log: ReplicatedLog
    _reads: Reads
    _counts: Counts
    _page: Page
    _owns: Callable[[str], bool]
    _submit: Callable[[Connection, int, Mutation], None]  # passes a mutation to the sequencer; `decided` gets the result
    _originals: Callable[[Connection, str, str, int, int], Awaitable[list[Numbered] | None]]
    _lease_left_s: Callable[[], float]  # how long the previous writer may still serve reads from its cache

    def serve(self, connection: Connection, request: int, mutation: Mutation) -> None:
        """Validate a mutation and submit it to the sequencer. Raises `ProtocolError` if its names are invalid."""
        try:
            check_session(mutation.session)
            if mutation.action != LOOK:
                check_sender_id(mutation.sender_id)
        except UsageError as error:
            raise ProtocolError(str(error)) from None
        if self.admit(connection, request, mutation.session):
            if mutation.action == REPLACE:
                spawn(self._replace(connection, request, mutation), "an edit")
            elif mutation.action == DELETE and (wait_s := self._lease_left_s()) > 0:
                asyncio.get_running_loop().call_later(wait_s, guarded(self._submit), connection, request, mutation)
            else:
                self._submit(connection, request, mutation)

    def admit(self, connection: Connection, request: int, session: str) -> bool:
        """Return whether a mutation or placement of the session can be served here. If not, refuse the request."""
        if not self._owns(session):
            connection.refuse(request, Code.NOT_HERE, f"session {session!r} is not in this partition: look it up again")
            return False
        if self._log.stores_version < SINCE[MessageType.RELAY]:  # older stores cannot read mutation records
            connection.refuse(request, Code.UNAVAILABLE, "the stores are down, or one is too old: upgrade all machines first")
            return False
        connection.owes(1)
        return True

    async def _replace(self, connection: Connection, request: int, mutation: Mutation) -> None:
        """Edit or erase a message. Read it first, to check that it still exists and who sent it."""
        outcome = MutationOutcome.UNAVAILABLE
        if (wait_s := self._lease_left_s()) > 0:
            await asyncio.sleep(wait_s)
        with contextlib.suppress(Unavailable, Refused):
            async with connection.turn():
                [head] = await self._reads.load([mutation.session], lambda heads: heads)
                page = await self._page(mutation.session, mutation.seq - 1, 1, 1) if 0 < mutation.seq <= head else []
            run = Run(*page[0][:8]) if isinstance(page, list) and page else None
            if run is None and not mutation.erases_anything:
                outcome = MutationOutcome.MISSING
            elif run is not None and not mutation.of_anyone and sender_of(run.sender_id) != sender_of(mutation.sender_id):
                outcome = MutationOutcome.NOT_OWN
            elif run is not None and run.kind == ERASED:
                outcome = MutationOutcome.DONE if mutation.body is None else MutationOutcome.MISSING
            else:
                self._submit(connection, request, mutation)
                return
        self._respond((connection, request), mutation, MutationResult(outcome))

    def decided(self, effect: MutationDecidedEffect) -> None:
        """Respond with the sequencer's decision. A repeated mutation is first compared with the stored original."""
        if effect.answer.outcome == MutationOutcome.DUPLICATE:
            spawn(self._compare(*effect), "recall")
        elif effect.answer.outcome and effect.mutation.batch:
            spawn(self._refuse_batch(*effect), "a refusal")
        else:
            self._respond(*effect)

    async def _refuse_batch(self, source: tuple[Connection, int], mutation: Mutation, refusal: MutationResult) -> None:
        """Refuse a batch, but first confirm that this writer is still current. A newer writer may have stored the batch."""
        try:
            async with source[0].turn():
                await self._log.confirm_epoch()
        except Unavailable:
            refusal = MutationResult(MutationOutcome.UNAVAILABLE)
        self._respond(source, mutation, refusal)

    async def _compare(self, source: tuple[Connection, int], mutation: Mutation, duplicate: MutationResult) -> None:
        self._counts.retries += 1
        records = await self._originals(source[0], mutation.session, mutation.sender_id, mutation.n, mutation.last_n)
        require(records != [], f"number {mutation.n} of {mutation.sender_id!r} was assigned but is not in the log")
        answer = resolve_duplicate(mutation, duplicate, records) if records else MutationResult(MutationOutcome.UNAVAILABLE)
        self._respond(source, mutation, answer)

    def _respond(self, source: tuple[Connection, int], mutation: Mutation, answer: MutationResult) -> None:
        (connection, request), log = source, self._log
        if answer.outcome == MutationOutcome.UNAVAILABLE:
            connection.refuse(request, Code.UNAVAILABLE, "no store could be asked about the session: ask again")
        elif mutation.batch:
            connection.reply(request, answer._replace(stored_on=(log.epoch, log.copies, log.machines)))
        else:
            connection.reply(request, answer[:-1])
        connection.owes(-1)
