"""A cache of the newest committed messages of sessions that are being read, in their wire encoding.

Pure. A session's *tail* is a contiguous suffix of its committed messages. Rules:

1. A session gets a tail when it is read, or is expected to be (`admit`). The tail starts empty and collects later commits
   (`extend`). A store serves a read of older messages, and those are prepended to the tail (`fill`).
2. Committing an edit, a trim or a deletion drops the session's tail, and committing a low watermark drops all tails. If a tail
   is dropped during a store's read, the messages from that read are not cached, because they may predate the change.
3. A tail keeps roughly enough messages for the session's largest read so far, but at most `session_bytes_max` bytes.
4. If the cache exceeds `bytes_max` or `sessions_max`, the least recently read tail is evicted.
5. A replaced writer does not see its successor's trims and edits, so it could serve removed messages. A lease prevents this.
   Each commit allows reads from the cache for `LEASE_US`, counted from the time at which the commit's last run got its seqs. A
   replaced writer cannot commit, so its lease expires. A new writer waits `LEASE_WAIT_S` before it accepts a trim, an edit or a
   deletion.
"""

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgpack

from trilogue.actors.protocol.format.blocks import Messages, runs_in, stored_time_of
from trilogue.actors.protocol.format.records import BODIES, FIRST_SEQ, SESSION, part_of, run_of
from trilogue.actors.protocol.invariants import violated

TAILS_BYTES_MAX: Final = 16 * 1024 * 1024
TAILS_SESSIONS_MAX: Final = 16_384
TAIL_BYTES_MAX: Final = 1024 * 1024
TAIL_MESSAGES_MAX: Final = 1_000
"""A read is not cached if it starts more than this many messages before the session's end."""

TAIL_MESSAGES_MIN: Final = 16
"""The minimum number of messages cached per session, so that readers that poll for new messages hit the cache."""

LEASE_US: Final = 250_000
LEASE_WAIT_S: Final = 2 * LEASE_US / 1_000_000
"""How long a new writer waits for its predecessor's cache lease to expire (rule 5).

The wait is twice the lease, because the lease is measured in log time, which may run slower than real time.
"""

TAIL_OVERHEAD_BYTES: Final = 1024
RUN_OVERHEAD_BYTES: Final = 96
"""The estimated memory overhead of each cached session (including its name) and of each cached run."""

_pack = msgpack.Packer(use_bin_type=True, autoreset=True).pack


class Hit(NamedTuple):
    """A page from the cache: its encoded runs, their total message count, and the session's last committed seq."""

    runs: list[bytes]
    messages: int
    head: int


class SessionTail:
    """One session's cached runs. Run k holds the seqs in (`bounds[k]`, `bounds[k + 1]`]."""

    __slots__ = ("bounds", "depth", "runs", "size_bytes")

    def __init__(self, head: int, depth: int) -> None:
        self.bounds = [head]
        self.runs: list[bytes] = []
        self.depth = depth  # the number of messages to keep
        self.size_bytes = 0


class Tails:
    """The cache of recent messages for all sessions of one partition, with one `SessionTail` per session."""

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
        self._confirmed_us = 0  # the log time at which the last committed run was numbered
        self.size_bytes = 0

    def __len__(self) -> int:
        return len(self._tails)

    def has_lease(self, now_us: int) -> bool:
        """Return whether messages may be served from memory at this log time (rule 5)."""
        return now_us - self._confirmed_us <= LEASE_US

    def read(self, session: str, after: int | None, limit: int, size_bytes: int, now_us: int) -> Hit | None:
        """Return up to `limit` messages after seq `after` (the newest if `after` is None), or None on a cache miss.

        As in a page from a store, runs are added only until their total size reaches `size_bytes`.
        """
        tail = self._tails.get(session)
        if tail is None or now_us - self._confirmed_us > LEASE_US:
            return None
        bounds = tail.bounds
        head = bounds[-1]
        if after is None:
            if tail.depth < limit <= TAIL_MESSAGES_MAX:  # From now on, keep enough messages for a read with this limit.
                tail.depth = limit
            after = head - limit if head > limit else 0
        if after < bounds[0]:
            return None
        self._tails.move_to_end(session)
        if after >= head:
            return Hit([], 0, head)
        upto = min(head, after + limit)
        first, end = bisect_right(bounds, after) - 1, bisect_right(bounds, upto - 1)
        runs = tail.runs[first:end]
        if tail.size_bytes > size_bytes:
            del runs[_count_within(runs, size_bytes) :]
            end = first + len(runs)
            upto = min(upto, bounds[end])
        if bounds[first] < after:
            runs[0] = _cut(runs[0], after, upto)
        if bounds[end] > upto:
            runs[-1] = _cut(runs[-1], after, upto)
        return Hit(runs, upto - after, head)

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

    def fill(self, session: str, tail: SessionTail, page: Sequence[Sequence[Any]]) -> None:
        """Prepend a store's page to the cache entry `tail`. The page must have been requested after `admit` returned `tail`."""
        if self._tails.get(session) is not tail:
            return
        after = tail.bounds[0]
        size_bytes = 0
        runs, bounds = list[bytes](), list[int]()
        for run in reversed(page):
            first_seq = run[FIRST_SEQ]
            count = len(run[BODIES])
            if first_seq > after:
                continue
            if first_seq + count <= after or tail.size_bytes + size_bytes > self._session_bytes_max:
                break
            runs.append(
                _pack(run if first_seq + count == after + 1 else part_of(run_of(run), first_seq, after + 1 - first_seq))
            )
            bounds.append(after := first_seq - 1)
            size_bytes += len(runs[-1]) + RUN_OVERHEAD_BYTES
        tail.runs[:0] = runs[::-1]
        tail.bounds[:0] = bounds[::-1]
        self._grow(tail, size_bytes)
        self._evict()

    def extend(self, messages: Messages) -> None:
        """Append newly committed messages to their sessions' cache entries."""
        tails = self._tails
        self._confirmed_us = stored_time_of(messages[-1])
        if not tails:
            return
        for run in runs_in(messages, tails):
            tail = tails[run[SESSION]]
            first_seq = run[FIRST_SEQ]
            count = len(run[BODIES])
            if first_seq != tail.bounds[-1] + 1:
                violated("the tail of session {!r} has a gap at seq {}", run[SESSION], first_seq)
            head = first_seq + count - 1
            if count > tail.depth:
                self.size_bytes -= tail.size_bytes
                tail.runs = []
                tail.bounds = [head - tail.depth]
                tail.size_bytes = 0
                packed = _pack(part_of(run_of(run), head - tail.depth + 1, tail.depth))
            else:
                packed = _pack(run)
            tail.runs.append(packed)
            tail.bounds.append(head)
            self._grow(tail, len(packed) + RUN_OVERHEAD_BYTES)
        self._evict()

    def drop(self, session: str) -> None:
        """Drop the session's cached messages, because some of them were changed or removed."""
        if (tail := self._tails.pop(session, None)) is not None:
            self.size_bytes -= tail.size_bytes + TAIL_OVERHEAD_BYTES

    def clear(self) -> None:
        """Drop the cached messages of all sessions."""
        self._tails.clear()
        self.size_bytes = 0

    def _grow(self, tail: SessionTail, size_bytes: int) -> None:
        """Account for bytes added to a session's cache entry, and evict its oldest runs if it is too large (rule 3)."""
        runs, bounds = tail.runs, tail.bounds
        needed_after = bounds[-1] - tail.depth
        while runs and (bounds[1] <= needed_after or tail.size_bytes + size_bytes > self._session_bytes_max):
            size_bytes -= len(runs[0]) + RUN_OVERHEAD_BYTES
            del runs[0], bounds[0]
        tail.size_bytes += size_bytes
        self.size_bytes += size_bytes

    def _evict(self) -> None:
        while self.size_bytes > self._bytes_max or len(self._tails) > self._sessions_max:
            self.drop(next(iter(self._tails)))


def _count_within(runs: list[bytes], size_bytes: int) -> int:
    """Return the number of leading runs needed to reach `size_bytes`, or `len(runs)` if their total is smaller."""
    for count, run in enumerate(runs, 1):
        size_bytes -= len(run)
        if size_bytes <= 0:
            return count
    return len(runs)


def _cut(packed: bytes, after: int, upto: int) -> bytes:
    """Return the part of an encoded run with the seqs in (`after`, `upto`]."""
    run = run_of(msgpack.unpackb(packed))
    first_seq = max(run.first_seq, after + 1)
    part: bytes = _pack(part_of(run, first_seq, min(run.first_seq + len(run.bodies), upto + 1) - first_seq))
    return part
