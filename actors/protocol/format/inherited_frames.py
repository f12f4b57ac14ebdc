"""Builds a child's frames from those of its parent, when a partition is divided (``layout``). Pure.

- The child's frame k has those records of the parent's frame k that concern the child, in order and unchanged, except that
  internal sessions are renamed (`name_in_partition`).
- The commits, results and states of a session follow that session. A handler group's other internal sessions describe the whole
  partition, so each child gets a copy, and ignores what concerns the others (``stored_kinds``).
- Each such frame begins with an `Inherited` record, which keeps positions and marks valid.
- A parent's log ends with frames that hold only a `Sealed` record. The first one becomes the child's last inherited frame.
- So the first record of a log's last frame tells whether the log may take messages (`ending_of`).
"""

from collections.abc import Iterable
from functools import lru_cache
from typing import Any, Final

from trilogue.actors.protocol.format import handler_sessions
from trilogue.actors.protocol.format.blocks import as_stored
from trilogue.actors.protocol.format.compacted_frame import header_of, items_of, payload_of_records
from trilogue.actors.protocol.format.frames import ANY_FRAME_BYTES
from trilogue.actors.protocol.format.handler_sessions import plain_name
from trilogue.actors.protocol.format.records import (
    BODIES,
    GONE,
    INHERITED,
    KEYED,
    KIND,
    RUN,
    SEALED,
    SESSION,
    Inherited,
    Omitted,
    Run,
    Sealed,
    TrimmedRun,
    count_of,
    pack_records,
    unpack_record,
)
from trilogue.actors.protocol.format.stored_kinds import Reach, prefixes_in
from trilogue.actors.protocol.ids import HIDDEN, RESERVED, partition_of
from trilogue.actors.protocol.layout import Layout

CACHED_NAMES_MAX: Final = 65_536
_OF_ONE_SESSION: Final = prefixes_in(Reach.SESSION)
_OF_A_PARTITION: Final = prefixes_in(Reach.PARTITION, Reach.FIRST_PARTITION)
_OF_THE_FIRST_PARTITION: Final = prefixes_in(Reach.FIRST_PARTITION)
_FIRST_KINDS: Final = bytes([INHERITED]), bytes([SEALED])


def marker_in(frame: bytes) -> Inherited | Sealed | None:
    """Return an intact frame's first record if it concerns a division."""
    payload = payload_of_records(frame)
    # Look at the record's kind before decoding it, because it may be a large run.
    at = {0xDC: 3, 0xDD: 5}.get(payload[0], 1) + 1 if payload else 0
    if payload[at : at + 1] not in _FIRST_KINDS:
        return None
    item, _, _ = next(items_of(frame))
    record = unpack_record(item)
    return record if isinstance(record, Inherited | Sealed) else None


def ending_of(frame: bytes) -> Inherited | Sealed | None:
    marker = marker_in(frame)
    return None if isinstance(marker, Inherited) and marker.is_last else marker


class ChildFilter:
    """Selects the records of one child. Pass the parent's frames in order.

    The names of internal sessions have only a digest of a long session name. So the filter remembers the child's sessions with
    such names. Before it continues a log, pass the names in that log to `note`.
    """

    def __init__(self, layout: Layout, partition: int) -> None:
        self._layout = layout
        self._partition = partition
        self._digests: set[str] = set()  # One for each of the child's sessions whose name is long or unprintable.
        self._internal_name = lru_cache(CACHED_NAMES_MAX)(self._renamed)

    def note(self, sessions: Iterable[str]) -> None:
        for session in sessions:
            if (plain := plain_name(session)) is not session and plain not in self._digests:
                self._digests.add(plain)
                self._internal_name.cache_clear()

    def name_of(self, session: str) -> str | None:
        """Return the child's name for a session of the parent, or None if the child does not get that session."""
        if session.startswith(RESERVED):
            return self._internal_name(session)
        return session if self._is_here(session) else None

    def _is_here(self, session: str) -> bool:
        return partition_of(session, self._layout.partitions) == self._partition

    def _renamed(self, session: str) -> str | None:
        name, _, _ = session.rpartition("~")
        if not name.startswith((*_OF_ONE_SESSION, *_OF_A_PARTITION)):
            return session if self._is_here(session) else None
        if name.startswith(_OF_ONE_SESSION):
            *_, handled = name.split("/", 3)
            if not (handled in self._digests if handled.startswith(RESERVED) else self._is_here(handled)):
                return None
        elif name.startswith(_OF_THE_FIRST_PARTITION) and self._partition:
            return None
        return handler_sessions.name_in_partition(name, self._partition, self._layout.partitions)

    def inherit(self, frame: bytes, crc: int | None = None) -> tuple[bytes, int]:
        """Return the payload and `count_of` of the child's frame. For a frame from a span, `crc` is the original's, or 0."""
        parts: list[list[Any]] = []
        crcs = [header_of(frame, ANY_FRAME_BYTES).header_crc if crc is None else crc]
        earlier: dict[int, int] = {}  # The `elsewhere` of the parent, if it has inherited this frame itself.
        elsewhere: dict[int, int] = {}
        runs = kept_runs = 0
        is_last = False
        item: list[Any] = []
        for item, _, _ in items_of(frame):
            kind = item[KIND]
            if kind == INHERITED:
                inherited = Inherited._make(item)
                crcs, earlier = [*inherited.crcs, *crcs], inherited.messages_before
                continue
            if kind == SEALED:
                is_last = Sealed._make(item).generation == self._layout.generation
                continue
            session = item[SESSION]
            if type(session) is not str:  # Retention and clock jumps concern all sessions.
                parts.append(item)
                continue
            if (name := self.name_of(session)) is session:
                parts.append(item)
                self.note((session,))
            elif name is not None:
                parts.append([kind, name, *item[SESSION + 1 :]])
            if kind in (RUN, KEYED, GONE) and not session.startswith(HIDDEN):
                missing = earlier.pop(runs, 0) + (0 if name else messages_in(item))
                if missing:
                    elsewhere[kept_runs] = elsewhere.get(kept_runs, 0) + missing
                runs += 1
                kept_runs += name is not None
        if earlier:
            elsewhere[kept_runs] = elsewhere.get(kept_runs, 0) + sum(earlier.values())
        stored_at_us = unpack_record(item).stored_at_us if item else 0
        marker = Inherited(INHERITED, crcs, is_last, [number for pair in elsewhere.items() for number in pair], stored_at_us)
        records = as_stored([marker, *parts])
        return pack_records(records), count_of(records)


def messages_in(item: list[Any]) -> int:
    """Return the number of messages in the array of a run, which may be trimmed."""
    return TrimmedRun._make(item).messages if item[KIND] == GONE else len(item[BODIES])


def counted_runs(records: Iterable[object]) -> Iterable[Run | TrimmedRun]:
    elsewhere: dict[int, int] = {}
    runs = 0
    for record in records:
        if isinstance(record, Inherited):
            elsewhere = record.messages_before
        elif isinstance(record, Omitted):
            yield TrimmedRun(GONE, "", "", 0, 0, 0, sum(record.messages), [])
        elif isinstance(record, Run | TrimmedRun):
            if elsewhere and not record.session.startswith(HIDDEN):
                if runs in elsewhere:
                    yield TrimmedRun(GONE, "", "", 0, 0, 0, elsewhere.pop(runs), [])
                runs += 1
            yield record
    if elsewhere:
        yield TrimmedRun(GONE, "", "", 0, 0, 0, sum(elsewhere.values()), [])
