"""Stops the children of a call that starts afresh, and so closes those that have failed. Nothing else would await them."""

from collections.abc import Sequence
from typing import Any, Final

from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.actors.runtime.tasks import for_each
from trilogue.client.commit_io.cancelling import cancel_call
from trilogue.client.parts import ClientParts
from trilogue.durable.catalogue.entries import catalogue_of, owner_of
from trilogue.durable.replay.continued_journals import unsuccessful_children
from trilogue.durable.replay.journal import CallJournal

ACTORS_AT_ONCE_MAX: Final = 64


async def abandon_children(parts: ClientParts, journal: CallJournal, call_seqs: Sequence[Any]) -> None:
    """`call_seqs` is as in the commit. Raises `Unavailable`, after which this can be repeated."""
    by_actor: dict[str, list[int]] = {}
    for _, session, seq in unsuccessful_children(journal, call_seqs):
        if seq:
            by_actor.setdefault(session, []).append(seq)
    entries = (await catalogue_of(parts)).entries if by_actor else {}

    async def stop_calls_of(session: str) -> None:
        if (entry := entries.get(class_of(session))) is not None:
            for seq in reversed(by_actor[session]):  # The end of one call must not let the next one begin.
                await cancel_call(parts, owner_of(entry), session, seq, running=True)

    await for_each(by_actor, stop_calls_of, ACTORS_AT_ONCE_MAX, ends_at_error=False)
