"""What an export records about its sessions besides their rows. It is no history, so a run replaces it.

A session in the export's scope is *described* if it has lost messages or has properties, even if it has no rows. Any other
session is exactly its rows. The files are notes with a compressed `SessionPage`, and a session's edits may continue in later
files. If the changed sessions are known (``selection``), only they are read again.

The description is read after the rows, so a row may be older. An edit therefore has a checksum of its body. It has no body, so
that an erasure leaves none behind in a file that a run with a restricted token cannot replace.
"""

import asyncio
import zlib
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import aclosing
from itertools import batched
from typing import Final, NamedTuple

from pydantic import TypeAdapter

from trilogue import wire
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.body_forms import BodyForm
from trilogue.actors.protocol.format.records import NO_PROPERTIES, Properties
from trilogue.actors.protocol.ids import RESERVED, check_writable, sender_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.provenance import form_of
from trilogue.client.direct.mutation_requests import creator_id
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import PartitionStores, SessionBounds, each
from trilogue.data_tools.export.formats import DAMAGED
from trilogue.data_tools.export.manifest import ExportManifest
from trilogue.data_tools.export.selection import changed_in
from trilogue.data_tools.export.target import ExportTarget

ERASED_CRC: Final = -1
_AFTER_RESERVED: Final = f"{RESERVED}\U0010ffff"


class ExportedSession(NamedTuple):
    """A described session. The order of the fields is the stored format."""

    name: str
    first_seq: int  # It is `last_seq + 1` if no message is left.
    last_seq: int
    properties: Properties
    creator: str | None = ""  # None if the session has too many senders to find out.


class ExportedEdit(NamedTuple):
    """A message's edit that is in effect. The order of the fields is the stored format."""

    session: str
    seq: int
    revision: int
    body_crc: int
    form: BodyForm


class SessionPage(NamedTuple):
    sessions: list[ExportedSession]
    edits: list[ExportedEdit]


class WrittenSessions(NamedTuple):
    paths: tuple[str, ...]
    unknown_creators: int
    is_unchanged: bool = False  # No session has changed since the earlier survey.


type Described = ExportedSession | ExportedEdit

_SHAPE: Final = TypeAdapter(SessionPage)


def crc_of_body(body: bytes | None) -> int:
    return ERASED_CRC if body is None else zlib.crc32(body)


async def write_sessions_of(
    parts: ClientParts, layout: Layout, covers: Callable[[str], bool], target: ExportTarget, manifest: ExportManifest
) -> WrittenSessions:
    """Write the files that describe the sessions that `covers` accepts. The caller lists them in the manifest."""
    changes = [await changed_in(parts.tables, layout, manifest, one) for one in range(layout.partitions)]
    if manifest.survey and None not in changes and await asyncio.to_thread(are_intact, target, manifest.session_files):
        now: list[Described] = []
        for log, changed in zip(layout.logs, changes, strict=True):
            now += await _changed_ones(parts, parts.tables.stores_of(log), changed or [])
        names = {one.session for changed in changes for one in changed or ()}
        before = [one async for one in _earlier(target, manifest, names.__contains__)] if names else []
        if {*before} == {*now}:
            return WrittenSessions(manifest.session_files, manifest.survey.left_behind.get("content_types", 0), not names)
        return await _write(parts, target, manifest, _earlier(target, manifest, lambda name: name not in names), each(now))
    described = (_described(parts, parts.tables.stores_of(log), covers) for log in layout.logs)
    return await _write(parts, target, manifest, *described)


async def _write(
    parts: ClientParts, target: ExportTarget, manifest: ExportManifest, *sources: AsyncIterator[Described]
) -> WrittenSessions:
    paths: list[str] = []
    page = SessionPage([], [])
    unknown_creators, items_max = 0, parts.links.limits.export_file_items_max

    async def write() -> None:
        paths.append(manifest.new_note("sessions", len(paths)))
        await asyncio.to_thread(target.write_packed, paths[-1], page)
        page.sessions.clear()
        page.edits.clear()

    for source in sources:
        async for item in source:
            if isinstance(item, ExportedSession):
                page.sessions.append(item)
                unknown_creators += item.creator is None
            else:
                page.edits.append(item)
            if len(page.sessions) + len(page.edits) >= items_max:
                await write()
    if page.sessions or page.edits:
        await write()
    return WrittenSessions((*paths,), unknown_creators)


def are_intact(target: ExportTarget, paths: Iterable[str]) -> bool:
    """Return whether these compressed notes exist, and match their checksums."""
    try:
        return all((data := target.read(path)) is not None and zlib.decompress(data) for path in paths)
    except (*DAMAGED, zlib.error):
        return False


def read_session_page(target: ExportTarget, path: str) -> SessionPage:
    with target.unpacked(path, "description") as content:
        page = _SHAPE.validate_python(content)
        for one in page.sessions:
            check_writable(one.name)
            if not 0 <= one.properties.after < one.first_seq <= one.last_seq + 1:
                raise ValueError(one.name)
    return page


async def _earlier(
    target: ExportTarget, manifest: ExportManifest, is_wanted: Callable[[str], bool]
) -> AsyncIterator[Described]:
    """Yield what the earlier survey says about the wanted sessions."""
    for path in manifest.session_files:
        page = await asyncio.to_thread(read_session_page, target, path)
        items: list[Described] = [*page.sessions, *page.edits]
        for item in items:
            if is_wanted(item[0]):
                yield item


async def _changed_ones(parts: ClientParts, stores: PartitionStores, changed: list[SessionBounds]) -> list[Described]:
    found: list[Described] = []
    for some in batched(changed, parts.links.limits.records_sessions_max, strict=False):
        found += await _describe(stores, {one.session: one.first_seq for one in some})
    if names := {one.session for one in changed}:
        found += [edit async for edit in _edits(parts, stores, names.__contains__)]
    return found


async def _describe(stores: PartitionStores, first_seqs: dict[str, int]) -> list[ExportedSession]:
    """Return those of the sessions that need a description, given their first readable seqs."""
    states = await _states(stores, [*first_seqs])
    states = [one._replace(first_seq=min(max(one.first_seq, first_seqs[one.name]), one.last_seq + 1)) for one in states]
    return [one for one in states if one.first_seq > 1 or one.properties != NO_PROPERTIES]


async def _described(parts: ClientParts, stores: PartitionStores, covers: Callable[[str], bool]) -> AsyncIterator[Described]:
    """Yield the described sessions of one log, and then their edits."""
    first_seqs: dict[str, int] = {}
    async for name, first_seq in _candidates(parts, stores):
        if covers(name):
            first_seqs[name] = first_seq
        if len(first_seqs) >= parts.links.limits.records_sessions_max:
            for one in await _describe(stores, first_seqs):
                yield one
            first_seqs.clear()
    for one in await _describe(stores, first_seqs):
        yield one
    async for edit in _edits(parts, stores, covers):
        yield edit


async def _edits(parts: ClientParts, stores: PartitionStores, covers: Callable[[str], bool]) -> AsyncIterator[ExportedEdit]:
    async for edit in parts.tables.all_edits(stores, ("", 0), 0):
        if not edit.session.startswith(RESERVED) and covers(edit.session):
            yield ExportedEdit(edit.session, edit.seq, edit.revision, crc_of_body(edit.body), form_of(edit.kind))


async def _candidates(parts: ClientParts, stores: PartitionStores) -> AsyncIterator[tuple[str, int]]:
    """Yield, in order, each session that may have properties or has lost messages, with its first readable seq."""
    async with aclosing(parts.tables.sessions(stores)) as listed:
        bounds = await anext(listed, None)
        async for name in _names_with_properties(stores, parts.links.limits.records_sessions_max):
            first_seq = 1
            while bounds is not None and bounds.session <= name:
                if bounds.session == name:
                    first_seq = bounds.first_seq
                elif bounds.first_seq > 1:
                    yield bounds.session, bounds.first_seq
                bounds = await anext(listed, None)
            yield name, first_seq
        while bounds is not None:
            if bounds.first_seq > 1:
                yield bounds.session, bounds.first_seq
            bounds = await anext(listed, None)


async def _names_with_properties(stores: PartitionStores, count: int) -> AsyncIterator[str]:
    """Yield, in order, at least the sessions that have properties and are not internal. They need not have a message."""

    start: str | None = ""
    while start is not None:
        names, _, start = await stores.get(wire.Names(wire.Among.WITH_PROPERTIES, start, count))
        for name in names:
            if not name.startswith(RESERVED):
                yield name
        if start is not None and start.startswith(RESERVED):
            start = max(start, _AFTER_RESERVED)


async def _states(stores: PartitionStores, sessions: list[str]) -> list[ExportedSession]:
    """Return the sessions, with the first seq that their deletions imply."""

    found: list[ExportedSession] = []
    while rest := sessions[len(found) :]:
        _, _, states, _ = await stores.get(wire.States([wire.SessionStateQuery(session, [], []) for session in rest]))
        if not states:
            raise ProtocolError("the response to STATES is empty")
        for session, (last_seq, senders, has_all_senders, _, _, *more) in zip(rest, states, strict=False):
            properties = Properties(*more[0]) if more else NO_PROPERTIES
            creators = [sender_of(one) for one in senders if one == creator_id(sender_of(one), properties.life)]
            is_known = has_all_senders or not properties.content_type
            creator = creators[0] if creators else "" if is_known else None
            found.append(ExportedSession(session, properties.after + 1, last_seq, properties, creator))
    return found
