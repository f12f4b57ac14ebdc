"""A bounded cache of sessions' last numbers, refilled from a store.

A session is *hot* while its state is here, otherwise *cold*. Rules:

1. If a session or a sender is not here, it may exist all the same: only a store can say that it is new. Only if a state is
   `whole`, it has all the session's senders, and any other one is new.
2. A state is forgotten only when all records of its session are committed, and nobody waits for it: the longest unused first.
   If a session has too many senders, the longest known are forgotten, and the state is not whole any more.
3. A store must have the log up to `covers_upto` to answer: all frames of the sessions and senders that were forgotten.
4. All that comes for a session that is being looked up waits behind what came before.
5. If the session is here, only the answers about missing senders and keys are used: the state itself is newer.
6. The same is true of idempotency keys, with `keys_whole`. A key that does not count any more can be forgotten without a trace.
7. At most `states_names_max` names are asked for at any time. Later ones wait, and are asked for together.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable
from itertools import islice
from typing import Any, NamedTuple

from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.keys import NO_MESSAGE, KnownKey
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import NO_PROPERTIES
from trilogue.actors.protocol.submissions import Loaded, LookUp, Question, Source, Told

PINNED_AT_ONCE = 64
"""After so many states that cannot be forgotten now, the search stops until the next time."""


class SessionState:
    """One session's numbers: seqs up to `last_seq` were given out, those up to `committed_seq` may be read."""

    __slots__ = ("committed_seq", "held", "keys", "keys_whole", "last_n", "last_record", "last_seq", "properties", "whole")

    def __init__(self, last_seq: int, last_n: dict[str, int], whole: bool, keys_whole: bool = False) -> None:
        self.last_seq = self.committed_seq = last_seq
        self.last_n = last_n
        self.whole = whole
        self.properties = NO_PROPERTIES
        self.keys: dict[str, KnownKey] | None = None  # None as long as there is none: most sessions have no keys
        self.keys_whole = keys_whole
        self.last_record = 0  # its newest record, as a number in the order in which this process has logged records
        self.held = 0  # how many waiters need it, and still wait for other sessions


class InMemory(NamedTuple):
    """How many are in memory. A sender or key counts once for each session that it is in."""

    sessions: int
    senders: int
    keys: int


class _Waiter:
    """Waits until all of these sessions are hot at the same time."""

    __slots__ = ("held", "missing", "over", "sessions", "waiter")

    def __init__(self, waiter: Any, sessions: list[str]) -> None:
        self.waiter, self.sessions = waiter, sessions
        self.missing = 0
        self.over = False
        self.held: list[SessionState] = []


class _Awaited:
    """A session that is being looked up, or will be."""

    __slots__ = ("keys", "parked", "senders", "size_bytes", "waiters")

    def __init__(self) -> None:
        self.senders: dict[str, None] = {}  # senders to ask for
        self.keys: dict[str, None] = {}  # keys to ask for
        self.parked: list[tuple[Source, Any]] = []  # submissions that wait for the answer
        self.waiters: list[_Waiter] = []
        self.size_bytes = 0


class SessionStates:
    """The states of one partition's sessions."""

    def __init__(self, limits: Limits, covers_upto: int = 0) -> None:
        self.hot: OrderedDict[str, SessionState] = OrderedDict()  # the longest unused first
        self.awaited: dict[str, _Awaited] = {}
        self.to_ask: deque[str] = deque()  # awaited sessions that no store was asked for yet
        self.crowded: set[str] = set()  # sessions with more senders than may stay
        self.full_of_keys: set[str] = set()  # sessions with more keys than may stay
        self.covers_upto = covers_upto
        self.parked_bytes = 0
        self._limits = limits
        self._senders = 0  # in all states together
        self._keys = 0  # in all states together
        self._asked: dict[str, int] = {}  # session -> how many names its question has
        self._asked_names = 0

    # ------------------------------------------------------------------ asking for cold sessions

    def park(
        self, session: str, sender_id: str, source: Source, item: Any, size_bytes: int, keys: Iterable[str | None] = ()
    ) -> None:
        """Let `item` wait until the session is looked up, with this sender and these keys."""
        awaited = self._await(session)
        state = self.hot.get(session)
        if sender_id and (state is None or sender_id not in state.last_n):
            awaited.senders[sender_id] = None
        if keys:
            known = state.keys or () if state is not None else ()
            awaited.keys.update((key, None) for key in keys if key is not None and key not in known)
        awaited.parked.append((source, item))
        awaited.size_bytes += size_bytes
        self.parked_bytes += size_bytes

    def want(self, waiter: Any, sessions: list[str]) -> list[Loaded]:
        """Give `waiter` the last readable seq of each session: at once if all are hot, else later (`loaded`)."""
        missing = [session for session in dict.fromkeys(sessions) if session not in self.hot]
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

    def _await(self, session: str) -> _Awaited:
        awaited = self.awaited.get(session)
        if awaited is None:
            awaited = self.awaited[session] = _Awaited()
            self.to_ask.append(session)
        return awaited

    def ask(self) -> list[LookUp]:
        """The next questions for a store, as many as the bound allows."""
        room = self._limits.states_names_max - self._asked_names
        if room < min(len(self.to_ask), self._asked_names):  # many wait: a few long requests are faster than many short ones
            return []
        asked: list[Question] = []
        while self.to_ask and room > 1:
            session = self.to_ask.popleft()
            awaited = self.awaited[session]
            senders, keys = [*awaited.senders][: room - 1], [*awaited.keys]  # the others are asked for later
            if keys:
                keys = keys[: max(room - 1 - len(senders), room // 2)]
                senders = senders[: room - 1 - len(keys)]
            asked.append(Question(session, senders, keys))
            self._asked[session] = names = 1 + len(senders) + len(keys)
            room -= names
        self._asked_names = self._limits.states_names_max - room
        return [LookUp(self.covers_upto, asked)] if asked else []

    # ------------------------------------------------------------------ a store's answers

    def told(self, asked: list[Question], told: list[Told]) -> tuple[list[tuple[Source, Any]], list[_Waiter]]:
        """Take in a store's answers. Returns the submissions that have waited, in order, and the waiters that are ready."""
        parked: list[tuple[Source, Any]] = []
        ready: list[_Waiter] = []
        for (session, senders, keys), answer in zip(asked, told, strict=True):
            last_seq, last_n, whole, told_keys, keys_whole, properties = answer
            awaited = self._answered(session)
            state = self.hot.get(session)
            if state is None:
                state = self.hot[session] = SessionState(last_seq, dict(last_n), whole, keys_whole)
                state.properties = properties
                self._senders += len(last_n)
                for key, known in told_keys.items():
                    self.note_key(session, state, key, known)
            elif keys_whole and not state.keys_whole:  # newer keys are all here: none was forgotten meanwhile
                state.keys_whole = True
                for key, known in told_keys.items():
                    if key not in (state.keys or ()):
                        self.note_key(session, state, key, known)
            for key in keys:
                if state.keys is None or key not in state.keys:
                    self.note_key(session, state, key, told_keys.get(key, NO_MESSAGE))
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

    def not_told(self, asked: list[Question]) -> tuple[list[tuple[Source, Any]], list[Loaded]]:
        """No store answers. Returns the submissions that have waited, and the answers for waiters, which fail."""
        parked: list[tuple[Source, Any]] = []
        failed: list[Loaded] = []
        for session, _, _ in asked:
            awaited = self._answered(session)
            parked += awaited.parked
            for one in awaited.waiters:
                if not one.over:
                    self._release(one)
                    failed.append(Loaded(one.waiter, None))
        return parked, failed

    def loaded(self, ready: Iterable[_Waiter]) -> list[Loaded]:
        """The answers for waiters whose sessions are all hot."""
        return [self._loaded(one) for one in ready]

    def _answered(self, session: str) -> _Awaited:
        self._asked_names -= self._asked.pop(session)
        awaited = self.awaited.pop(session)
        self.parked_bytes -= awaited.size_bytes
        return awaited

    def _loaded(self, one: _Waiter) -> Loaded:
        heads: list[int] = []
        for session in one.sessions:
            heads.append(self.hot[session].committed_seq)
            self.hot.move_to_end(session)
        self._release(one)
        return Loaded(one.waiter, heads)

    def _release(self, one: _Waiter) -> None:
        one.over = True
        for state in one.held:
            state.held -= 1

    # ------------------------------------------------------------------ keys

    @staticmethod
    def lacks(state: SessionState, keys: Iterable[str | None]) -> bool:
        """Whether a store has to be asked for one of these keys."""
        known = state.keys or ()
        return not state.keys_whole and any(key is not None and key not in known for key in keys)

    def note_key(self, session: str, state: SessionState, key: str, known: KnownKey) -> None:
        """Remember which message of the session has this key (`NO_MESSAGE`: none)."""
        if state.keys is None:
            state.keys = {}
        if state.keys.pop(key, None) is None:
            self._keys += 1
        state.keys[key] = known  # at the end: the longest known are forgotten first
        if len(state.keys) > self._limits.session_keys_hot_max:
            self.full_of_keys.add(session)

    def drop_keys(self, committed_records: int, committed_upto: int, over_us: int) -> None:
        """Forget the longest known half of the keys in each session with too many, but none whose record is not committed.

        Skips sessions that are being looked up: the answer will be joined with the keys that are here."""
        most = self._limits.session_keys_hot_max
        for session in sorted(self.full_of_keys):
            state = self.hot.get(session)
            known = state.keys if state is not None else None
            if state is None or known is None:
                self.full_of_keys.discard(session)
                continue
            if session in self.awaited:
                continue
            may_go = (key for key, one in known.items() if one.record <= committed_records)
            for key in [*islice(may_go, max(0, len(known) - (most + 1) // 2))]:
                one = known.pop(key)
                self._keys -= 1
                if one.seq and one.stored_at_us > over_us:
                    state.keys_whole = False
                    self.covers_upto = max(committed_upto, self.covers_upto)
            if len(known) <= most:
                self.full_of_keys.discard(session)

    # ------------------------------------------------------------------ forgetting

    def add_sender(self, session: str, sender_id: str) -> None:
        """Add a new sender to a session of which all senders are known."""
        state = self.hot[session]
        require(state.whole and sender_id not in state.last_n, "a sender is new once, where all senders are known")
        state.last_n[sender_id] = 0
        self._senders += 1
        if len(state.last_n) > self._limits.session_senders_hot_max:
            self.crowded.add(session)

    def drop_senders(self, busy: set[tuple[str, str]], committed_upto: int) -> None:
        """Forget the longest known half of the senders in each session with too many, but none that is `busy`: these have
        records that are not committed."""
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
        """Count all, one by one. Raises `InvariantBroken` if the running counts are wrong."""
        states = self.hot.values()
        found = InMemory(len(states), sum(len(one.last_n) for one in states), sum(len(one.keys or ()) for one in states))
        require((self._senders, self._keys) == found[1:], "senders and keys in memory are counted right")
        require(self._asked_names == sum(self._asked.values()), "names that are asked for are counted right")
        return found

    @property
    def too_many(self) -> bool:
        """Whether some states must be forgotten."""
        limits = self._limits
        return (
            len(self.hot) > limits.sessions_hot_max
            or self._senders > limits.senders_hot_max
            or self._keys > limits.keys_hot_max
        )

    def evict(self, committed_records: int, committed_upto: int) -> None:
        """Forget states until all counts are a sixteenth below their bounds: so this is rare, and so is a new `covers_upto`."""
        limits, hot = self._limits, self.hot
        sessions = limits.sessions_hot_max - limits.sessions_hot_max // 16
        senders = limits.senders_hot_max - limits.senders_hot_max // 16
        keys = limits.keys_hot_max - limits.keys_hot_max // 16
        passes = min(PINNED_AT_ONCE, len(hot))
        while passes and (len(hot) > sessions or self._senders > senders or self._keys > keys):
            session, state = hot.popitem(last=False)
            if state.last_record > committed_records or state.held or session in self.awaited:
                hot[session] = state
                passes -= 1
                continue
            self._senders -= len(state.last_n)
            self._keys -= len(state.keys or ())
            if state.last_record:  # otherwise nothing was added since a store has told it
                self.covers_upto = committed_upto
