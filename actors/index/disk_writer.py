"""Flushes, merges and deletes the segments of the on-disk index (``disk_index``), in short steps.

Segments are arranged in levels, as in an LSM tree. Once a level has `index_merge_segments_max` segments, they are merged into
one of the next level, up to `LEVELS_MAX`. So an entry is written only a few times. A merge drops the keys that have expired.

An interrupted flush or merge leaves orphaned rows. They are deleted later, and their segment's id is not reused before that.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import accumulate, chain, count, islice
from typing import TYPE_CHECKING, Any, Final

import msgpack
from zlib_ng.zlib_ng import crc32

from trilogue.actors.index.bundles import Bundle, BundleTable, FlatItems, Position
from trilogue.actors.index.disk_index import DiskIndex, Segment, numbering_of
from trilogue.actors.index.entries import KEY_BYTES, LAST_SEQ_WORD, SEQ_WORD, IndexPart
from trilogue.actors.index.folds import CountedFold
from trilogue.actors.index.recent import Recent
from trilogue.actors.index.rows import Job, crc_of, insert, segments_in, transaction
from trilogue.actors.protocol.ids import is_streamed
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.timing.log_clock import expiry_cutoff_us
from trilogue.actors.runtime.clocks import wall_us

if TYPE_CHECKING:
    from trilogue.actors.index.columns import GrowingFilter, SortedItems

LEVELS_MAX: Final = 3
RELEASES_AT_ONCE: Final = 8
FREE_SHARE: Final = 4
"""The file is shrunk when more than 1 / FREE_SHARE of its pages are free."""
FREE_PAGES_MIN: Final = 64
SHRUNK_PAGES: Final = 16
_COPIED: Final = {
    "streams": "session, max(number), crc",  # SQLite takes `crc` from the row with the maximum.
    "trims": "session, number, crc",
    "properties": "session, revision, says, crc",
    "edits": "session, seq, erases, revision, frame, start, size, record_crc, crc",
}
_TABLES: Final = "senders", *_COPIED


class DiskIndexWriter:
    def __init__(
        self, disk_index: DiskIndex, limits: Limits, keys_released_upto: Callable[[int, str, int], int] = lambda *_: 1 << 62
    ) -> None:
        self._keys_released_upto = keys_released_upto
        self._disk_index = disk_index
        self._limits = limits
        self._database = disk_index.database
        self._maps = disk_index.entries, disk_index.keys
        there = disk_index.entries.segments.union(
            disk_index.keys.segments, *(segments_in(self._database, one) for one in _TABLES)
        )
        self._garbage = there - {segment.id for segment in disk_index.segments}
        self._has_swept = True  # Rows were deleted, so the file may have free pages.
        self._merged: Segment | None = None  # The target of the latest merge.
        self._next_id = max((0, *there, *(segment.id for segment in disk_index.segments))) + 1

    def _new_id(self) -> int:
        """Allocate an id for a new segment. Rows with this id count as orphaned until the segment becomes live."""
        self._next_id += 1
        self._garbage.add(self._next_id - 1)
        return self._next_id - 1

    # ------------------------------------------------------------------ jobs

    def flush(self, partition: int, recent: Recent) -> Job:
        """Write `recent` as the partition's newest segment. `recent` must not change until the job has finished."""
        from trilogue.actors.index.columns import GrowingFilter

        floor, expiries = recent.watermarks
        newest = recent.upto, recent.frame_crc, recent.last_stored_at_us, floor
        segment = Segment(self._new_id(), partition, 0, *newest, msgpack.packb(recent.jumps), msgpack.packb(expiries))
        sessions, (entries, keys) = recent.sessions, self._maps
        made = GrowingFilter(
            len(sessions.entries) + len(sessions.numbered) + sum(map(len, sessions.keys.values())) // KEY_BYTES
        )
        for some in self._in_steps(entries, sessions.entries):
            self._add(entries, segment.id, some.with_senders(sessions.senders, sessions.origins), made)
            yield
        for some in self._in_steps(keys, sessions.keys):
            self._add(keys, segment.id, some, made)
            yield
        for table, numbers in ("streams", recent.streams), ("trims", recent.trims):
            yield from self._insert(table, ((segment.id, *row, crc_of(*row)) for row in sorted(numbers.items())))
        packed = ((name, one.revision, msgpack.packb(one)) for name, one in sorted(recent.properties.items()))
        properties = ((segment.id, name, revision, says, crc_of(name, says)) for name, revision, says in packed)
        yield from self._insert("properties", properties)
        edits = ((name, *entry) for name, entries in sorted(recent.edits.items()) for entry in entries)
        yield from self._insert("edits", ((segment.id, *row, crc_of(*row)) for row in edits))
        folds = [(name, entry) for name, entries in sorted(recent.folds.items()) for entry in entries]
        yield from self._disk_index.folds.write(partition, folds)
        self._register(segment, made, [])

    def _in_steps(self, table: BundleTable, items: Mapping[str, bytearray]) -> Iterator[FlatItems]:
        """Yield the items in order, a few at a time. While the names are being sorted, a step has none."""
        from trilogue.actors.index.columns import sorted_keys

        step, item_bytes = self._limits.index_step_entries_max, table.item_bytes
        for names in _sorted(items, step):
            if not names:
                yield FlatItems.joined([], [])
            packed = [*map(items.__getitem__, names)]
            ends = [0, *accumulate(map(len, packed))]
            first = 0
            while first < len(names):
                end = bisect_left(ends, ends[first] + step * item_bytes, first + 1)
                some = FlatItems.joined(names[first:end], packed[first:end])
                some = sorted_keys(some) if table is self._disk_index.keys else some
                total = len(some.packed) // item_bytes
                steps = max(1, total // step)  # The last session may be long.
                yield from (some.part(k * total // steps, (k + 1) * total // steps, item_bytes) for k in range(steps))
                first = end

    def _add(self, table: BundleTable, segment: int, items: FlatItems, made: GrowingFilter) -> None:
        """Write items that follow those which the segment has."""
        if not items.packed:
            return
        made.add(items)
        bundles = [*items.bundles(table.item_bytes, self._limits.index_bundle_bytes_max)]
        with transaction(self._database):
            listed = zip(table.add(segment, bundles), bundles, strict=True)
            rows = [row for row_id, one in listed if items.senders and len(one.sessions) == 1 for row in _senders(row_id, one)]
            insert(self._database, "INSERT INTO senders", [(segment, *row, crc_of(*row)) for row in rows])

    def merge(self) -> Job | None:
        segments = self._disk_index.segments
        for partition in {segment.partition for segment in segments}:
            for level in range(LEVELS_MAX):
                same = [one for one in segments if (one.partition, one.level) == (partition, level)]
                if len(same) >= self._limits.index_merge_segments_max:
                    return self._merge(same[: self._limits.index_merge_segments_max])
        return None

    def _merge(self, old: list[Segment]) -> Job:
        from trilogue.actors.index.columns import GrowingFilter

        new = self._merged = old[-1]._replace(id=self._new_id(), level=old[0].level + 1)
        ids = [segment.id for segment in old]
        made = GrowingFilter(
            *self._database.execute(f"SELECT coalesce(sum(hashes), 0) FROM filters WHERE segment IN ({_list(ids)})").fetchone()
        )
        entries, keys = self._maps
        for items in self._merged_items(entries, ids):
            self._add(entries, new.id, items.items(), made)
            yield
        over_us = expiry_cutoff_us(new.jumps, new.last_stored_at_us, wall_us(), self._limits.key_kept_us)
        for items in self._merged_items(keys, ids):
            released: dict[str, int] = {}  # Calls may need their keys for longer (``call_keys``).
            for session in items.sessions_with_keys_from(over_us):
                released[session] = self._keys_released_upto(new.partition, session, over_us)
                if not len(released) % RELEASES_AT_ONCE:
                    yield
            # A purge may have come in between. The keys that it has removed are folded, so no search returns them.
            self._add(keys, new.id, (items.without_keys(released, over_us) if released else items).items(), made)
            yield
        for table in _COPIED:
            after: str | None = ""
            while after is not None:
                after = self._copy(table, ids, new.id, after)
                yield
        self._register(new, made, old)

    def _merged_items(self, table: BundleTable, old: list[int]) -> Iterator[SortedItems]:
        """Yield the segments' items in order, a few at a time. Each step reads again, because a purge may come in between."""
        from trilogue.actors.index.columns import SortedItems

        after: Position | None = "", 0, 0
        while after is not None:
            end = table.end_of_slice(old, after, self._limits.index_step_bundles_max)
            bundles = []
            for segment in old:
                for row in table.rows_from(segment, (*after[:2], after[2] + 1)):
                    bundles.append(row.bundle)
                    if end is not None and row.position > end:
                        break
            if bundles:
                yield SortedItems.of(bundles, table.item_bytes).between(after, end)
            after = end

    def sweep(self) -> Job | None:
        return self._sweep(min(self._garbage)) if self._garbage else None

    def _sweep(self, segment: int) -> Job:
        for bundles in self._maps:
            yield from bundles.sweep(segment, self._limits.index_step_bundles_max)
        self._database.execute("DELETE FROM filters WHERE segment = ?", (segment,))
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
        gone = [segment for segment in self._disk_index.segments if segment.partition == partition]
        with transaction(self._database):
            self._database.execute("DELETE FROM segments WHERE partition = ?", (partition,))
            self._disk_index.folds.forget(partition)
        self._take_out(gone)

    def purge(self, partition: int, folds: list[CountedFold]) -> None:
        """Delete what pending folds cover, also from what a running merge has copied."""
        disk_index = self._disk_index
        segments = [one.id for one in (*disk_index.segments, self._merged) if one is not None and one.partition == partition]
        disk_index.forget_senders()
        with transaction(self._database):
            for session, entry, _ in folds:
                for segment in {*disk_index.segments_with(partition, session), *segments[-1:]}:
                    disk_index.keys.remove(segment, session, SEQ_WORD, entry.before)
                    if deleted := disk_index.entries.remove(segment, session, LAST_SEQ_WORD, entry.before):
                        query = "DELETE FROM senders WHERE segment = ? AND session = ? AND bundle <= ?"
                        self._database.execute(query, (segment, session, deleted))
            disk_index.folds.purge(partition, folds, segments, [one for one in _COPIED if disk_index.filled(one, partition)])
        self._has_swept = True

    def note_counted(self, values: bytes) -> None:
        self._database.execute("REPLACE INTO counted VALUES (1, ?, ?)", (values, crc32(values)))

    # ------------------------------------------------------------------ statements

    def _insert(self, table: str, rows: Iterator[tuple[Any, ...]]) -> Job:
        while some := list(islice(rows, self._limits.index_insert_rows_max)):
            insert(self._database, f"INSERT INTO {table}", some)
            yield

    def _copy(self, table: str, old: list[int], new: int, after: str) -> str | None:
        """Copy a few sessions that follow `after` from the segments `old` to `new`. Return the last one, or None at the end."""
        end = self._end_of_slice(table, old, after)
        until = "" if end is None else "AND session <= ?3"
        columns, grouping = _COPIED[table], "GROUP BY session" if table == "streams" else ""
        self._database.execute(
            f"INSERT OR IGNORE INTO {table} SELECT ?1, {columns} FROM {table}"
            f" WHERE segment IN ({_list(old)}) AND session > ?2 {until} {grouping} ORDER BY 2, 3",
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

    def _register(self, segment: Segment, made: GrowingFilter, replaced: list[Segment]) -> None:
        with transaction(self._database):
            if replaced:
                self._database.execute(f"DELETE FROM segments WHERE id IN ({_list(one.id for one in replaced)})")
            self._database.execute("INSERT INTO segments VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", (*segment, crc_of(*segment)))
            words = made.packed()
            self._database.execute("REPLACE INTO filters VALUES (?, ?, ?, ?)", (segment.id, made.hashes, crc32(words), words))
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


def _senders(row_id: int, bundle: Bundle) -> list[tuple[str, str, int, int, int]]:
    """Return the rows of `senders` for a bundle of one session, without their segment and their CRC."""
    part = IndexPart(bundle.items, *bundle.sender_columns())
    is_one_stream = len({*part.origins}) == 1 and is_streamed(part.origins[0])
    names = [numbering_of(part.origins[0])] * len(part) if is_one_stream else [*map(numbering_of, part.sender_ids())]
    firsts = dict(zip(reversed(names), count(len(names) - 1, -1)))
    lasts = dict(zip(names, count()))
    [session] = bundle.sessions
    return [(session, name, part.place(k).last_n, part.place(firsts[name]).first_n, row_id) for name, k in lasts.items()]
