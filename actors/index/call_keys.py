"""Starts the lifetime of a call's idempotency key when the call ends. A store reads that time from the actor's commits.

- A call has ended once the cursor of its actor's commit has reached its seq. That also holds for a deleted call.
- If the commit that ended a call is gone, the newest commit bounds the time of that end (``format.idempotency_keys``).
- Index merges, compaction and folding keep an old key until its call has been over for a key's lifetime. They also keep it if
  the commits cannot be read.
- An expired key stays for as long as its message does, so that its next use differs from this one (``restricted_calls``).
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from functools import cached_property
from typing import Any, Final, NamedTuple

from trilogue.actors.index.partition import SEQ_END, PartitionIndex, ReadRecord
from trilogue.actors.protocol.errors import Corrupt, Unavailable
from trilogue.actors.protocol.format import handler_sessions
from trilogue.actors.protocol.format.handler_sessions import COMMITS, archive_identity_in, plain_name
from trilogue.actors.protocol.format.idempotency_keys import KnownKey, late_calls_in
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.name_filter import ABOVE_ALL_NAMES

CACHED_SESSIONS_MAX: Final = 4_096


class _StoredBody(NamedTuple):
    """A message. Its fields are empty if it is gone."""

    body: bytes = b""
    stored_at_us: int = 0

    @property
    def cursor(self) -> int:
        cursor, *_ = handler_sessions.results_in_commit(self.body)
        return cursor


class _AvailableMessages:
    """The messages that a session still has, as a sequence that is read on demand."""

    def __init__(self, index: PartitionIndex, read: ReadRecord, session: str) -> None:
        self._index = index
        self._read = read
        self._session = session
        self.seqs = range(index.first_available(session), index.last_seq(session) + 1)

    def __len__(self) -> int:
        return len(self.seqs)

    def __getitem__(self, at: int) -> _StoredBody:
        seq = self.seqs[at]
        runs = self._index.runs(self._session, seq - 1, 1, 1, self._read)
        if isinstance(runs, int) or not runs:
            return _StoredBody()
        return _StoredBody(runs[0].bodies[seq - runs[0].first_seq], runs[0].stored_at_us)

    @cached_property
    def newest(self) -> _StoredBody:
        return self[-1] if self.seqs else _StoredBody()


class CallKeys:
    """Applies the rules to one partition. An instance has caches, so it is valid only until the index changes."""

    def __init__(self, index: PartitionIndex, read: ReadRecord) -> None:
        self._index = index
        self._read = read
        self._upto = index.upto
        self._released: dict[tuple[str, int], int] = {}  # Compaction asks for each record.

    def is_valid_for(self, index: PartitionIndex) -> bool:
        return index is self._index and index.upto == self._upto

    def renew(self, session: str, asked: Iterable[str], found: dict[str, list[Any]], now_us: int, limits: Limits) -> None:
        """In `found`, the keys of a STATES response, replace the time of each requested key with the start of its lifetime."""
        known = {key: KnownKey(*found[key]) for key in asked if key in found}
        old = {key: one for key, one in known.items() if one.stored_at_us + 500 * limits.key_honoured_ms < now_us}
        if not old or not self.is_actor(session):
            return
        commits = self._commits(session)
        for key, one in old.items():
            ended_us = _ended_us(commits, one, limits) if commits and one.seq <= commits.newest.cursor else now_us
            found[key] = [one.seq, max(ended_us, one.stored_at_us), one.digest]

    def released_upto(self, session: str, over_us: int) -> int:
        """Return the seq up to which keys from before `over_us` may go. That must lie `Limits.key_kept_us` in the past."""
        if (session, over_us) not in self._released:
            if len(self._released) >= CACHED_SESSIONS_MAX:
                self._released.clear()
            self._released[session, over_us] = self._find_released(session, over_us)
        return self._released[session, over_us]

    def dropped_upto(self, session: str, over_us: int) -> int:
        """Like `released_upto`, without the keys of the calls that the session still has."""
        released = self.released_upto(session, over_us)
        return released if released == SEQ_END else min(released, self._index.first_available(session) - 1)

    def _find_released(self, session: str, over_us: int) -> int:
        try:
            if not self.is_actor(session):
                return SEQ_END
            if not (commits := self._commits(session)):
                return 0
            late = (first - 1 for first, _, ended_us in late_calls_in(*commits.newest) if ended_us > over_us)
            return min([_cursor_at(commits, over_us), *late])
        except Corrupt, Unavailable:
            return 0

    def is_actor(self, session: str) -> bool:
        """Return whether the session is, or will be, an actor's."""
        if not handler_sessions.may_be_actor(session):
            return False
        if handler_sessions.class_of(session) in self._classes:
            return True
        # A call may wait for the first deploy of its class.
        return handler_sessions.is_call_body(_AvailableMessages(self._index, self._read, session).newest.body)

    @property
    def has_classes(self) -> bool:
        return bool(self._classes)

    def newest_commit(self, session: str) -> bytes:
        """Return the body of an actor's newest commit. It is empty if there is none, or if the session is no actor's."""
        commits = self._commits(session) if handler_sessions.may_be_actor(session) else None
        return commits.newest.body if commits else b""

    def _commits(self, session: str) -> _AvailableMessages | None:
        """Return the actor's commits. Handlers of other groups may read its session too."""
        if (group := self._groups.get(handler_sessions.class_of(session))) is not None:
            return self._internal(f"{COMMITS}{group}/{plain_name(session)}")
        if handler_sessions.class_of(session) not in self._classes:
            return None
        # The list does not name the class's group. Only an actor stores results.
        found = [one for prefix in self._group_prefixes if (one := self._internal(prefix + plain_name(session)))]
        if with_results := [one for one in found if archive_identity_in(one.newest.body)]:
            return max(with_results, key=lambda one: one.newest.stored_at_us)
        return min(found, key=lambda one: one.newest.cursor, default=None)

    def _internal(self, name: str) -> _AvailableMessages | None:
        """Return the messages of the session `name~K`."""
        for session, _ in self._index.names_between(f"{name}~0", f"{name}~:"):  # The colon follows the digits.
            if session.rpartition("~")[0] == name:
                return _AvailableMessages(self._index, self._read, session)
        return None

    @cached_property
    def _classes(self) -> frozenset[str]:
        lists = self._internal(handler_sessions.CLASS_NAMES)
        return handler_sessions.class_names_in(lists.newest.body) if lists else frozenset()

    @cached_property
    def _groups(self) -> dict[str, str]:
        return {name: group for group, slash, name in (one.partition("/") for one in self._classes) if slash}

    @cached_property
    def _group_prefixes(self) -> list[str]:
        """The common start of the names of each group's commits."""
        prefixes: list[str] = []
        start = COMMITS
        while following := next(self._index.names_between(start, COMMITS + ABOVE_ALL_NAMES), None):
            name, _ = following
            group, slash, _ = name.removeprefix(COMMITS).partition("/")
            prefixes.append(COMMITS + group + slash)
            start = prefixes[-1] + ABOVE_ALL_NAMES
        return prefixes


def _ended_us(commits: _AvailableMessages, call: KnownKey, limits: Limits) -> int:
    """Return when a finished call has ended, or a little later."""
    at = bisect_left(commits, call.seq, hi=len(commits) - 1, key=lambda commit: commit.cursor)
    if at or call.seq > _trimmed_cursor(commits):
        return commits[at].stored_at_us
    late = (ended_us for first, last, ended_us in late_calls_in(*commits.newest) if first <= call.seq <= last)
    return min(commits[0].stored_at_us, max([call.stored_at_us, *late]) + limits.late_call_us)


def _cursor_at(commits: _AvailableMessages, time_us: int) -> int:
    """Return the last seq whose call has ended by that time, or at an unknown time."""
    if commits.newest.stored_at_us <= time_us:
        return commits.newest.cursor
    count = bisect_right(commits, time_us, key=lambda commit: commit.stored_at_us)
    return commits[count - 1].cursor if count else _trimmed_cursor(commits)


def _trimmed_cursor(commits: _AvailableMessages) -> int:
    """Estimate the cursor before the oldest available commit.

    That commit is taken to have ended a call, unless the actor has timers, whose commits would renew the key for ever.
    """
    if commits.seqs.start == 1:
        return 0
    oldest = commits[0]
    return oldest.cursor if handler_sessions.has_timers(oldest.body) else oldest.cursor - 1
