"""Flushes, merges and deletes the segments of the on-disk index. The module ``disk_index`` has the tables and the rules."""

from bisect import bisect_left
from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from itertools import chain, islice
from typing import Any, Final

import msgpack
from zlib_ng.zlib_ng import crc32

from trilogue.actors.index.bundles import Bundle, add_bundle_tables
from trilogue.actors.index.disk_index import DiskIndex, Segment, part_crc
from trilogue.actors.index.entries import ENTRY_BYTES, POSITION_BITS, SessionEntries, sender_crc, seq_at, unpack_entry
from trilogue.actors.index.filters import Filter
from trilogue.actors.index.folds import CountedFold
from trilogue.actors.index.recent import Recent
from trilogue.actors.index.recent_sessions import RecentSessions
from trilogue.actors.index.rows import Job, crc_of, insert, segments_in, transaction
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.name_filter import ABOVE_ALL_NAMES, just_after
from trilogue.actors.protocol.timing.log_clock import expiry_cutoff_us
from trilogue.actors.runtime.clocks import wall_us

LEVELS_MAX: Final = 3
RELEASES_AT_ONCE: Final = 8
SPANNED_PARTS_MAX: Final = 64
"""A row of `senders` spans one row of `parts` for each sender of the session, up to this many."""
BUNDLED_SESSION_BYTES: Final = 110
"""About what a session takes in a bundle apart from its entries."""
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
_COPIED: Final = [table for table in _TABLES if table != "keys"]


class DiskIndexWriter:
    """Performs all writes to an on-disk index: adds segments, merges them, and deletes orphaned rows."""

    def __init__(
        self, disk_index: DiskIndex, limits: Limits, keys_released_upto: Callable[[int, str, int], int] = lambda *_: 1 << 62
    ) -> None:
        self._keys_released_upto = keys_released_upto
        self._disk_index = disk_index
        self._limits = limits
        self._database = disk_index.database
        self._bundles = disk_index.bundles
        self._keys = disk_index.keys
        there = self._bundles.segments.union(self._keys.segments, *(segments_in(self._database, table) for table in _TABLES))
        self._garbage = there - {segment.id for segment in disk_index.segments}
        self._has_swept = True  # Rows were deleted, so the file may have free pages.
        self._merged: Segment | None = None  # The target of the latest merge.
        self._next_id = max((0, *there, *(segment.id for segment in disk_index.segments))) + 1

    def _new_id(self) -> int:
        """Allocate an id for a new segment. Rows with this id count as orphaned until the segment becomes live (rule 2)."""
        add_bundle_tables(self._database)
        self._next_id += 1
        self._garbage.add(self._next_id - 1)
        return self._next_id - 1

    # ------------------------------------------------------------------ jobs

    def flush(self, partition: int, recent: Recent) -> Job:
        """Write `recent` as the partition's newest segment. `recent` must not change until the job has finished."""
        floor, expiries = recent.watermarks
        newest = recent.upto, recent.frame_crc, recent.last_stored_at_us, floor
        segment = Segment(self._new_id(), partition, 0, *newest, msgpack.packb(recent.jumps), msgpack.packb(expiries))
        before = self._disk_index.newest(partition)
        made = Filter.empty(partition, before.upto if before else 0, segment.upto, len(recent.sessions))
        names: list[str] = []
        for some in _sorted(recent.sessions, self._limits.index_step_entries_max):
            made.add(some)
            names += some
            yield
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
        self._register(segment, [])
        self._disk_index.add_filter(made, self._limits.index_filters_max)

    def merge(self) -> Job | None:
        """Return the job for the next merge, or None if no merge is due."""
        segments = self._disk_index.segments
        for partition in {segment.partition for segment in segments}:
            for level in range(LEVELS_MAX):
                same = [one for one in segments if (one.partition, one.level) == (partition, level)]
                if len(same) >= self._limits.index_merge_segments_max:
                    return self._merge(same[: self._limits.index_merge_segments_max])
        return None

    def _merge(self, old: list[Segment]) -> Job:
        new = self._merged = old[-1]._replace(id=self._new_id(), level=old[0].level + 1)
        keys_over_us = expiry_cutoff_us(new.jumps, new.last_stored_at_us, wall_us(), self._limits.key_kept_us)
        ids = [segment.id for segment in old]
        yield from self._keys.convert(ids)
        # The bundles come first, because a purge may move a session from a bundle into the tables at any step.
        after = "" if self._bundles.segments.intersection(ids) else None
        while after is not None:
            after = self._copy_bundles(ids, new.id, after)
            yield
        for table in _COPIED:
            after = ""
            while after is not None:
                after = self._copy(table, ids, new.id, after)
                yield
        after = "" if self._keys.segments.intersection(ids) else None
        while after is not None:
            after = yield from self._copy_keys(ids, new, after, keys_over_us)
            yield
        self._register(new, old)

    def _copy_keys(self, old: list[int], new: Segment, after: str, over_us: int) -> Generator[None, None, str | None]:
        """Like `_copy`, for the keys. Those stored by `over_us` are dropped, unless calls need them (``call_keys``)."""
        end = self._keys.end_of_slice(old, after)
        keys = self._keys.between(old, after, end)
        released: dict[str, int] = {}
        for session in keys.sessions_stored_by(over_us):
            released[session] = self._keys_released_upto(new.partition, session, over_us)
            if not len(released) % RELEASES_AT_ONCE:
                yield
        # A purge may have come in between. The keys that it has removed are folded, so no search returns them.
        yield from self._keys.add(new.id, keys.without(released, over_us))
        return end

    def convert(self) -> Job | None:
        """Return a job that converts the keys of an earlier format, or None if there are none."""
        return self._keys.convert([*self._keys.unconverted]) if self._keys.unconverted else None

    def sweep(self) -> Job | None:
        """Return a job that deletes orphaned rows, or None if there are none."""
        return self._sweep(min(self._garbage)) if self._garbage else None

    def _sweep(self, segment: int) -> Job:
        yield from self._bundles.sweep(segment)
        yield from self._keys.sweep(segment)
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
        disk_index.forget_senders()
        with transaction(self._database):
            for session, entry, _ in folds:
                for segment in self._bundles.segments.intersection(segments):
                    if small := self._bundles.take(segment, session):
                        self._unbundle(segment, [(session, small)])
                for segment in self._keys.segments.intersection(segments):
                    self._keys.remove(segment, session, entry.before)
        tables = [table for table in _TABLES if table == "parts" or disk_index.filled(table, partition)]
        disk_index.folds.purge(partition, folds, segments, tables)
        self._has_swept = True

    def note_counted(self, values: bytes) -> None:
        """Save the compactor's encoded counts of reclaimable bytes, replacing the previous counts."""
        self._database.execute("REPLACE INTO counted VALUES (1, ?, ?)", (values, crc32(values)))

    # ------------------------------------------------------------------ statements

    def _insert(self, table: str, rows: Iterator[tuple[Any, ...]]) -> Job:
        while some := list(islice(rows, self._limits.index_insert_rows_max)):
            insert(self._database, f"INSERT INTO {table}", some)
            yield

    def _insert_sessions(self, segment: int, names: list[str], sessions: RecentSessions) -> Job:
        from trilogue.actors.index import bulk, key_columns

        step_entries, part_entries = self._limits.index_step_entries_max, self._limits.index_part_entries_max
        numbers, ranks = yield from bulk.ranked(sessions, names, step_entries)
        for keys in key_columns.in_name_order(sessions.keyed, names, ranks, 2 * step_entries) if sessions.keyed else ():
            yield from self._keys.add(segment, keys)
        tables: dict[str, list[tuple[Any, ...]]] = {"parts": [], "senders": []}
        most_bytes = self._limits.index_bundled_entries_max * ENTRY_BYTES
        for small in bulk.in_name_order(sessions, names, numbers, ranks, step_entries):
            for name in [name for name, fields in small.items() if len(fields[0]) > most_bytes]:
                entry = SessionEntries._make(small.pop(name))
                for table, build in ("parts", _part_rows), ("senders", _sender_rows):
                    rows = tables[table]
                    for row in build(segment, name, entry, part_entries):
                        rows.append(row)
                        if (
                            len(rows) >= self._limits.index_insert_rows_max
                        ):  # Each other length would need its own prepared statement.
                            insert(self._database, f"INSERT INTO {table}", rows)
                            rows.clear()
                            yield
            self._add_small(segment, [*small], small.values())
            yield
        for table, rows in tables.items():
            yield from self._insert(table, iter(rows))

    def _add_small(self, segment: int, names: list[str], values: Collection[Any]) -> None:
        # A sender's id takes about as much as an entry.
        sizes = [BUNDLED_SESSION_BYTES + len(entries) * (1 if type(senders) is str else 2) for entries, _, _, senders in values]
        self._bundles.add(segment, names, values, sizes)

    def _unbundle(self, segment: int, sessions: Iterable[tuple[str, Any]]) -> None:
        """Write rows of `parts` and `senders` for small sessions, which are given with their names."""
        entries = [(name, SessionEntries._make(fields)) for name, fields in sessions]
        for table, build in ("parts", _part_rows), ("senders", _sender_rows):
            rows = [row for one in entries for row in build(segment, *one, self._limits.index_part_entries_max)]
            insert(self._database, f"INSERT OR IGNORE INTO {table}", rows)

    def _copy_bundles(self, old: list[int], new: int, after: str) -> str | None:
        """Like `_copy`, for the bundles. The entries of a session in several segments are joined, if it stays small."""
        ends = self._end_of_slice("parts", old, after), self._bundles.end_of_slice(old, after)
        end = min(filter(None, ends), default=None)
        low, high = just_after(after), just_after(end) if end is not None else ABOVE_ALL_NAMES
        within = f"WHERE segment IN ({_list(old)}) AND session >= ?1 AND session < ?2"
        in_rows = f"SELECT session FROM parts {within} UNION SELECT session FROM senders {within}"
        large = {name for (name,) in self._database.execute(in_rows, (low, high))}
        small: Bundle = {}
        unbundled: list[tuple[str, Any]] = []
        for bundle in chain.from_iterable(self._bundles.between(segment, low, high) for segment in old):
            joined = {}
            for name in bundle.keys() & small.keys():
                earlier, later = SessionEntries._make(small[name]), SessionEntries._make(bundle[name])
                is_small = len(earlier.entries) + len(later.entries) <= self._limits.index_bundled_entries_max * ENTRY_BYTES
                if is_small and seq_at(later.entries, 0) == earlier.last_seq + 1:  # Folding can leave a gap.
                    joined[name] = earlier.followed_by(later)
                else:
                    unbundled.append((name, earlier))
                    large.add(name)
            small |= bundle
            small |= joined
        unbundled += [(name, small.pop(name)) for name in sorted(large & small.keys())]
        self._unbundle(new, unbundled)
        names = sorted(small)
        self._add_small(new, names, [*map(small.__getitem__, names)])
        return end

    def _copy(self, table: str, old: list[int], new: int, after: str) -> str | None:
        """Do one step of a merge: copy the rows of a few sessions from the segments `old` to the segment `new`.

        Starts after the session name `after`. Returns the last name copied, or None if no sessions remain.
        """
        end = self._end_of_slice(table, old, after)
        until = "" if end is None else "AND session <= ?3"
        columns = _TABLES[table]
        self._database.execute(
            f"INSERT OR IGNORE INTO {table} SELECT ?1, {columns} FROM {table}"
            f" WHERE segment IN ({_list(old)}) AND session > ?2 {until} ORDER BY 2, 3, 4",
            (new, after) if end is None else (new, after, end),
        )
        return end

    def _end_of_slice(self, table: str, segments: list[int], after: str) -> str | None:
        """Return the session name that lies about one step's rows past the name `after`, or None if fewer rows remain."""
        ends = [
            session
            for segment in segments
            for (session,) in self._database.execute(
                f"SELECT session FROM {table} WHERE segment = ? AND session > ? ORDER BY session LIMIT 1 OFFSET ?",
                (segment, after, self._limits.index_step_rows_max // len(segments)),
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


def _sorted(names: Iterable[str], at_once: int) -> Iterator[list[str]]:
    """Yield the names in order, a few at a time. Each step is short, so the first ones yield nothing.

    Inserting in sorted order writes each page of the file only once.
    """
    all_names = iter(names)
    parts: list[list[str]] = []
    while part := sorted(islice(all_names, at_once)):
        parts.append(part)
        yield []
    # About `at_once` names lie between two limits, and at most twice as many.
    stride = max(1, at_once // max(1, len(parts)))
    samples = sorted(chain.from_iterable(part[stride - 1 :: stride] for part in parts))
    starts = [0] * len(parts)
    for limit in (*samples[len(parts) :: max(1, len(parts))], None):
        ends = [len(part) if limit is None else bisect_left(part, limit) for part in parts]
        yield sorted(chain.from_iterable(map(list.__getitem__, parts, map(slice, starts, ends))))
        starts = ends


def _list(ids: Iterable[int]) -> str:
    return ", ".join(map(str, ids))


def _part_rows(segment: int, session: str, entry: SessionEntries, part_entries: int) -> Iterator[tuple[Any, ...]]:
    entries = entry.entries
    for start in range(0, len(entries), part_entries * ENTRY_BYTES):
        end = start + part_entries * ENTRY_BYTES
        some = bytearray(entries[start:end])  # SQLite binds a bytearray faster than bytes.
        if end < len(entries):
            last_seq = seq_at(entries, end) - 1
        else:
            last_seq = entry.last_seq
            some += entry.last_stored_at_us.to_bytes(8, "little", signed=True)
        first_seq, _, frame_index, offset, _, _, _ = unpack_entry(some)
        at = frame_index << POSITION_BITS | offset
        yield segment, session, first_seq, at, last_seq, some, part_crc(session, first_seq, at, last_seq, some)


def _sender_rows(segment: int, session: str, entry: SessionEntries, part_entries: int) -> Iterator[tuple[Any, ...]]:
    """Yield one row for each sender in each span of rows of `parts`, so that many senders do not mean a row for each entry."""
    entries, sender_ids = entry.entries, entry.sender_ids
    distinct = {entry.senders} if isinstance(entry.senders, str) else {*sender_ids}
    is_ambiguous = len({*map(sender_crc, distinct)}) < len(distinct)
    span = part_entries * (1 if is_ambiguous else min(len(distinct), SPANNED_PARTS_MAX))
    name = repr(session)
    for start in range(0, len(sender_ids), span):
        some = sender_ids[start : start + span]
        positions = range(start, start + len(some))
        firsts = dict(zip(reversed(some), reversed(positions), strict=True))
        for sender_id, last in sorted(dict(zip(some, positions, strict=True)).items()):
            first, end = firsts[sender_id], (last + 1) * ENTRY_BYTES
            first_seq, _, frame_index, offset, _, _, _ = unpack_entry(entries, (first - first % part_entries) * ENTRY_BYTES)
            _, first_n, _, _, _, _, _ = unpack_entry(entries, first * ENTRY_BYTES)
            seq, n, _, _, _, _, _ = unpack_entry(entries, end - ENTRY_BYTES)
            messages = (seq_at(entries, end) if end < len(entries) else entry.last_seq + 1) - seq
            last_n, at = n + (messages or 1) - 1, frame_index << POSITION_BITS | offset
            # This is the text that `crc_of` checks, built in half the time.
            crc = crc32(f"({name}, {sender_id!r}, {first_n}, {last_n}, {first_seq}, {at})".encode())
            yield segment, session, sender_id, first_n, last_n, first_seq, at, crc
