"""The requests of an import. Each is safe to repeat, and is repeated for as long as a failover can take."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Final

from trilogue import wire
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import HistoryTrimmed
from trilogue.actors.protocol.format.records import Properties
from trilogue.actors.protocol.limits import FixedLimits
from trilogue.actors.protocol.messages import Edit, Message
from trilogue.actors.protocol.sequencing.mutations import DELETE, REPLACE, Mutation, MutationOutcome, MutationResult
from trilogue.actors.protocol.sequencing.placements import IMPORT_SENDER, Placement
from trilogue.client.client import Client, parts_of
from trilogue.client.direct.mutation_requests import forgetter_id
from trilogue.commits.calls.large_values import LargeValue, ValueRef

OUTAGE_S_MAX: Final = FixedLimits.import_outage_ms / 1000
PAGE_MESSAGES_MAX: Final = 500
"""Many sessions are compared at once, and all their pages must arrive within a request's timeout."""


class Requests:
    """Sends requests through an open client. All raise `Unavailable` if a partition is down for `OUTAGE_S_MAX`."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._parts = parts_of(client)

    async def place(self, placement: Placement) -> MutationResult:
        return await patiently(partial(self._parts.links.ask, placement.session, _read_result, wire.Place(placement)))

    async def write_arguments(self, session: str, value: LargeValue) -> None:
        """Store the large arguments of a call that is about to be placed."""
        await patiently(partial(self._parts.values.write_arguments, session, value))

    async def note_use(self, session: str, ref: ValueRef, seq: int) -> None:
        """Keep large arguments for as long as their placed call, even if no worker ever runs it."""
        await patiently(partial(self._parts.values.note_use, session, ref, seq))

    async def probe(self, session: str, marker: str) -> MutationResult:
        """Return the session's state. The outcome is DONE if it has the marker."""
        return await self.place(Placement(session, marker, 0, 1, []))

    async def look(self, session: str) -> MutationResult:
        return await patiently(partial(self._parts.mutations.look, session))

    async def has(self, session: str, marker: str) -> bool:
        return (await self.probe(session, marker)).outcome == MutationOutcome.DONE

    async def messages(self, session: str, after: int, upto: int) -> AsyncIterator[Message]:
        """Yield the stored messages of this seq range. Raises `HistoryTrimmed`."""
        while after < upto:
            limit = min(upto - after, PAGE_MESSAGES_MAX)
            messages, _ = await patiently(partial(self._parts.history.messages, session, after, limit))
            for message in messages:
                after = message.seq
                yield message

    async def has_upto(self, session: str, seq: int) -> bool:
        head = (await patiently(partial(self._client.heads, [session])))[session]
        return await self.first_seq(session) <= min(seq, head)

    async def first_seq(self, session: str) -> int:
        """Return the seq of the session's first readable message, or else the one after its last."""
        try:
            await patiently(partial(self._parts.history.page, session, 0, 1))
        except HistoryTrimmed as trimmed:
            return trimmed.first_available
        return 1

    async def trim(self, session: str, before: int) -> None:
        await patiently(partial(self._client.trim, session, before=before))

    async def edits(self, session: str) -> AsyncIterator[Edit]:
        bulk = self._parts.tables
        after: tuple[str, int] | None = session, 0
        while after is not None:
            edits, after = await patiently(partial(bulk.with_stores_of, session, partial(bulk.edits, after=after)))
            for edit in edits:
                yield edit

    async def was_erased(self, session: str, life: int) -> bool:
        """Return whether any of the session's messages was erased, or a life before this one was forgotten."""
        for earlier in reversed(range(life)):
            if await self.has(session, forgetter_id(earlier)):
                return True
        return any([edit.body is None async for edit in self.edits(session)])

    async def erase(self, session: str, seq: int) -> None:
        """Erase a message, even a trimmed one."""
        await patiently(partial(self._client.erase, session, seq, sender=IMPORT_SENDER))

    async def replace(self, session: str, seq: int, body: bytes, form: int, sender_id: str, n: int) -> bool:
        """Replace a message unless this number is used. Return False if the message is gone, or its session is closed."""
        mutation = Mutation(session, REPLACE, body=body, seq=seq, of_anyone=True, form=form)
        result = await patiently(partial(self._parts.mutations.numbered, mutation, sender_id, n))
        return result.outcome not in (MutationOutcome.MISSING, MutationOutcome.CLOSED, MutationOutcome.STALE)

    async def delete(self, session: str, if_head: int) -> None:
        """Delete the session, unless it has a later message than the seq `if_head`."""
        await patiently(partial(self._parts.mutations.once, Mutation(session, DELETE, if_head=if_head), IMPORT_SENDER))


async def patiently[T](once: Callable[[], Awaitable[T]]) -> T:
    return await retry_until(asyncio.get_running_loop().time() + OUTAGE_S_MAX, once)


def _read_result(item: wire.MutationResultFields) -> MutationResult:
    outcome, seq, head, last_n, properties, _ = item
    return MutationResult(outcome, seq, head, last_n, Properties._make(properties))
