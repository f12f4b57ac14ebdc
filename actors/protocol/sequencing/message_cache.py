"""A cache of the newest committed messages of sessions that are being read. Pure.

A session's *tail* is a contiguous suffix of its committed messages. It gets one when it is read, or is expected to be
(`admit`). The tail starts empty and collects later commits (`extend`). A store serves a read of older messages, and those are
prepended (`fill`). A tail keeps roughly enough messages for the session's largest read so far. The least recently read tails
are evicted.

Committing an edit, a trim or a deletion drops the session's tail, and committing a low watermark drops all tails. If a tail is
dropped during a store's read, the messages from that read are not cached, because they may predate the change.

A replaced writer does not see its successor's trims and edits, so it could serve removed messages. The *lease* prevents this.
Each commit allows reads from memory for `LEASE_US`, counted from the time at which its last message got its seq. A replaced
writer cannot commit, so its lease expires. A new writer waits `LEASE_WAIT_S` before it accepts a trim, an edit or a deletion.
"""

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Sequence
from itertools import accumulate, repeat
from operator import add
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.format.blocks import Messages, batches_by_session, stored_time_of
from trilogue.actors.protocol.invariants import violated
from trilogue.wire import ReaderBatch

TAILS_BYTES_MAX: Final = 16 * 1024 * 1024
TAILS_SESSIONS_MAX: Final = 16_384
TAIL_BYTES_MAX: Final = 1024 * 1024
TAIL_MESSAGES_MAX: Final = 1_000
"""A read is not cached if it starts more than this many messages before the session's end."""

TAIL_MESSAGES_MIN: Final = 16
"""The minimum number of messages cached per session, so that readers that poll for new messages hit the cache."""

LEASE_US: Final = 250_000
LEASE_WAIT_S: Final = 2 * LEASE_US / 1_000_000
"""How long a new writer waits for its predecessor's cache lease to expire.

The wait is twice the lease, because the lease is measured in log time, which may run slower than real time.
"""

TAIL_OVERHEAD_BYTES: Final = 1024
ROW_MEMORY_BYTES: Final = 224
"""The estimated memory overhead of each cached session (including its name) and of each cached message."""


class Hit(NamedTuple):
    """A page from the cache, and the session's last committed seq."""

    batch: ReaderBatch | None
    head: int


class SessionTail:
    """One session's cached messages, which have the seqs after `after`."""

    __slots__ = ("after", "columns", "depth", "size_bytes", "sizes")

    def __init__(self, head: int, depth: int) -> None:
        self.after = head
        self.depth = depth  # the number of messages to keep
        self.sizes: list[int] = []  # of each message in memory
        self.columns: list[list[Any]] = [[], [], [], [], [], [], [], [], self.sizes]
        self.size_bytes = 0

    def insert(self, at: int, batch: ReaderBatch) -> None:
        rows, listed = len(batch.bodies), batch.listed
        sizes = [*map(add, map(len, batch.bodies), repeat(ROW_MEMORY_BYTES))]
        if batch.headers:
            sizes = [*map(add, sizes, map(len, batch.headers))]
        columns: Sequence[Sequence[Any]] = (
            *map(listed, (batch.senders, batch.origins, batch.stored_at_us, batch.sent_at_us, batch.edits)),
            batch.numbers(batch.ns),
            batch.bodies,
            batch.headers or [b""] * rows,
            sizes,
        )
        for own, new in zip(self.columns, columns, strict=True):
            own[at:at] = new
        self.size_bytes += sum(sizes)

    def drop_oldest(self, count: int) -> None:
        self.after += count
        self.size_bytes -= sum(self.sizes[:count])
        for column in self.columns:
            del column[:count]

    def rows(self, session: str, start: int, stop: int) -> ReaderBatch:
        senders, origins, stored, sent, edits, ns, bodies, headers, _ = [column[start:stop] for column in self.columns]
        first_seq = self.after + start + 1
        return ReaderBatch(session, senders, origins, ns, first_seq, stored, sent, bodies, None, headers, edits).shortest()


class Tails:
    def __init__(
        self,
        bytes_max: int = TAILS_BYTES_MAX,
        session_bytes_max: int = TAIL_BYTES_MAX,
        sessions_max: int = TAILS_SESSIONS_MAX,
        messages_min: int = TAIL_MESSAGES_MIN,
    ) -> None:
        self._bytes_max = bytes_max
        self._session_bytes_max = session_bytes_max
        self._sessions_max = sessions_max
        self._messages_min = messages_min
        self._tails: OrderedDict[str, SessionTail] = OrderedDict()  # least recently read first
        self._confirmed_us = 0  # the log time at which the last committed message was numbered
        self.size_bytes = 0

    def __len__(self) -> int:
        return len(self._tails)

    def has_lease(self, now_us: int) -> bool:
        """Return whether messages may be served from memory at this log time."""
        return now_us - self._confirmed_us <= LEASE_US

    def read(self, session: str, after: int | None, limit: int, size_bytes: int, now_us: int) -> Hit | None:
        """Return up to `limit` messages after seq `after` (the newest if `after` is None), or None on a cache miss.

        As in a page from a store, messages are added only until their total size reaches `size_bytes`.
        """
        tail = self._tails.get(session)
        if tail is None or now_us - self._confirmed_us > LEASE_US:
            return None
        head = tail.after + len(tail.sizes)
        if after is None:
            if tail.depth < limit <= TAIL_MESSAGES_MAX:  # From now on, keep enough messages for a read with this limit.
                tail.depth = limit
            after = head - limit if head > limit else 0
        if after < tail.after:
            return None
        self._tails.move_to_end(session)
        if after >= head:
            return Hit(None, head)
        start, count = after - tail.after, min(limit, head - after)
        if tail.size_bytes > size_bytes:
            count = min(count, bisect_left([*accumulate(tail.sizes[start : start + count])], size_bytes) + 1)
        return Hit(tail.rows(session, start, start + count), head)

    def admit(self, session: str, head: int, depth: int) -> SessionTail | None:
        """Start caching the newest `depth` messages of a session whose last committed seq is `head`. Return the cache entry to
        pass to `fill`, or None if `depth` is too large."""
        if depth > TAIL_MESSAGES_MAX:
            return None
        tail = self._tails.get(session)
        if tail is None:
            tail = self._tails[session] = SessionTail(head, self._messages_min)
            self.size_bytes += TAIL_OVERHEAD_BYTES
        tail.depth = max(tail.depth, depth)
        self._tails.move_to_end(session)
        self._evict()
        return tail

    def fill(self, session: str, tail: SessionTail, page: ReaderBatch) -> None:
        """Prepend a store's page to the cache entry `tail`. The page must have been requested after `admit` returned `tail`."""
        if self._tails.get(session) is tail and page.first_seq <= tail.after <= page.last_seq:
            older = page.part(0, tail.after + 1 - page.first_seq)
            tail.after = page.first_seq - 1
            self._insert(tail, 0, older)
            self._evict()

    def extend(self, messages: Messages) -> None:
        self._confirmed_us = stored_time_of(messages[-1])
        if not self._tails:
            return
        for batch in batches_by_session(messages, self._tails):
            tail = self._tails[batch.session]
            if batch.first_seq != tail.after + len(tail.sizes) + 1:
                violated("the tail of session {!r} has a gap at seq {}", batch.session, batch.first_seq)
            self._insert(tail, len(tail.sizes), batch)
        self._evict()

    def drop(self, session: str) -> None:
        """Drop the session's cached messages, because some of them were changed or removed."""
        if (tail := self._tails.pop(session, None)) is not None:
            self.size_bytes -= tail.size_bytes + TAIL_OVERHEAD_BYTES

    def clear(self) -> None:
        self._tails.clear()
        self.size_bytes = 0

    def _insert(self, tail: SessionTail, at: int, batch: ReaderBatch) -> None:
        """Add messages to a tail, and drop its oldest ones if it has too many."""
        self.size_bytes -= tail.size_bytes
        tail.insert(at, batch)
        if len(tail.sizes) > tail.depth + tail.depth // 8:  # Dropping several costs as much as dropping one.
            tail.drop_oldest(len(tail.sizes) - tail.depth)
        if tail.size_bytes > self._session_bytes_max:
            tail.drop_oldest(len(tail.sizes) - bisect_right([*accumulate(reversed(tail.sizes))], self._session_bytes_max))
        self.size_bytes += tail.size_bytes

    def _evict(self) -> None:
        while self.size_bytes > self._bytes_max or len(self._tails) > self._sessions_max:
            self.drop(next(iter(self._tails)))
