"""The forms that a pending message has in the outbox. Pure.

    enqueued            sealed                             in flight        settled
    an open row  ──▶    in a `Parcel`, with a number  ──▶  a SUBMIT  ──▶    stored, skipped or refused

A message has two counters. Its *ticket* counts the program's messages in the order of its calls. Its *number* (n) is its name
in the system, together with its `Stream`, and is given when it is sealed. Sealing may sort by session, so the two differ, but
they have the same order within a session. All streams of an outbox share one counter of numbers, so numbers also order the
parcels of different streams, and a message keeps its number if it has to change its stream.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, batched, chain, compress, count, starmap
from operator import add, itemgetter
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.protocol.ids import stream_id_of
from trilogue.client.outbox.bulk_posts import BulkPost, Waiter
from trilogue.wire.batches import Batch

MESSAGE_OVERHEAD_BYTES: Final = 16
"""What a message takes of the outbox's limit, beyond its body, its headers and its key."""
ROW_BYTES: Final = 160
"""An estimate of what a message takes in a submission, beyond those three."""
DISTINCT_SHARE: Final = 7 / 8
"""If the number of sessions is at least this share of the number of rows, sorting would bring few messages together."""

type Fields = list[Any]
"""Open rows as one flat list. Each has the fields of `PendingMessage` but the last. An object for each row would cost more in
garbage collections than all other work on it."""
WIDTH: Final = 9
TICKET, SESSION, SIZE, OWNER = 0, 1, 7, 8
_new = tuple.__new__


class PendingMessage(NamedTuple):
    """One message, for the paths that are not hot."""

    ticket: int
    session: str
    sender: str
    sent_at_us: int
    body: bytes
    key: str | None
    headers: bytes  # Packed, or empty.
    size_bytes: int  # Of the body, the key and the headers.
    owner: Waiter | BulkPost | None  # None for a message of a previous process.
    n: int = 0

    @property
    def waiter(self) -> Waiter | None:
        """What gets the outcome of just this message."""
        return self.owner.waiter_of(self.ticket) if isinstance(self.owner, BulkPost) else self.owner


class SealedRows(NamedTuple):
    """Sealed messages, in the order of their numbers: a list for each field of `PendingMessage`."""

    tickets: list[int]
    sessions: list[str]
    senders: list[str]
    sent_at_us: list[int]
    bodies: list[bytes]
    keys: list[str | None]
    headers: list[bytes]
    sizes: list[int]
    owners: list[Any]
    ns: Sequence[int]  # Usually a range.

    def part(self, start: int, stop: int | None = None) -> SealedRows:
        """Return the rows of a slice."""
        return SealedRows._make(column[start:stop] for column in self)

    def take(self, rows: Sequence[int]) -> SealedRows:
        """Return these rows, in this order."""
        return SealedRows._make([*map(column.__getitem__, rows)] for column in self)

    def where(self, verdicts: Iterable[object]) -> SealedRows:
        """Return the rows whose verdicts are true."""
        return self.take([*compress(count(), verdicts)])

    def numbered(self, first_n: int, last_n: int) -> SealedRows:
        """Return the rows whose numbers are in this range."""
        start, stop = bisect_left(self.ns, first_n), bisect_right(self.ns, last_n)
        return self if stop - start == len(self.ns) else self.part(start, stop)

    def messages(self) -> list[PendingMessage]:
        """Return the rows."""
        return [*map(PendingMessage._make, zip(*self, strict=True))]

    def batch(self, origins: str | list[str] = "") -> Batch:
        """Return the rows as they are submitted and saved."""
        _, sessions, senders, times, bodies, keys, headers, _, _, ns = self
        if len(ns) == 1 and type(origins) is str:
            keys_or_none, headers_or_none = keys if keys[0] else None, headers if headers[0] else None
            return Batch(sessions[0], senders[0], origins, ns[0], 0, 0, times[0], bodies, keys_or_none, headers_or_none)
        numbers = ns[0] if isinstance(ns, range) else [*ns]
        return Batch(sessions, senders, origins, numbers, 0, 0, times, bodies, keys, headers).shortest()


def messages_in(fields: Fields) -> list[PendingMessage]:
    """Return the open rows one by one."""
    return [*starmap(PendingMessage, batched(fields, WIDTH, strict=True))]


def rows_where(fields: Fields, verdicts: Iterable[object]) -> Fields:
    """Return the open rows whose verdicts are true."""
    return [*chain.from_iterable(compress(batched(fields, WIDTH, strict=True), verdicts))]


def end_of(fields: Fields, ticket: float) -> int:
    """Return the index at which the open rows up to this ticket end."""
    return WIDTH * bisect_right(range(TICKET, len(fields), WIDTH), ticket, key=fields.__getitem__)


def sealed(fields: Fields, first_n: int) -> SealedRows:
    """Sort open rows by session, which makes a session's messages neighbours in the log, and number them."""
    if len(fields) == WIDTH:
        return _new(SealedRows, [[field] for field in (*fields, first_n)])
    columns = [fields[at::WIDTH] for at in range(WIDTH)]
    rows = len(sessions := columns[SESSION])
    if 1 < len({*sessions}) < DISTINCT_SHARE * rows:
        in_order = itemgetter(*sorted(range(rows), key=sessions.__getitem__))
        columns = [one if one[0] is one[-1] and one.count(one[0]) == rows else [*in_order(one)] for one in columns]
    return _new(SealedRows, (*columns, range(first_n, first_n + rows)))


def joined(parts: Sequence[SealedRows]) -> SealedRows:
    """Return the rows of all parts, of which there must be at least one."""
    return parts[0] if len(parts) == 1 else SealedRows._make([*chain(*lists)] for lists in zip(*parts, strict=True))


def fitting(sizes: Iterable[int], bytes_max: int, overhead_bytes: int = ROW_BYTES) -> int:
    """Return how many of the first messages fit, but at least 1."""
    return bisect_right([*map(add, accumulate(sizes), count(overhead_bytes, overhead_bytes))], bytes_max) or 1


class Stream:
    """A sequence of messages that each log stores in the order of their numbers (``protocol.sequencing.streams``).

    The stream without a secret stands for the messages of an outbox file of an earlier format, which keep their numbers.
    """

    __slots__ = ("acked", "is_inherited", "leads_in", "origin", "secret", "successor")

    def __init__(self, secret: str, *, is_inherited: bool = False) -> None:
        self.secret = secret
        self.is_inherited = is_inherited  # True if it comes from an outbox file, so that a log may have unknown numbers of it.
        self.leads_in: set[int] = set()  # The logs that have stored a new message of it, and so have no higher number.
        self.origin = f"/{stream_id_of(secret)}"
        # For each log, the number and the session of the last message that it has acked with a record.
        self.acked: dict[int, tuple[int, str]] = {}
        self.successor: Stream | None = None  # Takes the messages that a log will never store in this stream.


class Parcel:
    """Sealed messages of one stream for one log, which fit a submission. Its columns never change."""

    __slots__ = (
        "_sessions",
        "_tickets",
        "after",
        "columns",
        "id",
        "outcome",
        "sent_at",
        "size_bytes",
        "submissions",
        "was_first",
    )

    def __init__(self, columns: SealedRows, submissions: int = 0) -> None:
        self.columns = columns
        self.size_bytes = sum(columns.sizes)
        self.submissions = submissions  # By this process.
        self.id = 0  # These four are of the last submission.
        self.after = 0
        self.was_first = False  # Whether all earlier parcels of its stream were settled.
        self.sent_at = 0.0
        self.outcome: wire.Acked | None = None  # Until the earlier parcels of its stream are settled.
        self._sessions: frozenset[str] | None = None
        self._tickets: range | None = None

    @property
    def sessions(self) -> frozenset[str]:
        """The distinct sessions."""
        self._sessions = self._sessions or frozenset(self.columns.sessions)
        return self._sessions

    @property
    def tickets(self) -> range:
        """The shortest range that has all tickets."""
        self._tickets = self._tickets or range(min(self.columns.tickets), max(self.columns.tickets) + 1)
        return self._tickets


class Attachment:
    """A large value that must be in the system before its call is submitted. The workers of `group` will read it."""

    __slots__ = ("group", "is_being_written", "parts", "written_us")

    def __init__(self, group: str, parts: Sequence[bytes]) -> None:
        self.group = group
        self.parts = parts
        self.is_being_written = False
        self.written_us = 0


type Prepare = Callable[[PendingMessage, Attachment], bool]
"""Returns whether a message's attachment is in the system. If not, it writes that, and then has the outbox submit again."""
