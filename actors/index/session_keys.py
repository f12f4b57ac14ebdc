"""Looks up one partition's idempotency keys. The index says which seqs may have a key, and their records decide.

So keys with the same hash are never confused. A key is unknown once compaction or folding has removed it from the journal,
and both keep it for as long as it holds. A key that was used again means its newest message.
"""

import contextlib
from array import array
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import groupby
from typing import Any, Final, Protocol

from trilogue.actors.index.disk_index import DiskIndex
from trilogue.actors.index.entries import ReadRecord, RecordLocation, key_hash
from trilogue.actors.index.recent import Recent
from trilogue.actors.index.rows import DiskIndexDamaged
from trilogue.actors.protocol.errors import Corrupt, Unavailable
from trilogue.actors.protocol.format.idempotency_keys import KnownKey, digest_of
from trilogue.actors.protocol.format.records import BODIES, GONE, KIND, STORED_AT_US, TrimmedRun, keys_of
from trilogue.actors.protocol.name_filter import ABOVE_ALL_NAMES

WHOLE_BYTES_MAX: Final = 256 << 10
"""If a session has at most `index_whole_keys_max` keys, and their records have at most this size, a STATES response lists
all of them. The writer then knows that any unlisted key is new."""
PASSED_MESSAGES_MAX: Final = 32
"""Passing the entries of this many messages is cheaper than a new search."""

type _Located = Iterable[tuple[RecordLocation, list[int]]]


class Entries(Protocol):
    partition: int

    @property
    def memories(self) -> tuple[Recent, ...]: ...

    def item_at(self, session: str, location: RecordLocation, read: ReadRecord) -> list[Any]: ...

    def moved_digests(self, session: str, first: int, count: int, read: ReadRecord) -> dict[int, bytes]: ...

    def folded_before(self, session: str) -> int: ...

    def locations_from(self, session: str, seq: int, segments: list[int]) -> Iterator[RecordLocation]: ...


class SessionKeys:
    """The keys of one partition's sessions. `segments` are always those that may have the session."""

    def __init__(self, index: Entries, disk_index: DiskIndex, read: ReadRecord) -> None:
        self._index = index
        self._disk_index = disk_index
        self._read = read
        self._listed = "", array("Q")  # The seqs of the session in which the last listing has ended.

    def exist(self, session: str) -> bool:
        """Return False only if the session has no key, not even an expired one."""
        return bool(self._seqs(session, self._segments_with(session), 1))

    def look_up(
        self, session: str, segments: list[int], asked: list[str], *, may_list: bool
    ) -> tuple[dict[str, KnownKey], bool]:
        """Return at least those of the keys that are known, and whether these are all of the session's keys."""
        most = self._disk_index.limits.index_whole_keys_max
        if may_list and len(seqs := self._seqs(session, segments, most + 1)) <= most:
            located = [*self._located(session, segments, sorted(seqs))]
            if sum(location.share_bytes for location, _ in located) <= WHOLE_BYTES_MAX:
                with contextlib.suppress(Corrupt, Unavailable):  # The damage may concern only keys that are not asked for.
                    return dict(self._stored(session, located)), True
        return self._find(session, segments, asked), False

    def is_newest(self, session: str, key: str, seq: int) -> bool:
        return not self._find(session, self._segments_with(session), [key], seq)

    def _find(self, session: str, segments: list[int], asked: list[str], after: int = 0) -> dict[str, KnownKey]:
        """Return those of the keys that a message after this seq has used."""
        hashes = [key_hash(session, key) for key in asked]
        distinct = {*hashes}
        matches = self._disk_index.key_matches(self._index.partition, session, distinct) if segments else []
        for memory in self._index.memories:
            matches += memory.sessions.key_matches(session, distinct)
        if not matches:
            return {}
        candidates = defaultdict[int, list[int]](list)
        for one, seq in sorted(matches):
            if seq > after:
                candidates[one].append(seq)
        missing = {key: one for key, one in zip(asked, hashes, strict=True) if one in candidates}
        found: dict[str, KnownKey] = {}
        # Only the newest candidates are read, unless they turn out to have other keys.
        while seqs := sorted(candidates[one].pop() for one in {*missing.values()} if candidates[one]):
            stored = self._stored(session, self._located(session, segments, seqs))
            found |= {key: known for key, known in stored if key in missing}
            missing = {key: one for key, one in missing.items() if key not in found}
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

    def _segments_with(self, session: str) -> list[int]:
        return self._disk_index.segments_with(self._index.partition, session) if self._disk_index.keys.segments else []

    def _sessions_from(self, start: str) -> Iterator[str]:
        index, disk_index = self._index, self._disk_index
        sources = [
            disk_index.keys.names_between(one, start, ABOVE_ALL_NAMES) for one in disk_index.segments_of(index.partition)
        ]
        keyed = (one for one in index.memories if one.sessions.keys)
        sources += (filter(one.sessions.keys.__contains__, one.names_between(start, ABOVE_ALL_NAMES)) for one in keyed)
        return (session for session, _ in groupby(merge(*sources)))

    def _seqs(self, session: str, segments: list[int], count: int = 1 << 62) -> list[int]:
        """Return the seqs of the session's keys, in any order: all of them, or at least `count`."""
        seqs = [seq for memory in self._index.memories for seq in memory.sessions.key_seqs(session, count)]
        return seqs if len(seqs) >= count else seqs + self._disk_index.key_seqs(segments, session, count - len(seqs))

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
            item = self._index.item_at(session, location, self._read)
            moved = self._index.moved_digests(session, seqs[0], seqs[-1] + 1 - seqs[0], self._read)
            if item[KIND] == GONE:
                run = TrimmedRun._make(item)
                kept = {run.first_seq + k: (key, digest) for k, key, digest in run.keyed}
                for seq in filter(kept.__contains__, seqs):
                    yield kept[seq][0], KnownKey(seq, run.stored_at_us, moved.get(seq) or kept[seq][1])
            elif keys := keys_of(item):
                for seq in seqs:
                    if (key := keys[k := seq - location.first_seq]) is not None:
                        yield key, KnownKey(seq, item[STORED_AT_US], moved.get(seq) or digest_of(item[BODIES][k]))
