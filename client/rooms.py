"""Lists a member's rooms and a room's members, for back ends and for the gateway. ``direct.read_positions`` counts."""

import asyncio
import re
from bisect import bisect_right
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from functools import partial
from itertools import accumulate, batched
from typing import Final, NamedTuple

from trilogue import wire
from trilogue.actors.net.tokens import patterns_of
from trilogue.actors.protocol.errors import InvalidRange, UsageError
from trilogue.actors.protocol.format.grants import LEVEL_BITS, LEVELS, Grant, after_in
from trilogue.actors.protocol.format.read_positions import FLAG_BITS, MUTED, MemberPositions
from trilogue.actors.protocol.ids import CATALOGUE, HIDDEN, POSITIONS, check_session
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.provenance import shown_time_us
from trilogue.actors.protocol.rights import Rights
from trilogue.actors.protocol.sequencing.mutations import CREATE, Mutation, MutationOutcome
from trilogue.actors.runtime.tasks import for_each
from trilogue.client.connection.links import Links
from trilogue.client.connection.queries import START, check_count
from trilogue.client.direct import read_positions
from trilogue.client.direct.read_positions import BATCH_ROOMS_MAX, COUNTED_MESSAGES_MAX, CountedRoom, UnreadCount, read_senders
from trilogue.client.parts import ClientParts
from trilogue.commits.commit import unpack

PAGE_ROOMS_MAX: Final = 1_000
LAST_TIMES_MAX: Final = 200_000
READ_ROOMS_MIN: Final = 16
_UNKNOWN_US: Final = 2**63
_JSON: Final = "application/json"

type _LastTime = tuple[int, int, bool]
"""A room's last seq, a time that its preview does not exceed, and whether that is the preview's own time."""


class RoomSummary(NamedTuple):
    """One room in a member's list.

    `last` is the newest message that the member may see and that is not quiet, if there is one. `position` is the seq up to
    which the member has read, and the counts are as in `UnreadCount`. `cursor` continues the list after this room.
    """

    session: str
    last: Message | None
    position: int
    unread: int
    unread_capped: bool
    muted: bool
    hidden: bool
    cursor: str


class Member(NamedTuple):
    """One member of a room.

    `right` is its grant's level: "read", "write", "moderate", or None if it has only joined. `position` is the seq up to which
    it has read, and the counts are as in `UnreadCount`. It is `connected` while a device has its event stream open on any
    gateway. Otherwise `last_seen_us` is the Unix time in µs at which that last was so, or None if never.
    """

    name: str
    right: str | None
    position: int
    unread: int
    unread_capped: bool
    muted: bool
    connected: bool
    last_seen_us: int | None


async def create_room(parts: ClientParts, session: str, sender: str) -> bool:
    result = await parts.mutations.create(Mutation(session, CREATE, content_type=_JSON), sender)
    if result.outcome != MutationOutcome.DONE and (kind := result.properties.content_type) != _JSON:
        raise UsageError(f"session {session!r} exists {f'with the type {kind}' if kind else 'without a content type'}")
    return result.outcome == MutationOutcome.DONE


# ---------------------------------------------------------------------- a member's rooms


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

    def rooms(self, known: MemberPositions) -> set[str]:
        return {*self.granted, *(name for name in known.positions if is_room(name, self.granted, known, self.may_read))}


def is_room(session: str, granted: Container[str], known: MemberPositions, may_read: Callable[[str], object]) -> bool:
    """Return whether a member has the session as a room: it is granted, or joined and readable, and it is not internal."""
    return not session.startswith(HIDDEN) and (session in granted or (session in known.positions and bool(may_read(session))))


def is_of_actor(session: str, class_names: Container[str]) -> bool:
    class_name, slash, _ = session.partition("/")
    return bool(slash) and class_name in class_names


async def _scope_of(parts: ClientParts, member: str, read: Sequence[str], *, omits_actors: bool) -> RoomScope:
    if isinstance(read, str) or not isinstance(read, Collection) or not all(isinstance(one, str) for one in read):
        raise UsageError('read= lists what the member\'s token may read: write read=[Prefix("")], or read=[] for only grants')
    may_read = Rights(member, read=patterns_of(read, "read")).may("read")
    if (own := parts.links.routes.trust.rights) is not None:  # Such a token can read neither grants nor the catalogue.
        is_allowed = own.may("read")
        return RoomScope(member, {}, lambda name: may_read(name) and is_allowed(name), ())
    catalogue = await parts.history.history(CATALOGUE, START, None, last=1) if omits_actors else []
    class_names = unpack(catalogue[0].body) if catalogue and catalogue[0].body else ()
    return RoomScope(member, await parts.grants.levels(member), may_read, class_names)


async def unread_counts(parts: ClientParts, member: str, read: Sequence[str], session: str | None) -> dict[str, UnreadCount]:
    counts, _ = await unread_counts_in(parts, await _scope_of(parts, member, read, omits_actors=session is None), session)
    return counts


async def unread_counts_in(parts: ClientParts, scope: RoomScope, session: str | None) -> tuple[dict[str, UnreadCount], int]:
    """Return the counts of the member's rooms, or of one, and the number of messages that were read for them."""
    known = await parts.positions.load(scope.member)
    names = scope.rooms(known)
    if session is None:
        listed = sorted(name for name in names if not is_of_actor(name, scope.class_names))
    else:
        listed = [session] if check_session(session) in names else []
    positions = {name: max(known.of(name), scope.hidden_upto(name)) for name in listed}
    return await read_positions.count_unread(parts.history, scope.member, positions, read_positions.depth_for(len(names)))


async def rooms(
    parts: ClientParts, member: str, read: Sequence[str], after: str, limit: int, hidden: bool
) -> list[RoomSummary]:
    page, _ = await rooms_in(parts, await _scope_of(parts, member, read, omits_actors=True), after, limit, hidden)
    return page


async def rooms_in(parts: ClientParts, scope: RoomScope, after: str, limit: int, hidden: bool) -> tuple[list[RoomSummary], int]:
    """Return a page of the member's rooms, and the number of rooms that were looked at.

    The order is that of the previews' times, which are no later than the rooms' `_last_times`. So previews are read in that
    order, until no further room can reach the page.
    """
    limit = check_count("limit", limit, 1, PAGE_ROOMS_MAX)
    if type(hidden) is not bool:
        raise UsageError(f"hidden={hidden!r:.40}: pass True or False")
    if (cursor := re.fullmatch(r"(\d{1,19}):(.+)|", after, re.DOTALL) if isinstance(after, str) else None) is None:
        raise InvalidRange(f"after={after!r:.100}: pass the `cursor` of the previous page's last room")
    known = await parts.positions.load(scope.member)
    names = scope.rooms(known)
    heads = await parts.history.heads(name for name in names if not is_of_actor(name, scope.class_names))
    start = (-int(cursor[1]), cursor[2]) if after else (-_UNKNOWN_US, "")
    wanted = {name: head for name, head in heads.items() if hidden in map(known.settings_of(name).hides, (0, head))}
    times = await _last_times(parts, {name: head for name, head in wanted.items() if head > scope.hidden_upto(name)}, limit)
    found: list[tuple[int, str, Message | None]] = []

    async def read(name: str) -> None:
        last = await read_positions.preview_of(parts.history, CountedRoom(name, scope.hidden_upto(name) + 1), heads[name])
        at_us = shown_time_us(last) if last else 0
        if last and last.seq == heads[name]:
            parts.last_times[name] = last.seq, at_us, True
        if (-at_us, name) > start and known.settings_of(name).hides(last.seq if last else 0) == hidden:
            found.append((-at_us, name, last))

    all_times = dict.fromkeys(wanted, (0, 0, True)) | times
    keys = sorted((-at_us, name) for name, (_, at_us, is_exact) in all_times.items() if not is_exact or (-at_us, name) > start)
    for batch in batched(keys, max(limit, READ_ROOMS_MIN), strict=False):
        if len(found) == limit and found[-1][:2] < batch[0]:
            break
        await for_each([name for _, name in batch], read, BATCH_ROOMS_MAX)
        found[:] = sorted(found)[:limit]
    positions = {name: max(known.of(name), scope.hidden_upto(name)) for _, name, _ in found}
    counts, _ = await read_positions.count_unread(parts.history, scope.member, positions, read_positions.depth_for(len(names)))
    page = [
        RoomSummary(name, last, known.of(name), *counts[name], known.settings_of(name).muted, hidden, f"{-key}:{name}")
        for key, name, last in found
    ]
    return page, len(heads)


async def _last_times(parts: ClientParts, heads: Mapping[str, int], limit: int) -> dict[str, _LastTime]:
    """Return the remembered times, and ask the stores' indexes for the others, unless one page has room for those."""
    kept = parts.last_times
    times = {name: one for name, head in heads.items() if (one := kept.get(name)) and one[0] == head}
    if len(kept) + len(unknown := heads.keys() - times.keys()) > LAST_TIMES_MAX:
        kept.clear()
    indexed = await parts.bulk.last_times(unknown) if len(unknown) > limit else {}
    asked = {name: (heads[name], at_us, False) for name, at_us in indexed.items() if at_us}
    kept |= asked
    return {name: (heads[name], _UNKNOWN_US, False) for name in unknown} | asked | times


# ---------------------------------------------------------------------- a room's members


async def members(parts: ClientParts, session: str, after: str, limit: int | None, joined: bool) -> list[Member]:
    links = parts.links
    most = links.limits.returned_items_max
    if not isinstance(after, str) or type(joined) is not bool:
        raise UsageError("pass a member's name as after=, and True or False as joined=")
    await links.layout()
    links.routes.trust.need_all_rights("list the members of a session")
    grants = await names_of(links, session, after, most + 1 if limit is None else check_count("limit", limit, 1, most), joined)
    if len(grants) > most:
        raise InvalidRange(f"session {session!r} has more than {most:,} members: list them in pages, with after= and limit=")
    return await described(parts, session, grants)


async def names_of(links: Links, session: str, after: str, limit: int, joined: bool) -> dict[str, int]:
    """Return the first `limit` members above `after` in order, each with its grant as a number (``format.grants``)."""

    async def ask(request: tuple[str, int], layout: Layout) -> list[dict[str, int]]:
        return await asyncio.gather(
            *(links.ask(log, dict, wire.Members(log, session, *request, joined)) for log in layout.logs)
        )

    found: dict[str, int] = {}
    while count := min(limit - len(found), links.limits.request_members_max):
        pages = await links.across(partial(ask, (after, count)))
        merged: dict[str, int] = {}
        for page in pages:  # One partition may have a member's grant, and another its position.
            merged |= {name: grant for name, grant in page.items() if grant or name not in merged}
        names = sorted(merged)
        if ends := [max(page) for page in pages if len(page) == count]:
            del names[bisect_right(names, after := min(ends)) :]
        found |= {name: merged[name] for name in names[: limit - len(found)]}
        if not ends:
            break
    return found


async def standings_of(links: Links, session: str, names: Collection[str]) -> dict[str, tuple[int, int]]:

    async def ask(log: int, some: list[str]) -> None:
        for batch in batched(some, links.limits.request_members_max, strict=False):
            columns = await links.ask(log, tuple, wire.Standings(log, session, [*batch]))
            found.update(zip(batch, zip(*columns, strict=True), strict=True))

    async def ask_all(layout: Layout) -> None:
        by_log: dict[int, list[str]] = {}
        for name in names:
            by_log.setdefault(layout.log_of(POSITIONS + name), []).append(name)
        await asyncio.gather(*(ask(*item) for item in by_log.items()))

    found: dict[str, tuple[int, int]] = {}
    await links.across(ask_all)
    return found


async def described(parts: ClientParts, session: str, grants: Mapping[str, int]) -> list[Member]:
    """Return the members from `names_of`. The room's messages are read once, and each count is then a lookup."""
    standings = await standings_of(parts.links, session, grants)
    afters = [max(standings[name][0] >> FLAG_BITS, grant >> LEVEL_BITS) for name, grant in grants.items()]
    [room] = await read_positions.counted_rooms(parts.history, [session])
    await read_senders(parts.history, room, min(room.available_after(min(afters, default=room.head)), COUNTED_MESSAGES_MAX))
    newest_first = room.senders[::-1][: room.available_after(0)]
    counting = [0, *accumulate(sender is not None for sender in newest_first)]
    ranks: dict[str | None, list[int]] = {}  # Where each sender's own messages are.
    for rank, sender in enumerate(newest_first, 1):
        ranks.setdefault(sender, []).append(rank)
    rights, listed = (None, *LEVELS), []
    for (name, grant), after in zip(grants.items(), afters, strict=True):
        standing, seen_ms = standings[name]
        depth = min(available := room.available_after(after), len(newest_first))
        listed.append(
            Member(
                name,
                rights[grant % 2**LEVEL_BITS],
                standing >> FLAG_BITS,
                counting[depth] - bisect_right(ranks.get(name, ()), depth),
                depth < available,
                bool(standing & MUTED),
                seen_ms == wire.CONNECTED,
                1000 * seen_ms if seen_ms > 0 else None,
            )
        )
    return listed
