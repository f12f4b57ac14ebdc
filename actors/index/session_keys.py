"""Looks up one partition's idempotency keys. The index says which seqs may have a key, and their records decide. Rules:

1. A record is the only source of a key, its time and its digest, so keys with the same hash are never confused.
2. A key is unknown once compaction or folding has removed it from the journal. Both keep it for as long as it holds.
3. A key that was used again means its newest message.
"""

import contextlib
from array import array
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import chain, groupby
from typing import Final, Protocol

import msgpack

from trilogue.actors.index.disk_index import DiskIndex
from trilogue.actors.index.entries import ReadRecord, RecordLocation
from trilogue.actors.index.keys import key_hashes
from trilogue.actors.index.recent import Recent
from trilogue.actors.index.recent_sessions import RecentSession
from trilogue.actors.index.rows import DiskIndexDamaged
from trilogue.actors.protocol.errors import Corrupt, Unavailable
from trilogue.actors.protocol.format.idempotency_keys import KnownKey, digest_of
from trilogue.actors.protocol.format.records import Run, TrimmedRun, keys_of, unpack_record

WHOLE_BYTES_MAX: Final = 256 << 10
"""If a session has at most `index_whole_keys_max` keys, and their records have at most this size, a STATES response lists
all of them. The writer then knows that any unlisted key is new."""
PASSED_MESSAGES_MAX: Final = 32
"""Passing the entries of this many messages is cheaper than a new search."""

type _Located = Iterable[tuple[RecordLocation, list[int]]]


class Entries(Protocol):
    """What this module needs of a `PartitionIndex`."""

    partition: int
    recent: Recent
    leaving: Recent | None

    def folded_before(self, session: str) -> int:
        """See `PartitionIndex`."""

    def locations_from(self, session: str, seq: int, segments: list[int]) -> Iterator[RecordLocation]:
        """See `PartitionIndex`."""


class SessionKeys:
    """The keys of one partition's sessions. `segments` are always those that may have the session."""

    def __init__(self, index: Entries, disk_index: DiskIndex, read: ReadRecord) -> None:
        self._index = index
        self._disk_index = disk_index
        self._disk = disk_index.keys
        self._read = read
        self._listed = "", array("Q")  # The seqs of the session in which the last listing has ended.

    def exist(self, session: str) -> bool:
        """Return False only if the session has no key, not even an expired one."""
        segments = self._segments_with(session)
        return not self._disk.unconverted.isdisjoint(segments) or bool(self._seqs(session, segments, 1))

    def look_up(self, session: str, segments: list[int], asked: list[str]) -> tuple[dict[str, KnownKey], bool]:
        """Return at least those of the keys that are known, and whether these are all of the session's keys."""
        most = self._disk_index.limits.index_whole_keys_max
        if len(seqs := self._seqs(session, segments, most + 1)) <= most:
            located = [*self._located(session, segments, sorted(seqs))]
            if sum(location.size for location, _ in located) <= WHOLE_BYTES_MAX:
                with contextlib.suppress(Corrupt, Unavailable):  # The damage may concern only keys that are not asked for.
                    return dict(self._stored(session, located)), True
        return self._find(session, segments, asked), False

    def is_newest(self, session: str, key: str, seq: int) -> bool:
        """Return whether no message after this seq has used the key."""
        return not self._find(session, self._segments_with(session), [key], seq)

    def _find(self, session: str, segments: list[int], asked: list[str], after: int = 0) -> dict[str, KnownKey]:
        """Return those of the keys that a message after this seq has used."""
        hashes = key_hashes(session, asked)
        distinct, candidates = {*hashes}, defaultdict[int, list[int]](list)
        in_memory = (entry.key_matches(distinct) for entry in self._in_memory(session))
        for key_hash, seq in sorted(chain(self._disk.matches(segments, session, distinct), *in_memory)):
            if seq > after:
                candidates[key_hash].append(seq)
        missing = {key: key_hash for key, key_hash in zip(asked, hashes, strict=True) if key_hash in candidates}
        found: dict[str, KnownKey] = {}
        # Only the newest candidates are read, unless they turn out to have other keys.
        while seqs := sorted(candidates[one].pop() for one in {*missing.values()} if candidates[one]):
            stored = self._stored(session, self._located(session, segments, seqs))
            found |= {key: known for key, known in stored if key in missing}
            missing = {key: key_hash for key, key_hash in missing.items() if key not in found}
        return found

    def after(self, start: str, seq: int) -> Iterator[tuple[str, int, dict[str, KnownKey]]]:
        """Yield the keys that follow this seq of the session `start`, in the order of sessions and seqs.

        Each item has a session, the seq after which to continue, and the keys of one record. A key that was used again may
        be listed again.
        """
        for session in self._sessions_from(start):
            segments = self._segments_with(session)
            following = self._seqs_after(session, segments, seq if session == start else 0)
            for location, seqs in self._located(session, segments, following):
                yield session, seqs[-1], dict(self._stored(session, [(location, seqs)]))

    def _in_memory(self, session: str) -> list[RecentSession]:
        memories = filter(None, (self._index.leaving, self._index.recent))
        return [recent.sessions[session] for recent in memories if recent.sessions.keyed and session in recent.sessions]

    def _segments_with(self, session: str) -> list[int]:
        has_keys = self._disk.segments or self._disk.unconverted
        return self._disk_index.segments_with(self._index.partition, session) if has_keys else []

    def _sessions_from(self, start: str) -> Iterator[str]:
        index = self._index
        own = [one.id for one in self._disk_index.segments if one.partition == index.partition]
        sources = [self._disk.sessions_from(segment, start) for segment in own]
        sources += (recent.names_with_keys(start) for recent in (index.leaving, index.recent) if recent is not None)
        return (session for session, _ in groupby(merge(*sources)))

    def _seqs(self, session: str, segments: list[int], count: int = 1 << 62) -> list[int]:
        """Return the seqs of the session's keys, in any order: all of them, or at least `count`."""
        seqs = [seq for entry in self._in_memory(session) for seq in entry.key_seqs(count)]
        return seqs if len(seqs) >= count else seqs + self._disk.seqs_of(segments, session, count - len(seqs))

    def _seqs_after(self, session: str, segments: list[int], after: int) -> Iterator[int]:
        """Yield the seqs of the session's keys in order. Collecting them for each page would take quadratic time."""
        name, seqs = self._listed
        if name == session and seqs and after < seqs[-1]:
            yield from memoryview(seqs)[bisect_right(seqs, after) :]
            after = seqs[-1]  # There may be newer ones.
        self._listed = _, seqs = session, array("Q", sorted(self._seqs(session, segments)))
        yield from memoryview(seqs)[bisect_right(seqs, after) :]

    def _located(self, session: str, segments: list[int], seqs: Iterable[int]) -> Iterator[tuple[RecordLocation, list[int]]]:
        """Yield the records that have these ascending seqs, each with its own. Folded seqs are left out."""
        locations: Iterator[RecordLocation] = iter(())
        location, own, end = None, list[int](), -PASSED_MESSAGES_MAX
        for seq in filter(self._index.folded_before(session).__le__, seqs):
            if seq >= end:
                if location is not None and own:
                    yield location, own
                if seq > end + PASSED_MESSAGES_MAX:
                    locations = self._index.locations_from(session, seq, segments)
                location = next((one for one in locations if one.first_seq + one.messages > seq), None)
                if location is None:
                    raise DiskIndexDamaged(f"seq {seq} of session {session!r} has a key but no entry")
                own, end = [], location.first_seq + location.messages
            if location is not None and seq >= location.first_seq:
                own.append(seq)
        if location is not None and own:
            yield location, own

    def _stored(self, session: str, located: _Located) -> Iterator[tuple[str, KnownKey]]:
        """Read the records, and yield the keys that those seqs still have."""
        for location, seqs in located:
            run = unpack_record(item := msgpack.unpackb(self._read(session, location)))
            if not isinstance(run, Run | TrimmedRun) or (run.session, run.first_seq) != (session, location.first_seq):
                raise DiskIndexDamaged(f"another record is where seq {location.first_seq} of session {session!r} should be")
            if isinstance(run, TrimmedRun):
                kept = {run.first_seq + k: (key, digest) for k, key, digest in run.keyed}
                for seq in filter(kept.__contains__, seqs):
                    yield kept[seq][0], KnownKey(seq, run.stored_at_us, kept[seq][1])
            elif keys := keys_of(item):
                for seq in seqs:
                    if (key := keys[seq - run.first_seq]) is not None:
                        yield key, KnownKey(seq, run.stored_at_us, digest_of(run.bodies[seq - run.first_seq]))
