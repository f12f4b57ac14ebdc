"""A cache of the newest committed messages of sessions that are being read, encoded as they go over the wire.

Pure. A session's *tail* is its messages after some seq, up to its last committed one, without a gap. Rules:

1. A session gets a tail when it is read (`admit`). The tail starts empty and collects later commits (`extend`). The page that a
   store returns for that read is put in front of them (`fill`).
2. The commit of an edit, a trim or a deletion drops the session's tail, and that of a floor drops all tails. A page that was
   requested for a dropped tail is ignored: the store may have read it before the change.
3. A tail keeps about as many messages as its deepest read asked for, within `session_bytes_max`.
4. Beyond `bytes_max` or `sessions_max`, the tail that was read least recently is dropped.
5. A writer that was replaced without noticing misses its successor's trims and edits. A commit proves that it was not replaced
   when the run was numbered. So tails are used only for `LEASE_US` of log time after that, and a new writer accepts no trim,
   edit or deletion until `LEASE_WAIT_S` after it has opened the partition.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgpack

from trilogue.actors.protocol.invariants import violated
from trilogue.actors.protocol.messages import Run, part_of

TAILS_BYTES_MAX: Final = 16 * 1024 * 1024
TAILS_SESSIONS_MAX: Final = 16_384
TAIL_BYTES_MAX: Final = 1024 * 1024
TAIL_MESSAGES_MAX: Final = 1_000
"""A read that starts further from the session's end is not cached."""

TAIL_MESSAGES_MIN: Final = 16
"""A tail collects at least so many messages, for readers that poll for what is new."""

LEASE_US: Final = 250_000
LEASE_WAIT_S: Final = 2 * LEASE_US / 1_000_000
"""Twice the lease, because the log time of the previous writer may run slow."""

TAIL_OVERHEAD_BYTES: Final = 1024
RUN_OVERHEAD_BYTES: Final = 96
"""The memory that a tail with its session's name takes, and each run beside its encoding."""

_pack = msgpack.Packer(use_bin_type=True, autoreset=True).pack


class Hit(NamedTuple):
    """A page from the cache: its encoded runs, how many messages they have, and the session's last committed seq."""

    runs: list[bytes]
    messages: int
    head: int


class Tail:
    """One session's cached runs. Run k has the messages after `bounds[k]`, up to `bounds[k + 1]`."""

    __slots__ = ("bounds", "depth", "runs", "size_bytes")

    def __init__(self, head: int, depth: int) -> None:
        self.bounds = [head]
        self.runs: list[bytes] = []
        self.depth = depth  # how many messages it keeps
        self.size_bytes = 0


class Tails:
    """The tails of one partition's sessions."""

    def __init__(
        self,
        bytes_max: int = TAILS_BYTES_MAX,
        session_bytes_max: int = TAIL_BYTES_MAX,
        sessions_max: int = TAILS_SESSIONS_MAX,
        messages_min: int = TAIL_MESSAGES_MIN,
    ) -> None:
        self._bytes_max, self._session_bytes_max, self._sessions_max = bytes_max, session_bytes_max, sessions_max
        self._messages_min = messages_min
        self._tails: OrderedDict[str, Tail] = OrderedDict()  # the one that was read least recently first
        self._confirmed_us = 0  # when the last committed run was numbered
        self.size_bytes = 0

    def __len__(self) -> int:
        return len(self._tails)

    def read(self, session: str, after: int | None, limit: int, size_bytes: int, now_us: int) -> Hit | None:
        """At most `limit` messages after `after`, or the newest if that is None. None unless the first of them is cached.

        As a store's page does, it ends with the run that reaches `size_bytes`.
        """
        tail = self._tails.get(session)
        if tail is None or now_us - self._confirmed_us > LEASE_US:
            return None
        bounds = tail.bounds
        head = bounds[-1]
        if after is None:
            if tail.depth < limit <= TAIL_MESSAGES_MAX:  # the session may still be shorter than what its reader wants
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

    def admit(self, session: str, head: int, depth: int) -> Tail | None:
        """Keep the newest `depth` messages of a session whose last committed seq is `head` at this moment.

        Returns the tail, for `fill`; None if `depth` is too large.
        """
        if depth > TAIL_MESSAGES_MAX:
            return None
        tail = self._tails.get(session)
        if tail is None:
            tail = self._tails[session] = Tail(head, self._messages_min)
            self.size_bytes += TAIL_OVERHEAD_BYTES
        tail.depth = max(tail.depth, depth)
        self._tails.move_to_end(session)
        self._evict()
        return tail

    def fill(self, session: str, tail: Tail, page: Sequence[Sequence[Any]]) -> None:
        """Put a store's page in front of the tail. The page must have been requested after `admit` returned the tail."""
        if self._tails.get(session) is not tail:
            return
        after, size_bytes = tail.bounds[0], 0
        runs, bounds = list[bytes](), list[int]()
        for run in reversed(page):
            first_seq, count = run[4], len(run[7])
            if first_seq > after:
                continue
            if first_seq + count <= after or tail.size_bytes + size_bytes > self._session_bytes_max:
                break
            runs.append(_pack(run if first_seq + count == after + 1 else part_of(Run(*run), first_seq, after + 1 - first_seq)))
            bounds.append(after := first_seq - 1)
            size_bytes += len(runs[-1]) + RUN_OVERHEAD_BYTES
        tail.runs[:0], tail.bounds[:0] = runs[::-1], bounds[::-1]
        self._grow(tail, size_bytes)
        self._evict()

    def extend(self, runs: Sequence[Run]) -> None:
        """Append these runs, which were just committed, to the tails of their sessions. They may be plain tuples."""
        tails, self._confirmed_us = self._tails, runs[-1][5]
        if not tails:
            return
        for run in runs:
            tail = tails.get(run[1])
            if tail is None:
                continue
            first_seq, count = run[4], len(run[7])
            if first_seq != tail.bounds[-1] + 1:
                violated("the tail of session {!r} has a gap at seq {}", run[1], first_seq)
            head = first_seq + count - 1
            if count > tail.depth:
                self.size_bytes -= tail.size_bytes
                tail.runs, tail.bounds, tail.size_bytes = [], [head - tail.depth], 0
                packed = _pack(part_of(Run(*run), head - tail.depth + 1, tail.depth))
            else:
                packed = _pack(run)
            tail.runs.append(packed)
            tail.bounds.append(head)
            self._grow(tail, len(packed) + RUN_OVERHEAD_BYTES)
        self._evict()

    def drop(self, session: str) -> None:
        """Forget the session's tail: some of its messages have changed, or are gone."""
        if (tail := self._tails.pop(session, None)) is not None:
            self.size_bytes -= tail.size_bytes + TAIL_OVERHEAD_BYTES

    def clear(self) -> None:
        """Forget all tails."""
        self._tails.clear()
        self.size_bytes = 0

    def _grow(self, tail: Tail, size_bytes: int) -> None:
        """Count bytes that were added to a tail, and remove its oldest runs as rule 3 says."""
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
    """How many of these runs it takes to reach `size_bytes`; all of them if they are smaller."""
    for count, run in enumerate(runs, 1):
        size_bytes -= len(run)
        if size_bytes <= 0:
            return count
    return len(runs)


def _cut(packed: bytes, after: int, upto: int) -> bytes:
    """The part of an encoded run that lies after `after`, up to `upto`."""
    run = Run(*msgpack.unpackb(packed))
    first_seq = max(run.first_seq, after + 1)
    part: bytes = _pack(part_of(run, first_seq, min(run.first_seq + len(run.bodies), upto + 1) - first_seq))
    return part
