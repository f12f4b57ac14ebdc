"""A bounded cache of the sessions' sequencing state, loaded on demand from a store.

A session is *hot* while its whole state is cached. An evicted session without properties then *rests* as a single number, from
which it becomes hot again without a store. Any other session is *cold*. The rules are:

- *Lookups.* A session or sender that is not cached may still exist in the log, so a store is asked about it. Two cases need
  no lookup. A session is new if the Bloom filter excludes it (``uncached_filters``). A sender is new if it is missing from a
  `whole` state, which lists all senders that have their own numbers in the session.
- *Eviction.* The least recently used state goes first. A state stays while it has uncommitted records or a request waits for
  it. If a session has too many senders, the oldest are evicted and the state is no longer whole.
- *Coverage.* To serve a lookup, a store must have the log up to frame `covers_upto`. The records of evicted sessions and
  senders lie in those frames. They are usually old, so a lookup need not wait until the newest frames are indexed.
- *Parking.* While a session is being looked up, its writes wait in a queue. A lookup asks for the names that the first of them
  need. Its result releases them up to the first one that needs more, so the work for a result does not grow with the queue.
- *The cache is newer* than a lookup's result. For a cached session, the result supplies only the missing senders and keys.
- *Keys* follow the same rules as senders, with `keys_whole` in place of `whole`. The evicted keys of such a state go into a
  Bloom filter (``uncached_filters``), so that its new keys still need no lookup. Evicting an expired key changes neither the
  filter nor `covers_upto`, unless it may be a call's key, which a store can renew. New keys that arrive in bulk *bypass* the
  cache, and go into the filter. No store knows them before their commit, so a lookup of their session caches them.
- At most `states_names_max` names (of sessions, senders and keys) are being looked up at any time. Further names wait, and are
  then requested together.
"""

from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import compress, count, islice, repeat
from operator import is_not, not_
from typing import Any, NamedTuple

from trilogue.actors.protocol.format.handler_sessions import may_be_actor
from trilogue.actors.protocol.format.headers import compared_headers
from trilogue.actors.protocol.format.idempotency_keys import NO_MESSAGE, UNREAD_HEADERS, KnownKey, digest_of
from trilogue.actors.protocol.format.records import NO_PROPERTIES
from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing.sequencer_events import HeadsLoadedEffect, LookupEffect, Source, StoredSessionState
from trilogue.actors.protocol.sequencing.uncached_filters import EvictedKeys, UncachedNames
from trilogue.wire import Batch, SessionStateQuery

EVICTED_DELETIONS_MAX = 16_384
EXCESS_SHARE = 4
"""Until the next commit evicts states, new sessions may exceed each limit by 1 / EXCESS_SHARE. Otherwise a full cache would
look them up, so that a larger burst would cost more for each session."""
PINNED_AT_ONCE = 64
"""An eviction pass stops after it has met this many states that cannot be evicted, or as many as it should evict."""
HOT_PER_NEW_SESSION = 1_024
"""Sets how fast existing session names are loaded into the Bloom filter (``uncached_filters``). One page of names is read each
time lookups have found `sessions_hot_max` / HOT_PER_NEW_SESSION new sessions."""
EVICTIONS_KEPT_MAX = 64
"""How many eviction passes remember their `_Committed`. A session stays cached for about 16 passes after its last record."""
FILTER_LINES_PER_HOT_KEY = 4
"""Sets the size of the filter of evicted keys, which is 32 MiB by default."""
RESTING_BYTES = 120
"""The memory of a resting session, without the characters of its name."""
KEPT_HEADERS_BYTES_MAX = 160
"""A cached key keeps its message's headers up to this size. Longer ones are kept as a digest, which takes 3 µs to compute."""

_new = tuple.__new__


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
        "filter_round",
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
        self.keys_whole = keys_whole  # whether each key is cached, or is in the filter of evicted keys
        self.filter_round = 0  # the round in which that filter got the session's first key, if it has
        self.last_record = 0  # k if the session's newest record is the k-th that this process has logged
        self.held = 0  # the number of waiting requests that need this state; it is not evicted until they finish


class _Resting:
    """The resting sessions, in two generations. A number has the filter's round, the last seq, `whole` and `keys_whole`."""

    def __init__(self, bytes_max: int) -> None:
        self.has_overflowed = not bytes_max
        self._generation_bytes_max = bytes_max // 2
        self._newer: dict[str, int] = {}
        self._older: dict[str, int] = {}
        self._newer_bytes = 0
        self._unlisted: list[str] = []  # The names of the older generation that `uncached` still lacks.

    def __contains__(self, session: str) -> bool:
        return session in self._newer or session in self._older

    def list_older(self, count: int, uncached: UncachedNames) -> None:
        """Add some of the older generation to the filter, once its end is near. All at once would stall the partition."""
        if count and 2 * self._newer_bytes > self._generation_bytes_max:
            uncached.add(self._unlisted[-count:])
            del self._unlisted[-count:]

    def add(self, session: str, state: SessionState, uncached: UncachedNames) -> None:
        if self._newer_bytes >= self._generation_bytes_max:
            uncached.add(self._unlisted)
            self.has_overflowed |= bool(self._older)
            self._older, self._newer, self._newer_bytes, self._unlisted = self._newer, {}, 0, [*self._newer]
        is_whole = state.whole and not state.last_n
        self._newer[session] = state.filter_round << 64 | state.last_seq << 2 | is_whole << 1 | state.keys_whole
        self._newer_bytes += RESTING_BYTES + len(session)

    def take_all(self, sessions: Collection[str]) -> list[SessionState | None]:
        """Remove the sessions, and return the state of each, or None if it does not rest."""
        numbers = [*map(self._newer.pop, sessions, repeat(None))]
        if revived := [*compress(sessions, map(is_not, numbers, repeat(None)))]:
            self._newer_bytes -= RESTING_BYTES * len(revived) + sum(map(len, revived))
        if self._older:
            numbers = [*map(self._older.pop, sessions, numbers)]
        return [None if number is None else _revived(number) for number in numbers]


def _revived(number: int) -> SessionState:
    state = SessionState(number >> 2 & (1 << 62) - 1, {}, number & 2 > 0, number & 1 > 0)
    state.filter_round = number >> 64
    return state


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


class ParkedSubmission(NamedTuple):
    """A submission that waits for a lookup, with the senders and keys that are needed to decide it."""

    source: Source
    item: Any
    size_bytes: int
    senders: Sequence[str]
    keys: Sequence[str | None] = ()


class _Awaited:
    """A session whose lookup is queued or in flight."""

    __slots__ = ("keys", "parked", "senders", "waiters")

    def __init__(self) -> None:
        self.senders: list[str] = []  # These two are those that the waiters need.
        self.keys: list[str] = []
        self.parked: list[ParkedSubmission] = []
        self.waiters: list[_Waiter] = []


def _pairs(rows: Sequence[int], sessions: list[str], keys: list[str | None]) -> Iterable[tuple[str, str | None]]:
    if len(rows) == len(keys):
        return zip(sessions, keys, strict=True)
    return zip(map(sessions.__getitem__, rows), map(keys.__getitem__, rows), strict=True)


def _lacking_senders(state: SessionState | None, senders: Sequence[str]) -> Sequence[str]:
    """Return those of the senders that must be looked up."""
    if state is None:
        return senders
    return () if state.whole else [one for one in senders if one not in state.last_n]


def with_expired_keys_unused(asked: SessionStateQuery, told: StoredSessionState, over_us: int) -> StoredSessionState:
    """Mark the requested keys that a store has not renewed as unused, so that `doubt_keys` does not request them again."""
    expired = {key: one.expired() for key in asked.keys if (one := told.keys.get(key)) and one.stored_at_us <= over_us}
    return told._replace(keys=told.keys | expired) if expired and "/" in asked.session else told


class SessionStates:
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
        self.eviction_passes = 0  # Those that have made sessions cold, as far as the resting ones have had no room.
        self.uncached = UncachedNames(max(1, limits.sessions_hot_max // HOT_PER_NEW_SESSION))
        self._limits = limits
        self._resting = _Resting(limits.resting_bytes_max)
        self._sessions_max, self._senders_max = (
            most + most // EXCESS_SHARE for most in (limits.sessions_hot_max, limits.senders_hot_max)
        )
        self._senders = 0  # the total across all states
        self._keys = 0  # the total across all states
        self._with_keys = OrderedDict[str, SessionState]()  # the states with cached keys, in the order in which they lose them
        self._evicted_keys = EvictedKeys(FILTER_LINES_PER_HOT_KEY * limits.keys_hot_max)
        self.bypassed: deque[tuple[int, Batch]] = deque()  # The uncommitted batches with such keys, and their positions.
        self._unreleased: dict[str, list[ParkedSubmission]] = {}  # from `told` until `ask_again`
        self._asked: dict[str, int] = {}  # {session: the number of names in its outstanding query}
        self._asked_names = 0
        self._evictions: deque[_Committed] = deque(maxlen=EVICTIONS_KEPT_MAX)

    # ------------------------------------------------------------------ looking up cold sessions

    def find(self, session: str) -> SessionState | None:
        """Return the session's cached state, or None. A session that is known to be new is added if the cache has room."""
        found = [self.hot.get(session)]
        if found[0] is None:
            self.find_missing([session], found)
        return found[0]

    def find_missing(self, sessions: list[str], found: list[SessionState | None]) -> list[int]:
        """Replace each None in `found` with what `find` returns for that row's session. Return the rows that stay None."""
        hot, excludes = self.hot, self.uncached.excludes
        rows = [*compress(count(), map(not_, found))]
        missing = dict.fromkeys(map(sessions.__getitem__, rows))
        room = self._sessions_max - len(hot) if self._senders <= self._senders_max else -1
        for session, state in zip(missing, self._resting.take_all(missing), strict=True):
            if state is None:
                if room < 0 or not excludes(session) or session in self.awaited:
                    continue
                state = SessionState(0, {}, True, True)
            room -= 1
            hot[session] = missing[session] = state
        for row in rows:
            found[row] = missing[sessions[row]]
        return [row for row in rows if found[row] is None] if None in missing.values() else []

    def admit(self, session: str, sender_id: str) -> SessionState | None:
        """Return the session's state with this sender in it, or None if that needs a lookup, or must wait for one."""
        state = self.find(session)
        if state is None or session in self.awaited:
            return None
        if sender_id not in state.last_n:
            if not state.whole:
                return None
            self.add_sender(session, sender_id)
        return state

    def is_new(self, session: str) -> bool:
        """Return True only if the session has no record. Unlike `find`, this caches nothing."""
        return not (session in self.hot or session in self.awaited or session in self._resting) and self.uncached.excludes(
            session
        )

    def park(self, session: str, one: ParkedSubmission) -> None:
        """Hold a submission until the session has been looked up, together with the submission's senders and keys."""
        self._await(session).parked.append(one)
        self.parked_bytes += one.size_bytes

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

    def want_names(self, waiter: Any, senders: Mapping[str, set[str]], keys: Mapping[str, list[str]]) -> None:
        """Like `want`, but always look the sessions up, each with these senders and with the first of these keys."""
        one = _Waiter(waiter, [*{**senders, **keys}])
        one.missing = len(one.sessions)
        for session in one.sessions:
            awaited = self._await(session)
            awaited.senders += sorted(senders.get(session, ()))
            awaited.keys += keys.get(session, ())
            awaited.waiters.append(one)

    def _await(self, session: str) -> _Awaited:
        awaited = self.awaited.get(session)
        if awaited is None:
            if (rested := self._resting.take_all([session])[0]) is not None:
                self.hot[session] = rested
            awaited = self.awaited[session] = _Awaited()
            self.to_ask.append(session)
            if self.bypassed and (state := self.hot.get(session)) is not None and state.filter_round:
                self._cache_bypassed()
        return awaited

    def ask(self) -> list[LookupEffect]:
        """Return the next lookup to send to a store, with as many queries as the limit allows."""
        room = self._limits.states_names_max - self._asked_names
        if room < min(len(self.to_ask), self._asked_names):  # Wait for more room: large requests are more efficient.
            return []
        asked: list[SessionStateQuery] = []
        while self.to_ask and room > 1:
            session = self.to_ask.popleft()
            senders, keys = self._next_names(session, room - 1)
            asked.append(SessionStateQuery(session, senders, keys))
            self._asked[session] = names = 1 + len(senders) + len(keys)
            room -= names
        self._asked_names = self._limits.states_names_max - room
        return [LookupEffect(self.covers_upto, asked)] if asked else []

    def _next_names(self, session: str, names_max: int) -> tuple[list[str], list[str]]:
        """Return the first senders and keys that the waiting requests need. The others go in a later lookup."""
        awaited, state = self.awaited[session], self.hot.get(session)
        senders = dict.fromkeys(_lacking_senders(state, awaited.senders)[:names_max]) if awaited.senders else {}
        keys: dict[str, None] = {}
        keys_max = self._limits.session_keys_hot_max  # Other sessions' lookups wait for this one.
        for one in awaited.parked:
            for sender_id in _lacking_senders(state, one.senders):
                if len(senders) + len(keys) < names_max:
                    senders[sender_id] = None
            if one.keys:
                room = min(names_max - len(senders), keys_max) - len(keys)
                keys.update(dict.fromkeys(islice(self.lacking_keys(session, state, one.keys), max(0, room))))
            if len(senders) + len(keys) >= names_max or len(keys) >= keys_max:
                break
        if awaited.keys:
            room = min(names_max - len(senders), keys_max) - len(keys)
            keys.update(dict.fromkeys(islice(self.lacking_keys(session, state, awaited.keys), max(0, room))))
        return [*senders], [*keys]

    # ------------------------------------------------------------------ lookup results

    def told(
        self, asked: list[SessionStateQuery], told: list[StoredSessionState]
    ) -> tuple[list[ParkedSubmission], list[_Waiter]]:
        """Apply a store's lookup results. Return the submissions, in order, and the waiters that can now proceed.

        Call `ask_again` after those submissions have been handled.
        """
        parked: list[ParkedSubmission] = []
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
            elif keys_whole and (state.filter_round or not state.keys_whole):
                # The store has sent all the keys that it knows. Newer keys are cached, because none is evicted during a lookup.
                state.keys_whole, state.filter_round = True, 0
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
            parked += self._take_decidable(session, state, awaited.parked)
            for one in awaited.waiters:
                if not one.over:
                    one.missing -= 1
                    one.held.append(state)
                    state.held += 1
                    if not one.missing:
                        ready.append(one)
        return parked, ready

    def _take_decidable(self, session: str, state: SessionState, queue: list[ParkedSubmission]) -> list[ParkedSubmission]:
        """Remove and return the first submissions of the queue, as far as they need no further lookup."""
        taken: list[ParkedSubmission] = []
        for one in queue:
            if _lacking_senders(state, one.senders) or (one.keys and any(self.lacking_keys(session, state, one.keys))):
                self._unreleased[session] = queue
                break
            taken.append(one)
            self.parked_bytes -= one.size_bytes
        del queue[: len(taken)]
        return taken

    def ask_again(self) -> None:
        """Queue a lookup for the submissions that `told` has not released. They follow those that were parked again."""
        for session, queue in self._unreleased.items():
            awaited = self._await(session)
            queue[:0] = awaited.parked
            awaited.parked = queue
        self._unreleased.clear()

    def lookup_failed(self, asked: list[SessionStateQuery]) -> tuple[list[ParkedSubmission], list[HeadsLoadedEffect]]:
        """Handle a failed lookup. Return the submissions that waited for it, and a failure for each waiting request."""
        parked: list[ParkedSubmission] = []
        failed: list[HeadsLoadedEffect] = []
        for session, _, _ in asked:
            awaited = self._answered(session)
            parked += awaited.parked
            for one in awaited.waiters:
                if not one.over:
                    self._release(one)
                    failed.append(HeadsLoadedEffect(one.waiter, None))
        self.parked_bytes -= sum(one.size_bytes for one in parked)
        return parked, failed

    def loaded(self, ready: Iterable[_Waiter]) -> list[HeadsLoadedEffect]:
        """For each of these waiters, return the last readable seqs of its sessions, which must all be cached."""
        return [self._loaded(one) for one in ready]

    def _answered(self, session: str) -> _Awaited:
        self._asked_names -= self._asked.pop(session)
        return self.awaited.pop(session)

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

    def lacking_keys(self, session: str, state: SessionState | None, keys: Iterable[str | None]) -> Iterator[str]:
        """Yield those of the keys that must be looked up in a store."""
        known = (state and state.keys) or {}
        for key in filter(None, keys):
            if (cached := known.get(key)) is not None:
                if cached.headers == UNREAD_HEADERS:
                    yield key
            elif state is None or self._may_be_stored(session, state, key):
                yield key

    def _may_be_stored(self, session: str, state: SessionState, key: str) -> bool:
        """Return whether a message may have used a key that is not cached."""
        return not state.keys_whole or (
            state.filter_round > 0 and self._evicted_keys.may_have(session, key, state.filter_round)
        )

    def note_key(self, session: str, state: SessionState, key: str, known: KnownKey) -> None:
        """Cache which message of the session used this key, or `NO_MESSAGE` if no message did."""
        if state.keys is None:
            state.keys = {}
            self._with_keys[session] = state
        self._keys += key not in state.keys
        state.keys[key] = known
        if len(state.keys) > self._limits.session_keys_hot_max:
            self.full_of_keys.add(session)

    def note_new_key(
        self, session: str, state: SessionState, key: str, seq: int, now_us: int, body: bytes, headers: bytes, position: int
    ) -> None:
        """Cache the key of a new message. It stays cached until the record at `position` is committed."""
        if len(headers) > KEPT_HEADERS_BYTES_MAX:
            headers = compared_headers(headers)
        self.note_key(session, state, key, _new(KnownKey, (seq, now_us, digest_of(body), position, headers)))

    def sort_keys(
        self, rows: Sequence[int], sessions: list[str], keys: list[str | None], found: list[SessionState | None]
    ) -> tuple[list[int], list[int]]:
        """Divide a batch's rows with keys into those whose keys may bypass the cache, and the others."""
        evicted, awaited = self._evicted_keys, self.awaited
        evicted.make_room()
        rounds = 0, evicted.round
        bypassing: list[int] = []
        others: list[int] = []
        for row, is_new in zip(rows, evicted.are_new(_pairs(rows, sessions, keys)), strict=True):
            state = found[row]
            if is_new and state and state.keys_whole and state.filter_round in rounds:
                is_new = not (state.keys and keys[row] in state.keys) and not (awaited and sessions[row] in awaited)
            else:
                is_new = False
            (bypassing if is_new else others).append(row)
        return bypassing, others

    def bypass(self, rows: Sequence[int], sessions: list[str], keys: list[str | None], found: list[SessionState]) -> None:
        """Add the keys of these rows to the filter. The caller adds their batch to `bypassed`."""
        self._evicted_keys.add_all(_pairs(rows, sessions, keys))
        filter_round = self._evicted_keys.round
        for row in rows:
            found[row].filter_round = filter_round

    def _cache_bypassed(self) -> None:
        for position, batch in self.bypassed:
            for session, _, _, _, seq, now_us, _, body, key, headers in batch.rows():
                state = self.hot[session]
                if key is not None and (state.keys or {}).get(key, NO_MESSAGE).last_seq < seq:
                    self.note_new_key(session, state, key, seq, now_us, body, headers, position)
        self.bypassed.clear()

    def release_bypassed(self, committed_records: int, committed_upto: int) -> None:
        """Leave the bypassed keys of the committed records to the stores."""
        bypassed = self.bypassed
        while bypassed and bypassed[0][0] <= committed_records:
            bypassed.popleft()
            self.covers_upto = committed_upto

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
        """Evict the oldest half of the keys of each session that has too many. If the total is still too high, evict all keys
        of one session after another, until it is 1/16 below its limit. The sessions stay cached."""
        most = self._limits.session_keys_hot_max
        for session in sorted(self.full_of_keys):
            if (state := self.hot.get(session)) is not None:
                self._drop_keys_of(session, state, (most + 1) // 2, committed_records, committed_upto, over_us)
            if state is None or len(state.keys or ()) <= most:
                self.full_of_keys.discard(session)
        if self._keys <= (total := self._limits.keys_hot_max):
            return
        passes = min(PINNED_AT_ONCE, len(self._with_keys))
        while passes and self._with_keys and self._keys > total - total // 16:
            session, state = self._with_keys.popitem(last=False)
            self._drop_keys_of(session, state, 0, committed_records, committed_upto, over_us)
            if state.keys:
                self._with_keys[session] = state
                passes -= 1
            else:
                state.keys = None

    def _drop_keys_of(
        self, session: str, state: SessionState, kept: int, committed_records: int, committed_upto: int, over_us: int
    ) -> None:
        """Evict the oldest keys, up to the first one of an uncommitted record, until only `kept` remain."""
        known = state.keys
        if not known or state.held or session in self._asked:  # A lookup's result is merged with the cached keys.
            return
        # Loading the keys of the next submission may take several lookups.
        awaited = self.awaited.get(session)
        needed = {*(awaited.parked[0].keys if awaited.parked else ()), *awaited.keys[:2]} if awaited is not None else ()
        expired_us = -1 if may_be_actor(session) else over_us
        old: list[str] = []
        used: list[str] = []
        for key, (seq, stored_at_us, _, record, _) in islice(known.items(), max(0, len(known) - kept)):
            if record > committed_records:
                break
            if key not in needed:
                old.append(key)
                if seq and stored_at_us > expired_us:
                    used.append(key)
        deque(map(known.pop, old), 0)
        self._keys -= len(old)
        if used:
            self.covers_upto = max(committed_upto, self.covers_upto)
            if state.keys_whole:
                self._evicted_keys.make_room()
            if state.keys_whole and state.filter_round in (0, self._evicted_keys.round):
                self._evicted_keys.add(session, used)
                state.filter_round = state.filter_round or self._evicted_keys.round

    # ------------------------------------------------------------------ eviction

    def add_sender(self, session: str, sender_id: str) -> None:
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
        """True if the cache exceeds its limit on sessions or senders, so that states must be evicted."""
        return len(self.hot) > self._limits.sessions_hot_max or self._senders > self._limits.senders_hot_max

    @property
    def is_overfull(self) -> bool:
        """True if the cache exceeds any limit. Every commit asks this, so it makes no calls."""
        limits = self._limits
        return bool(
            self.crowded
            or self.full_of_keys
            or len(self.hot) > limits.sessions_hot_max
            or self._senders > limits.senders_hot_max
            or self._keys > limits.keys_hot_max
        )

    def evict(self, committed_records: int, committed_upto: int, over_us: int) -> None:
        """Evict session states until all counts are 1/16 below their limits. The margin keeps evictions rare, and with them the
        increases of `covers_upto`."""
        limits = self._limits
        hot = self.hot
        sessions = limits.sessions_hot_max - limits.sessions_hot_max // 16
        senders = limits.senders_hot_max - limits.senders_hot_max // 16
        cold: list[str] = []
        evicted = 0
        passes = min(max(PINNED_AT_ONCE, len(hot) - sessions), len(hot))
        last_record = 0  # the newest record of any evicted state
        while passes and (len(hot) > sessions or self._senders > senders):
            session, state = hot.popitem(last=False)
            if state.last_record > committed_records or state.held or session in self.awaited:
                hot[session] = state
                passes -= 1
                continue
            evicted += 1
            if state.deleted_upto:
                self.evicted_deletions[session] = state.deleted_upto
                self.evicted_deletions.move_to_end(session)
                if len(self.evicted_deletions) > EVICTED_DELETIONS_MAX:
                    self.evicted_deletions.popitem(last=False)
            self._senders -= len(state.last_n)
            if state.properties == NO_PROPERTIES and self._limits.resting_bytes_max:
                if state.keys:
                    self._drop_keys_of(session, state, 0, committed_records, committed_upto, over_us)
                self._resting.add(session, state, self.uncached)
            else:
                cold.append(session)
            if state.keys is not None:
                self._keys -= len(state.keys)
                del self._with_keys[session]
            if state.last_record > last_record:
                last_record = state.last_record
        self.uncached.add(cold)
        self._resting.list_older(2 * evicted, self.uncached)
        self.eviction_passes += self._resting.has_overflowed
        evictions = self._evictions
        evictions.append(_Committed(committed_records, committed_upto))
        if last_record:  # A state has changed since it was loaded from a store.
            covering = evictions[bisect_left(evictions, _Committed(last_record, 0))]
            self.covers_upto = max(covering.frame, self.covers_upto)
