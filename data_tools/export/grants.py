"""The grants of an export. They are a state and not a history, so each run replaces them. Rules:

1. The export has each member's current grants to the sessions that any of its runs has selected (`ExportScope`).
2. Neither a revoked session nor a forgotten member stays in the export.
3. A member's *version* is the last seq of its grants session, so versions from different exports of a system are comparable.
4. The grants are in notes (``manifest``, rule 4), as compressed msgpack arrays of `GrantsOfMember`.
"""

import asyncio
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final, NamedTuple

import msgpack
import pyarrow as pa
from pydantic import TypeAdapter

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.format.grants import GRANTS, Grant, GrantTable, check_grantable, grants_session
from trilogue.actors.protocol.layout import Layout
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SessionBounds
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
    waiting = iter(items)
    while some := [*islice(waiting, REQUESTS_AT_ONCE)]:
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
    """Read the member's current grants to the sessions that `covers` accepts."""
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


def packed_files(members: Iterable[GrantsOfMember], grants_max: int) -> Iterator[bytes]:
    """Yield the contents of the files that hold these grants. A file ends with the member that reaches `grants_max`."""
    some: list[GrantsOfMember] = []
    size = 0
    for one in members:
        some.append(one)
        if (size := size + 1 + len(one.levels)) >= grants_max:
            yield zlib.compress(msgpack.packb(some))
            some = []
            size = 0
    if some:
        yield zlib.compress(msgpack.packb(some))


def read_grants(target: ExportTarget, path: str) -> list[GrantsOfMember]:
    """Read one file. Raises `FileNotFoundError`, or `pyarrow.ArrowInvalid` if it is damaged."""
    if (data := target.read(path)) is None:
        raise FileNotFoundError("it is missing")
    try:
        members = _SHAPE.validate_python(msgpack.unpackb(zlib.decompress(data)))
        for one in members:
            grants_session(one.member)
            for session in one.levels:
                check_grantable(session)
    except ValueError, zlib.error, msgpack.UnpackException, UsageError:
        raise pa.ArrowInvalid("it has no valid grants") from None
    return members
