"""A block: a batch as a log stores it, and as a store passes it on to pattern readers.

Its names, its bodies and its headers are each joined into one object. So an index, a scan and a table make no object for a
body, and need not walk over them. Two messages of one sender in two sessions are

    Block("room-1\\0room-2", "ann", "/57ea…", 7, [41, 3], stored_at_us, sent_at_us, [2, 3], b"hibye")
"""

from collections.abc import Sequence
from io import BytesIO
from itertools import chain
from typing import Annotated, Any, Final, Self

from msgspec import Meta, Struct
from msgspec.structs import astuple as _columns_of

from trilogue.wire.batches import Batch, ReaderBatch, joined_column, joined_numbers

BLOCK: Final = 21
"""The kind of a block among the records of a frame."""
NAME_SEPARATOR: Final = "\0"

type JoinedNames = str | list[str]
"""One name for all rows, or each row's name with separators between them. If a name contains the separator, they are a list."""
type _Sizes = Annotated[list[Annotated[int, Meta(ge=0)]], Meta(min_length=1)]


class Block(Struct, array_like=True, tag=BLOCK, forbid_unknown_fields=True, gc=False):
    """The columns of a `Batch`. Decoding checks the types, and `check` the lengths. A decoded block holds its packed bytes."""

    sessions: JoinedNames
    senders: JoinedNames
    origins: JoinedNames
    ns: int | list[int]
    seqs: int | list[int]
    stored_at_us: int | list[int]
    sent_at_us: int | list[int]
    body_sizes: _Sizes
    bodies: memoryview
    keys: list[str | None] | None = None
    header_sizes: _Sizes | None = None
    headers: memoryview = memoryview(b"")

    @classmethod
    def of(cls, batch: Batch) -> Self:
        """Return a batch's rows as one block."""
        sessions, senders, origins, ns, seqs, stored_at_us, sent_at_us, bodies, keys, headers = _columns_of(batch)[:10]
        block = cls(
            sessions if type(sessions) is str and NAME_SEPARATOR not in sessions else _joined_names(sessions),
            senders if type(senders) is str and NAME_SEPARATOR not in senders else _joined_names(senders),
            origins if type(origins) is str and NAME_SEPARATOR not in origins else _joined_names(origins),
            ns,
            seqs[0] if type(seqs) is list and len(seqs) == 1 else seqs,
            stored_at_us,
            sent_at_us,
            [*map(len, bodies)],
            memoryview(b"".join(bodies)),
            keys,
        )
        if headers:
            block.header_sizes, block.headers = [*map(len, headers)], memoryview(b"".join(headers))
        return block

    def __len__(self) -> int:
        return len(self.body_sizes)

    def check(self) -> None:
        """Raise `ValueError` unless each column has an item for each row."""
        rows = len(self.body_sizes)
        is_whole = sum(self.body_sizes) == len(self.bodies) and sum(self.header_sizes or ()) == len(self.headers)
        for names in self.sessions, self.senders, self.origins:
            if type(names) is not str:
                is_whole &= len(names) in (1, rows)
            elif NAME_SEPARATOR in names:
                is_whole &= names.count(NAME_SEPARATOR) == rows - 1
        for column in self.ns, self.seqs, self.stored_at_us, self.sent_at_us, self.keys, self.header_sizes:
            is_whole &= type(column) is not list or len(column) == rows
        if not is_whole:
            raise ValueError("a block needs columns of equal length")


def _joined_names(column: str | list[str]) -> JoinedNames:
    if isinstance(column, str):
        return [column]
    text = NAME_SEPARATOR.join(column)
    return text if text.count(NAME_SEPARATOR) == len(column) - 1 else column


def split_names(column: JoinedNames) -> str | list[str]:
    """Return a block's column of names as that of a batch."""
    if isinstance(column, str):
        return column.split(NAME_SEPARATOR) if NAME_SEPARATOR in column else column
    return column[0] if len(column) == 1 else column


def unpacked(blocks: Sequence[Block]) -> ReaderBatch:
    """Return one batch with the rows of all blocks, which must have passed `check`. There must be at least one."""
    sessions, senders, origins, ns, seqs, stored_at_us, sent_at_us, body_sizes, bodies, keys, header_sizes, headers = zip(
        *map(_columns_of, blocks), strict=True
    )
    sizes = [*map(len, body_sizes)]
    return ReaderBatch(
        joined_column([*map(split_names, sessions)], sizes),
        joined_column([*map(split_names, senders)], sizes),
        joined_column([*map(split_names, origins)], sizes),
        joined_numbers(ns, sizes),
        joined_numbers(seqs, sizes),
        joined_column(stored_at_us, sizes),
        joined_column(sent_at_us, sizes),
        _cut(bodies, chain.from_iterable(body_sizes)),
        joined_column(keys, sizes),
        _cut(headers, joined_column([one or 0 for one in header_sizes], sizes)) if any(header_sizes) else None,
    )


def _cut(buffers: Sequence[memoryview], sizes: Any) -> list[bytes]:
    return [*map(BytesIO(b"".join(buffers)).read, sizes)]  # This takes half as long as slicing.
