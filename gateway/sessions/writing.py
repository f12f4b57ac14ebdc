"""Applies a member's appends, batches, edits, creations and deletions. Rules:

1. Rights are confirmed first, and then the program's check runs (``checks``), if there is one.
2. A check may answer differently for a retry. So before its refusal or failure is reported, the system is asked whether the
   request is stored already. If so, the member gets the original's ack.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from trilogue.actors.protocol.errors import MessageTooLarge
from trilogue.actors.protocol.format.handler_sessions import may_be_actor
from trilogue.actors.protocol.format.records import Properties
from trilogue.actors.protocol.ids import POSITIONS, check_writable
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.rights import Rights
from trilogue.actors.protocol.sequencing.mutations import (
    ANY,
    APPEND,
    CREATE,
    DELETE,
    REPLACE,
    Mutation,
    MutationOutcome,
    MutationResult,
    split_number,
)
from trilogue.client.commit_io.forgetting import delete, forget
from trilogue.client.connection.queries import SEQ_MAX
from trilogue.client.outbox.input_sizes import check_size
from trilogue.client.parts import ClientParts
from trilogue.gateway.auth.authentication import AdmittedRequest
from trilogue.gateway.responses import JSON, BadRequest, HttpResponse, problem
from trilogue.gateway.sessions import batches, checks, streams
from trilogue.gateway.sessions.checks import Checker


@dataclass(eq=False)
class Writer:
    _parts: ClientParts
    _check_actor: Callable[[Rights, Mutation], Awaitable[None]]  # guards the sessions of actors
    _checker: Checker | None
    _system_token: Callable[[], str]
    _limits: Limits
    _gaps: set[int] = field(default_factory=set)  # hashes of recent requests that were refused for skipping a Producer-Seq

    def forget_gaps(self) -> None:
        self._gaps.clear()

    async def write(self, call: AdmittedRequest, sent: Mutation, producer: str, restore: int) -> HttpResponse:
        member = call.rights.name
        # Closing is final, and would refuse the calls of a class that is deployed later.
        is_named_like_actor = may_be_actor(sent.session) and sent.session[0].isupper()
        await call.access.check(sent if is_named_like_actor else sent._replace(closes=False))
        if sent.if_head != ANY:
            streams.check_condition(call.request, restore)
        if sent.headers:
            check_size(sent.size_bytes, self._limits)
        if sent.session.startswith(POSITIONS):
            return problem(403, "positions are changed by POST /v1/read")
        await self._check_actor(call.rights, sent)
        if self._checker is not None and sent.batch:  # Its check costs as much as that of single messages.
            call.account.budget.spend(call.rights, asyncio.get_running_loop().time(), requests=len(sent.batch) - 1)
        session_type = sent.content_type
        if self._checker is not None and sent.action != CREATE and session_type not in (JSON, ""):  # JSON has only one reading.
            state = await self._parts.mutations.look(sent.session)
            if not state.exists:
                return streams.missing(state)
            session_type = state.properties.content_type
            if sent.life == ANY:  # The session's next life may have another charset.
                sent = sent._replace(life=state.properties.life)
        try:
            mutation = await self._checked(sent, member, producer, session_type)
        except BadRequest:
            if (earlier := await self._earlier_result(sent, member, producer)) is None:
                raise
            return _response(sent, earlier, producer)
        call.access.check_unchanged()
        if mutation.action == CREATE:
            created = await self._parts.mutations.create(mutation, member)
            if created.outcome != MutationOutcome.OVERTAKEN:
                return streams.changed(mutation, created)
            if not call.rights.may("trim")(mutation.session):  # A type decides what the others may write, and how they read.
                detail = "the session has messages without a Content-Type: setting one needs the right to trim"
                return problem(409, detail)
        is_rewritten = mutation is not sent
        if mutation.closes and not call.rights.may("trim")(mutation.session):
            life = await self._parts.mutations.created_life(mutation.session, member) if mutation.action == APPEND else None
            if life is None:
                return problem(403, f"{member} has not created this session: closing it needs the right to trim")
            mutation = mutation._replace(life=life)
        result = await self._submit(mutation, member, producer)
        stored_type = result.properties.content_type
        if result.outcome == MutationOutcome.OTHER_TYPE and streams.fits_type(mutation.content_type, stored_type):
            result = await self._submit(mutation._replace(content_type=stored_type), member, producer)
        if result.outcome == MutationOutcome.GAP:
            await self._delay_repeated_gap(hash((member, mutation.session, producer, mutation.n, result.last_n)))
        if result.outcome == MutationOutcome.OTHER_BODY and is_rewritten:
            result = await self._earlier_result(sent, member, producer) or result
        elif result.outcome == MutationOutcome.OTHER_BODY:
            result = await self._compared(sent, result, member, producer)
        response = _response(mutation, result, producer)
        if is_rewritten and result.outcome == MutationOutcome.DONE:
            return response._replace(headers=[*response.headers, (streams.REWRITTEN.encode(), b"true")])
        return response

    async def _checked(self, sent: Mutation, member: str, producer: str, session_type: str) -> Mutation:
        """Return `sent` itself unless the check rewrites it."""
        if self._checker is None or (sent.body is None and not sent.batch and sent.action != REPLACE):
            return sent
        original, history = None, self._parts.history
        if sent.action == REPLACE:
            original = next(iter(await history.left(sent.session, sent.seq - 1, sent.seq)), None)
            if original is None and (sent.body is not None or sent.seq > (await history.extent(sent.session)).last_seq):
                raise BadRequest(404, "there is no such message, or not any more")
            if original is None or original.edit == "erased" or not (sent.of_anyone or original.sender == member):
                return sent  # The system refuses it, or it erases what no reader gets.
            if sent.body is None:
                session_type = (await self._parts.mutations.look(sent.session)).properties.content_type
        mutation = await self._checker.checked(sent, member, session_type, original)
        if (mutation.body, mutation.bodies) == (sent.body, sent.bodies):
            return sent
        if producer:
            mutation = checks.marked(mutation, checks.mark_of(sent, member, producer, self._system_token()))
        try:
            check_size(mutation.size_bytes, self._limits)
        except MessageTooLarge as error:
            raise BadRequest(413, f"the application has rewritten the message, and now {error}") from None
        return mutation

    async def _earlier_result(self, sent: Mutation, member: str, producer: str) -> MutationResult | None:
        """Return the result that the request gets because of an earlier one, or None if it would be new."""
        if sent.action == CREATE:
            state = await self._parts.mutations.look(sent.session)
            exists = state.properties.content_type or state.properties.closed
            return state._replace(outcome=MutationOutcome.EXISTS) if exists else None
        if not producer:
            return None
        result = await self._submit(sent._replace(if_head=SEQ_MAX), member, producer)  # No session ends there.
        if result.outcome == MutationOutcome.OTHER_BODY:
            return await self._compared(sent, result, member, producer)
        return result if result.outcome in (MutationOutcome.DUPLICATE, MutationOutcome.STALE) else None

    async def _compared(self, sent: Mutation, other: MutationResult, member: str, producer: str) -> MutationResult:
        """Turn the system's OTHER_BODY into DUPLICATE if the stored messages were rewritten from those of `sent`."""
        count = len(sent.bodies)
        if not (other.seq and count) or (sent.batch and split_number(other.last_n)[1] != count - 1):
            return other
        stored = await self._parts.history.left(sent.session, other.seq - 1, other.seq - 1 + count)
        if not stored and self._checker is None:  # They were trimmed, and no check here could have rewritten them.
            return other
        is_same = checks.are_rewritten_from(stored, checks.mark_of(sent, member, producer, self._system_token()))
        return other._replace(outcome=MutationOutcome.DUPLICATE) if is_same else other

    async def _submit(self, mutation: Mutation, sender: str, producer: str) -> MutationResult:
        if mutation.action == DELETE:
            check_writable(mutation.session)
            if producer != streams.FORGETS:
                return await delete(self._parts, mutation, sender)
            upto = await forget(self._parts, mutation.session)
            return MutationResult(MutationOutcome.DONE, 0, upto, 0, Properties(after=upto))
        mutations = self._parts.mutations
        return await (mutations.of_producer(mutation, sender, producer) if producer else mutations.once(mutation, sender))

    async def _delay_repeated_gap(self, gap: int) -> None:
        """Slow down a producer that repeats the same out-of-order Producer-Seq, as it may after a session is recreated."""
        if gap in self._gaps:
            await asyncio.sleep(self._limits.http_repeated_gap_ms / 1000)
        elif len(self._gaps) < self._limits.http_connections_max:
            self._gaps.add(gap)


def _response(mutation: Mutation, result: MutationResult, producer: str) -> HttpResponse:
    if mutation.batch:
        return batches.stored(mutation, result)
    if result.outcome == MutationOutcome.OTHER_LIFE:
        return streams.missing(result)
    if result.outcome == MutationOutcome.OTHER_BODY:
        result = result._replace(seq=0)  # A refusal shows the session's end.
    return streams.changed(mutation, result, producer)
