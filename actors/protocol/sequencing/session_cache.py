"""A bounded cache of the sessions' sequencing state, loaded on demand from a store.

A session is *hot* while its state is cached, and *cold* otherwise. Rules:

1. A session or sender that is not cached may still exist in the log, so a store is asked about it (a *lookup*). Two cases need
   no lookup. A session is new if the Bloom filter excludes it (``uncached_names``). A sender is new if it is missing from a
   `whole` state, which is a state that lists all of the session's senders.
2. The least recently used state is evicted first. A state stays while it has uncommitted records or a request waits for it. If
   a session has too many senders, the oldest are evicted and the state is no longer whole.
3. To serve a lookup, a store must have the log up to frame `covers_upto`. All records of evicted sessions and senders lie in
   those frames. An evicted session's records are usually old, so a lookup need not wait until the newest frames are indexed.
4. While a session is being looked up, its submissions wait in order.
5. A cached state is newer than a lookup's result. For a cached session, the result supplies only the missing senders and keys.
6. Idempotency keys follow the same rules as senders, with `keys_whole` in place of `whole`. Evicting an expired key changes
   neither `keys_whole` nor `covers_upto`, unless it may be a call's key, which a store can renew.
7. At most `states_names_max` names (of sessions, senders and keys) are being looked up at any time. Further names wait, and are
   then requested together.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Iterable
from itertools import islice
from typing import Any, NamedTuple

from trilogue.actors.protocol.format.handler_sessions import may_be_actor
from trilogue.actors.protocol.format.idempotency_keys import NO_MESSAGE, UNREAD_HEADERS, KnownKey
from trilogue.actors.protocol.format.records import NO_PROPERTIES
from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing.sequencer_events import (
    HeadsLoadedEffect,
    LookupEffect,
    SessionStateQuery,
    Source,
    StoredSessionState,
)
from trilogue.actors.protocol.sequencing.uncached_names import UncachedNames

EVICTED_DELETIONS_MAX = 16_384
EXCESS_SHARE = 4
"""Until the next commit evicts states, new sessions may exceed each limit by 1 / EXCESS_SHARE. Otherwise a full cache would
look them up, so that a larger burst would cost more for each session."""
PINNED_AT_ONCE = 64
"""An eviction pass stops after it has met this many session states that cannot be evicted."""
HOT_PER_NEW_SESSION = 1_024
"""Sets how fast existing session names are loaded into the Bloom filter (``uncached_names``). One page of names is read each
time lookups have found `sessions_hot_max` / HOT_PER_NEW_SESSION new sessions."""
EVICTIONS_KEPT_MAX = 64
"""How many eviction passes remember their `_Committed`. A session stays cached for about 16 passes after its last record."""


class _Committed(NamedTuple):
    """The first `records` records that this process has logged are in the frames up to `frame`."""

    records: int
    frame: int


class SessionState:
    """One session's sequencing state. Seqs up to `last_seq` are assigned, and seqs up to `committed_seq` are readable.

    `properties` includes changes that are not committed yet. `deleted_upto` reflects only committed deletions.
    """

    __slots__ = (
        "committed_seq",
        "deleted_upto",
        "held",
        "keys",
        "keys_whole",
        "last_n",
        "last_record",
        "last_seq",
        "properties",
        "whole",
    )

    def __init__(self, last_seq: int, last_n: dict[str, int], whole: bool, keys_whole: bool = False) -> None:
        self.last_seq = self.committed_seq = last_seq
        self.last_n = last_n
        self.whole = whole
        self.properties = NO_PROPERTIES
        self.deleted_upto = 0
        self.keys: dict[str, KnownKey] | None = None  # allocated on first use, because most sessions have no keys
        self.keys_whole = keys_whole
        self.last_record = 0  # k if the session's newest record is the k-th that this process has logged
        self.held = 0  # the number of waiting requests that need this state; it is not evicted until they finish


class InMemory(NamedTuple):
    """The counts of cached entries. A sender or key counts once for each session that it appears in."""

    sessions: int
    senders: int
    keys: int


class _Waiter:
    """A request that waits until all of its sessions are cached at the same time."""

    __slots__ = ("held", "missing", "over", "sessions", "waiter")

    def __init__(self, waiter: Any, sessions: list[str]) -> None:
        self.waiter = waiter
        self.sessions = sessions
        self.missing = 0
        self.over = False
        self.held: list[SessionState] = []


class _Awaited:
    """A session whose lookup is queued or in flight."""

    __slots__ = ("keys", "parked", "senders", "size_bytes", "waiters")

    def __init__(self) -> None:
        self.senders: dict[str, None] = {}  # the senders to look up
        self.keys: dict[str, None] = {}  # the keys to look up
        self.parked: list[tuple[Source, Any]] = []  # submissions that wait for the lookup
        self.waiters: list[_Waiter] = []
        self.size_bytes = 0


def _is_incomplete(cached: KnownKey | None, keys_whole: bool) -> bool:
    """Return whether a key must be looked up, given its cached entry."""
    return not keys_whole if cached is None else cached.headers == UNREAD_HEADERS


def with_expired_keys_unused(asked: SessionStateQuery, told: StoredSessionState, over_us: int) -> StoredSessionState:
    """Mark the requested keys that a store has not renewed as unused, so that `doubt_keys` does not request them again."""
    expired = [key for key in asked.keys if key in told.keys and told.keys[key].stored_at_us <= over_us]
    return told._replace(keys=told.keys | dict.fromkeys(expired, NO_MESSAGE)) if expired and "/" in asked.session else told


class SessionStates:
    """The states of one partition's sessions."""

    def __init__(self, limits: Limits, covers_upto: int = 0) -> None:
        self.hot: OrderedDict[str, SessionState] = OrderedDict()  # least recently used first
        # An event may evict a session before its effects have read `deleted_upto`.
        self.evicted_deletions: OrderedDict[str, int] = OrderedDict()
        self.awaited: dict[str, _Awaited] = {}
        self.to_ask: deque[str] = deque()  # sessions whose lookup is queued but has not been sent yet
        self.crowded: set[str] = set()  # sessions that exceed the sender limit
        self.full_of_keys: set[str] = set()  # sessions that exceed the key limit
        self.covers_upto = covers_upto
        self.parked_bytes = 0
        self.eviction_passes = 0
        self.uncached = UncachedNames(max(1, limits.sessions_hot_max // HOT_PER_NEW_SESSION))
        self._limits = limits
        self._sessions_max, self._senders_max, self._keys_max = (
            most + most // EXCESS_SHARE for most in (limits.sessions_hot_max, limits.senders_hot_max, limits.keys_hot_max)
        )
        self._senders = 0  # the total across all states
        self._keys = 0  # the total across all states
        self._asked: dict[str, int] = {}  # {session: the number of names in its outstanding query}
        self._asked_names = 0
        self._evictions: deque[_Committed] = deque(maxlen=EVICTIONS_KEPT_MAX)

    # ------------------------------------------------------------------ looking up cold sessions

    def find(self, session: str) -> SessionState | None:
        """Return the session's cached state, or None. A session that is known to be new is added if the cache has room."""
        state = self.hot.get(session)
        if state is None and self.uncached.excludes(session) and session not in self.awaited and self._has_room:
            state = self.hot[session] = SessionState(0, {}, True, True)
        return state

    def is_new(self, session: str) -> bool:
        """Return True only if the session has no record. Unlike `find`, this caches nothing."""
        return session not in self.hot and session not in self.awaited and self.uncached.excludes(session)

    def park(
        self, session: str, sender_id: str, source: Source, item: Any, size_bytes: int, keys: Iterable[str | None] = ()
    ) -> None:
        """Hold `item` until the session has been looked up, together with this sender and these keys."""
        awaited = self._await(session)
        state = self.hot.get(session)
        if sender_id and (state is None or sender_id not in state.last_n):
            awaited.senders[sender_id] = None
        if keys:
            known = state.keys or {} if state is not None else {}
            awaited.keys.update((key, None) for key in keys if key is not None and _is_incomplete(known.get(key), False))
        awaited.parked.append((source, item))
        awaited.size_bytes += size_bytes
        self.parked_bytes += size_bytes

    def want(self, waiter: Any, sessions: list[str]) -> list[HeadsLoadedEffect]:
        """Return the last readable seq of each session, as a result for `waiter`. If any session is uncached, queue its lookup
        and return nothing. The method `loaded` then returns the result later."""
        missing = [session for session in dict.fromkeys(sessions) if self.find(session) is None]
        one = _Waiter(waiter, sessions)
        if not missing:
            return [self._loaded(one)]
        for session in missing:
            self._await(session).waiters.append(one)
        one.missing = len(missing)
        one.held = [self.hot[session] for session in sessions if session in self.hot]
        for state in one.held:
            state.held += 1
        return []

    def want_senders(self, waiter: Any, senders: dict[str, set[str]]) -> None:
        """Like `want`, but always look the sessions up, each with these senders."""
        one = _Waiter(waiter, [*senders])
        one.missing = len(senders)
        for session, sender_ids in senders.items():
            awaited = self._await(session)
            awaited.senders.update(dict.fromkeys(sorted(sender_ids)))
            awaited.waiters.append(one)

    def _await(self, session: str) -> _Awaited:
        awaited = self.awaited.get(session)
        if awaited is None:
            awaited = self.awaited[session] = _Awaited()
            self.to_ask.append(session)
        return awaited

    def ask(self) -> list[LookupEffect]:
        """Return the next lookup to send to a store, with as many queries as the limit allows."""
        room = self._limits.states_names_max - self._asked_names
        if room < min(len(self.to_ask), self._asked_names):  # Wait for more room: large requests are more efficient.
            return []
        asked: list[SessionStateQuery] = []
        while self.to_ask and room > 1:
            session = self.to_ask.popleft()
            awaited = self.awaited[session]
            senders = [*awaited.senders][: room - 1]  # The others go in a later lookup.
            keys = [*awaited.keys]
            if keys:
                keys = keys[: max(room - 1 - len(senders), room // 2)]
                senders = senders[: room - 1 - len(keys)]
            asked.append(SessionStateQuery(session, senders, keys))
            self._asked[session] = names = 1 + len(senders) + len(keys)
            room -= names
        self._asked_names = self._limits.states_names_max - room
        return [LookupEffect(self.covers_upto, asked)] if asked else []

    # ------------------------------------------------------------------ lookup results

    def told(
        self, asked: list[SessionStateQuery], told: list[StoredSessionState]
    ) -> tuple[list[tuple[Source, Any]], list[_Waiter]]:
        """Apply a store's lookup results. Return the waiting submissions in order, and the waiters that can now proceed."""
        parked: list[tuple[Source, Any]] = []
        ready: list[_Waiter] = []
        for (session, senders, keys), answer in zip(asked, told, strict=True):
            last_seq, last_n, whole, stored_keys, keys_whole, properties = answer
            awaited = self._answered(session)
            state = self.hot.get(session)
            if state is None:
                state = self.hot[session] = SessionState(last_seq, dict(last_n), whole, keys_whole)
                state.properties = properties
                state.deleted_upto = properties.after
                self._senders += len(last_n)
                for key, known in stored_keys.items():
                    self.note_key(session, state, key, known)
            elif keys_whole and not state.keys_whole:
                # The store has sent all the keys that it knows. Newer keys are cached, because none is evicted during a lookup.
                state.keys_whole = True
                for key, known in stored_keys.items():
                    if key not in (state.keys or ()):
                        self.note_key(session, state, key, known)
            for key in keys:
                if state.keys is None or key not in state.keys:
                    self.note_key(session, state, key, stored_keys.get(key, NO_MESSAGE))
                elif (cached := state.keys[key]).headers == UNREAD_HEADERS:
                    state.keys[key] = cached._replace(headers=stored_keys.get(key, NO_MESSAGE).headers)
            for sender_id in senders:
                if sender_id not in state.last_n:
                    state.last_n[sender_id] = last_n.get(sender_id, 0)
                    self._senders += 1
            if len(state.last_n) > self._limits.session_senders_hot_max:
                self.crowded.add(session)
            parked += awaited.parked
            for one in awaited.waiters:
                if not one.over:
                    one.missing -= 1
                    one.held.append(state)
                    state.held += 1
                    if not one.missing:
                        ready.append(one)
        return parked, ready

    def lookup_failed(self, asked: list[SessionStateQuery]) -> tuple[list[tuple[Source, Any]], list[HeadsLoadedEffect]]:
        """Handle a failed lookup. Return the submissions that waited for it, and a failure for each waiting request."""
        parked: list[tuple[Source, Any]] = []
        failed: list[HeadsLoadedEffect] = []
        for session, _, _ in asked:
            awaited = self._answered(session)
            parked += awaited.parked
            for one in awaited.waiters:
                if not one.over:
                    self._release(one)
                    failed.append(HeadsLoadedEffect(one.waiter, None))
        return parked, failed

    def loaded(self, ready: Iterable[_Waiter]) -> list[HeadsLoadedEffect]:
        """For each of these waiters, return the last readable seqs of its sessions, which must all be cached."""
        return [self._loaded(one) for one in ready]

    def _answered(self, session: str) -> _Awaited:
        self._asked_names -= self._asked.pop(session)
        awaited = self.awaited.pop(session)
        self.parked_bytes -= awaited.size_bytes
        return awaited

    def _loaded(self, one: _Waiter) -> HeadsLoadedEffect:
        heads: list[int] = []
        for session in one.sessions:
            heads.append(self.hot[session].committed_seq)
            self.hot.move_to_end(session)
        self._release(one)
        return HeadsLoadedEffect(one.waiter, heads)

    def _release(self, one: _Waiter) -> None:
        one.over = True
        for state in one.held:
            state.held -= 1

    # ------------------------------------------------------------------ keys

    @staticmethod
    def lacks(state: SessionState, keys: Iterable[str | None]) -> bool:
        """Return whether any of these keys must be looked up in a store."""
        known = state.keys or {}
        return any(key is not None and _is_incomplete(known.get(key), state.keys_whole) for key in keys)

    def note_key(self, session: str, state: SessionState, key: str, known: KnownKey) -> None:
        """Cache which message of the session used this key, or `NO_MESSAGE` if no message did."""
        if state.keys is None:
            state.keys = {}
        if state.keys.pop(key, None) is None:
            self._keys += 1
        state.keys[key] = known  # Insert at the end, because the oldest keys are evicted first.
        if len(state.keys) > self._limits.session_keys_hot_max:
            self.full_of_keys.add(session)

    def doubt_keys(
        self, state: SessionState, keys: Iterable[str | None], committed_records: int, committed_upto: int, over_us: int
    ) -> None:
        """If any of these keys of calls seems expired, evict all such keys of the session, so that they are looked up."""
        known = state.keys or {}

        def is_doubtful(one: KnownKey) -> bool:
            return one.seq > 0 and one.stored_at_us <= over_us and one.record <= committed_records

        for key in keys:
            if key is not None and key in known and is_doubtful(known[key]):
                state.keys = {name: one for name, one in known.items() if not is_doubtful(one)}
                self._keys -= len(known) - len(state.keys)
                state.keys_whole = False
                self.covers_upto = max(committed_upto, self.covers_upto)
                return

    def drop_keys(self, committed_records: int, committed_upto: int, over_us: int) -> None:
        """For each session with too many cached keys, evict the oldest half, except keys of uncommitted records. Skip sessions
        that are being looked up, because the lookup result will be merged with their cached keys."""
        most = self._limits.session_keys_hot_max
        for session in sorted(self.full_of_keys):
            state = self.hot.get(session)
            known = state.keys if state is not None else None
            if state is None or known is None:
                self.full_of_keys.discard(session)
                continue
            if session in self.awaited:
                continue
            evictable = (key for key, one in known.items() if one.record <= committed_records)
            for key in [*islice(evictable, max(0, len(known) - (most + 1) // 2))]:
                one = known.pop(key)
                self._keys -= 1
                if one.seq and (one.stored_at_us > over_us or may_be_actor(session)):
                    state.keys_whole = False
                    self.covers_upto = max(committed_upto, self.covers_upto)
            if len(known) <= most:
                self.full_of_keys.discard(session)

    # ------------------------------------------------------------------ eviction

    def add_sender(self, session: str, sender_id: str) -> None:
        """Add a new sender to a session whose senders are all cached."""
        state = self.hot[session]
        require(state.whole and sender_id not in state.last_n, "a new sender is added once, and only to a whole state")
        state.last_n[sender_id] = 0
        self._senders += 1
        if len(state.last_n) > self._limits.session_senders_hot_max:
            self.crowded.add(session)

    def drop_senders(self, busy: set[tuple[str, str]], committed_upto: int) -> None:
        """For each session with too many cached senders, evict the oldest half.

        The senders in `busy` stay, because they have uncommitted records.
        """
        most = self._limits.session_senders_hot_max
        for session in sorted(self.crowded):
            state = self.hot.get(session)
            old: list[str] = []
            if state is not None:
                idle = (sender_id for sender_id in state.last_n if (session, sender_id) not in busy)
                old = [*islice(idle, max(0, len(state.last_n) - (most + 1) // 2))]
                for sender_id in old:
                    del state.last_n[sender_id]
                self._senders -= len(old)
            if old and state is not None:
                state.whole = False
                self.covers_upto = committed_upto
            if state is None or len(state.last_n) <= most:
                self.crowded.discard(session)

    def count(self) -> InMemory:
        """Recount all cached entries. Raises `InvariantBroken` if the running counts differ."""
        states = self.hot.values()
        found = InMemory(len(states), sum(len(one.last_n) for one in states), sum(len(one.keys or ()) for one in states))
        require((self._senders, self._keys) == found[1:], "the counts of cached senders and keys are correct")
        require(self._asked_names == sum(self._asked.values()), "the count of names being looked up is correct")
        return found

    @property
    def too_many(self) -> bool:
        """True if the cache exceeds a limit, so that states must be evicted."""
        limits = self._limits
        return (
            len(self.hot) > limits.sessions_hot_max
            or self._senders > limits.senders_hot_max
            or self._keys > limits.keys_hot_max
        )

    @property
    def _has_room(self) -> bool:
        return len(self.hot) <= self._sessions_max and self._senders <= self._senders_max and self._keys <= self._keys_max

    def evict(self, committed_records: int, committed_upto: int) -> None:
        """Evict session states until all counts are 1/16 below their limits. The margin keeps evictions rare, and with them the
        increases of `covers_upto` (rule 3)."""
        limits = self._limits
        hot = self.hot
        sessions = limits.sessions_hot_max - limits.sessions_hot_max // 16
        senders = limits.senders_hot_max - limits.senders_hot_max // 16
        keys = limits.keys_hot_max - limits.keys_hot_max // 16
        passes = min(PINNED_AT_ONCE, len(hot))
        last_record = 0  # the newest record of any evicted state
        while passes and (len(hot) > sessions or self._senders > senders or self._keys > keys):
            session, state = hot.popitem(last=False)
            if state.last_record > committed_records or state.held or session in self.awaited:
                hot[session] = state
                passes -= 1
                continue
            self.uncached.add((session,))
            if state.deleted_upto:
                self.evicted_deletions[session] = state.deleted_upto
                self.evicted_deletions.move_to_end(session)
                if len(self.evicted_deletions) > EVICTED_DELETIONS_MAX:
                    self.evicted_deletions.popitem(last=False)
            self._senders -= len(state.last_n)
            self._keys -= len(state.keys or ())
            last_record = max(state.last_record, last_record)
        self.eviction_passes += 1
        evictions = self._evictions
        evictions.append(_Committed(committed_records, committed_upto))
        if last_record:  # A state has changed since it was loaded from a store.
            covering = evictions[bisect_left(evictions, _Committed(last_record, 0))]
            self.covers_upto = max(covering.frame, self.covers_upto)
