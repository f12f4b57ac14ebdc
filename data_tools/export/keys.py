"""The idempotency keys of an export. Only valid ones are kept, so a run replaces them, unless they are recent and
no session has changed.

The files are notes (``manifest``) with a compressed array of `ExportedKey`.
"""

import asyncio
import zlib
from collections.abc import Callable
from dataclasses import replace
from itertools import count
from typing import Final, NamedTuple

import msgpack
import pyarrow as pa
from pydantic import TypeAdapter

from trilogue import wire
from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.ids import RESERVED, check_key
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.sequencing.conditional_writes import WRITE_ID_PREFIX
from trilogue.client.parts import ClientParts
from trilogue.data_tools.export.manifest import ExportManifest, Round
from trilogue.data_tools.export.sessions import WrittenSessions, are_intact
from trilogue.data_tools.export.target import ExportTarget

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
    digest: bytes  # Of the body, if the message is trimmed.


_SHAPE: Final = TypeAdapter(list[ExportedKey])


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
    numbers = count(len(described.paths))  # These files continue the numbers of the other notes of their kind.
    paths = await write_keys_of(
        parts, layout, covers, begun.began_us, target, lambda: manifest.new_note("sessions", next(numbers))
    )
    return replace(begun, key_files=paths, keys_listed_us=begun.began_us)


async def write_keys_of(
    parts: ClientParts,
    layout: Layout,
    covers: Callable[[str], bool],
    now_us: int,
    target: ExportTarget,
    new_path: Callable[[], str],
) -> tuple[str, ...]:
    """Write the keys that are valid at the log time `now_us`, and return the files. The caller lists them in the manifest."""
    paths: list[str] = []
    keys: list[ExportedKey] = []

    async def write() -> None:
        paths.append(new_path())
        await asyncio.to_thread(target.write, paths[-1], zlib.compress(msgpack.packb(keys)))
        keys.clear()

    for stores in map(parts.tables.stores_of, layout.logs):
        after: tuple[str, str] | None = "", ""
        while after is not None:
            page, after = await stores.get(wire.Keys(*after, now_us))
            keys += (one for one in map(ExportedKey._make, page) if _is_a_users(one) and covers(one.session))
            if len(keys) >= FILE_KEYS:
                await write()
    if keys:
        await write()
    return (*paths,)


def _is_a_users(key: ExportedKey) -> bool:
    return not key.session.startswith(RESERVED) and not key.key.startswith(WRITE_ID_PREFIX)


def read_keys(target: ExportTarget, path: str) -> list[ExportedKey]:
    """Read one file. Raises `FileNotFoundError`, or `pyarrow.ArrowInvalid` if it is damaged."""
    if (data := target.read(path)) is None:
        raise FileNotFoundError("it is missing")
    try:
        keys = _SHAPE.validate_python(msgpack.unpackb(zlib.decompress(data)))
        for one in keys:
            check_key(one.key)
    except ValueError, zlib.error, msgpack.UnpackException, UsageError:
        raise pa.ArrowInvalid("it has no valid keys") from None
    return keys
