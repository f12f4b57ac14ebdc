"""A batch: messages as columns, with one row for each message. Clients submit batches, and readers get them (``blocks``).

All work on a batch is done column by column, so a message costs no Python call, whatever its session and its sender.
A column whose items are all equal may be that one item, and a column of consecutive numbers (`ns`, `seqs`) may be the first.
So three messages of one sender in one session are

    Batch("room", "ann", "/57ea…", 7, 41, stored_at_us, sent_at_us, [b"a", b"b", b"c"])

and a lone message takes no more bytes than its fields.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, count, repeat
from operator import add, itemgetter
from typing import Any, Final, Self

from msgspec import Struct
from msgspec.structs import astuple as _columns_of

BATCH: Final = 19
"""The first item of a packed batch."""
ROW_OVERHEAD_BYTES: Final = 80
"""An upper bound on what a row takes in a frame, beyond its names, its key, its headers and its body."""


class Batch(Struct, array_like=True, tag=BATCH, forbid_unknown_fields=True, gc=False):
    """One or more messages. Decoding checks the types, and `check` the lengths. Never change a batch or its lists.

    A message's sender id is its sender followed by its *origin*, which is a slash and the id of its outbox.
    """

    sessions: str | list[str]
    senders: str | list[str]
    origins: str | list[str]
    ns: int | list[int]
    seqs: int | list[int]
    stored_at_us: int | list[int]
    sent_at_us: int | list[int]
    bodies: list[bytes]
    keys: list[str | None] | None = None
    headers: list[bytes] | None = None  # Packed, and empty for a message that has none.

    def __len__(self) -> int:
        return len(self.bodies)

    def check(self) -> None:
        """Raise `ValueError` unless the batch has rows, and each list has an item for each of them."""
        rows = len(self.bodies)
        for column in _columns_of(self):
            if type(column) is list and not 0 < len(column) == rows:
                raise ValueError("a batch needs columns of equal length, and at least one row")

    def listed[Item](self, column: Item | list[Item]) -> list[Item]:
        """Return a column of this batch, other than `ns` and `seqs`, as a list."""
        return column if isinstance(column, list) else [column] * len(self.bodies)

    def numbers(self, column: int | list[int]) -> Sequence[int]:
        """Like `listed`, for `ns` and `seqs`."""
        return column if isinstance(column, list) else range(column, column + len(self.bodies))

    @property
    def sender_ids(self) -> str | list[str]:
        """The column of sender ids."""
        senders, origins = self.senders, self.origins
        if isinstance(origins, str):
            return senders + origins if isinstance(senders, str) else [sender + origins for sender in senders]
        return [*map(add, self.listed(senders), origins)]

    @property
    def size_bytes(self) -> int:
        """An upper bound on the size in a frame, even if compaction gives each row a record of its own."""
        rows = len(self.bodies)
        size = sum(map(len, self.bodies)) + ROW_OVERHEAD_BYTES * rows
        for names in self.sessions, self.senders:
            size += len(names.encode()) * rows if isinstance(names, str) else len("".join(names).encode())
        if self.keys:
            size += len("".join(filter(None, self.keys)).encode())
        return size + sum(map(len, self.headers)) if self.headers else size

    def part(self, start: int, stop: int) -> Self:
        """Return the rows from `start` up to but excluding `stop`."""
        if not start and stop >= len(self.bodies):
            return self
        part = type(self)(*[column[start:stop] if type(column) is list else column for column in _columns_of(self)])
        if isinstance(part.ns, int):
            part.ns += start
        if isinstance(part.seqs, int):
            part.seqs += start
        return part

    def take(self, rows: Sequence[int]) -> Self:
        """Return these rows, in this order. There must be at least one."""
        if len(rows) == 1:
            return self.part(rows[0], rows[0] + 1)
        get = itemgetter(*rows)
        taken = type(self)(*[[*get(column)] if type(column) is list else column for column in _columns_of(self)])
        if isinstance(self.ns, int):
            taken.ns = [*map(self.ns.__add__, rows)]
        if isinstance(self.seqs, int):
            taken.seqs = [*map(self.seqs.__add__, rows)]
        return taken

    def shortest(self) -> Self:
        """Return an equal batch, with one item in place of each list that needs no more."""
        sessions, senders, origins, ns, seqs, stored_at_us, sent_at_us, bodies, keys, headers, *more = _columns_of(self)
        return type(self)(
            _shared(sessions),
            _shared(senders),
            _shared(origins),
            _first_if_consecutive(ns),
            _first_if_consecutive(seqs),
            _shared(stored_at_us),
            _shared(sent_at_us),
            bodies,
            keys if keys and any(keys) else None,
            headers if headers and any(headers) else None,
            *map(_shared, more),
        )

    def rows(self) -> Iterator[tuple[Any, ...]]:
        """Yield each row's fields, in the order of the columns."""
        columns = [column if type(column) is list else repeat(column) for column in _columns_of(self)]
        columns[3:5] = (column if isinstance(column, list) else count(column) for column in (self.ns, self.seqs))  # type: ignore[misc]
        columns[9] = self.headers or repeat(b"")
        return zip(*columns, strict=False)


class ReaderBatch(Batch, tag=BATCH):
    """Messages as readers get them: in their current form, and without keys. A packed `Batch` also decodes as this.

    `edits` has 0 for a message as it was sent, and otherwise the kind of its edit (`records.EDITS`).
    """

    edits: int | list[int] = 0

    @classmethod
    def of(cls, batch: Batch, edits: int | list[int] = 0) -> Self:
        """Return a stored batch without its keys."""
        return cls(*_columns_of(batch)[:8], None, batch.headers, edits)  # type: ignore[call-arg]

    # A page of a history has consecutive messages of one session, which these describe.

    @property
    def session(self) -> str:
        return self.sessions if isinstance(self.sessions, str) else self.sessions[0]

    @property
    def first_seq(self) -> int:
        return self.seqs if isinstance(self.seqs, int) else self.seqs[0]

    @property
    def last_seq(self) -> int:
        return self.seqs + len(self.bodies) - 1 if isinstance(self.seqs, int) else self.seqs[-1]

    def check_page(self, session: str) -> None:
        """Like `check`, and also raise `ValueError` unless the batch has consecutive messages of this session."""
        self.check()
        names, seqs = self.sessions, self.seqs
        if (_shared(names) if type(names) is list else names) != session or not self.bodies or self.first_seq <= 0:
            raise ValueError(f"a page is not of session {session!r}")
        if type(seqs) is list and type(_first_if_consecutive(seqs)) is list:
            raise ValueError(f"a page of session {session!r} has a gap")


def concatenated[Same: Batch](batches: Sequence[Same]) -> Same:
    """Return one batch with the rows of all. There must be at least one, and all must have the same class."""
    if len(batches) == 1:
        return batches[0]
    sizes = [*map(len, batches)]
    sessions, senders, origins, ns, seqs, stored_at_us, sent_at_us, bodies, keys, headers, *more = zip(
        *map(_columns_of, batches), strict=True
    )
    return type(batches[0])(
        joined_column(sessions, sizes),
        joined_column(senders, sizes),
        joined_column(origins, sizes),
        joined_numbers(ns, sizes),
        joined_numbers(seqs, sizes),
        joined_column(stored_at_us, sizes),
        joined_column(sent_at_us, sizes),
        joined_column(bodies, sizes),
        joined_column(keys, sizes),
        joined_column([column or b"" for column in headers], sizes) or None,
        *map(joined_column, more, repeat(sizes)),
    )


def joined_column(columns: Sequence[Any], sizes: Iterable[int]) -> Any:
    """Return one column for the same column of several batches, which have these numbers of rows."""
    if type(columns[0]) is not list and columns.count(columns[0]) == len(columns):
        return columns[0]
    joined: list[Any] = []
    for column, size in zip(columns, sizes, strict=True):
        joined += column if type(column) is list else [column] * size
    return joined


def joined_numbers(columns: Sequence[Any], sizes: Sequence[int]) -> Any:
    """Like `joined_column`, for `ns` and `seqs`."""
    if type(columns[0]) is not list and columns == (*accumulate(sizes[:-1], initial=columns[0]),):
        return columns[0]
    joined: list[int] = []
    for column, size in zip(columns, sizes, strict=True):
        joined += column if type(column) is list else range(column, column + size)
    return joined


def _shared(column: Any) -> Any:
    is_shared = type(column) is list and column[0] == column[-1] and column.count(column[0]) == len(column)
    return column[0] if is_shared else column


def _first_if_consecutive(column: Any) -> Any:
    is_short = type(column) is list and column[-1] - column[0] == len(column) - 1
    return column[0] if is_short and column == [*range(column[0], column[-1] + 1)] else column
