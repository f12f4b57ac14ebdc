"""The last step of an export's run: it reads the grants and keys, describes the sessions, and counts what is left behind.

Grants and idempotency keys are no history, so a run replaces them. Both are notes of compressed msgpack arrays.

- The export has each member's current grants to the sessions that any of its runs has selected (`ExportScope`). A member's
  *version* is the last seq of its grants session, so versions from different exports of a system are comparable.
- Only valid keys are kept. The earlier files stay if they are recent, and no session has changed.
- An internal session that ``stored_kinds`` does not describe is counted as "other", so a later release's kinds are reported
  too.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from itertools import batched
from operator import itemgetter
from typing import Final, NamedTuple

from pydantic import TypeAdapter

from trilogue import wire
from trilogue.actors.protocol.format.grants import GRANTS, Grant, GrantTable, check_grantable, grants_session
from trilogue.actors.protocol.format.handler_sessions import described_by
from trilogue.actors.protocol.format.stored_kinds import GRANT_KIND, Moving, Reach, prefixes_in, stored_kind_of
from trilogue.actors.protocol.ids import CATALOGUE, POSITIONS, RESERVED, check_key
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.retention_policy import policy_in
from trilogue.actors.protocol.sequencing.conditional_writes import WRITE_ID_PREFIX
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SessionBounds
from trilogue.data_tools.export.formats import DAMAGED
from trilogue.data_tools.export.manifest import ExportManifest, ExportScope, Round, Survey
from trilogue.data_tools.export.sessions import WrittenSessions, are_intact, write_sessions_of
from trilogue.data_tools.export.target import ExportTarget

REQUESTS_AT_ONCE: Final = 64


class GrantsOfMember(NamedTuple):
    """One member's grants. The order of the fields is the stored format."""

    member: str
    version: int
    levels: dict[str, Grant]
    unselected: int = 0  # The number of its grants that are outside the export's scope.


_SHAPE: Final = TypeAdapter(list[GrantsOfMember])


async def concurrently[Item, Result](work: Callable[[Item], Awaitable[Result]], items: Iterable[Item]) -> list[Result]:
    """Return the results of `work` in order. After an error, no call is left running."""
    results: list[Result] = []
    for some in batched(items, REQUESTS_AT_ONCE, strict=False):
        for result in await asyncio.gather(*map(work, some), return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
            results.append(result)
    return results


async def sessions_under(parts: ClientParts, layout: Layout, prefix: str) -> AsyncIterator[SessionBounds]:
    """Yield the non-empty sessions of all partitions whose names begin with a prefix of internal sessions."""
    for log in layout.logs:
        listed = parts.tables.sessions(parts.tables.stores_of(log), above=prefix, reserved=True)
        async for bounds in listed:
            if not bounds.session.startswith(prefix):
                break
            if bounds.first_seq <= bounds.last_seq:
                yield bounds
        await listed.aclose()


async def members_in(parts: ClientParts, layout: Layout) -> dict[str, int]:
    """Return {member: last seq} for the grants sessions that have messages."""
    listed = sessions_under(parts, layout, GRANTS)
    return {one.session[len(GRANTS) : -1]: one.last_seq async for one in listed if one.session.endswith("~")}


async def grants_of(parts: ClientParts, member: str, covers: Callable[[str], bool]) -> GrantsOfMember:
    table, _ = await parts.grants.read(grants_session(member), GrantTable())
    levels = {session: level for session, level in sorted(table.levels.items()) if covers(session)}
    return GrantsOfMember(member, table.upto, levels, len(table.levels) - len(levels))


async def current_grants(
    parts: ClientParts,
    layout: Layout,
    covers: Callable[[str], bool],
    known: Mapping[str, GrantsOfMember],
    *,
    is_same_scope: bool,
) -> list[GrantsOfMember]:
    """Return the grants of the system's members. `known` has those from the previous run."""
    heads = await members_in(parts, layout)

    async def read(member: str) -> GrantsOfMember:
        if is_same_scope and member in known and heads.get(member) == known[member].version:
            return known[member]
        return await grants_of(parts, member, covers)

    return await concurrently(read, sorted(heads))


def read_grants(target: ExportTarget, path: str) -> list[GrantsOfMember]:
    with target.unpacked(path, "grants") as content:
        members = _SHAPE.validate_python(content)
        for one in members:
            grants_session(one.member)
            for session in one.levels:
                check_grantable(session)
    return members


FILE_KEYS: Final = 50_000
"""A file ends with the page that reaches this number."""
KEYS_REUSED_US_MAX: Final = 3_600_000_000
"""An expired key may stay this much longer. It keeps its time, so it has expired in the target of a move too."""


class ExportedKey(NamedTuple):
    """The order of the fields is the stored format."""

    session: str
    key: str
    seq: int
    stored_at_us: int
    digest: bytes  # Of the original body, if the message is trimmed, replaced or erased.


_KEYS_SHAPE: Final = TypeAdapter(list[ExportedKey])


async def with_keys(
    parts: ClientParts,
    layout: Layout,
    covers: Callable[[str], bool],
    target: ExportTarget,
    manifest: ExportManifest,
    begun: Round,
    described: WrittenSessions,
) -> Round:
    """Return the round with its files of keys, which are written unless the earlier ones will do."""
    earlier = manifest.survey.round if manifest.survey and described.is_unchanged else None
    is_recent = earlier is not None and 0 <= begun.began_us - earlier.keys_listed_us < KEYS_REUSED_US_MAX
    if earlier and is_recent and await asyncio.to_thread(are_intact, target, earlier.key_files):
        return replace(begun, key_files=earlier.key_files, keys_listed_us=earlier.keys_listed_us)
    paths: list[str] = []
    keys: list[ExportedKey] = []

    async def write() -> None:
        paths.append(manifest.new_note("sessions", len(described.paths) + len(paths)))  # They follow the descriptions.
        await asyncio.to_thread(target.write_packed, paths[-1], keys)
        keys.clear()

    for stores in map(parts.tables.stores_of, layout.logs):
        after: tuple[str, str] | None = "", ""
        while after is not None:
            page, after = await stores.get(wire.Keys(*after, begun.began_us))
            keys += (one for one in map(ExportedKey._make, page) if _is_a_users(one) and covers(one.session))
            if len(keys) >= FILE_KEYS:
                await write()
    if keys:
        await write()
    return replace(begun, key_files=(*paths,), keys_listed_us=begun.began_us)


def _is_a_users(key: ExportedKey) -> bool:
    return not key.session.startswith(RESERVED) and not key.key.startswith(WRITE_ID_PREFIX)


def read_keys(target: ExportTarget, path: str) -> list[ExportedKey]:
    with target.unpacked(path, "keys") as content:
        keys = _KEYS_SHAPE.validate_python(content)
        for one in keys:
            check_key(one.key)
    return keys


KINDS: Final = {
    "states": "states of actors and handlers, with their schedules, signals, steps and latest results",
    "state_parts": "logs of large states and of steps",
    "timers": "lists of timers and scheduled calls",
    "results": "archives of results",
    "call_events": "actors' call events",
    "failed_calls": "records of failed calls",
    "large_values": "large values, except as arguments of exported calls",
    "bookkeeping": "records of workers and classes",
    "other": "other internal sessions",
    "grants": "grants",
    "read_positions": "members' read positions",
    "content_types": "creators of sessions with many senders",
    "closed": "sessions' closed states",  # Only read.
    "retention_rules": "retention rules and limits",
}
"""The keys are part of the reports."""
_OF_ONE_SESSION: Final = prefixes_in(Reach.SESSION)


def kind_of(session: str) -> str:
    kind = stored_kind_of(session)
    return "other" if kind is None or kind is GRANT_KIND else kind.left_behind


async def count_internal(parts: ClientParts, layout: Layout, covers: Callable[[str], bool]) -> Counter[str]:
    """Count the internal sessions that do not move, by kind. Those of a session that `covers` rejects are not counted."""
    counts = Counter[str]()
    async for session, _, _ in sessions_under(parts, layout, RESERVED):
        if session.startswith(GRANTS) and session.endswith("~"):
            continue
        if (kind := stored_kind_of(session)) is not None and kind.moving is not Moving.LEFT and kind is not GRANT_KIND:
            continue
        owner = described_by(session)
        # A long name is replaced by a digest, which does not lead to its session.
        if not session.startswith(_OF_ONE_SESSION) or owner.startswith("$") or covers(owner):
            counts[kind_of(session)] += 1
    async for session, _, _ in sessions_under(parts, layout, POSITIONS):
        counts["read_positions"] += not covers(session)
    return counts


def left_behind_lines(counts: Mapping[str, int], verb: str) -> list[str]:
    """Describe the counts. A kind from a later release is shown by its key."""
    return [f"  not {verb}: {KINDS.get(kind, kind)} ({count:,})" for kind, count in counts.items()]


CLOCK_SPREAD_US_MAX: Final = 1_000_000
"""A round has all that was stored before it began, unless the partitions' clocks differ by more than this."""


class Surveyed(NamedTuple):
    """A survey. `members` are the grants whose files have yet to be written, or None if the earlier files are still right."""

    survey: Survey
    members: list[GrantsOfMember] | None
    warnings: list[str]


async def begin_round(parts: ClientParts, layout: Layout, closing: str) -> Round:
    """Describe the system as a run begins."""
    times_us: list[int] = [
        await parts.links.ask(log, itemgetter(0), wire.Seek(log, [CATALOGUE], 0, True, False)) for log in layout.logs
    ]
    began_us = min(max(times_us), min(times_us) + CLOCK_SPREAD_US_MAX) + 1
    return Round(began_us, parts.links.routes.restores.restore_id or "", closing)


async def take_survey(
    parts: ClientParts,
    layout: Layout,
    target: ExportTarget,
    manifest: ExportManifest,
    selected: ExportScope,
    begun: Round | None,
) -> Surveyed:
    """Survey the system for a run that has selected these sessions. It needs an unrestricted token, and lists no file.

    `begun` is what `begin_round` has returned before the messages were read.
    """
    before = manifest.survey or Survey()
    scope = before.scope.including(selected)
    covers = scope.predicate()
    known: dict[str, GrantsOfMember] = {}
    warnings = []
    for path in before.files:
        try:
            known |= {one.member: one for one in await asyncio.to_thread(read_grants, target, path)}
        except DAMAGED as error:
            warnings.append(f"{path} is unreadable ({error}), so the grants are exported again")
    members = await current_grants(parts, layout, covers, known, is_same_scope=scope == before.scope)
    described = await write_sessions_of(parts, layout, covers, target, manifest)
    counts = await count_internal(parts, layout, covers)
    policy = await parts.links.status(policy_in)
    if begun is not None and (selected.is_everything or selected == scope):
        begun = await with_keys(parts, layout, covers, target, manifest, replace(begun, retention=policy), described)
    else:
        begun = None
        counts["retention_rules"] = len(policy.rules) + bool(policy.keep_s) + bool(policy.keep_bytes)
    counts["content_types"] = described.unknown_creators
    counts["grants"] = sum(one.unselected for one in members)
    is_same = members == [*known.values()] and not warnings
    left_behind = {kind: counts[kind] for kind in KINDS if counts[kind]}
    grants = sum(len(one.levels) for one in members)
    survey = Survey(manifest.run, scope, before.files if is_same else (), grants, left_behind, described.paths, begun)
    return Surveyed(survey, None if is_same else members, warnings)
