"""Selects a member's rooms, for its streams and for back ends, and counts their unread messages (``direct.unread_counts``)."""

from collections.abc import Callable, Collection, Container, Mapping, Sequence
from typing import NamedTuple

from trilogue.actors.net.tokens import patterns_of
from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.format.grants import Grant, after_in
from trilogue.actors.protocol.ids import CATALOGUE, HIDDEN, check_session
from trilogue.actors.protocol.rights import Rights
from trilogue.client.connection.queries import START
from trilogue.client.direct.read_positions import MemberPositions
from trilogue.client.direct.unread_counts import UnreadCount, count_unread, depth_for
from trilogue.client.parts import ClientParts
from trilogue.commits.commit import unpack


class RoomScope(NamedTuple):
    """What decides which sessions a member's devices list, besides its read positions."""

    member: str
    granted: Mapping[str, Grant]
    may_read: Callable[[str], object]  # Whether the member may read a whole session without a grant.
    class_names: Container[str]  # Of the actors.

    def hidden_upto(self, room: str) -> int:
        """Return the last seq that the member may not see in one of its rooms."""
        after = after_in(self.granted.get(room, "read"))
        return 0 if after and self.may_read(room) else after


def is_room(session: str, granted: Container[str], known: MemberPositions, may_read: Callable[[str], object]) -> bool:
    """Return whether a member has the session as a room: it is granted, or joined and readable, and it is not internal."""
    return not session.startswith(HIDDEN) and (session in granted or (known.has(session) and bool(may_read(session))))


def is_of_actor(session: str, class_names: Container[str]) -> bool:
    """Return whether the session is that of an actor of one of these classes."""
    class_name, slash, _ = session.partition("/")
    return bool(slash) and class_name in class_names


async def unread_counts_in(parts: ClientParts, scope: RoomScope, session: str | None) -> tuple[dict[str, UnreadCount], int]:
    """Return the counts of the member's rooms, or of one, and the number of messages that were read for them."""
    known = await parts.positions.load(scope.member)
    granted = scope.granted
    joined = {name for name in known.sessions() if name not in granted and is_room(name, granted, known, scope.may_read)}
    if session is None:
        listed = sorted(name for name in (*granted, *joined) if not is_of_actor(name, scope.class_names))
    else:
        listed = [session] if check_session(session) in granted or session in joined else []
    depth = depth_for(len(granted) + len(joined))
    positions = {name: max(known.of(name), scope.hidden_upto(name)) for name in listed}
    return await count_unread(parts.history, scope.member, positions, depth)


async def unread_counts(parts: ClientParts, member: str, read: Sequence[str], session: str | None) -> dict[str, UnreadCount]:
    """Implement `Client.unread_counts`."""
    if isinstance(read, str) or not isinstance(read, Collection) or not all(isinstance(one, str) for one in read):
        raise UsageError('read= lists what the member\'s token may read: write read=[Prefix("")], or read=[] for only grants')
    may_read = Rights(member, read=patterns_of(read, "read")).may("read")
    if (own := parts.links.routes.trust.rights) is not None:  # Such a token can read neither grants nor the catalogue.
        is_allowed = own.may("read")
        scope = RoomScope(member, {}, lambda name: may_read(name) and is_allowed(name), ())
    else:
        catalogue = await parts.history.history(CATALOGUE, START, None, last=1) if session is None else []
        class_names = unpack(catalogue[0].body) if catalogue and catalogue[0].body else ()
        scope = RoomScope(member, await parts.grants.levels(member), may_read, class_names)
    counts, _ = await unread_counts_in(parts, scope, session)
    return counts
