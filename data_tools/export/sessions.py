"""What an export records about its sessions besides their rows. It is a state, so each run replaces it. Rules:

1. A session in the export's scope is *described* if it has lost messages or has properties, even if it has no rows. Any other
   session is exactly its rows.
2. The description is read after the rows, so a row may be older. An edit therefore has a checksum of its body. It has no body,
   so that an erasure leaves none behind in a file that a run with a restricted token cannot replace.
3. The files are notes (``manifest``, rule 4) with a compressed `SessionPage`. A session's edits may continue in later files.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import AsyncIterator, Callable
from typing import Any, Final, NamedTuple

import msgpack
import pyarrow as pa
from pydantic import TypeAdapter

from trilogue.actors.protocol.errors import ProtocolError, UsageError
from trilogue.actors.protocol.format.body_forms import BodyForm
from trilogue.actors.protocol.format.records import NO_PROPERTIES, Properties
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.actors.protocol.ids import RESERVED, check_writable, sender_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.provenance import form_of
from trilogue.client.direct.mutation_requests import creator_id
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import PartitionStores
from trilogue.data_tools.export.manifest import ExportManifest
from trilogue.data_tools.export.target import ExportTarget

FILE_ITEMS_MAX: Final = 50_000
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
    """The content of one file."""

    sessions: list[ExportedSession]
    edits: list[ExportedEdit]


class WrittenSessions(NamedTuple):
    """The result of `write_sessions_of`."""

    paths: tuple[str, ...]
    unknown_creators: int


_SHAPE: Final = TypeAdapter(SessionPage)


def crc_of_body(body: bytes | None) -> int:
    """Return the `ExportedEdit.body_crc` of a body, which is None if it is erased."""
    return ERASED_CRC if body is None else zlib.crc32(body)


async def write_sessions_of(
    parts: ClientParts, layout: Layout, covers: Callable[[str], bool], target: ExportTarget, manifest: ExportManifest
) -> WrittenSessions:
    """Write the files that describe the sessions that `covers` accepts. The caller lists them in the manifest."""
    paths: list[str] = []
    page = SessionPage([], [])
    unknown_creators = 0

    async def write() -> None:
        paths.append(manifest.new_note("sessions", len(paths)))
        await asyncio.to_thread(target.write, paths[-1], zlib.compress(msgpack.packb(page)))
        page.sessions.clear()
        page.edits.clear()

    for log in layout.logs:
        async for item in _described(parts, parts.tables.stores_of(log), covers):
            if isinstance(item, ExportedSession):
                page.sessions.append(item)
                unknown_creators += item.creator is None
            else:
                page.edits.append(item)
            if len(page.sessions) + len(page.edits) >= FILE_ITEMS_MAX:
                await write()
    if page.sessions or page.edits:
        await write()
    return WrittenSessions((*paths,), unknown_creators)


def read_session_page(target: ExportTarget, path: str) -> SessionPage:
    """Read one file. Raises `FileNotFoundError`, or `pyarrow.ArrowInvalid` if it is damaged."""
    if (data := target.read(path)) is None:
        raise FileNotFoundError("it is missing")
    try:
        page = _SHAPE.validate_python(msgpack.unpackb(zlib.decompress(data)))
        for one in page.sessions:
            check_writable(one.name)
            if not 0 <= one.properties.after < one.first_seq <= one.last_seq + 1:
                raise ValueError(one.name)
    except (ValueError, zlib.error, msgpack.UnpackException, UsageError):
        raise pa.ArrowInvalid("it has no valid description") from None
    return page


async def _described(
    parts: ClientParts, stores: PartitionStores, covers: Callable[[str], bool]
) -> AsyncIterator[ExportedSession | ExportedEdit]:
    """Yield the described sessions of one log, and then their edits."""
    listed = parts.tables.sessions(stores)
    bounds = await anext(listed, None)
    async for names in _known_names(stores, parts.links.limits.records_sessions_max):
        for one in await _states(stores, [*filter(covers, names)]):
            while bounds is not None and bounds.session < one.name:
                bounds = await anext(listed, None)
            if bounds is not None and bounds.session == one.name:
                one = one._replace(first_seq=min(max(one.first_seq, bounds.first_seq), one.last_seq + 1))
            if one.first_seq > 1 or one.properties != NO_PROPERTIES:
                yield one
    await listed.aclose()
    async for edit in parts.tables.all_edits(stores, ("", 0), 0):
        if not edit.session.startswith(RESERVED) and covers(edit.session):
            yield ExportedEdit(edit.session, edit.seq, edit.revision, crc_of_body(edit.body), form_of(edit.kind))


async def _known_names(stores: PartitionStores, count: int) -> AsyncIterator[list[str]]:
    """Yield the names of all sessions that are not internal, in order. This includes those that never had a message."""

    def read(response: Any) -> tuple[list[str], str | None]:
        match response:
            case [list(names), str() | None as next_start]:
                return names, next_start
        raise ProtocolError("the response to KNOWN is malformed")

    start: str | None = ""
    while start is not None:
        names, start = await stores.ask(read, MessageType.KNOWN, start, count)
        yield [name for name in names if not name.startswith(RESERVED)]
        if start is not None and start.startswith(RESERVED):
            start = max(start, _AFTER_RESERVED)


async def _states(stores: PartitionStores, sessions: list[str]) -> list[ExportedSession]:
    """Return the sessions, with the first seq that their deletions imply."""

    def read(response: Any) -> list[Any]:
        match response:
            case [_, _, list(states), *_] if states:
                return states
        raise ProtocolError("the response to STATES is malformed")

    found: list[ExportedSession] = []
    while rest := sessions[len(found) :]:
        states = await stores.ask(read, MessageType.STATES, [[session, [], []] for session in rest])
        for session, (last_seq, senders, has_all_senders, _, _, *more) in zip(rest, states, strict=False):
            properties = Properties(*more[0]) if more else NO_PROPERTIES
            creators = [sender_of(one) for one in senders if one == creator_id(sender_of(one), properties.life)]
            is_known = has_all_senders or not properties.content_type
            creator = creators[0] if creators else "" if is_known else None
            found.append(ExportedSession(session, properties.after + 1, last_seq, properties, creator))
    return found
