"""An *excerpt* has the messages of one frame or one commit, in the form from which pattern readers select theirs. Pure.

Each message has a *place*, which is the number of messages before it that a `LogPosition` counts. Internal sessions are left
out. A frame's blocks stay packed, except for their sessions, until a page needs only some of their rows.
"""

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property, lru_cache
from itertools import chain, compress, count
from typing import Any, Final

from msgspec import Raw, Struct, msgpack
from zlib_ng.zlib_ng import crc32

from trilogue.actors.protocol.format.blocks import batch_of
from trilogue.actors.protocol.format.inherited_frames import counted_runs
from trilogue.actors.protocol.format.records import (
    BODIES,
    EDIT,
    GONE,
    INHERITED,
    KEYED,
    KIND,
    OMITTED,
    RUN,
    SESSION,
    THINNED,
    TRIM,
    Omitted,
    Record,
    TrimmedRun,
    items_in,
    unpack_record,
    unpack_records,
)
from trilogue.actors.protocol.ids import HIDDEN, slot_of
from trilogue.wire import (
    BATCH,
    BLOCK,
    NAME_SEPARATOR,
    ROW_OVERHEAD_BYTES,
    Batch,
    Block,
    JoinedNames,
    PageBlocks,
    ReaderBatch,
    concatenated,
    split_names,
    unpacked,
)

MESSAGE_OVERHEAD_BYTES: Final = 128
"""What each message counts towards a page's size, besides its contents. A whole gap counts this once."""
DECODED_ROW_BYTES: Final = 256
"""The memory of a decoded row's objects, beyond what it counts towards a page."""
EXCERPT_OVERHEAD_BYTES: Final = 1024
GROUP_BYTES: Final = 192 << 10
"""Adjacent blocks are handled as one until they have this size, because a block may have only a few rows."""
CACHED_BYTES_MAX: Final = 32 << 20
CACHED_SLOTS_MAX: Final = 32_768

_NIL: Final = Raw(msgpack.encode(None))

cached_slot_of: Final = lru_cache(CACHED_SLOTS_MAX)(slot_of)


class _PackedBlock(Struct, array_like=True, tag=BLOCK, gc=False):
    """A `Block` whose other columns are views of the packed bytes."""

    sessions: JoinedNames
    senders: Raw
    origins: Raw
    ns: Raw
    seqs: Raw
    stored_at_us: Raw
    sent_at_us: Raw
    body_sizes: list[int]
    bodies: Raw
    keys: Raw
    header_sizes: Raw
    headers: Raw


_split: Final = msgpack.Decoder(list[Raw]).decode
_decode_columns: Final = msgpack.Decoder(_PackedBlock).decode
_decode_block: Final = msgpack.Decoder(Block).decode


class PlacedBatch:
    """A batch with each row's place. `sent` is its form in a page, of which it takes `size_bytes`.

    `names` has its sessions with separators between them, in which a search is much faster than a look at each.
    """

    __slots__ = ("_blocks", "_sessions", "names", "places", "sent", "size_bytes")

    def __init__(self, batch: ReaderBatch | list[Raw], places: Sequence[int] | int) -> None:
        """`batch` may be packed blocks, and `places` the first of consecutive ones."""
        self.sent: ReaderBatch | PageBlocks[_PackedBlock]
        self._sessions: list[str] = []
        if isinstance(batch, list):
            self._blocks = batch
            self.sent, rows, names = PageBlocks([*map(_decode_columns, batch)]), 0, []
            for packed in self.sent.blocks:
                packed.keys = _NIL
                rows += len(packed.body_sizes)
                names += [packed.sessions] if isinstance(packed.sessions, str) else packed.sessions
            size_bytes = sum(map(len, batch))
        else:
            self.sent, rows = batch, len(batch)
            names = [batch.sessions] if isinstance(batch.sessions, str) else batch.sessions
            size_bytes = batch.size_bytes - ROW_OVERHEAD_BYTES * rows
        self.names = NAME_SEPARATOR.join(names)
        self.places = range(places, places + rows) if isinstance(places, int) else places
        self.size_bytes = size_bytes + MESSAGE_OVERHEAD_BYTES * rows

    @property
    def sessions(self) -> list[str]:
        """Each row's session."""
        if isinstance(self.sent, ReaderBatch):
            return self.sent.listed(self.sent.sessions)
        for packed in () if self._sessions else self.sent.blocks:
            names = split_names(packed.sessions)
            self._sessions += [names] * len(packed.body_sizes) if isinstance(names, str) else names
        return self._sessions

    @property
    def batch(self) -> ReaderBatch:
        if isinstance(self.sent, PageBlocks):
            self.sent = unpacked([*map(_decode_block, self._blocks)])
            self.sent.keys = None
        return self.sent

    def part(self, start: int, stop: int | None = None) -> PlacedBatch:
        rows = len(self.places)
        stop = rows if stop is None else min(stop, rows)
        return self if stop - start == rows else PlacedBatch(self.batch.part(start, stop), self.places[start:stop])

    def take(self, rows: Sequence[int]) -> PlacedBatch:
        """Return these ascending rows. There must be at least one."""
        if rows[-1] - rows[0] == len(rows) - 1:
            return self.part(rows[0], rows[-1] + 1)
        return PlacedBatch(self.batch.take(rows), [*map(self.places.__getitem__, rows)])


class _Group(list[Raw]):
    """Adjacent packed blocks."""


def _grouped(records: Iterable[Any]) -> Iterator[Any]:
    """Yield the records, with the packed blocks in groups."""
    group, size_bytes = _Group(), 0
    for record in records:
        if group and (size_bytes >= GROUP_BYTES or type(record) is not Raw):
            yield group
            group, size_bytes = _Group(), 0
        if type(record) is Raw:
            group.append(record)
            size_bytes += len(record)
        else:
            yield record
    if group:
        yield group


class Excerpt:
    """Built from packed blocks, batches, and the arrays of runs and of what remains of them, in the order of the log.

    `trimmed` has the place of each trimmed run. `messages` is the place after the last message.
    """

    def __init__(self, records: Iterable[Any], changes: Sequence[Raw] = ()) -> None:
        self._changes = changes
        self.blocks: list[PlacedBatch] = []
        self.trimmed: list[tuple[int, TrimmedRun]] = []
        self.messages = 0
        runs: list[Any] = []
        places: list[int] = []
        for record in chain(_grouped(records), [None]):
            if record is None or isinstance(record, _Group | Batch):
                if runs:
                    self.blocks.append(PlacedBatch(ReaderBatch.of(batch_of(runs)), places))
                    runs, places = [], []
                if record is not None:
                    self._add_block(PlacedBatch(ReaderBatch.of(record) if isinstance(record, Batch) else record, self.messages))
            elif record[KIND] == OMITTED:
                self.messages += sum(Omitted._make(record).messages)
            elif record[SESSION].startswith(HIDDEN):
                continue
            elif record[KIND] == GONE:
                if (trimmed := TrimmedRun._make(record)).session:
                    self.trimmed.append((self.messages, trimmed))
                self.messages += trimmed.messages
            else:
                runs.append(record)
                places += range(self.messages, self.messages + len(record[BODIES]))
                self.messages += len(record[BODIES])

    def _add_block(self, block: PlacedBatch) -> None:
        if any(prefix[0] in block.names and prefix in block.names for prefix in HIDDEN):  # One character is found fastest.
            if not (rows := [row for row, session in enumerate(block.sessions) if not session.startswith(HIDDEN)]):
                return
            block = block.take(rows)
            block.places = range(self.messages, self.messages + len(rows))
        self.blocks.append(block)
        self.messages += len(block.places)

    @classmethod
    def of_frame(cls, payload: bytes | memoryview) -> Excerpt:
        """Return the excerpt of a frame's records, which an index has validated."""
        records: list[Any] = []
        changes: list[Raw] = []
        is_inherited = False
        for record in _split(payload):
            kind = memoryview(record)[1]  # Both the length of a record and its kind take one byte.
            if kind == BLOCK:
                records.append(record)
            elif kind in (EDIT, TRIM):
                changes.append(record)
            elif kind == INHERITED:
                is_inherited = True
            elif kind in (RUN, KEYED, GONE, BATCH, THINNED, OMITTED) and not is_inherited:
                records += items_in(msgpack.decode(record))
        # An inherited frame says after which runs other partitions have messages, so its blocks must become runs.
        return cls(counted_runs(unpack_records(payload)) if is_inherited else records, changes)

    @property
    def changes(self) -> list[Record]:
        """A frame's edits and trims."""
        return [unpack_record(msgpack.decode(record)) for record in self._changes]

    @property
    def memory_bytes(self) -> int:
        """The approximate size in memory, once it is decoded."""
        rows = sum([len(block.places) for block in self.blocks]) + len(self.trimmed) + len(self._changes)
        return EXCERPT_OVERHEAD_BYTES + sum([block.size_bytes for block in self.blocks]) + DECODED_ROW_BYTES * rows

    def blocks_in(self, first: int, end: int) -> Iterator[PlacedBatch]:
        """Yield the rows from the hash slot `first` to before `end`. After the first call, the other rows cost nothing."""
        if self.blocks:
            block, slots, order = self._by_slot
            start, stop = (bisect_left(order, slot, key=slots.__getitem__) for slot in (first, end))
            if start < stop:
                yield block.take(sorted(order[start:stop]))

    @cached_property
    def _by_slot(self) -> tuple[PlacedBatch, list[int], list[int]]:
        places = [*chain.from_iterable(block.places for block in self.blocks)]
        block = PlacedBatch(concatenated([block.batch for block in self.blocks]), places)
        slots = [*map(cached_slot_of, block.sessions)]
        return block, slots, sorted(range(len(slots)), key=slots.__getitem__)


def rows_where(flags: Iterable[object]) -> list[int]:
    """Return the positions of the true items."""
    return [*compress(count(), flags)]


class ExcerptCache:
    """The frames that a store has last read for shares, which all request the same frames at about the same time.

    An excerpt is looked up by its frame's bytes, so it is never outdated. For one thread.
    """

    def __init__(self, bytes_max: int = CACHED_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._cached = OrderedDict[int, tuple[bytes, Excerpt, int]]()
        self._size_bytes = 0

    def of_frame(self, payload: bytes | memoryview) -> Excerpt:
        """Like `Excerpt.of_frame`."""
        payload = bytes(payload)
        known, excerpt, size_bytes = self._cached.pop(key := crc32(payload), (b"", None, 0))
        self._size_bytes -= size_bytes
        if excerpt is None or known != payload:
            known, excerpt = payload, Excerpt.of_frame(payload)
            size_bytes = len(payload) + excerpt.memory_bytes
        self._cached[key] = known, excerpt, size_bytes
        self._size_bytes += size_bytes
        while self._size_bytes > self._bytes_max:
            _, (_, _, size_bytes) = self._cached.popitem(last=False)
            self._size_bytes -= size_bytes
        return excerpt
