"""Flushes, merges and deletes the segments of the on-disk index. The module ``disk_index`` has the tables and the rules."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Generator, Iterable, Iterator
from heapq import merge
from itertools import islice, starmap
from typing import Any, Final

import msgpack
from zlib_ng.zlib_ng import crc32

from trilogue.actors.index.bundles import BUNDLE_SESSIONS_MAX, BUNDLED_BYTES_MAX, SLICE_BUNDLES, Bundle, SmallSession
from trilogue.actors.index.disk_index import PART_ENTRIES, DiskIndex, Segment, part_crc
from trilogue.actors.index.entries import (
    ENTRY_BYTES,
    POSITION_BITS,
    seq_at,
    unpack_entry,
)
from trilogue.actors.index.filters import Filter
from trilogue.actors.index.folds import CountedFold
from trilogue.actors.index.recent import Recent, RecentSession
from trilogue.actors.index.rows import SLICE_ROWS, Job, crc_of, insert, segments_in, transaction
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.name_filter import ABOVE_ALL_NAMES, just_after
from trilogue.actors.protocol.timing.log_clock import expiry_cutoff_us
from trilogue.actors.runtime.clocks import wall_us

LEVELS_MAX: Final = 3
MERGE_ROWS: Final = 1024
SORTED_AT_ONCE: Final = 1024
FREE_SHARE: Final = 4
"""The file is shrunk when more than 1 / FREE_SHARE of its pages are free."""
FREE_PAGES_MIN: Final = 64
SHRUNK_PAGES: Final = 16
_TABLES: Final = {
    "parts": "session, first_seq, at, last_seq, entries, crc",
    "senders": "session, sender_id, first_n, last_n, first_seq, at, crc",
    "keys": "session, key, seq, stored_at_us, digest, crc",
    "trims": "session, before, crc",
    "properties": "session, revision, says, crc",
    "edits": "session, seq, erases, revision, frame, start, size, record_crc, crc",
}


class DiskIndexWriter:
    """Performs all writes to an on-disk index: adds segments, merges them, and deletes orphaned rows."""

    def __init__(
        self, disk_index: DiskIndex, limits: Limits, keys_released_upto: Callable[[int, str, int], int] | None = None
    ) -> None:
        self._keys_released_upto = keys_released_upto
        self._disk_index = disk_index
        self._merge_at_once = limits.index_merge_segments_max
        self._filters_max = limits.index_filters_max
        self._key_kept_us = limits.key_kept_us
        self._database = disk_index.database
        self._bundles = disk_index.bundles
        there = disk_index.bundles.segments.union(*(segments_in(self._database, table) for table in _TABLES))
        self._garbage = there - {segment.id for segment in disk_index.segments}
        self._has_swept = True  # Rows were deleted, so the file may have free pages.
        self._merged: Segment | None = None  # The target of the latest merge.
        self._next_id = max((0, *there, *(segment.id for segment in disk_index.segments))) + 1

    def _new_id(self) -> int:
        """Allocate an id for a new segment. Rows with this id count as orphaned until the segment becomes live (rule 2)."""
        self._next_id += 1
        self._garbage.add(self._next_id - 1)
        return self._next_id - 1

    # ------------------------------------------------------------------ jobs

    def flush(self, partition: int, recent: Recent) -> Job:
        """Write `recent` as the partition's newest segment. `recent` must not change until the job has finished."""
        floor, expiries = recent.watermarks
        newest = recent.upto, recent.frame_crc, recent.last_stored_at_us, floor
        segment = Segment(self._new_id(), partition, 0, *newest, msgpack.packb(recent.jumps), msgpack.packb(expiries))
        names = yield from _sorted(recent.sessions)
        yield from self._insert_sessions(segment.id, names, recent.sessions)
        trims = ((segment.id, name, before, crc_of(name, before)) for name, before in sorted(recent.trims.items()))
        yield from self._insert("trims", trims)
        packed = ((name, one.revision, msgpack.packb(one)) for name, one in sorted(recent.properties.items()))
        properties = ((segment.id, name, revision, says, crc_of(name, says)) for name, revision, says in packed)
        yield from self._insert("properties", properties)
        edits = ((name, *entry) for name, entries in sorted(recent.edits.items()) for entry in entries)
        yield from self._insert("edits", ((segment.id, *row, crc_of(*row)) for row in edits))
        folds = [(name, entry) for name, entries in sorted(recent.folds.items()) for entry in entries]
        yield from self._disk_index.folds.write(partition, folds)
        before = self._disk_index.newest(partition)
        made = Filter.empty(partition, before.upto if before is not None else 0, segment.upto, len(names))
        for first in range(0, len(names), SORTED_AT_ONCE):
            made.add(names[first : first + SORTED_AT_ONCE])
            yield
        self._register(segment, [])
        self._disk_index.add_filter(made, self._filters_max)

    def merge(self) -> Job | None:
        """Return the job for the next merge, or None if no merge is due."""
        segments = self._disk_index.segments
        for partition in {segment.partition for segment in segments}:
            for level in range(LEVELS_MAX):
                same = [one for one in segments if (one.partition, one.level) == (partition, level)]
                if len(same) >= self._merge_at_once:
                    return self._merge(same[: self._merge_at_once])
        return None

    def _merge(self, old: list[Segment]) -> Job:
        new = self._merged = old[-1]._replace(id=self._new_id(), level=old[0].level + 1)
        keys_over_us = expiry_cutoff_us(new.jumps, new.last_stored_at_us, wall_us(), self._key_kept_us)
        ids = [segment.id for segment in old]
        # The bundles come first, because a purge may move a session from a bundle into the tables at any step.
        after = "" if self._bundles.segments.intersection(ids) else None
        while after is not None:
            after = self._copy_bundles(ids, new.id, after)
            yield
        for table in _TABLES:
            after = ""
            while after is not None:
                only = f" AND stored_at_us > {keys_over_us}" if table == "keys" else ""
                start, after = after, self._copy(table, ids, new.id, after, only)
                yield
                if table == "keys":
                    yield from self._copy_call_keys(ids, new, start, after or ABOVE_ALL_NAMES, keys_over_us)
        self._register(new, old)

    def _copy_call_keys(self, old: list[int], new: Segment, after: str, last: str, over_us: int) -> Job:
        """Copy the old keys that calls still need (``call_keys``), for the sessions after `after` and up to `last`."""
        if self._keys_released_upto is None:
            return
        old_keys = f"FROM keys WHERE segment IN ({_list(old)}) AND stored_at_us <= {over_us}"
        sessions = f"SELECT session, max(seq) {old_keys} AND session > ? AND session <= ? GROUP BY session"
        copy = f"INSERT OR IGNORE INTO keys SELECT ?, {_TABLES['keys']} {old_keys} AND session = ? AND seq > ?"
        for session, last_seq in self._database.execute(sessions, (after, last)).fetchall():
            if last_seq > (released := self._keys_released_upto(new.partition, session, over_us)):
                self._database.execute(copy, (new.id, session, released))
            yield

    def sweep(self) -> Job | None:
        """Return a job that deletes orphaned rows, or None if there are none."""
        return self._sweep(min(self._garbage)) if self._garbage else None

    def _sweep(self, segment: int) -> Job:
        yield from self._bundles.sweep(segment)
        for table in _TABLES:
            after: str | None = ""
            while after is not None:
                after = self._end_of_slice(table, [segment], "")
                until, arguments = ("", (segment,)) if after is None else (" AND session <= ?", (segment, after))
                self._database.execute(f"DELETE FROM {table} WHERE segment = ?{until}", arguments)
                yield
        self._garbage.discard(segment)
        self._has_swept = True

    def shrink(self) -> Job | None:
        """Return a job that releases free pages to the file system, or None if too few are free."""
        if self._has_swept and self._is_sparse():
            return self._shrink()
        self._has_swept = False
        return None

    def _is_sparse(self) -> bool:
        pages, free = (self._database.execute(f"PRAGMA {what}").fetchone()[0] for what in ("page_count", "freelist_count"))
        return free > FREE_PAGES_MIN and FREE_SHARE * int(free) > int(pages)

    def _shrink(self) -> Job:
        while self._is_sparse():
            self._database.execute(f"PRAGMA incremental_vacuum({SHRUNK_PAGES})").fetchall()
            yield
        self._database.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()  # Only a checkpoint truncates the file.

    def forget(self, partition: int) -> None:
        """Remove all segments of the partition."""
        gone = [segment for segment in self._disk_index.segments if segment.partition == partition]
        with transaction(self._database):
            self._database.execute("DELETE FROM segments WHERE partition = ?", (partition,))
            self._disk_index.folds.forget(partition)
        self._take_out(gone)

    def purge(self, partition: int, folds: list[CountedFold]) -> None:
        """Delete the entries that pending folds cover, also from what a running merge has copied."""
        disk_index = self._disk_index
        segments = [one.id for one in (*disk_index.segments, self._merged) if one is not None and one.partition == partition]
        if bundled := self._bundles.segments.intersection(segments):
            with transaction(self._database):
                places = ((segment, fold.session) for fold in folds for segment in bundled)
                self._unbundle([(*place, small) for place in places if (small := self._bundles.take(*place))])
        tables = [table for table in _TABLES if table == "parts" or disk_index.filled(table, partition)]
        disk_index.folds.purge(partition, folds, segments, tables)
        self._has_swept = True

    def note_counted(self, values: bytes) -> None:
        """Save the compactor's encoded counts of reclaimable bytes, replacing the previous counts."""
        self._database.execute("REPLACE INTO counted VALUES (1, ?, ?)", (values, crc32(values)))

    # ------------------------------------------------------------------ statements

    def _insert(self, table: str, rows: Iterator[tuple[Any, ...]]) -> Job:
        while some := list(islice(rows, SLICE_ROWS)):
            insert(self._database, f"INSERT INTO {table}", some)
            yield

    def _insert_sessions(self, segment: int, names: list[str], sessions: dict[str, RecentSession]) -> Job:
        """Fill the tables of entries and keys in one pass, because each visit of a session misses the processor's caches."""
        parts: list[tuple[Any, ...]] = []
        senders: list[tuple[Any, ...]] = []
        keys: list[tuple[Any, ...]] = []
        tables = {"parts": parts, "senders": senders, "keys": keys}
        small: Bundle = {}
        for name in names:
            entry = sessions[name]
            is_plain = entry.only_sender is not None and entry.keys is None
            if is_plain and len(entry.entries) <= BUNDLED_BYTES_MAX:
                small[name] = entry.entries, entry.last_seq, entry.last_stored_at_us, entry.only_sender
                if len(small) >= BUNDLE_SESSIONS_MAX * SLICE_BUNDLES:
                    self._bundles.add(segment, small)
                    small.clear()
                    yield
                continue
            if is_plain and len(entry.entries) <= PART_ENTRIES * ENTRY_BYTES:
                part, sender = _only_rows(segment, name, entry)
                parts.append(part)
                senders.append(sender)
                if len(parts) >= SLICE_ROWS or len(senders) >= SLICE_ROWS:
                    yield from self._insert_slices(tables)
                continue
            for rows, build in (parts, _part_rows), (senders, _sender_rows), (keys, _key_rows):
                for row in build(segment, name, entry):
                    rows.append(row)
                    if len(rows) >= SLICE_ROWS:
                        yield from self._insert_slices(tables)
        self._bundles.add(segment, small)
        for table, rows in tables.items():
            yield from self._insert(table, iter(rows))

    def _insert_slices(self, tables: dict[str, list[tuple[Any, ...]]]) -> Job:
        """Write and empty the full lists. Each other length would need its own prepared statement."""
        for table, rows in tables.items():
            if len(rows) >= SLICE_ROWS:
                insert(self._database, f"INSERT INTO {table}", rows)
                rows.clear()
        yield

    def _unbundle(self, sessions: list[tuple[int, str, SmallSession]]) -> None:
        """Write rows of `parts` and `senders` for small sessions, which are given with their segments and names."""
        rows = [*starmap(_only_rows, sessions)]
        insert(self._database, "INSERT OR IGNORE INTO parts", [part for part, _ in rows])
        insert(self._database, "INSERT OR IGNORE INTO senders", [sender for _, sender in rows])

    def _copy_bundles(self, old: list[int], new: int, after: str) -> str | None:
        """Like `_copy`, for the bundles. A session that several of the old segments have is no longer small."""
        ends = self._end_of_slice("parts", old, after), self._bundles.end_of_slice(old, after)
        end = min(filter(None, ends), default=None)
        low, high = just_after(after), just_after(end) if end is not None else ABOVE_ALL_NAMES
        within = f"WHERE segment IN ({_list(old)}) AND session >= ?1 AND session < ?2"
        in_rows = f"SELECT session FROM parts {within} UNION SELECT session FROM senders {within}"
        large = {name for (name,) in self._database.execute(in_rows, (low, high))}
        found = [bundle for segment in old for bundle in self._bundles.between(segment, low, high)]
        small: Bundle = {}
        for bundle in found:
            large |= bundle.keys() & small.keys()
            small |= bundle
        self._unbundle([(new, name, SmallSession._make(bundle[name])) for bundle in found for name in bundle.keys() & large])
        self._bundles.add(new, {name: small[name] for name in sorted(small) if name not in large})
        return end

    def _copy(self, table: str, old: list[int], new: int, after: str, only: str) -> str | None:
        """Do one step of a merge: copy the rows of a few sessions from the segments `old` to the segment `new`.

        Starts after the session name `after`. Returns the last name copied, or None if no sessions remain.
        """
        end = self._end_of_slice(table, old, after)
        until = only if end is None else f"{only} AND session <= ?3"
        columns = _TABLES[table]
        self._database.execute(
            f"INSERT OR IGNORE INTO {table} SELECT ?1, {columns} FROM {table}"
            f" WHERE segment IN ({_list(old)}) AND session > ?2 {until} ORDER BY 2, 3, 4",
            (new, after) if end is None else (new, after, end),
        )
        return end

    def _end_of_slice(self, table: str, segments: list[int], after: str) -> str | None:
        """Return the session name that lies about `MERGE_ROWS` rows past the name `after`, or None if fewer rows remain."""
        ends = [
            session
            for segment in segments
            for (session,) in self._database.execute(
                f"SELECT session FROM {table} WHERE segment = ? AND session > ? ORDER BY session LIMIT 1 OFFSET ?",
                (segment, after, MERGE_ROWS // len(segments)),
            )
        ]
        return min(ends, default=None)

    def _register(self, segment: Segment, replaced: list[Segment]) -> None:
        with transaction(self._database):
            if replaced:
                self._database.execute(f"DELETE FROM segments WHERE id IN ({_list(one.id for one in replaced)})")
            self._database.execute("INSERT INTO segments VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", segment.row)
        self._take_out(replaced)
        self._garbage.discard(segment.id)
        self._disk_index.use([*self._disk_index.segments, segment])

    def _take_out(self, gone: list[Segment]) -> None:
        self._garbage.update(segment.id for segment in gone)
        self._disk_index.use([segment for segment in self._disk_index.segments if segment not in gone])


def _sorted(names: Iterable[str]) -> Generator[None, None, list[str]]:
    """Sort the names in small steps. Inserting in sorted order writes each page of the file only once."""
    all_names = iter(names)
    some: list[list[str]] = []
    while part := sorted(islice(all_names, SORTED_AT_ONCE)):
        some.append(part)
        yield
    ordered: list[str] = []
    merged = merge(*some)
    while part := list(islice(merged, SORTED_AT_ONCE)):
        ordered += part
        yield
    return ordered


def _list(ids: Iterable[int]) -> str:
    return ", ".join(map(str, ids))


def _only_rows(segment: int, session: str, entry: RecentSession | SmallSession) -> tuple[tuple[Any, ...], tuple[Any, ...]]:
    """Return the rows of `parts` and `senders` for a session that has one of each."""
    entries, last_seq, sender_id = entry.entries, entry.last_seq, entry.only_sender
    first_seq, first_n, frame_index, offset, _, _, _ = unpack_entry(entries)
    seq, n, _, _, _, _, _ = unpack_entry(entries, -ENTRY_BYTES)
    last_n = n + last_seq - seq if last_seq > seq else n
    at = frame_index << POSITION_BITS | offset
    packed = entries + entry.last_stored_at_us.to_bytes(8, "little", signed=True)
    # These are the texts that `crc_of` checks. They share their parts, which halves the time.
    name, place = repr(session), f"{first_seq}, {at}"
    crc_of_part = crc32(packed, crc32(f"({name}, {place}, {last_seq})".encode()))
    crc_of_sender = crc32(f"({name}, {sender_id!r}, {first_n}, {last_n}, {place})".encode())
    part = segment, session, first_seq, at, last_seq, packed, crc_of_part
    return part, (segment, session, sender_id, first_n, last_n, first_seq, at, crc_of_sender)


def _part_rows(segment: int, session: str, entry: RecentSession) -> Iterator[tuple[Any, ...]]:
    entries = entry.entries
    for start in range(0, len(entries), PART_ENTRIES * ENTRY_BYTES):
        end = start + PART_ENTRIES * ENTRY_BYTES
        some = entries[start:end]  # SQLite binds a bytearray faster than bytes.
        if end < len(entries):
            last_seq = seq_at(entries, end) - 1
        else:
            last_seq = entry.last_seq
            some += entry.last_stored_at_us.to_bytes(8, "little", signed=True)
        first_seq, _, frame_index, offset, _, _, _ = unpack_entry(some)
        at = frame_index << POSITION_BITS | offset
        yield segment, session, first_seq, at, last_seq, some, part_crc(session, first_seq, at, last_seq, some)


def _sender_rows(segment: int, session: str, entry: RecentSession) -> Iterator[tuple[Any, ...]]:
    """Yield one row for each sender in each row of `parts`."""
    entries = entry.entries
    for sender_id, own in entry.senders.items():
        done = 0
        while done < len(own):
            first = own[done]
            head = first - first % PART_ENTRIES
            done = bisect_left(own, head + PART_ENTRIES, done)
            end = (own[done - 1] + 1) * ENTRY_BYTES
            first_seq, first_n, frame_index, offset, _, _, _ = unpack_entry(entries, head * ENTRY_BYTES)
            if first != head:
                _, first_n, _, _, _, _, _ = unpack_entry(entries, first * ENTRY_BYTES)
            seq, n, _, _, _, _, _ = unpack_entry(entries, end - ENTRY_BYTES)
            messages = (seq_at(entries, end) if end < len(entries) else entry.last_seq + 1) - seq
            row = session, sender_id, first_n, n + (messages or 1) - 1, first_seq, frame_index << POSITION_BITS | offset
            yield (segment, *row, crc_of(*row))


def _key_rows(segment: int, session: str, entry: RecentSession) -> Iterator[tuple[Any, ...]]:
    for key, (seq, stored_at_us, digest, *_) in sorted((entry.keys or {}).items()):
        yield (segment, session, key, seq, stored_at_us, digest, crc_of(session, key, seq, stored_at_us, digest))
