"""Reads one call with a token that may call its actor, but not read it. The SessionActor decides (``session.call_results``)."""

from collections.abc import Iterable
from typing import Any

from trilogue import wire
from trilogue.actors.protocol.errors import Forbidden, HistoryTrimmed
from trilogue.actors.protocol.format.handler_sessions import Standing
from trilogue.actors.protocol.format.records import RUN, Run
from trilogue.client.connection.links import Links
from trilogue.client.connection.queries import SEQ_MAX, History


async def own_body(links: Links, session: str, seq: int) -> bytes:
    """Return the message of the token's own call. Raises `Forbidden` for any other seq, and `Unavailable`."""
    body: bytes = await _ask(links, session, seq)
    return body


async def standing_of(links: Links, group: str, session: str, seq: int) -> Standing:
    """Return where a stored call stands, for any token that may see it. Raises `Forbidden` and `Unavailable`."""
    return Standing(**await _ask(links, session, seq, group, 0, None))


async def _ask(links: Links, session: str, seq: int, *more: Any) -> Any:
    if (response := await links.ask(session, lambda response: response, wire.OwnCall(session, seq, *more))) is None:
        text = f"call {seq} to {session!r} was not made with this token's name, or its message is gone"
        raise Forbidden(f"{text}: ask for a token that may read all calls (`trilogue tokens new --read …`)")
    return response


class OwnEvents(History):
    def __init__(self, links: Links, group: str, actor: str, seq: int) -> None:
        super().__init__(links)
        self._call = actor, seq, group

    async def page(self, session: str, after: int, limit: int, size_bytes: int | None = None) -> tuple[list[Run], int]:
        bodies, head = await _ask(self.links, *self._call, after, min(limit, self._messages_max))
        if type(bodies) is int:
            raise HistoryTrimmed(session, after + 1, bodies)
        return [Run(RUN, session, "", 0, after + 1, 0, [], bodies)] if bodies else [], head

    async def heads(self, sessions: Iterable[str]) -> dict[str, int]:
        return {session: (await self.page(session, SEQ_MAX, 1))[1] for session in sessions}
